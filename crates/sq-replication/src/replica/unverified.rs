//! Replicas that may lack acknowledged entries, because their broker gave up its journal or did not stop cleanly
//! while they cached writes. One of the second kind has a mark in its own directory, and begins at step 3.
//!
//! 1. Before the loss, the **broker** durably sets a *mark* with a random id.
//! 2. While that exists, the **store** counts each replica that it finds at a start as *unverified*,
//!    unless the **catalog** has recorded it as created or verified under this id.
//! 3. An unverified replica serves reads, but answers a fence as a damaged one does.
//! 4. Once its segment is sealed, **repair** reads it up to that end, or else copies it again.
//! 5. When none is left, the broker removes the mark.
//!
//! Invariant: an unverified replica never decides where a log ends, and counts as no copy.
//!
//! Rules:
//! - Set the mark before anything that may shorten a replica. After a crash nothing else tells that it is short.
//!   Checked by `short_replicas_wait_for_the_intact_one_across_a_restart` and
//!   `an_unverified_replica_offers_its_entries_but_never_votes`.

use std::collections::{BTreeMap, BTreeSet};

use sq_meta::{MetaState, PartitionId};
use sq_sim::CollectMap;

use super::{Store, with_reserve};
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

pub(super) type Unverified = BTreeMap<SegmentKey, Doubt>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// With the segment's base, if that was active at the start.
    LostJournal { active_base: Option<u64> },
    /// Only its tail can be missing.
    Cached,
}

impl Store {
    /// Applies the broker's mark. Call it before the store serves anything.
    pub(crate) fn apply_mark(&self, mark: u64, state: &MetaState) {
        let mut keys = self.keys();
        let mut catalog = self.catalog.contents.lock();
        catalog.mark = Some(mark);
        keys.retain(|key| catalog.verified.get(key) != Some(&mark));
        let base = |key: SegmentKey| {
            let active = &state.partition(key.partition())?.active;
            (active.segment.id.0 == key.id).then_some(active.base)
        };
        let doubt = |key| {
            let active_base = base(key);
            (key, Doubt::LostJournal { active_base })
        };
        *self.unverified.lock() = keys.into_iter().map(doubt).collect_map();
    }

    /// Counts a replica that was found with the mark of write caching, unless it has been deleted since.
    pub(super) fn note_cached(&self, key: SegmentKey) {
        let mut unverified = self.unverified.lock();
        if self.get(key).is_some() {
            unverified.entry(key).or_insert(Doubt::Cached);
        }
    }

    /// Whether reading a replica's last entry verifies it.
    pub(crate) fn may_lack_only_tail(&self, key: SegmentKey) -> bool {
        self.unverified.lock().get(&key) == Some(&Doubt::Cached)
    }

    pub(crate) fn is_unverified(&self, key: SegmentKey) -> bool {
        self.unverified.lock().contains_key(&key)
    }

    pub(crate) fn unverified_count(&self) -> usize {
        self.unverified.lock().len()
    }

    pub(crate) fn unverified_partitions(&self) -> BTreeSet<PartitionId> {
        self.unverified
            .lock()
            .keys()
            .map(|key| key.partition())
            .collect()
    }

    /// Durably records that a replica has all of its sealed segment.
    pub(crate) async fn set_verified(&self, key: SegmentKey) -> Result<(), ReplicaError> {
        if !self.may_lack_only_tail(key) {
            with_reserve(&self.disk.config, || self.catalog.add_verified(key)).await?;
        }
        self.disk.remove_cached_mark(key).await?;
        self.unmark(key);
        Ok(())
    }

    /// Stops counting a replica as unverified, until the next start.
    pub(crate) fn unmark(&self, key: SegmentKey) {
        self.unverified.lock().remove(&key);
    }

    /// Has repair replace a replica that cannot be verified.
    pub(crate) fn set_unreadable(&self, key: SegmentKey) {
        if let Some(replica) = self.get(key).filter(|_| self.is_unverified(key)) {
            replica.set_damaged(&self.disk);
        }
    }
}
