//! The append path: queueing batches, and deduplicating and acknowledging them in group commits.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_roll::RollHandle;
use sq_sim::task::{Boxed, boxed};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::log::{Append, AppendHook, LogWriter as _, Outcome, Pending, Stage};
use sq_storage::{Action, Error, LogReader, WalConfig, WalWriter};
use sq_util::budget::MemoryPermit;
use sq_util::log_throttle::LogThrottle;
use tokio::sync::{oneshot, watch};

use super::backoff::WriteBackoff;
use super::bypass::{self, Gate, Open};
use super::caching::CacheMode;
use super::flush::FlushTimers;
use super::maintenance::MaintenanceTasks;
use super::writer::PartitionHead;
use super::{LocalPartition, OpenLog};
use crate::partition::archive::ArchiveView;
use crate::partition::env::roll_limits;
use crate::partition::state::producers::{ProducerLimits, ProducerStamp, ProducerTable};
use crate::partition::state::{CommittedBatch, Origin, Placement, SharedState};
use crate::partition::{AppendError, Committed, NewBatch, PartitionEnv, PartitionId, Unavailable};

pub(super) type Answer = Result<Committed, AppendError>;

#[derive(Debug)]
pub(in crate::partition) enum LocalAppend {
    Queued(Pending<JournaledFileSystem, Appender, PartitionHead>),
    Bypassed(oneshot::Receiver<Answer>),
}

impl LocalAppend {
    pub(in crate::partition) async fn committed(self) -> Answer {
        match self {
            Self::Queued(pending) => pending.await,
            Self::Bypassed(answer) => answer.await.unwrap_or(Err(AppendError::Closed)),
        }
    }
}

impl LocalPartition {
    pub(in crate::partition) async fn submit(
        self: &Arc<Self>,
        mut batch: NewBatch,
    ) -> Result<LocalAppend, AppendError> {
        if let Some(answer) = self.try_bypass(&mut batch) {
            return Ok(LocalAppend::Bypassed(answer));
        }
        batch.prepare_for_queue();
        let open = self.log_for(batch.producer.as_ref()).await?;
        if let epoch @ 1.. = self.returned_in.load(Ordering::Relaxed) {
            open.state.lock().returned_in = epoch;
        }
        let pending = open.log.enter(batch).await;
        self.bypass.shut();
        Ok(LocalAppend::Queued(pending))
    }

    /// Tells the timers and the waiting fetches.
    pub(super) fn note_stored(&self, bytes: usize) {
        if bytes > 0 {
            (self.appended_bytes).fetch_add(bytes as u64, Ordering::Release);
            self.waiters.wake();
        }
    }

    pub(crate) async fn refuse(&self, producer: ProducerStamp) {
        if let Ok(open) = self.log_for(Some(&producer)).await {
            let recorded = open.log.with_writer(move |_, appender| {
                Box::pin(async move { appender.record_failure(&producer) })
            });
            // An error means that the log was closed first.
            let _ = recorded.await;
        }
    }

    /// Returns the log, or records the rejection so that a later batch cannot overtake the retry.
    async fn log_for(&self, producer: Option<&ProducerStamp>) -> Result<Arc<OpenLog>, Unavailable> {
        if let Ok(open) = self.log_soon().await {
            return Ok(open);
        }
        let mut refused = self.refused.lock();
        let log = self.log_now();
        if let (Err(_), Some(producer)) = (&log, producer) {
            let empty = || Box::new(ProducerTable::new(ProducerLimits::default()));
            let refused = refused.get_or_insert_with(empty);
            refused.record_failure(producer, self.env.expiry_clock().earliest_ms());
        }
        log
    }
}

/// A batch in flight, or a duplicate of one.
#[derive(Debug)]
pub(crate) struct Staged {
    base_offset: u64,
    /// The batch is stored if the log reaches this offset.
    end_offset: u64,
    /// Zero for a duplicate.
    pub(super) bytes: usize,
    append_time_ms: u64,
    origin: Origin,
    _memory: Option<Arc<MemoryPermit>>,
}

