//! Counts the running time, ends holds by their window and by the size bound, and deletes what is released.
//!
//! While deletions are paused, the time stands still and only explicit releases take effect.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::{StreamExt, stream};
use sq_meta::{Hidden, MetaState, PartitionId, TopicId, UndoChange};
use sq_partition::{DeleteTo, Partition, ReadError};
use sq_sim::task::{isolate, timeout};
use sq_sim::{Clock, Instant};
use sq_util::log_throttle::LogThrottle;

use super::{ROUND, allow_compaction, plan, propose, release_topics, wait_for_holds};
use crate::topics::{TopicMap, Topics, UndoStatus};

/// Keeps the rounds below a percent of a core, however many partitions have holds.
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(100);
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Each visit may cost several syncs.
const CONCURRENT_VISITS: usize = 2;
const CONCURRENT_MEASUREMENTS: usize = 16;

/// What a visit depends on, besides appends: the released offset, the hidden end, the peak, the epoch, and where
/// deletions repeat.
type Basis = (u64, u64, u64, i32, Option<u64>);

/// When a partition needs its next visit.
#[derive(Clone, Copy)]
enum Next {
    /// Once its basis changes, or its count of appended bytes passes this.
    After(Basis, u64),
    RetryAt(Instant),
}

struct Visit {
    id: PartitionId,
    partition: Partition,
    /// Where the holds end whose window has.
    ended: u64,
    /// Where the segments end that no broker has.
    lost: u64,
    is_paused: bool,
}

#[derive(Default)]
struct Task {
    /// The committed running time, and since when this broker has counted on from it.
    counting: Option<(u64, Instant)>,
    next: BTreeMap<PartitionId, Next>,
    retry_moves_at: Option<Instant>,
    errors: LogThrottle,
}

pub(super) async fn run(topics: &Weak<Topics>, clock: &dyn Clock) -> Option<()> {
    let mut task = Task::default();
    loop {
        if wait_for_holds(topics).await? {
            task = Task::default();
        }
        let (count, visits) = task.due(&*topics.upgrade()?, clock.now());
        let status = Arc::clone(&topics.upgrade()?.undo);
        task.visit_all(visits, &status, clock).await;
        task.measure_topics(&topics.upgrade()?.current(), clock)
            .await;
        if let Err(error) = task.count_time(&topics.upgrade()?, clock).await {
            task.report(clock, &error);
        }
        clock.sleep(ROUND.max(PAUSE_PER_PARTITION * count)).await;
    }
}

fn basis(hidden: &Hidden, partition: &Partition) -> Basis {
    let peak = plan::peak_bytes(hidden);
    (
        hidden.released,
        hidden.end(),
        peak,
        partition.leader_epoch(),
        partition.repeated_from(),
    )
}

/// The end of the last hidden segment whose replicas were all decommissioned.
fn lost_before(state: &MetaState, id: PartitionId, hidden_end: u64) -> u64 {
    let live = state
        .partition(id)
        .into_iter()
        .flat_map(|chain| &chain.sealed);
    let hidden = state
        .archived(id)
        .chain(live)
        .take_while(|sealed| sealed.end <= hidden_end);
    let lost =
        hidden.filter(|s| s.base < s.end && s.segment.replicas.iter().all(|b| state.is_removed(b)));
    lost.last().map_or(0, |sealed| sealed.end)
}

impl Task {
    fn report(&self, clock: &dyn Clock, error: &anyhow::Error) {
        if let Some(suppressed) = self.errors.should_log(clock.now()) {
            tracing::warn!(
                error = format!("{error:#}"),
                suppressed,
                "cannot end a hold of the undo window; will retry"
            );
        }
    }

