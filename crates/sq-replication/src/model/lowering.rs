//! Keeps the former number of replicas while a reassignment lowers the replication factor.
//!
//! The target's replicas replace others one by one, as in any move. The spare ones go only once the
//! target is running and has every segment of the partition. Until then, the plan can be cancelled
//! without a loss, whichever broker has failed.

use sq_meta::placement::ReplicaCount;
use sq_meta::{BrokerId, MetaState, PartitionId, Reassignment};

use super::health::Health;
use super::placement::Demand;

/// The topic config that a reassignment and its cancellation set.
const FACTOR_KEY: &str = "replication.factor";

/// Remembers the last scan of a chain, because repair asks once for each of its segments.
#[derive(Debug, Default)]
pub(crate) struct Lowering {
    scanned: Option<(PartitionId, u64)>,
    has_arrived: bool,
}

impl Lowering {
    /// The number of replicas below which the partition's sealed segments may not fall yet.
    pub(crate) fn floor(&mut self, state: &MetaState, health: &Health, id: PartitionId) -> usize {
        let Some((reassignment, former)) = lowering(state, id) else {
            // A log's settings follow the metadata, so they are too low just after a cancellation.
            let topic = state.assignment(id).and_then(|_| state.topic(id.topic));
            // The factor of a held topic shrinks with the cluster.
            let topic = topic.filter(|topic| !topic.name.is_held());
            let stored = topic.and_then(|topic| topic.configs.get(FACTOR_KEY)?.parse().ok());
            return stored.unwrap_or(0);
        };
        let target = &reassignment.target.replicas;
        let scan = Some((id, state.revision()));
        if std::mem::replace(&mut self.scanned, scan) != scan {
            let mut left = state.segments_to_move(reassignment);
            self.has_arrived = left.all(|s| target.iter().all(|b| s.replicas.contains(b)));
        }
        if self.has_arrived && target.iter().all(|broker| health.is_alive(broker)) {
            0
        } else {
            former
        }
    }

    /// The count for a segment that `leader` begins now.
    pub(crate) fn count(
        &mut self,
        state: &MetaState,
        health: &Health,
        (id, leader): (PartitionId, BrokerId),
        count: ReplicaCount,
    ) -> ReplicaCount {
        let mut floor = self.floor(state, health, id);
        if let Some((reassignment, former)) = lowering(state, id) {
            let demand = Demand {
                leader,
                count,
                assignment: Some(reassignment.target),
            };
            // A segment beside the target would begin the wait again.
            let chosen = health.choose(demand, |_| ());
            if !reassignment
                .target
                .replicas
                .iter()
                .all(|b| chosen.contains(&b))
            {
                floor = former;
            }
        }
        ReplicaCount {
            wanted: count.wanted.max(floor),
            ..count
        }
    }
}

/// The partition's reassignment and former factor, if it lowers that.
fn lowering(state: &MetaState, id: PartitionId) -> Option<(Reassignment<'_>, usize)> {
    let former = state.former_factor(id.topic)?;
    let reassignment = state.reassignment(id)?;
    (former > reassignment.target.replicas.len()).then_some((reassignment, former))
}
