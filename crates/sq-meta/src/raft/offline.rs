//! Reads and replaces the log of a node that is not running, to recover from the loss of a quorum.
//!
//! 1. Save a vote of a much later term, so that the log is never ahead of the vote.
//! 2. Save a snapshot of that term at a much later index, with this node as the only voter. Its last
//!    chunk commits the replacement.
//! 3. Purge the old entries. After a crash, the next start does that.
//!
//! Invariant: the new log is ahead of any that the lost quorum wrote. The other survivors join as
//! learners and install the snapshot, whatever they have committed.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use sq_macros::boxed;
use sq_storage::journal::JournaledFileSystem;

use super::{
    LogId, Machine, Membership, OpenError, SnapshotMeta, StoreConfig, StoredMembership, Vote,
    broker_id, read,
};
use crate::codec::snapshot;
use crate::ids::BrokerId;
use crate::state::MetaState;

const SKIPPED_TERMS: u64 = 1 << 20;
const SKIPPED_ENTRIES: u64 = 1 << 32;

/// A log with every entry applied, committed or not.
#[derive(Debug)]
pub struct StoredLog {
    /// The metadata.
    pub state: Arc<MetaState>,
    /// The term of the last entry. Of two logs, the one with the higher term and then index is newer.
    pub term: u64,
    /// The index of the last entry.
    pub index: u64,
    /// The voters; during a change, those of both sets.
    pub voters: BTreeSet<BrokerId>,
}

impl StoredLog {
    /// Reads a log. `None` if it is empty.
    ///
    /// # Errors
    /// [`OpenError`].
    #[boxed]
    pub async fn read(
        fs: Arc<JournaledFileSystem>,
        config: &StoreConfig,
    ) -> Result<Option<Self>, OpenError> {
        let machine = Machine::default();
        let store = read(fs, config, &machine).await?;
        machine.apply_all(store.journal());
        store.journal().abandon().await;
        let (last, membership) = machine.applied();
        Ok(last.map(|last| Self {
            state: Arc::clone(&machine.watch().borrow()),
            term: last.leader_id.term,
            index: last.index,
            voters: membership.voter_ids().filter_map(broker_id).collect(),
        }))
    }

    /// Atomically replaces this log with `state`, and makes `broker` the only voter.
    ///
    /// # Errors
    /// The disk's error. Either log may be stored then; read it again before a retry.
    #[boxed]
    pub async fn replace(
        &self,
        fs: Arc<JournaledFileSystem>,
        config: &StoreConfig,
        broker: BrokerId,
        state: &MetaState,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let mut store = read(fs, config, &Machine::default()).await?;
        store.settle().await?;
        let voted = store.read_vote().await?.map_or(0, |v| v.leader_id.term);
        let (term, node) = (voted.saturating_add(SKIPPED_TERMS), u64::from(broker.0));
        let vote = Vote::new(term, node);
        store.save_vote(&vote).await?;
        let index = self.index.saturating_add(SKIPPED_ENTRIES);
        let last = LogId::new(vote.leader_id, index);
        let nodes = state
            .members()
            .filter(|member| !state.is_removed(member.id));
        let nodes: BTreeSet<_> = nodes.map(|member| u64::from(member.id.0)).collect();
        let membership = Membership::new_with_defaults(vec![BTreeSet::from([node])], nodes);
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership),
        };
        let journal = store.journal();
        journal
            .save_snapshot(&meta, &snapshot::encode(state))
            .await?;
        journal.purge(last).await?;
        Ok(journal.retire().await?)
    }
}
