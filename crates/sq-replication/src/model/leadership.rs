//! The controller's decisions: who replaces a dead leader, and how leadership is balanced.

use std::collections::{BTreeMap, BTreeSet};

use sq_meta::placement::Placer;
use sq_meta::{BrokerId, MetaState, Operation, Partition, PartitionId};

use super::health::{Condition, Health};

/// Every partition in the metadata.
pub(crate) fn partitions(state: &MetaState) -> impl Iterator<Item = (PartitionId, &Partition)> {
    state.topics().flat_map(|topic| {
        (0..).zip(&topic.partitions).map(|(partition, chain)| {
            (
                PartitionId {
                    topic: topic.id,
                    partition,
                },
                &**chain,
            )
        })
    })
}

/// Nominates a surviving replica for each partition whose leader or candidate is down.
pub(crate) fn failovers(state: &MetaState, health: &Health) -> Vec<Operation> {
    let mut placer = Placer::new(state, &BTreeSet::new());
    let leaderless = partitions(state).filter(|(_, chain)| !health.is_alive(chain.leader));
    let nominate = |(partition, chain): (PartitionId, &Partition)| {
        let active = &chain.active.segment;
        let best = active
            .replicas
            .iter()
            .map(|b| health.of(b))
            .min()
            .filter(|c| *c < Condition::Stopping)?;
        let candidate = placer.choose_leader(active.id, |b| {
            active.replicas.contains(b) && health.of(b) == best
        })?;
        Some(Operation::BeginFailover {
            partition,
            expected_epoch: chain.epoch,
            candidate,
        })
    };
    leaderless.filter_map(nominate).collect()
}

/// Transfers that spread each topic's leaders, and then all leaders, evenly over healthy brokers.
pub(crate) fn rebalance(state: &MetaState, health: &Health) -> Vec<(PartitionId, BrokerId)> {
    // Per broker: leaderships in the current topic, and in all.
    let mut counts: BTreeMap<_, (usize, usize)> = health
        .with(Condition::Healthy)
        .map(|b| (b, (0, 0)))
        .collect();
    for (_, chain) in partitions(state) {
        counts.entry(chain.leader).and_modify(|count| count.1 += 1);
    }
    let mut transfers = Vec::new();
    for topic in state.topics() {
        for count in counts.values_mut() {
            count.0 = 0;
        }
        for chain in &topic.partitions {
            counts.entry(chain.leader).and_modify(|count| count.0 += 1);
        }
        for (partition, chain) in (0..).zip(&topic.partitions) {
            let least = counts.iter().min_by_key(|(_, count)| **count);
            let (Some(&from), Some((&target, &to))) = (counts.get(&chain.leader), least) else {
                continue;
            };
            // Moving a single replica's leader would make its consumers depend on several brokers.
            if chain.elected
                && chain.active.segment.replicas.len() > 1
                && from > (to.0 + 1, to.1 + 1)
            {
                counts.insert(chain.leader, (from.0 - 1, from.1 - 1));
                counts.insert(target, (to.0 + 1, to.1 + 1));
                transfers.push((
                    PartitionId {
                        topic: topic.id,
                        partition,
                    },
                    target,
                ));
            }
        }
    }
    transfers
}
