//! Compaction, and the other work on archives.
//!
//! One task checks every partition that this broker leads and publishes its backlog. Another gives
//! the partitions that need a [`pass`] their turns, by the [`schedule`]. A third runs the jobs with which
//! an operator gives up [`damage`].

pub(crate) mod damage;
mod filter;
mod key_map;
mod overdue;
mod pass;
mod plan;
mod repair;
mod schedule;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use sq_config::{CompactionSettings, Settings};
use sq_meta::PartitionId;
use sq_partition::{Partition, ReadError, StoredReader};
use sq_protocol::batch::decoding::Decoding;
use sq_roll::internal::ExpiryClock;
use sq_sim::task::{Boxed, Restarts, boxed, isolate};
use sq_sim::{Clock, Instant};
use sq_storage::scheduler::IoClass;
use sq_util::log_throttle::LogThrottle;
use sq_util::throttle::Throttle;
use tokio::sync::Notify;

use crate::dynamic::DynamicSettings;
use crate::topics::{Topic, Topics};
use key_map::KeyMap;
use pass::Pass;
use plan::{Layout, Work};
use repair::Repair;
use schedule::{Demand, Lane, Running};

/// After repeated failures, a partition waits for up to two to the power of this many checks.
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// What the metrics and the console show.
#[derive(Debug, Default)]
pub(crate) struct CompactionStatus {
    pub(crate) passes: AtomicU64,
    pub(crate) failures: AtomicU64,
    pub(crate) read_bytes: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
    /// The partitions led here that are compacted or have other work on their archive.
    pub(crate) partitions: Mutex<BTreeMap<PartitionId, Backlog>>,
    pub(crate) damage: damage::Jobs,
    /// Asks for a check before its time.
    pub(crate) check_now: Notify,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    /// The bytes of sealed segments that are not compacted.
    pub(crate) bytes: u64,
    /// Why the last attempt failed.
    pub(crate) error: Option<String>,
    /// How long ago the oldest uncompacted record reached `max.compaction.lag.ms`.
    pub(crate) delay: Duration,
    /// Set once the delay is longer than is normal.
    pub(crate) overdue: Option<overdue::Cause>,
    warned_at: Option<Instant>,
    /// The work that waits for a turn, and since when.
    due: Option<(Demand, Instant)>,
    failures: u32,
    retry_at: Option<Instant>,
}

impl Backlog {
    /// Work that changes keeps its place in the queue.
    fn set_due(&mut self, demand: Option<Demand>, now: Instant) {
        let since = self.due.map_or(now, |(_, since)| since);
        self.due = demand.map(|demand| (demand, since));
    }

    /// The work that may start now, and how long it has waited.
    fn waiting(&self, now: Instant) -> Option<(Demand, Duration)> {
        let is_ready = self.retry_at.is_none_or(|at| at <= now);
        let (demand, since) = self.due.filter(|_| is_ready)?;
        Some((demand, now.saturating_duration_since(since)))
    }
}

struct Env {
    topics: Weak<Topics>,
    clock: Arc<dyn Clock>,
    expiry_clock: ExpiryClock,
    decoding: Decoding,
    settings: CompactionSettings,
    max_decompressed_bytes: usize,
    max_aborted_ranges: usize,
    status: Arc<CompactionStatus>,
    rng: Mutex<StdRng>,
    dynamic: Arc<DynamicSettings>,
    throttle: Throttle,
    /// What the key maps of the running passes may take.
    reserved_bytes: AtomicUsize,
    overdue_warnings: LogThrottle,
}

/// The settings of the topic changed during a pass.
#[derive(Debug, thiserror::Error)]
#[error("the topic's compaction settings have changed")]
struct Reconfigured;

/// An output would have fewer replicas than the segments that it replaces.
#[derive(Debug, thiserror::Error)]
#[error("a broker is down")]
struct Postponed;

