//! The partitions that the upkeep of replicas must look at, so that it need not scan them all.
//!
//! Rules:
//! - A cause of repair, sealing or deletion that is no change of the metadata must add its partition here, because
//!   background tasks visit only what is due.
//!   Checked by `only_changed_partitions_are_due` and `a_late_replica_of_a_dropped_segment_is_deleted`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sq_meta::{BrokerId, LinkState, MetaState, PartitionId, SealedSegment, SegmentId};

use crate::model::segment::SegmentKey;
use crate::model::usage::Shortfall;

/// The partitions that are due for one task. At first, all are.
///
/// Each is due from an offset: 0 for all of it, and otherwise for a
/// [tail](sq_meta::Changes::tails), so that a roll causes no scan of a long chain.
#[derive(Debug, Default)]
pub(crate) struct Due(Mutex<Option<BTreeMap<PartitionId, u64>>>);

impl Due {
    pub(crate) fn add(&self, id: PartitionId) {
        self.add_tail(id, 0);
    }

    pub(crate) fn add_tail(&self, id: PartitionId, from: u64) {
        if let Some(due) = &mut *self.0.lock() {
            let lowest = due.entry(id).or_insert(from);
            *lowest = from.min(*lowest);
        }
    }

    /// Leaves none due.
    pub(crate) fn take(
        &self,
        all: impl FnOnce() -> BTreeSet<PartitionId>,
    ) -> BTreeMap<PartitionId, u64> {
        let due = self.0.lock().replace(BTreeMap::new());
        due.unwrap_or_else(|| all().into_iter().map(|id| (id, 0)).collect())
    }
}

#[derive(Debug, Default)]
pub(crate) struct Work {
    pub(crate) repair: Due,
    pub(crate) sealing: Due,
    pub(crate) deletion: Due,
    /// The replicas that may need a sync marker after their last append.
    pub(super) appended: Mutex<BTreeSet<SegmentKey>>,
    /// Those that have it, and may still be due a recovery point.
    pub(super) resting: Mutex<BTreeSet<SegmentKey>>,
    /// The new replicas, which the metadata may already have sealed or dropped.
    pub(super) created: Mutex<Vec<SegmentKey>>,
    /// The repairs that are not due because they wait for room.
    pub(crate) shortfall: Mutex<Shortfall>,
    /// The partitions with a copy that waits for room, each with a broker that would make it.
    pub(crate) room_waits: Mutex<BTreeSet<(PartitionId, BrokerId)>>,
    /// The revision of the metadata whose changes have been added.
    revision: Mutex<u64>,
}

impl Work {
    fn tasks(&self) -> [&Due; 3] {
        [&self.repair, &self.sealing, &self.deletion]
    }

    /// Call it after the change, so that a task that takes the partition sees that.
    pub(crate) fn add(&self, id: PartitionId) {
        self.add_tail(id, 0);
    }

    fn add_tail(&self, id: PartitionId, from: u64) {
        self.tasks().iter().for_each(|due| due.add_tail(id, from));
    }

    /// Adds what the new replicas on broker `me` need. The feed reports what becomes of an open one.
    pub(crate) fn add_created(&self, state: impl FnOnce() -> Arc<MetaState>, me: BrokerId) {
        let created = std::mem::take(&mut *self.created.lock());
        // Read afterwards, so that it has every change whose upkeep may have missed these replicas.
        let state = state();
        for key in created {
            let id = key.partition();
            let link = state
                .partition(id)
                .and_then(|chain| chain.find(SegmentId(key.id)));
            let placed = link.filter(|link| link.segment.replicas.contains(me));
            match placed.map(|link| link.state) {
                Some(LinkState::Sealed { base, .. }) => self.add_tail(id, base),
                Some(LinkState::Active { .. } | LinkState::Prepared) => {}
                None => self.add(id),
            }
        }
    }

    pub(crate) fn add_all(&self) {
        self.tasks().iter().for_each(|due| *due.0.lock() = None);
    }

    /// Adds what the metadata has changed since the last call.
    pub(crate) fn follow(&self, state: &MetaState) {
        let since = std::mem::replace(&mut *self.revision.lock(), state.revision());
        match state.changes_since(since) {
            Some(changes) => changes
                .tails()
                .for_each(|(id, from)| self.add_tail(id, from)),
            None => self.add_all(),
        }
    }
}

/// The archived and sealed segments to visit in a partition that is due from this offset.
pub(crate) fn due_segments(
    state: &MetaState,
    id: PartitionId,
    from: u64,
) -> impl Iterator<Item = &SealedSegment> {
    let archived = state.archived(id).take_while(move |_| from == 0);
    let chain = state.partition(id).into_iter();
    archived.chain(chain.flat_map(move |chain| chain.sealed_from(from)))
}
