//! Partition health.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Serialize;
use sq_meta::{BrokerId, MetaState, Segment};
use sq_replication::membership::Liveness;

use crate::broker::Broker;
use crate::cluster::coverage::{Coverage, CoverageCache};
use crate::topics::Topic;

/// The state of a partition's leader and segments, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Health {
    Online,
    UnderReplicated,
    UnderMinIsr,
    /// A sealed or archive segment has no live replica.
    Unreadable,
    Offline,
}

impl Health {
    /// The number of partitions in each state.
    pub(super) fn count(partitions: &[PartitionHealth<'_>]) -> BTreeMap<Self, usize> {
        let mut counts = BTreeMap::new();
        for partition in partitions {
            *counts.entry(partition.health).or_default() += 1;
        }
        counts
    }
}

pub(super) struct PartitionHealth<'a> {
    pub(super) id: sq_meta::PartitionId,
    pub(super) chain: &'a sq_meta::Partition,
    pub(super) health: Health,
    /// Whether the active segment has too few live replicas to accept writes.
    pub(super) is_under_min_isr: bool,
    pub(super) coverage: Arc<Coverage>,
}

/// The metadata and the live brokers, as this broker knows them.
pub(super) struct ClusterView {
    pub(super) state: Arc<MetaState>,
    liveness: Arc<Liveness>,
    own_id: BrokerId,
    brokers: usize,
    coverage: Arc<CoverageCache>,
}

impl ClusterView {
    pub(super) fn of(broker: &Broker) -> Self {
        let state = broker.meta.applied();
        Self {
            brokers: state
                .brokers()
                .filter(|broker| !state.is_removed(broker.id))
                .count(),
            liveness: broker.meta.liveness(),
            own_id: broker.meta.broker(),
            coverage: Arc::clone(&broker.coverage),
            state: state.keep(),
        }
    }

    pub(super) fn brokers(&self) -> impl Iterator<Item = BrokerId> {
        self.state
            .brokers()
            .map(|broker| broker.id)
            .filter(|id| !self.state.is_removed(*id))
    }

    pub(super) fn is_alive(&self, id: BrokerId) -> bool {
        self.liveness.alive.contains(&id)
    }

    pub(super) fn has_controller(&self) -> bool {
        self.liveness.in_session
    }

    /// A stopping broker ends its session itself, which says nothing about the cluster.
    fn is_stopping(&self) -> bool {
        self.liveness.stopping.contains(&self.own_id)
    }

    pub(super) fn factor(&self, topic: &Topic) -> usize {
        // The group state log asks for three replicas even in a smaller cluster.
        topic.replicas.wanted.min(self.brokers)
    }

    /// The segments without a live replica, and those of them that cannot return.
    pub(super) fn unavailable_segments(&self) -> (usize, usize) {
        self.coverage
            .count_unavailable(&self.state, &self.liveness)
            .unwrap_or_default()
    }

    fn live_replicas(&self, segment: &Segment) -> usize {
        segment
            .replicas
            .iter()
            .filter(|id| self.is_alive(*id))
            .count()
    }

    pub(super) fn partition(&self, topic: &Topic, index: u32) -> Option<PartitionHealth<'_>> {
        let id = sq_meta::PartitionId {
            topic: topic.record.id,
            partition: index,
        };
        let chain = self.state.partition(id)?;
        let coverage = if self.liveness.in_session {
            self.coverage
                .get(id, chain, self.state.archive(id), &self.liveness)
        } else {
            Arc::default()
        };
        let partition = topic.partition(index.try_into().ok()?)?;
        let is_served = if partition.is_replicated() {
            let is_current = self.has_controller() || self.is_stopping();
            chain.elected && is_current && self.is_alive(chain.leader)
        } else {
            !partition.is_unavailable()
        };
        let (live, factor) = (
            self.live_replicas(&chain.active.segment),
            self.factor(topic),
        );
        let is_under_min_isr = live < topic.replicas.least;
        let health = match coverage.fewest_replicas().unwrap_or(live) {
            _ if !is_served => Health::Offline,
            _ if coverage.below(1) > 0 => Health::Unreadable,
            _ if is_under_min_isr => Health::UnderMinIsr,
            fewest if fewest.min(live) < factor => Health::UnderReplicated,
            _ => Health::Online,
        };
        Some(PartitionHealth {
            id,
            chain,
            health,
            is_under_min_isr,
            coverage,
        })
    }

    pub(super) fn partitions(&self, topic: &Topic) -> Vec<PartitionHealth<'_>> {
        (0..topic.record.partitions)
            .filter_map(|index| self.partition(topic, index))
            .collect()
    }
}

/// Whether the metrics and the console of `broker` count any partition as offline.
#[cfg(test)]
pub(crate) fn has_offline_partitions(broker: &Broker) -> bool {
    let (view, topics) = (ClusterView::of(broker), broker.topics.current());
    let mut all = topics.in_use().flat_map(|topic| view.partitions(topic));
    all.any(|partition| partition.health == Health::Offline)
}
