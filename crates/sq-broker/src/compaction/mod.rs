//! Compaction, and the other work on archives.
//!
//! One task checks every partition that this broker leads and publishes its backlog. Another runs
//! one throttled [`pass`] at a time, and visits the partitions that need one in turn. A third runs the
//! jobs with which an operator gives up [`damage`].

pub(crate) mod damage;
mod filter;
mod key_map;
mod pass;
mod plan;
mod repair;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use sq_config::{CompactionSettings, Settings};
use sq_meta::PartitionId;
use sq_protocol::batch::decoding::Decoding;
use sq_roll::internal::ExpiryClock;
use sq_sim::{Clock, FileSystem, Instant};
use sq_util::throttle::Throttle;
use tokio::sync::Notify;

use crate::partition::{Partition, PartitionReader, ReadError};
use crate::topics::{Topic, Topics};
use pass::Pass;
use plan::{Layout, Work};
use repair::Repair;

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
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    /// The bytes of sealed segments that are not compacted.
    pub(crate) bytes: u64,
    /// Why the last attempt failed.
    pub(crate) error: Option<String>,
    is_due: bool,
    failures: u32,
    retry_at: Option<Instant>,
}

struct Env<F: FileSystem> {
    topics: Weak<Topics<F>>,
    clock: Arc<dyn Clock>,
    expiry_clock: ExpiryClock,
    decoding: Decoding,
    settings: CompactionSettings,
    max_decompressed_bytes: usize,
    max_aborted_ranges: usize,
    status: Arc<CompactionStatus>,
    rng: Mutex<StdRng>,
    throttle: Throttle,
}

/// The settings of the topic changed during a pass.
#[derive(Debug, thiserror::Error)]
#[error("the topic's compaction settings have changed")]
struct Reconfigured;

/// An output would have fewer replicas than the segments that it replaces.
#[derive(Debug, thiserror::Error)]
#[error("a broker is down")]
struct Postponed;

pub(crate) fn run<F: FileSystem>(
    topics: &Arc<Topics<F>>,
    clock: &Arc<dyn Clock>,
    settings: &Settings,
    decoding: &Decoding,
    status: &Arc<CompactionStatus>,
    rng: StdRng,
) -> impl Future<Output = ()> + use<F> {
    let env = Env {
        topics: Arc::downgrade(topics),
        clock: Arc::clone(clock),
        expiry_clock: topics.expiry_clock().clone(),
        decoding: decoding.with_own_limit(1),
        settings: settings.compaction.clone(),
        max_decompressed_bytes: settings.config.limits.max_decompressed_bytes,
        max_aborted_ranges: settings.transaction.max_aborted_ranges,
        status: Arc::clone(status),
        rng: Mutex::new(rng),
        throttle: Throttle::new(clock, settings.compaction.bytes_per_second),
    };
    async move {
        let checked = Notify::new();
        tokio::select! {
            biased;
            _ = Box::pin(env.check_all(&checked)) => {}
            _ = Box::pin(env.work_on_all(&checked)) => {}
            () = Box::pin(env.run_damage_jobs()) => {}
        }
    }
}

impl<F: FileSystem> Env<F> {
    fn interval(&self) -> Duration {
        Duration::from_millis(self.settings.check_interval_ms)
    }

