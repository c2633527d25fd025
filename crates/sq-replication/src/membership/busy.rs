//! Tells the other brokers when this one is short of CPU, so that they do not take it for dead.
//!
//! 1. The **control plane** times an empty job on the threads of the data plane.
//! 2. While that is slow, it sends `Busy` to every live broker.
//! 3. A **leader** does not count silence against a follower while either of them is busy.
//!
//! Invariant: a broker that is frozen or cut off sends nothing, and one that runs no task stalls.

use std::collections::BTreeMap;
use std::time::Duration;

use sq_meta::BrokerId;
use sq_sim::Instant;
use sq_sim::task::{spawn, timeout};

use super::Cluster;
use super::messages::Request;
use super::watchdog::CHECK_INTERVAL;

/// Creating a replica takes dozens of such steps, which must fit in the silence that a leader allows.
const BUSY_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Load {
    busy_at: BTreeMap<BrokerId, Instant>,
    /// Whether the job has waited for a worker thread for longer than [`CHECK_INTERVAL`].
    pub(super) is_queued: bool,
    /// How long it has waited while no other task ran. A pause of the process does not count.
    pub(super) blocked: Duration,
}

impl Load {
    fn record_wait(&mut self, wait: Duration, has_run_tasks: bool) {
        self.is_queued = wait >= CHECK_INTERVAL;
        self.blocked = if has_run_tasks {
            Duration::ZERO
        } else {
            self.blocked + wait
        };
    }
}

impl Cluster {
    /// The time since a broker, which may be this one, reported that its threads are busy.
    pub(crate) fn since_busy(&self, broker: BrokerId) -> Duration {
        let at = self.inner.load.lock().busy_at.get(&broker).copied();
        at.map_or(Duration::MAX, |at| self.clock().now() - at)
    }

    pub(crate) fn record_busy(&self, broker: BrokerId) {
        let now = self.clock().now();
        self.inner.load.lock().busy_at.insert(broker, now);
    }

    pub(super) async fn watch_load(self) {
        let runtimes = &self.inner.endpoint.runtimes;
        loop {
            self.clock().sleep(CHECK_INTERVAL).await;
            let mut job = runtimes.enter(true, || spawn(async {}));
            let (mut wait, mut earlier) = (BUSY_DELAY, runtimes.data_activity());
            while timeout(self.clock(), wait, &mut job).await.is_none() {
                let activity = runtimes.data_activity();
                let has_run_tasks = activity.has_advanced_since(earlier);
                self.inner.load.lock().record_wait(wait, has_run_tasks);
                self.announce_busy();
                (wait, earlier) = (CHECK_INTERVAL, activity);
            }
            self.inner.load.lock().record_wait(Duration::ZERO, true);
        }
    }

    fn announce_busy(&self) {
        self.record_busy(self.id());
        let alive = self.inner.liveness.borrow().alive.clone();
        for peer in alive.into_iter().filter(|peer| *peer != self.id()) {
            let this = self.clone();
            spawn(async move { drop(this.ask(peer, Request::Busy(())).await) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wait_since_the_last_task_counts_as_blocked() {
        let mut load = Load::default();
        for has_run_tasks in [false, false, false, true, false, false] {
            load.record_wait(CHECK_INTERVAL, has_run_tasks);
            assert!(load.is_queued);
        }
        assert_eq!(load.blocked, 2 * CHECK_INTERVAL);
    }
}