impl Staged {
    pub(super) fn new(batch: &mut NewBatch, base_offset: u64, append_time_ms: u64) -> Self {
        Self {
            base_offset,
            end_offset: base_offset.saturating_add(u64::from(batch.record_count)),
            bytes: batch.bytes.len(),
            append_time_ms,
            origin: batch.origin(),
            _memory: batch.memory.take(),
        }
    }

    /// Applies a batch that is stored.
    pub(super) fn commit(self, state: &SharedState, group: &GroupCommit) -> Committed {
        if self.bytes > 0 {
            state.lock().apply(&CommittedBatch {
                offsets: self.base_offset..self.end_offset,
                leader_epoch: group.leader_epoch,
                origin: self.origin,
                active_ms: group.at(self.append_time_ms).active_ms,
            });
        }
        Committed {
            base_offset: self.base_offset,
            log_start_offset: group.log_start_offset,
            append_time_ms: Some(self.append_time_ms),
        }
    }
}

/// The log's append hook. Deduplication runs here because only the writer knows what is in flight.
pub(crate) struct Appender {
    pub(super) id: PartitionId,
    pub(super) reader: LogReader<JournaledFileSystem>,
    pub(super) backoff: WriteBackoff,
    pub(super) timers: FlushTimers,
    pub(super) tasks: MaintenanceTasks,
    env: Arc<PartitionEnv>,
    partition: Weak<LocalPartition>,
    state: SharedState,
    archive: Option<ArchiveView>,
    write_errors: LogThrottle,
    group: GroupCommit,
    /// Of the current group commit.
    stored_bytes: usize,
    error: Option<AppendError>,
    /// The last step has stored batches, and none has failed.
    may_bypass: bool,
    has_bypass: bool,
    gate: Arc<Gate>,
    config: watch::Receiver<WalConfig>,
    rolls: RollHandle<JournaledFileSystem>,
    cache_mode: Arc<CacheMode>,
}

/// What the batches of a group commit share.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GroupCommit {
    pub(super) leader_epoch: i32,
    pub(super) log_start_offset: u64,
    pub(super) now_ms: u64,
    /// The time at which producers expire, and that from which its own count as idle.
    pub(super) expiry_ms: u64,
    active_ms: u64,
}

impl GroupCommit {
    /// The same a moment later.
    pub(super) fn at(self, now_ms: u64) -> Self {
        let passed_ms = now_ms.saturating_sub(self.now_ms);
        Self {
            now_ms,
            expiry_ms: self.expiry_ms.saturating_add(passed_ms),
            active_ms: self.active_ms.saturating_add(passed_ms),
            ..self
        }
    }
}

impl Appender {
    pub(super) fn new(
        partition: &Arc<LocalPartition>,
        head: &PartitionHead,
        state: SharedState,
        leader_epoch: i32,
    ) -> Self {
        let (id, env) = (partition.id.clone(), Arc::clone(&partition.env));
        let writer = head.writer();
        let mut config = partition.config.subscribe();
        // It may have changed while the log was opening.
        config.mark_changed();
        Self {
            config,
            rolls: head.rolls(),
            cache_mode: Arc::clone(&partition.cache_mode),
            reader: writer.reader(),
            backoff: WriteBackoff::default(),
            timers: FlushTimers::default(),
            tasks: MaintenanceTasks::start(&env, &id, writer),
            partition: Arc::downgrade(partition),
            archive: ArchiveView::named(&env, &id),
            state,
            write_errors: LogThrottle::default(),
            group: GroupCommit {
                leader_epoch,
                ..GroupCommit::default()
            },
            stored_bytes: 0,
            error: None,
            may_bypass: false,
            has_bypass: false,
            gate: Arc::clone(&partition.bypass),
            id,
            env,
        }
    }

    /// Makes a read-only log writable again once its backoff has passed.
    pub(super) fn resume_writes(&self, writer: &mut WalWriter<JournaledFileSystem>) {
        if self.backoff.may_try(self.env.clock.now()) {
            writer.allow_writes();
        }
    }