    /// The number of partitions with holds, and those led here that need a visit.
    fn due(&mut self, topics: &Topics, now: Instant) -> (u32, Vec<Visit>) {
        let (state, current) = (topics.metadata().applied(), topics.current());
        let (undo, is_paused) = (state.undo(), topics.are_deletions_paused());
        let has_removed = state.members().any(|member| state.is_removed(member.id));
        self.next.retain(|id, _| undo.ranges.contains_key(id));
        let visits = undo.ranges.iter().filter_map(|(id, hidden)| {
            let topic = current.stored(id.topic)?;
            let partition = topic.partition(id.partition.cast_signed())?;
            let stored = partition.try_stored().ok()?.start_offset();
            let (ended, lost) = if is_paused {
                (0, 0)
            } else {
                let lost = if has_removed {
                    lost_before(&state, *id, hidden.end())
                } else {
                    0
                };
                (
                    plan::ended_before(hidden, undo.elapsed_ms, topic.undo_window_ms),
                    lost,
                )
            };
            let blocked_at = *partition.archive()?.blocked_at.lock();
            let is_due = match self.next.get(id) {
                None => true,
                Some(Next::RetryAt(at)) => now >= *at,
                Some(Next::After(before, appended_bytes)) => {
                    *before != basis(hidden, partition)
                        || partition.appended_bytes() > *appended_bytes
                        || ended.max(lost).max(stored) > hidden.released
                        || !is_paused && blocked_at.is_some_and(|offset| offset < hidden.end())
                }
            };
            is_due.then(|| Visit {
                id: *id,
                partition: partition.clone(),
                ended,
                lost,
                is_paused,
            })
        });
        let visits = visits.collect();
        (undo.ranges.len().try_into().unwrap_or(u32::MAX), visits)
    }

    async fn visit_all(&mut self, visits: Vec<Visit>, status: &UndoStatus, clock: &dyn Clock) {
        let visit = |visit: Visit| async move {
            let outcome = timeout(clock, STEP_TIMEOUT, isolate(visit.run(status))).await;
            (
                outcome
                    .flatten()
                    .unwrap_or_else(|| Err(anyhow::anyhow!("it takes too long"))),
                visit,
            )
        };
        let mut all = stream::iter(visits)
            .map(visit)
            .buffer_unordered(CONCURRENT_VISITS)
            .boxed();
        while let Some((outcome, visit)) = all.next().await {
            let next = outcome.unwrap_or_else(|error| {
                if visit.partition.try_readable().is_ok() {
                    self.report(clock, &error.context(visit.partition.id().to_string()));
                }
                Next::RetryAt(clock.now() + RETRY_DELAY)
            });
            self.next.insert(visit.id, next);
        }
    }

    /// Records the contents of the held topics' partitions that this broker leads.
    async fn measure_topics(&self, current: &TopicMap, clock: &dyn Clock) {
        let (mut readers, mut meta) = (Vec::new(), None);
        for partition in current
            .all()
            .filter(|t| t.is_held())
            .flat_map(|t| t.partitions())
        {
            if let Some(archive) = partition
                .archive()
                .filter(|archive| archive.view.is_unmeasured())
                && let Ok(reader) = partition.try_readable()
            {
                readers.push((archive.view.id, reader));
                meta = Some(&archive.metadata);
            }
        }
        let measure = |(id, reader): (PartitionId, sq_partition::PartitionReader)| async move {
            let contents = timeout(clock, STEP_TIMEOUT, isolate(reader.contents())).await;
            Some(UndoChange::Measure(id, contents??.ok()?))
        };
        let all = stream::iter(readers)
            .map(measure)
            .buffer_unordered(CONCURRENT_MEASUREMENTS);
        let changes: Vec<_> = all.boxed().collect().await;
        if let Some(meta) = meta
            && let Err(error) = propose(meta, changes.into_iter().flatten().collect()).await
        {
            self.report(clock, &error);
        }
    }

    /// The controller's part.
    async fn count_time(&mut self, topics: &Arc<Topics>, clock: &dyn Clock) -> Result<()> {
        if topics.has_moving() && self.retry_moves_at.is_none_or(|at| at <= clock.now()) {
            self.retry_moves_at = Some(clock.now() + RETRY_DELAY);
            topics.settle().await;
        }
        let meta = topics.metadata();
        if !meta.is_controller() || topics.are_deletions_paused() {
            self.counting = None;
            return Ok(());
        }
        let (from_ms, tick_ms, ended) = survey(&meta.applied(), &topics.current());
        let now = clock.now();
        let (_, since) = *self.counting.insert(
            self.counting
                .filter(|(ms, _)| *ms == from_ms)
                .unwrap_or((from_ms, now)),
        );
        let passed_ms: u64 = now
            .saturating_duration_since(since)
            .as_millis()
            .try_into()?;
        if tick_ms.is_some_and(|tick_ms| passed_ms > tick_ms) {
            let to_ms = from_ms.saturating_add(passed_ms);
            meta.propose(UndoChange::Tick(from_ms, to_ms).into())
                .await?;
            self.counting = Some((to_ms, clock.now()));
        }
        let allowed = ended_delays(&meta.applied(), &topics.current());
        propose(meta, allowed).await?;
        release_topics(topics, &ended).await
    }
}