pub(crate) fn run(
    topics: &Arc<Topics>,
    clock: &Arc<dyn Clock>,
    settings: &Settings,
    decoding: &Decoding,
    status: &Arc<CompactionStatus>,
    rng: StdRng,
) -> Boxed<'static> {
    let env = Env {
        topics: Arc::downgrade(topics),
        clock: Arc::clone(clock),
        expiry_clock: topics.expiry_clock().clone(),
        decoding: decoding.with_own_limit(1),
        settings: settings.compaction.clone(),
        max_decompressed_bytes: settings.limits.max_decompressed_bytes,
        max_aborted_ranges: settings.transaction.max_aborted_ranges,
        status: Arc::clone(status),
        rng: Mutex::new(rng),
        dynamic: Arc::clone(&topics.dynamic),
        throttle: Throttle::new(clock, 0),
        reserved_bytes: AtomicUsize::new(0),
        overdue_warnings: LogThrottle::default(),
    };
    let [mut checks, mut passes, mut jobs] =
        std::array::from_fn(|_| Restarts::new(clock, "compaction"));
    boxed(IoClass::Compaction.scope(async move {
        let checked = Notify::new();
        // Each restarts alone, so that a panic does not cancel the work of the others.
        let check = || boxed(env.check_all(&checked).map(drop));
        let checking = async { while checks.run(check()).await.is_none() {} };
        let working =
            async { while passes.run(boxed(env.work_on_all(&checked))).await.is_none() {} };
        let skipping = async { while jobs.run(boxed(env.run_damage_jobs())).await.is_none() {} };
        tokio::select! {
            biased;
            () = checking => {}
            () = working => {}
            () = skipping => {}
        }
    }))
}

impl Env {
    fn interval(&self) -> Duration {
        Duration::from_millis(self.settings.check_interval_ms)
    }

    /// Ends when the broker does.
    async fn check_all(&self, checked: &Notify) -> Option<()> {
        loop {
            tokio::select! {
                biased;
                () = self.status.check_now.notified() => {}
                () = self.clock.sleep(self.interval()) => {}
            }
            let (current, mut seen) = (self.topics.upgrade()?.current(), Vec::new());
            for topic in current.iter() {
                for partition in topic.partitions() {
                    let Some(archive) = partition.archive() else {
                        continue;
                    };
                    let is_concerned = topic.compaction.is_some()
                        || archive.damaged().is_some()
                        || archive.to_erase.lock().is_some()
                        || Self::needs_tidying(partition)
                        || self.has_many_aborts(partition);
                    if is_concerned && partition.try_stored().is_ok() {
                        seen.push(archive.view.id);
                        isolate(self.check(topic, partition, archive.view.id)).await;
                    }
                }
            }
            seen.sort_unstable();
            self.status
                .partitions
                .lock()
                .retain(|id, _| seen.binary_search(id).is_ok());
            checked.notify_one();
        }
    }

    async fn check(&self, topic: &Topic, partition: &Partition, id: PartitionId) {
        let demand = match self.survey(topic, partition).await {
            Ok((_, next)) => next.map(|(_, demand)| demand),
            // The worker meets the error again, and reports it.
            Err(_) => Some(Demand::default()),
        };
        let needs_tidying = Self::needs_tidying(partition);
        self.update(id, |backlog| {
            let needs_visit = needs_tidying || backlog.error.is_some();
            let demand = demand.or(needs_visit.then(Demand::default));
            backlog.set_due(demand, self.clock.now());
        });
        self.warn_if_overdue(id, partition);
    }

    async fn work_on_all(&self, checked: &Notify) {
        // A panic may have cancelled passes.
        self.reserved_bytes.store(0, Relaxed);
        let (mut running, mut turns) = (Running::new(), FuturesUnordered::new());
        loop {
            tokio::select! {
                biased;
                Some(lane) = turns.next() => drop(running.remove(&lane)),
                () = checked.notified() => {}
            }
            for (lane, id) in self.choose(&running) {
                running.insert(lane, id);
                turns.push(Box::pin(self.take_turn(id, lane)));
            }
        }
    }