    /// Logs a failed write or sync, and starts the backoff if the log became read-only.
    pub(super) fn write_failed(&mut self, error: &Error, message: &str) {
        let (action, now) = (error.action(), self.env.clock.now());
        let throttle = if error.is_out_of_space() {
            &self.env.full
        } else {
            &self.write_errors
        };
        if matches!(error, Error::Stopped { .. }) && self.is_deleted() {
            // Expected: producers keep writing until they learn of the deletion.
            tracing::debug!(id = %self.id, %error, "write to a deleted topic rejected");
        } else if let Some(suppressed) = throttle.should_log(now) {
            tracing::error!(id = %self.id, %error, ?action, suppressed, "{message}");
        }
        if action == Action::Reopen {
            self.backoff.read_only(now);
        }
    }

    fn is_deleted(&self) -> bool {
        let metadata = self.env.metadata.as_ref();
        metadata.is_none_or(|m| m.partition_id(&self.id.topic, self.id.partition).is_none())
    }

    fn record_failure(&self, producer: &ProducerStamp) {
        let now_ms = self.env.expiry_clock().earliest_ms();
        self.state.lock().producers.record_failure(producer, now_ms);
    }

    /// The error for the batches of a failed group commit, which is logged once.
    fn group_error(&mut self, failure: &Error) -> AppendError {
        if self.error.is_none() {
            self.write_failed(failure, "append failed");
        }
        let error = self.error.get_or_insert_with(|| match failure {
            Error::Stopped { .. } => AppendError::Closed,
            Error::NoSuccessor { .. } => AppendError::NoSegment(failure.to_string().into()),
            _ => AppendError::Storage(failure.to_string().into()),
        });
        error.clone()
    }

    /// Gives the log back to its writer, and settles the appends that the journal has not taken.
    async fn close_bypass(&mut self, writer: &mut WalWriter<JournaledFileSystem>) -> Option<()> {
        let mut bypass = self.gate.take_settled().await?.bypass;
        let (left, synced) = writer.close_bypass(&mut bypass).await;
        let (failure, end_offset) = (synced.err().map(Arc::new), writer.next_offset());
        (self.rolls).end_bypass(bypass.size(), writer.durable_offset(), failure.is_some());
        for (staged, answer) in left {
            let failure = failure.as_ref();
            let outcome = Outcome {
                end_offset,
                failure,
            };
            let _ = answer.send(self.settle(staged, outcome));
        }
        Some(())
    }
}

impl Drop for Appender {
    fn drop(&mut self) {
        drop(self.gate.take());
    }
}

impl AppendHook<JournaledFileSystem> for Appender {
    type Entry = NewBatch;
    type Staged = Staged;
    type Answer = Answer;

    fn bytes(batch: &NewBatch) -> usize {
        batch.bytes.len()
    }

    fn begin(&mut self, writer: &mut WalWriter<JournaledFileSystem>) {
        if self.config.has_changed().unwrap_or(false) {
            let config = self.config.borrow_and_update();
            writer.reconfigure(&config);
            self.rolls.set_limits(roll_limits(&config));
        }
        writer.suspend_caching(!self.cache_mode.is_on());
        self.group.now_ms = self.env.clock.wall_ms();
        let steady_ms = self.env.expiry_clock().steady_ms();
        let expiry_ms = steady_ms.min(self.group.now_ms);
        self.group.expiry_ms = expiry_ms;
        self.group.active_ms = steady_ms.max(self.group.now_ms);
        let live_start = self.reader.start_offset();
        let archive = self.archive.as_mut();
        self.group.log_start_offset = archive.map_or(live_start, |a| a.follow(live_start));
        self.resume_writes(writer);
        let mut state = self.state.lock();
        state.begin_group(expiry_ms);
        state.end_offset = writer.next_offset();
        state.producers.expire(expiry_ms);
    }

