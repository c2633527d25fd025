//! Rebuilds the metadata quorum after a majority of the voters was lost.
//!
//! The **source** is the **survivor** with the newest metadata log. All survivors are stopped.
//!
//! 1. Offline, the source's log is copied aside and replaced: the lost members are removed, every
//!    counter skips ahead, every partition begins a failover, and the source is the only voter.
//! 2. The source starts and elects itself. The other survivors start, copy their own logs aside,
//!    install its snapshot as learners, and are promoted as usual.
//! 3. Each survivor sets aside the replicas that the new metadata does not list.
//! 4. Every handshake with a lost broker is refused, which also stops that broker.
//!
//! Invariant: no Raft term, leader epoch, broker id or producer id of the lost quorum is used again.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use sq_meta::internal::StoredLog;
use sq_meta::{BrokerId, MetaState, OpenError, PartitionId, Rejection, Segment, StoreConfig};
use sq_sim::FileSystem;

use super::identity::Identity;
use super::old_log::OldLog;
use crate::model::leadership::partitions;

/// Why a quorum cannot be recovered from a directory.
#[derive(Debug, thiserror::Error)]
pub enum QuorumRecoveryError {
    /// The membership file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The metadata log cannot be read.
    #[error("{0}; recover from another survivor")]
    Log(#[from] OpenError),
    /// The directory is standalone, or never completed its first start.
    #[error("the directory holds no metadata of a cluster member")]
    NotMember,
    /// The directory's own broker was named as lost.
    #[error("the directory belongs to broker {0}, which therefore cannot be lost")]
    SourceLost(BrokerId),
    /// The metadata does not allow it.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The new log cannot be written.
    #[error("cannot write the metadata log: {0}; fix the cause and run the command again")]
    Write(String),
}

/// A recovery that has changed nothing yet.
#[derive(Debug)]
pub struct RecoveryPlan {
    /// The cluster id.
    pub cluster_id: String,
    /// The directory's broker.
    pub source: BrokerId,
    /// Its metadata log now.
    pub log: StoredLog,
    /// The metadata afterwards.
    pub recovered: MetaState,
}

impl RecoveryPlan {
    /// Plans a recovery from a data directory, which the caller has locked.
    ///
    /// # Errors
    /// [`QuorumRecoveryError`].
    pub async fn read<F: FileSystem>(
        fs: Arc<F>,
        data_dir: &Path,
        store: &StoreConfig,
        lost: &BTreeSet<BrokerId>,
    ) -> Result<Self, QuorumRecoveryError> {
        let identity = Identity::read(&*fs, data_dir).await?.unwrap_or_default();
        let source = BrokerId(identity.id.ok_or(QuorumRecoveryError::NotMember)?);
        if lost.contains(&source) {
            return Err(QuorumRecoveryError::SourceLost(source));
        }
        let log = StoredLog::read(fs, store).await?;
        let log = log.filter(|log| log.state.member(source).is_some());
        let log = log.ok_or(QuorumRecoveryError::NotMember)?;
        Ok(Self {
            cluster_id: identity.cluster_id,
            source,
            recovered: log.state.recovered(source, lost, store.clock.wall_ms())?,
            log,
        })
    }

    /// Copies the metadata log aside and replaces it. After a failure or a crash, make a new plan
    /// and apply that.
    ///
    /// # Errors
    /// [`QuorumRecoveryError::Write`].
    pub async fn apply<F: FileSystem>(
        &self,
        fs: Arc<F>,
        store: &StoreConfig,
    ) -> Result<(), QuorumRecoveryError> {
        let old = OldLog::new(fs.clone(), &store.dir, self.log.state.revision());
        let copied = old.set_aside().await;
        copied.map_err(|error| QuorumRecoveryError::Write(error.to_string()))?;
        let replaced = self.log.replace(fs, store, self.source, &self.recovered);
        let replaced = Box::pin(replaced).await;
        replaced.map_err(|error| QuorumRecoveryError::Write(error.to_string()))
    }

    /// Whether the survivors include a majority of the voters, and so need no recovery.
    pub fn keeps_majority(&self) -> bool {
        let voters = &self.log.voters;
        let kept = voters.iter().filter(|id| !self.recovered.is_removed(**id));
        kept.count() * 2 > voters.len()
    }

    /// The offsets of sealed segments that have no surviving replica.
    pub fn lost_segments(&self) -> Vec<(PartitionId, Range<u64>)> {
        let sealed = partitions(&self.recovered).flat_map(|(id, chain)| {
            let all = self.recovered.archived(id).chain(&chain.sealed);
            all.map(move |sealed| (id, sealed))
        });
        sealed
            .filter(|(_, sealed)| sealed.base < sealed.end && self.is_lost(&sealed.segment))
            .map(|(id, sealed)| (id, sealed.base..sealed.end))
            .collect()
    }

    /// The partitions with an open segment that has no surviving replica, and the first offset that
    /// is not sealed.
    pub fn offline_partitions(&self) -> Vec<(PartitionId, u64)> {
        partitions(&self.recovered)
            .filter(|(_, chain)| chain.open_segments().any(|open| self.is_lost(open)))
            .map(|(id, chain)| (id, chain.active.base))
            .collect()
    }

    fn is_lost(&self, segment: &Segment) -> bool {
        segment
            .replicas
            .iter()
            .all(|id| self.recovered.is_removed(id))
    }
}
