//! A reassignment as Kafka's tools expect to see it.

use std::collections::BTreeSet;

use sq_meta::{BrokerId, MetaState, PartitionId, ReplicaSet};

use super::coverage::Coverage;

/// The brokers of a partition that is being reassigned.
#[derive(Debug)]
pub(crate) struct ReplicaLists {
    /// The target in its order, followed by `removing`.
    pub(crate) replicas: Vec<BrokerId>,
    pub(crate) adding: BTreeSet<BrokerId>,
    pub(crate) removing: BTreeSet<BrokerId>,
}

impl ReplicaLists {
    pub(crate) fn of(state: &MetaState, id: PartitionId, coverage: &Coverage) -> Option<Self> {
        let (reassignment, chain) = (state.reassignment(id)?, state.partition(id)?);
        let (original, target) = (reassignment.original, reassignment.target);
        // Older segments and stand-ins count too, or a tool would see the end while they still hold records.
        let sealed = coverage.placements().map(|(replicas, _)| replicas);
        let open = chain.open_segments().map(|segment| &segment.replicas);
        let holders = sealed.chain(open).chain([original]);
        let removing: BTreeSet<_> = (holders.flat_map(ReplicaSet::iter).chain([chain.leader]))
            .filter(|broker| !target.replicas.contains(*broker))
            .collect();
        let adding = target.replicas.iter().filter(|b| !original.contains(*b));
        Some(Self {
            replicas: target.order().iter().chain(&removing).copied().collect(),
            adding: adding.collect(),
            removing,
        })
    }
}
