//! Applies each topic's retention settings, periodically and when they change.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sq_partition::Partition;
use sq_sim::task::{isolate, timeout};
use sq_sim::{Clock, Instant};
use tokio::sync::Notify;

use crate::topics::{Topic, Topics};
use crate::undo::Expired;

/// How long one step is waited for, so that a hung log does not block the others.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(
    topics: Weak<Topics>,
    clock: Arc<dyn Clock>,
    interval: Duration,
    changed: Arc<Notify>,
) {
    let mut took = Duration::ZERO;
    loop {
        tokio::select! {
            biased;
            () = changed.notified() => {}
            () = clock.sleep(interval.saturating_sub(took)) => {}
        }
        let started = clock.now();
        let Some(this) = topics.upgrade() else {
            return;
        };
        this.make_room_for_holds().await;
        let current = this.current();
        drop(this);
        let partitions = current
            .all()
            .flat_map(|t| t.partitions().iter().map(|p| (&**t, p)));
        let mut check = Check {
            topics: &topics,
            clock: &*clock,
            partitions: partitions.collect(),
            next: AtomicUsize::new(0),
            expired: Mutex::default(),
        };
        // Only two at a time: each costs several syncs, which appends would wait for.
        tokio::join!(check.trim(), check.trim());
        let expired = std::mem::take(&mut *check.expired.lock());
        check
            .step(crate::undo::judge_expiry(&topics, &*clock, expired))
            .await;
        check.partitions.retain(|(_, p)| p.is_emptied());
        check.next = AtomicUsize::new(0);
        let until = clock.now() + interval / 2;
        tokio::join!(check.roll(until), check.roll(until));
        took = clock.now().saturating_duration_since(started);
    }
}

/// The work queue of one retention check.
struct Check<'a> {
    topics: &'a Weak<Topics>,
    clock: &'a dyn Clock,
    partitions: Vec<(&'a Topic, &'a Partition)>,
    next: AtomicUsize,
    expired: Mutex<Expired>,
}

impl Check<'_> {
    fn take(&self) -> Option<(&Topic, &Partition)> {
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        self.partitions.get(index).copied()
    }

    async fn trim(&self) {
        while let Some((topic, partition)) = self.take() {
            self.step(self.retain(topic, partition, false)).await;
        }
    }

    /// Rolls emptied segments one by one, because their metadata commits delay all others.
    async fn roll(&self, until: Instant) {
        while self.clock.now() < until
            && let Some((topic, partition)) = self.take()
        {
            if !self.step(self.retain(topic, partition, true)).await {
                continue;
            }
            if self.step(partition.wait_for_roll()).await {
                self.step(self.retain(topic, partition, false)).await;
            } else {
                // The metadata log is slow: leave the rest to the next check.
                self.next.store(self.partitions.len(), Ordering::Relaxed);
            }
        }
    }

    /// Looks the settings up again, since they may have changed during the check.
    async fn retain(&self, topic: &Topic, partition: &Partition, may_roll: bool) {
        let Some(topics) = self.topics.upgrade() else {
            return;
        };
        topics.dynamic.refresh();
        let (current, defaults) = (topics.current(), topics.defaults_in_force());
        drop(topics);
        let topic = current.stored(topic.record.id).map_or(topic, |t| &**t);
        // New defaults have yet to reach the topic. They start another check if they differ in retention.
        if topic.config.retention() != topic.overrides.over(&defaults).retention() {
            return;
        }
        let retention = (topic.retention(), topic.guard());
        if let Some(hold) = partition
            .expire_records(retention, topic.tiering, may_roll)
            .await
        {
            let (mut expired, index) = (self.expired.lock(), partition.id().partition);
            let by_partition = expired.entry(topic.record.id).or_default();
            *by_partition.entry(index).or_default() += hold.bytes;
        }
    }

    /// Returns whether `work` finished in time, without a panic.
    async fn step(&self, work: impl Future<Output = ()> + Send) -> bool {
        timeout(self.clock, STEP_TIMEOUT, isolate(work)).await == Some(Some(()))
    }
}