    /// Ends when the broker does.
    async fn check_all(&self, checked: &Notify) -> Option<()> {
        loop {
            self.clock.sleep(self.interval()).await;
            let (current, mut seen) = (self.topics.upgrade()?.current(), Vec::new());
            for topic in current.iter() {
                for partition in topic.partitions() {
                    let Some(archive) = partition.archive() else {
                        continue;
                    };
                    let is_concerned = topic.compaction.is_some()
                        || archive.damaged().is_some()
                        || Self::needs_tidying(partition)
                        || self.has_many_aborts(partition);
                    if is_concerned && partition.try_readable().is_ok() {
                        seen.push(archive.view.id);
                        // The worker meets an error again, and reports it.
                        let work = self.survey(topic, partition).await;
                        let is_due =
                            !matches!(work, Ok((_, None))) || Self::needs_tidying(partition);
                        self.update(archive.view.id, |backlog| backlog.is_due = is_due);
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

    async fn work_on_all(&self, checked: &Notify) -> Option<()> {
        loop {
            checked.notified().await;
            let now = self.clock.now();
            let is_ready = |backlog: &Backlog| {
                (backlog.is_due || backlog.error.is_some())
                    && backlog.retry_at.is_none_or(|at| at <= now)
            };
            let due: Vec<_> = {
                let partitions = self.status.partitions.lock();
                partitions
                    .iter()
                    .filter(|(_, b)| is_ready(b))
                    .map(|(id, _)| *id)
                    .collect()
            };
            for id in due {
                let topic = self.topics.upgrade()?.current().by_id(id.topic).cloned();
                if let Some(topic) = &topic
                    && let Some(partition) = topic.partition(id.partition.cast_signed())
                {
                    self.work_on(topic, partition).await;
                }
            }
        }
    }

    fn update(&self, id: PartitionId, change: impl FnOnce(&mut Backlog)) {
        change(self.status.partitions.lock().entry(id).or_default());
    }

    fn is_any_waiting(&self, besides: PartitionId) -> bool {
        let partitions = self.status.partitions.lock();
        let mut others = partitions.iter().filter(|(id, _)| **id != besides);
        others.any(|(_, backlog)| backlog.is_due && backlog.error.is_none())
    }

    fn has_many_aborts(&self, partition: &Partition<F>) -> bool {
        let count = partition.with_state(|state, _| state.transactions.aborted_count());
        count > Some(self.max_aborted_ranges)
    }

    /// Whether an interrupted job has left a pending segment, or archived records in the live log.
    fn needs_tidying(partition: &Partition<F>) -> bool {
        let Some(view) = partition.archive().map(|archive| &archive.view) else {
            return false;
        };
        view.current().is_some_and(|current| {
            let overlaps = |reader: PartitionReader<F>| reader.live_start_offset() < current.end();
            view.has_pending() || partition.try_readable().is_ok_and(overlaps)
        })
    }

    fn check_unchanged(&self, topic: &Topic<F>) -> Result<(), Reconfigured> {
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
    fn tombstone_time_ms(&self, tier: Option<&sq_meta::internal::Tier>, cleaned: u64) -> u64 {
        if tier.is_some_and(|tier| !tier.objects.is_empty() && tier.end() < cleaned) {
            return 0;
        }
        self.expiry_clock.earliest_ms()
    }

    /// Finds a partition's next work, and publishes its backlog.
    async fn survey(
        &self,
        topic: &Topic<F>,
        partition: &Partition<F>,
    ) -> Result<(Layout, Option<Work>)> {
        let (reader, archive) = (
            partition.try_readable()?,
            partition.archive().ok_or(ReadError::NotLeader)?,
        );
        let (live, view) = (reader.live_segments().await?, reader.view());
        let (start, tier) = (view.local_start(), view.tier());
        let stable = reader.stable_offset(start, reader.high_watermark());
        // A value may go only once the bucket has what replaces it.
        let is_paused = matches!(topic.tiering, sq_config::Tiering::Off { .. });
        let stable_offset = if topic.tiering.uploads() || !tier.objects.is_empty() && !is_paused {
            stable.min(tier.end()).max(start)
        } else {
            stable
        };
        let mut layout = Layout::new(&view, live, stable_offset);
        if let Some(offsets) = archive.damaged() {
            return Ok((layout, Some(Work::Repair(offsets))));
        }
        let mut work = None;
        if let Some(policy) = &topic.compaction {
            let sealed_end = layout
                .inputs
                .iter()
                .rfind(|input| input.is_sealed)
                .map_or(0, |last| last.offsets.end);
            self.update(archive.view.id, |backlog| {
                backlog.bytes = layout.bytes_in(&(layout.cleaned..sealed_end));
            });
            let now_ms = self.expiry_clock.earliest_ms();
            let is_overdue = match policy.max_lag_ms.filter(|_| layout.cleaned < stable_offset) {
                Some(max_lag_ms) => age_ms(&reader, layout.cleaned, now_ms).await? >= max_lag_ms,
                None => false,
            };
            let mut boundaries = layout.boundaries();
            // Only an append rolls a segment by age, so an idle one is cleaned while it is active.
            if is_overdue && boundaries.is_empty() {
                boundaries.push(stable_offset);
            }
            let end = old_enough(&reader, &boundaries, policy.min_lag_ms, now_ms).await?;
            let now_ms = self.tombstone_time_ms(Some(tier), layout.cleaned);
            work = plan::download(tier, start, topic.config.segment_bytes)
                .or_else(|| layout.work(policy, end.unwrap_or(layout.cleaned), is_overdue, now_ms));
        }
        if self
            .topics
            .upgrade()
            .is_none_or(|t| t.are_deletions_paused())
        {
            work = None;
        }
        if work.is_none() && self.has_many_aborts(partition) {
            layout.stable_offset = stable;
            work = layout.offload();
        }
        Ok((layout, work))
    }

    async fn work_on(&self, topic: &Topic<F>, partition: &Partition<F>) {
        let Some(archive) = partition.archive() else {
            return;
        };
        // An operator's job may take long. The next check finds what is still due.
        let Ok(_guard) = archive.writing.try_lock() else {
            return self.update(archive.view.id, |backlog| backlog.is_due = false);
        };
        let pass = Pass {
            env: self,
            topic,
            partition,
            archive,
            epoch: archive.view.epoch(),
            repair: None,
        };
        let outcome = Box::pin(self.run_passes(&pass)).await;
        if archive.view.has_pending() {
            // Frees the output's space. After a failure the next check tries again.
            let _ = partition.begin_archive(archive, pass.epoch, None).await;
        }
        let is_interrupted = |error: &anyhow::Error| {
            error.is::<Reconfigured>()
                || error.is::<Postponed>()
                || matches!(error.downcast_ref(), Some(ReadError::OutOfRange(_)))
                || error.downcast_ref().is_some_and(ReadError::awaits_repair)
                || partition.try_readable().is_err()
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
            (backlog.error, backlog.is_due) = (error, false);
        });
    }

    /// Does the work that is due now. What becomes due meanwhile waits for the partition's next turn.
    async fn run_passes(&self, pass: &Pass<'_, F>) -> Result<()> {
        pass.delete_archived().await?;
        let (mut layout, mut next) = self.survey(pass.topic, pass.partition).await?;
        while let Some(work) = next {
            let repair = matches!(work, Work::Repair(_)).then(Repair::default);
            let repair = repair.as_ref();
            Pass { repair, ..*pass }.run(&layout, &work).await?;
            (layout, next) = self.survey(pass.topic, pass.partition).await?;
            next = match (&work, next) {
                _ if self.is_any_waiting(pass.archive.view.id) => None,
                // The key map was too small for the range.
                (Work::Clean { end }, _) if layout.cleaned < *end => Some(work),
                (Work::Expire(done), Some(Work::Expire(more))) if more.start >= done.end => {
                    Some(Work::Expire(more))
                }
                (Work::Download(_) | Work::Repair(_), next) => next,
                _ => None,
            };
        }
        Ok(())
    }
}

/// Describes a failure, and the way out if its input is unreadable.
fn with_remedy<F: FileSystem>(error: &anyhow::Error, partition: &Partition<F>) -> String {
    let condition = match error.downcast_ref() {
        Some(ReadError::Damaged(_)) => "restore what is damaged, or",
        Some(ReadError::Storage(_)) => {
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

/// The time since the batch at `offset` was appended.
async fn age_ms<F: FileSystem>(
    reader: &PartitionReader<F>,
    offset: u64,
    now_ms: u64,
) -> Result<u64, ReadError> {
    let batches = reader.read_segment(offset, 1).await?;
    Ok(batches
        .first()
        .map_or(0, |batch| now_ms.saturating_sub(batch.append_time_ms)))
}

/// The last of `boundaries` before which every record is at least `lag_ms` old.
async fn old_enough<F: FileSystem>(
    reader: &PartitionReader<F>,
    mut boundaries: &[u64],
    lag_ms: u64,
    now_ms: u64,
) -> Result<Option<u64>, ReadError> {
    if lag_ms == 0 {
        return Ok(boundaries.last().copied());
    }
    let mut found = None;
    while let (before, [middle, after @ ..]) = boundaries.split_at(boundaries.len() / 2) {
        if age_ms(reader, middle - 1, now_ms).await? >= lag_ms {
            (found, boundaries) = (Some(*middle), after);
        } else {
            boundaries = before;
        }
    }
    Ok(found)
}