fn ended_delays(state: &MetaState, current: &TopicMap) -> Vec<UndoChange> {
    let now_ms = state.undo().elapsed_ms;
    allow_compaction(state, |id, at_ms| {
        let topic = current.stored(id);
        topic.is_some_and(|topic| plan::has_ended(at_ms, now_ms, topic.undo_window_ms))
    })
}

/// The running time, the shortest tick that a hold needs, and the topics whose window has ended.
fn survey(state: &MetaState, current: &TopicMap) -> (u64, Option<u64>, Vec<TopicId>) {
    let undo = state.undo();
    let window_ms = |id: TopicId| Some(current.stored(id)?.undo_window_ms);
    let hiding = undo
        .ranges
        .iter()
        .filter(|(_, hidden)| !hidden.holds.is_empty());
    let all = hiding
        .map(|(id, _)| id.topic)
        .chain(undo.topics.keys().copied())
        .chain(undo.delays.keys().copied());
    let ended = undo.topics.iter().filter(|(id, held)| {
        window_ms(**id)
            .is_some_and(|window_ms| plan::has_ended(held.at_ms, undo.elapsed_ms, window_ms))
    });
    let tick_ms = all.filter_map(window_ms).min().map(plan::tick_ms);
    (undo.elapsed_ms, tick_ms, ended.map(|(id, _)| *id).collect())
}

impl Visit {
    /// The leader's part.
    async fn run(&self, status: &UndoStatus) -> Result<Next> {
        let (id, partition) = (self.id, &self.partition);
        let meta = &partition
            .archive()
            .context("the partition has no metadata")?
            .metadata;
        let read = || {
            meta.applied()
                .undo()
                .ranges
                .get(&id)
                .cloned()
                .unwrap_or_default()
        };
        let (reader, appended_bytes) = (partition.try_stored()?, partition.appended_bytes());
        let mut hidden = read();
        partition.wake_readers();
        // Records that were deleted outright, as on a full disk, cannot return.
        let mut release = self.ended.max(reader.start_offset());
        let unreadable = self.lost.max(self.blocking_damage(&hidden).await);
        if unreadable > release.max(hidden.released) {
            status.damage_releases.fetch_add(1, Relaxed);
            tracing::warn!(id = %partition.id(), offset = unreadable,
                "the deleted records below this offset can no longer be brought back, because some are damaged or lost");
            release = unreadable;
        }
        let pieces = if release < hidden.end() {
            reader.pieces().await
        } else {
            Ok(Vec::new())
        };
        let (bound, room_bytes) = plan::size_bound(
            &hidden,
            pieces.as_deref().unwrap_or_default(),
            partition.repeated_from(),
        );
        release = release
            .max(if self.is_paused { 0 } else { bound })
            .min(hidden.end());
        if release > hidden.released {
            meta.propose(UndoChange::Release(id, release).into())
                .await?;
            hidden = read();
        }
        if hidden.released > reader.start_offset() {
            partition
                .delete_records(DeleteTo::Offset(hidden.released))
                .await?;
            if reader.start_offset() == reader.high_watermark() {
                partition.drop_emptied().await;
            }
        }
        if hidden.holds.is_empty() {
            meta.propose(UndoChange::Forget(id, reader.start_offset()).into())
                .await?;
        } else if plan::is_worth_a_roll(&pieces?) && hidden.end() == reader.high_watermark() {
            partition.end_segment().await;
        }
        Ok(Next::After(
            basis(&hidden, partition),
            appended_bytes.saturating_add(room_bytes),
        ))
    }

    /// The end of the hold in which compaction or an upload is stuck at damage.
    async fn blocking_damage(&self, hidden: &Hidden) -> u64 {
        let (Some(archive), Ok(reader)) = (self.partition.archive(), self.partition.try_stored())
        else {
            return 0;
        };
        let Some(offset) = archive
            .blocked_at
            .lock()
            .take_if(|at| *at < hidden.end() && !self.is_paused)
        else {
            return 0;
        };
        // It may have been repaired since.
        let is_damaged = matches!(
            reader.read_segment(offset, 1).await,
            Err(ReadError::Damaged(_))
        );
        archive.blocked_at.lock().take_if(|at| *at == offset);
        let hold = hidden
            .holds
            .iter()
            .find(|hold| is_damaged && offset < hold.end);
        hold.map_or(0, |hold| hold.end)
    }
}