    fn choose(&self, running: &Running) -> Running {
        let (now, partitions) = (self.clock.now(), self.status.partitions.lock());
        let waiting = partitions.iter().filter_map(|(id, backlog)| {
            let (demand, waited) = backlog.waiting(now)?;
            Some((*id, demand, waited))
        });
        schedule::choose(waiting, running)
    }

    /// Returns the lane, which is free again.
    async fn take_turn(&self, id: PartitionId, lane: Lane) -> Lane {
        let topics = self.topics.upgrade();
        let topic = topics.and_then(|topics| topics.current().by_id(id.topic).cloned());
        let mut left = None;
        if let Some(topic) = &topic
            && let Some(partition) = topic.partition(id.partition.cast_signed())
        {
            left = self.work_on(topic, partition, lane).await;
        }
        let due = left.map(|demand| (demand, self.clock.now()));
        self.update(id, |backlog| backlog.due = due);
        lane
    }

    fn update<T>(&self, id: PartitionId, change: impl FnOnce(&mut Backlog) -> T) -> T {
        change(self.status.partitions.lock().entry(id).or_default())
    }

    fn is_any_waiting(&self, lane: Lane, besides: PartitionId) -> bool {
        let (now, partitions) = (self.clock.now(), self.status.partitions.lock());
        let others = partitions.iter().filter(|(id, _)| **id != besides);
        let mut waiting = others.filter_map(|(_, backlog)| backlog.waiting(now));
        waiting.any(|(demand, _)| demand.lane() == lane)
    }

    fn has_many_aborts(&self, partition: &Partition) -> bool {
        let count = partition.with_state(|state, _| state.transactions.aborted_count());
        count > Some(self.max_aborted_ranges)
    }

    /// Whether an interrupted job has left a pending segment, or archived records in the live log.
    fn needs_tidying(partition: &Partition) -> bool {
        let Some(view) = partition.archive().map(|archive| &archive.view) else {
            return false;
        };
        view.current().is_some_and(|current| {
            let overlaps = |reader: StoredReader| reader.live_start_offset() < current.end();
            view.has_pending() || partition.try_stored().is_ok_and(overlaps)
        })
    }

    fn check_unchanged(&self, topic: &Topic) -> Result<(), Reconfigured> {
        let current = self.topics.upgrade().map(|topics| topics.current());
        let latest = current
            .as_ref()
            .and_then(|current| current.by_id(topic.record.id));
        latest
            .filter(|latest| {
                (latest.compaction, latest.tiering) == (topic.compaction, topic.tiering)
            })
            .map(drop)
            .ok_or(Reconfigured)
    }

    /// The time by which tombstones and markers expire. It is 0 while compaction is ahead of paused
    /// uploads, because the objects hold values whose tombstones they have yet to get.
    fn tombstone_time_ms(&self, tier: Option<&sq_meta::Tier>, cleaned: u64) -> u64 {
        if tier.is_some_and(|tier| !tier.objects.is_empty() && tier.end() < cleaned) {
            return 0;
        }
        self.expiry_clock.earliest_ms()
    }

