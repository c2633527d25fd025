//! Remembers the brokers that have just failed, so that clients get an answer that they can act on.
//!
//! A client asks for the leaders as soon as its connection breaks, and librdkafka then not for another second.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sq_macros::boxed;
use sq_meta::{BrokerId, MetaState, TopicId};
use sq_sim::task::timeout;

use super::{Cluster, Liveness};

/// A failover is awaited until this long after a connection broke. A client's other requests wait behind that.
const FAILOVER_WAIT: Duration = Duration::from_millis(300);
const JUST_FAILED_FOR: Duration = Duration::from_secs(3);

impl Cluster {
    /// Records the brokers that are no longer alive.
    pub(super) fn note_departures(&self, last: &Liveness, alive: &[u32]) {
        for id in last.alive.iter().filter(|id| !alive.contains(&id.0)) {
            self.count_incident(|counts| *counts.departures.entry(*id).or_default() += 1);
            if !last.stopping.contains(id) {
                self.inner.failed_at.lock().insert(*id, self.clock().now());
            }
        }
    }

    /// Whether a broker has gone down in the last three seconds, without announcing it.
    pub fn has_just_failed(&self, id: BrokerId) -> bool {
        let failed_at = self.inner.failed_at.lock().get(&id).copied();
        failed_at.is_some_and(|at| self.clock().now() < at + JUST_FAILED_FOR)
    }

    /// Waits briefly while a partition of these topics has a leader whose process seems to have exited.
    #[boxed]
    pub async fn await_failovers(&self, topics: &[TopicId]) {
        let now = self.clock().now();
        let mut broken = self.inner.endpoint.broken_links();
        broken.retain(|_, at| now < *at + FAILOVER_WAIT);
        let Some(until) = broken.values().max().map(|at| *at + FAILOVER_WAIT) else {
            return;
        };
        let (suspects, mut states) = (BTreeSet::from_iter(broken.into_keys()), self.watch());
        let has_moved = |state: &Arc<MetaState>| {
            let topics = topics.iter().filter_map(|id| state.topic(*id));
            let mut chains = topics.flat_map(|topic| &topic.partitions);
            chains.all(|chain| !suspects.contains(&chain.leader))
        };
        let moved = async { drop(states.wait_for(has_moved).await) };
        timeout(self.clock(), until - now, moved).await;
    }
}
