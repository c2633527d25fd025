//! Broker readiness and partition health.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use sq_meta::{BrokerId, MetaState, Segment};
use sq_replication::membership::Liveness;
use sq_sim::FileSystem;
use tokio::sync::watch;

use crate::broker::Broker;
use crate::partition::Partition;
use crate::topics::Topic;

pub(super) struct Readiness {
    stopping: watch::Receiver<bool>,
    /// Latched, so that creating a topic does not make the broker unready.
    recovered: AtomicBool,
}

impl Readiness {
    pub(super) fn new(stopping: watch::Receiver<bool>) -> Self {
        Self {
            stopping,
            recovered: AtomicBool::new(false),
        }
    }

    /// Fails with the reason why clients should not be sent to this broker.
    pub(super) fn check<F: FileSystem>(&self, broker: &Broker<F>) -> Result<(), &'static str> {
        if *self.stopping.borrow() {
            return Err("the broker is stopping\n");
        }
        if let Some(cluster) = broker.cluster() {
            if !cluster.liveness().borrow().in_session {
                return Err("no controller is reachable\n");
            }
        } else if !self.recovered.load(Ordering::Relaxed) {
            let topics = broker.topics.current();
            if topics
                .all()
                .flat_map(|topic| topic.partitions())
                .any(Partition::is_opening)
            {
                return Err("partitions are recovering\n");
            }
            self.recovered.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The state of a partition's leader and active segment, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Health {
    Online,
    UnderReplicated,
    UnderMinIsr,
    Offline,
}

pub(super) struct PartitionHealth<'a> {
    pub(super) index: u32,
    pub(super) chain: &'a sq_meta::Partition,
    pub(super) health: Health,
}

/// The metadata and the live brokers, as this broker knows them.
pub(super) struct ClusterView {
    pub(super) state: Arc<MetaState>,
    liveness: Option<Arc<Liveness>>,
    brokers: usize,
}

impl ClusterView {
    pub(super) fn of<F: FileSystem>(broker: &Broker<F>) -> Self {
        let state = broker.meta.state();
        Self {
            brokers: state
                .brokers()
                .filter(|broker| !state.is_removed(broker.id))
                .count(),
            liveness: broker
                .cluster()
                .map(|cluster| cluster.liveness().borrow().clone()),
            state,
        }
    }

    pub(super) fn brokers(&self) -> impl Iterator<Item = BrokerId> {
        self.state
            .brokers()
            .map(|broker| broker.id)
            .filter(|id| !self.state.is_removed(*id))
    }

    pub(super) fn is_alive(&self, id: BrokerId) -> bool {
        self.liveness
            .as_ref()
            .is_none_or(|view| view.alive.contains(&id))
    }

    pub(super) fn has_controller(&self) -> bool {
        self.liveness.as_ref().is_none_or(|view| view.in_session)
    }

    pub(super) fn lacks_replicas<F: FileSystem>(
        &self,
        topic: &Topic<F>,
        segment: &Segment,
    ) -> bool {
        // The group state log asks for three replicas even in a smaller cluster.
        self.live_replicas(segment) < topic.replicas.wanted.min(self.brokers)
    }

    fn live_replicas(&self, segment: &Segment) -> usize {
        segment
            .replicas
            .iter()
            .filter(|id| self.is_alive(*id))
            .count()
    }

    pub(super) fn partition<F: FileSystem>(
        &self,
        topic: &Topic<F>,
        index: u32,
    ) -> Option<PartitionHealth<'_>> {
        let chain = self.state.partition(sq_meta::PartitionId {
            topic: topic.record.id,
            partition: index,
        })?;
        let partition = topic.partition(index.try_into().ok()?)?;
        let is_served = if partition.is_replicated() {
            chain.elected && self.has_controller() && self.is_alive(chain.leader)
        } else {
            !partition.is_unavailable()
        };
        let health = match &chain.active.segment {
            _ if !is_served => Health::Offline,
            active if self.live_replicas(active) < topic.replicas.least => Health::UnderMinIsr,
            active if self.lacks_replicas(topic, active) => Health::UnderReplicated,
            _ => Health::Online,
        };
        Some(PartitionHealth {
            index,
            chain,
            health,
        })
    }

    pub(super) fn partitions<F: FileSystem>(&self, topic: &Topic<F>) -> Vec<PartitionHealth<'_>> {
        (0..topic.record.partitions)
            .filter_map(|index| self.partition(topic, index))
            .collect()
    }
}