    /// Returns the work that is left for another lane.
    async fn work_on(&self, topic: &Topic, partition: &Partition, lane: Lane) -> Option<Demand> {
        let archive = partition.archive()?;
        // An operator's job may take long. The next check finds what is still due.
        let _guard = archive.writing.try_lock().ok()?;
        let pass = Pass {
            env: self,
            topic,
            partition,
            archive,
            epoch: archive.view.epoch(),
            repair: None,
            memory_bytes: 0,
        };
        let outcome = isolate(self.run_passes(&pass, lane)).await;
        let outcome = outcome.unwrap_or_else(|| Err(anyhow!("the pass panicked")));
        let left = outcome.as_ref().ok().copied().flatten();
        if archive.view.has_pending() {
            // Frees the output's space. After a failure the next check tries again.
            let _ = partition.begin_archive(archive, pass.epoch, None).await;
        }
        let is_interrupted = |error: &anyhow::Error| {
            error.is::<Reconfigured>()
                || error.is::<Postponed>()
                || matches!(error.downcast_ref(), Some(ReadError::OutOfRange(_)))
                || error.downcast_ref().is_some_and(ReadError::awaits_repair)
                || partition.try_stored().is_err()
                || archive.view.epoch() != pass.epoch
        };
        let error = outcome
            .err()
            .filter(|error| !is_interrupted(error))
            .map(|error| with_remedy(&error, partition));
        if let Some(error) = &error {
            self.status.failures.fetch_add(1, Relaxed);
            tracing::error!(id = %partition.id(), error, "compaction failed and will be retried; no record is lost");
        }
        self.update(archive.view.id, |backlog| {
            let pause = self.interval() * 2_u32.pow(backlog.failures.min(MAX_BACKOFF_EXPONENT));
            backlog.retry_at = error.is_some().then(|| self.clock.now() + pause);
            backlog.failures = if error.is_some() {
                backlog.failures.saturating_add(1)
            } else {
                0
            };
            backlog.error = error;
        });
        left
    }

    /// Does the work that is due now. What becomes due meanwhile waits for the partition's next turn.
    async fn run_passes(&self, pass: &Pass<'_>, lane: Lane) -> Result<Option<Demand>> {
        pass.delete_archived().await?;
        let (mut layout, mut next) = self.survey(pass.topic, pass.partition).await?;
        while let Some((work, demand)) = next {
            if !demand.fits(lane) {
                return Ok(Some(demand));
            }
            self.run_pass(pass, &layout, &work).await?;
            if matches!(work, Work::Erase(_)) {
                pass.archive.to_erase.lock().take();
            }
            (layout, next) = self.survey(pass.topic, pass.partition).await?;
            next = match (&work, next) {
                _ if self.is_any_waiting(lane, pass.archive.view.id) => None,
                // The key map was too small for the range.
                (Work::Clean { end }, _) if layout.cleaned < *end => Some((work, demand)),
                (Work::Expire(done), Some((Work::Expire(more), demand)))
                    if more.start >= done.end =>
                {
                    Some((Work::Expire(more), demand))
                }
                (Work::Download(_) | Work::Repair(_), next) => next,
                _ => None,
            };
        }
        Ok(None)
    }

    async fn run_pass(&self, pass: &Pass<'_>, layout: &Layout, work: &Work) -> Result<()> {
        let keys = match work {
            Work::Clean { end } => end.saturating_sub(layout.cleaned),
            Work::Repair(offsets) => layout.cleaned.saturating_sub(offsets.start),
            _ => 0,
        };
        let share = schedule::memory_share(
            self.reserved_bytes.load(Relaxed),
            self.settings.memory_bytes,
        );
        let repair = matches!(work, Work::Repair(_)).then(Repair::default);
        let pass = Pass {
            repair: repair.as_ref(),
            memory_bytes: KeyMap::bytes_for(keys).min(share),
            ..*pass
        };
        // A pass is cancelled only with all the others.
        self.reserved_bytes.fetch_add(pass.memory_bytes, Relaxed);
        let outcome = isolate(pass.run(layout, work)).await;
        self.reserved_bytes.fetch_sub(pass.memory_bytes, Relaxed);
        outcome.unwrap_or_else(|| Err(anyhow!("the pass panicked")))
    }
}

/// Describes a failure, and the way out if its input is unreadable.
fn with_remedy(error: &anyhow::Error, partition: &Partition) -> String {
    let condition = match error.downcast_ref() {
        Some(ReadError::Damaged(_)) => "restore what is damaged, or",
        Some(ReadError::Storage(_) | ReadError::AwaitsRepair) => {
            "if one file stays unreadable, move it away while its broker is stopped, and"
        }
        _ => return format!("{error:#}"),
    };
    let id = partition.id();
    format!(
        "{error:#}; {condition} give up the offsets that no store has with \
         `sq topic skip-damage {} --partition {}`",
        id.topic, id.partition
    )
}