    fn stage(
        &mut self,
        mut batch: NewBatch,
        offset: u64,
        frames: &mut Vec<Append>,
    ) -> Stage<Staged, Self::Answer> {
        let origin = batch.origin();
        let placement = match batch.expected_offset {
            None => self.state.lock().admit(&origin, offset),
            Some(expected) if expected == offset => Ok(Placement::Append),
            // As in a replicated log.
            Some(_) => Err(AppendError::NotLeader),
        };
        match placement {
            Ok(Placement::Append) => {
                frames.push(batch.at(offset, self.group.leader_epoch, self.group.now_ms));
                Stage::Settle(Staged::new(&mut batch, offset, self.group.now_ms))
            }
            Ok(Placement::InFlight(base_offset)) => Stage::Settle(Staged {
                base_offset,
                end_offset: base_offset.saturating_add(1),
                bytes: 0,
                append_time_ms: self.group.now_ms,
                origin: Origin::default(),
                _memory: None,
            }),
            Ok(Placement::Committed(base_offset)) => Stage::Answer(Ok(Committed {
                base_offset,
                log_start_offset: self.group.log_start_offset,
                append_time_ms: None,
            })),
            Err(error) => {
                if let Some(producer) = origin.producer.filter(|_| error.awaits_retry()) {
                    self.record_failure(&producer);
                }
                Stage::Answer(Err(error))
            }
        }
    }

    fn settle(&mut self, staged: Staged, outcome: Outcome<'_>) -> Self::Answer {
        if let Some(failure) = outcome.failure
            && staged.end_offset > outcome.end_offset
        {
            if let Some(producer) = &staged.origin.producer {
                self.record_failure(producer);
            }
            return Err(self.group_error(failure));
        }
        self.stored_bytes += staged.bytes;
        Ok(staged.commit(&self.state, &self.group))
    }

    fn end(&mut self, writer: &mut WalWriter<JournaledFileSystem>, _outcome: Outcome<'_>) {
        let has_failed = self.error.take().is_some();
        if has_failed {
            // On a full disk, deleting recycled files frees space.
            self.tasks.schedule_removal();
        }
        let stored = std::mem::take(&mut self.stored_bytes);
        self.may_bypass = stored > 0 && !has_failed;
        if stored > 0 {
            self.backoff.reset();
            if let Some(partition) = self.partition.upgrade() {
                partition.note_stored(stored);
                self.timers.schedule(&partition, writer);
                partition.follow_cache_mode(writer);
                self.gate.unlock();
            }
        }
        self.tasks.schedule_maintenance(writer);
    }

    fn borrow_log(&mut self, writer: &mut WalWriter<JournaledFileSystem>) {
        let Some(partition) = self.partition.upgrade().filter(|_| self.may_bypass) else {
            return;
        };
        let is_unchanged = partition.log_now().is_ok()
            && partition.returned_in.load(Ordering::Relaxed) == 0
            && !self.config.has_changed().unwrap_or(true)
            && self.cache_mode.is_on() == writer.caching_interval().is_some()
            && self.timers.cover(writer);
        let room = if is_unchanged {
            // Once it is idle, the marker's timer closes it within two periods.
            let idle = self.env.limits.mark_after.saturating_mul(2);
            (self.rolls).begin_bypass(idle.saturating_add(Duration::from_millis(bypass::MAX_MS)))
        } else {
            0
        };
        if room == 0 {
            return;
        }
        let Some(bypass) = writer.open_bypass(room.min(bypass::MAX_BYTES)) else {
            return self.rolls.end_bypass((0, 0), 0, false);
        };
        let archive = (self.archive.clone()).map(|view| (view, self.reader.start_offset()));
        let state = Arc::clone(&self.state);
        (self.gate).install(Open::new(bypass, state, self.group, archive));
        self.has_bypass = true;
    }

    fn has_log(&self) -> bool {
        self.has_bypass
    }

    fn return_log<'a>(
        &'a mut self,
        writer: &'a mut WalWriter<JournaledFileSystem>,
    ) -> Boxed<'a, ()> {
        boxed(async move {
            self.close_bypass(writer).await;
            self.has_bypass = false;
        })
    }

    fn closed() -> Self::Answer {
        Err(AppendError::Closed)
    }
}
