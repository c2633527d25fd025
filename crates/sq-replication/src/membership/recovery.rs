//! Rebuilds the metadata quorum after a majority of the voters was lost.
//!
//! The **source** is the **survivor** with the newest metadata log. All survivors are stopped.
//!
//! 1. Offline, the source's log is copied aside and replaced: the lost members are removed, every
//!    counter skips ahead, every partition begins a failover, and the source is the only voter.
//! 2. The source starts and elects itself. The other survivors start, copy their own logs aside,
//!    install its snapshot as learners, and are promoted as usual.
//! 3. Each survivor sets aside the replicas that the new metadata does not place on it, and takes
//!    back those that it does. Until all have started, and while one has a newer log than the
//!    source had, no replica from before the recovery is deleted.
//! 4. Every handshake with a lost broker is refused, which also stops that broker.
//!
//! A recovery from the wrong source is undone by another one, from the copy of a newer log.
//!
//! Invariant: no Raft term, leader epoch, broker id or producer id of the lost quorum is used again.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::{
    BrokerId, MetaState, OpenError, PartitionId, Rejection, Segment, StoreConfig, StoredLog,
};
use sq_sim::FileSystem;
use sq_storage::journal::JournaledFileSystem;

use super::identity::Identity;
use super::old_log::{OldLog, newer_logs};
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
    /// The chosen log is not one of this broker's.
    #[error("{} holds no metadata of this broker; name @raft or one of its copies @raft-REVISION", .0.display())]
    NoLog(PathBuf),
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
    /// The metadata log to recover from.
    pub log: StoredLog,
    /// The directory of that log.
    pub log_dir: PathBuf,
    /// The broker's current log, if `log` is a copy from before an earlier recovery.
    pub replaced: Option<StoredLog>,
    /// The metadata afterwards.
    pub recovered: MetaState,
}

impl RecoveryPlan {
    /// Plans a recovery from a data directory, which the caller has locked. It starts from the log in `chosen`, or
    /// from newer metadata of this broker that the recovery which it repeats gave up.
    ///
    /// # Errors
    /// [`QuorumRecoveryError`].
    #[boxed]
    pub async fn read(
        fs: Arc<JournaledFileSystem>,
        data_dir: &Path,
        store: &StoreConfig,
        lost: &BTreeSet<BrokerId>,
        chosen: Option<PathBuf>,
    ) -> Result<Self, QuorumRecoveryError> {
        let identity = Identity::read(&*fs, data_dir).await?.unwrap_or_default();
        let source = BrokerId(identity.id.ok_or(QuorumRecoveryError::NotMember)?);
        if lost.contains(&source) {
            return Err(QuorumRecoveryError::SourceLost(source));
        }
        let current = StoredLog::read(Arc::clone(&fs), store).await?;
        let current = current.filter(|log| log.state.member(source).is_some());
        let current = current.ok_or(QuorumRecoveryError::NotMember)?;
        let copy = match chosen {
            Some(dir) if dir == store.dir => None,
            Some(dir) => Some(read_copy(&fs, store, dir, &current.state, source).await?),
            None => find_copy(&fs, store, &current.state, source, lost).await?,
        };
        let (log_dir, log, replaced) = match copy {
            Some((dir, copy)) => (dir, copy, Some(current)),
            None => (store.dir.clone(), current, None),
        };
        let (latest, now_ms) = (replaced.as_ref().unwrap_or(&log), store.clock.wall_ms());
        Ok(Self {
            cluster_id: identity.cluster_id,
            source,
            recovered: (log.state).recovered_after(&latest.state, source, lost, now_ms)?,
            log,
            log_dir,
            replaced,
        })
    }

    /// The log that the broker would start with now.
    pub fn current(&self) -> &StoredLog {
        self.replaced.as_ref().unwrap_or(&self.log)
    }

    /// Copies the metadata log aside and replaces it. After a failure or a crash, make a new plan
    /// and apply that.
    ///
    /// # Errors
    /// [`QuorumRecoveryError::Write`].
    #[boxed]
    pub async fn apply(
        &self,
        fs: Arc<JournaledFileSystem>,
        store: &StoreConfig,
    ) -> Result<(), QuorumRecoveryError> {
        let old = OldLog::new(fs.clone(), &store.dir, self.current().state.revision());
        let copied = old.set_aside().await;
        copied.map_err(|error| QuorumRecoveryError::Write(error.to_string()))?;
        let replaced = self
            .current()
            .replace(fs, store, self.source, &self.recovered);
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

async fn read_copy(
    fs: &Arc<JournaledFileSystem>,
    store: &StoreConfig,
    dir: PathBuf,
    current: &MetaState,
    source: BrokerId,
) -> Result<(PathBuf, StoredLog), QuorumRecoveryError> {
    let mut store = store.clone();
    store.dir.clone_from(&dir);
    let log = match fs.list_dir(&dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        _ => Box::pin(StoredLog::read(Arc::clone(fs), &store)).await?,
    };
    let directory = |state: &MetaState| state.member(source).map(|member| member.directory);
    match log.filter(|log| directory(&log.state) == directory(current)) {
        Some(log) => Ok((dir, log)),
        None => Err(QuorumRecoveryError::NoLog(dir)),
    }
}

/// The newer log that was set aside by the recovery which `lost` repeats. A list that names a
/// current member is a new loss, and an empty one may be. Neither undoes what the cluster has done since.
async fn find_copy(
    fs: &Arc<JournaledFileSystem>,
    store: &StoreConfig,
    current: &MetaState,
    source: BrokerId,
    lost: &BTreeSet<BrokerId>,
) -> Result<Option<(PathBuf, StoredLog)>, QuorumRecoveryError> {
    let is_member = |state: &MetaState, id| state.member(id).is_some() && !state.is_removed(id);
    if lost.is_empty() || lost.iter().any(|id| is_member(current, *id)) {
        return Ok(None);
    }
    for dir in newer_logs(&**fs, &store.dir, current).await? {
        let (dir, log) = read_copy(fs, store, dir, current, source).await?;
        if lost.iter().any(|id| is_member(&log.state, *id)) {
            return Ok(Some((dir, log)));
        }
    }
    Ok(None)
}
