//! The append path: queueing batches, and deduplicating and acknowledging them in group commits.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use sq_roll::RollHandle;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::log::{Append, AppendHook, LogWriter as _, Outcome, Stage};
use sq_storage::{Action, Error, LogReader, WalConfig, WalWriter};
use sq_util::budget::MemoryPermit;
use sq_util::log_throttle::LogThrottle;
use tokio::sync::watch;

use super::backoff::WriteBackoff;
use super::caching::CacheMode;
use super::flush::FlushTimers;
use super::maintenance::MaintenanceTasks;
use super::writer::PartitionHead;
use super::{LocalAppend, LocalPartition, OpenLog};
use crate::partition::archive::ArchiveView;
use crate::partition::env::roll_limits;
use crate::partition::state::producers::{ProducerLimits, ProducerStamp, ProducerTable};
use crate::partition::state::{CommittedBatch, Origin, Placement, SharedState};
use crate::partition::{AppendError, Committed, NewBatch, PartitionEnv, PartitionId, Unavailable};

impl LocalPartition {
    pub(crate) async fn submit(&self, batch: NewBatch) -> Result<LocalAppend, AppendError> {
        let open = self.log_for(batch.producer.as_ref()).await?;
        if let epoch @ 1.. = self.returned_in.load(Ordering::Relaxed) {
            open.state.lock().returned_in = epoch;
        }
        Ok(open.log.enter(batch).await)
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

/// A batch in the current group commit, or a duplicate of one.
pub(crate) struct Staged {
    base_offset: u64,
    /// The batch is stored if the log reaches this offset.
    end_offset: u64,
    /// Zero for a duplicate.
    bytes: usize,
    origin: Origin,
    _memory: Option<Arc<MemoryPermit>>,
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
    leader_epoch: i32,
    write_errors: LogThrottle,
    group: GroupCommit,
    config: watch::Receiver<WalConfig>,
    rolls: RollHandle<JournaledFileSystem>,
    cache_mode: Arc<CacheMode>,
}

#[derive(Default)]
struct GroupCommit {
    log_start_offset: u64,
    now_ms: u64,
    /// The time from which its producers count as idle.
    active_ms: u64,
    stored_bytes: u64,
    error: Option<AppendError>,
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
            leader_epoch,
            write_errors: LogThrottle::default(),
            group: GroupCommit::default(),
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
        if self.group.error.is_none() {
            self.write_failed(failure, "append failed");
        }
        let error = self.group.error.get_or_insert_with(|| match failure {
            Error::Stopped { .. } => AppendError::Closed,
            Error::NoSuccessor { .. } => AppendError::NoSegment(failure.to_string().into()),
            _ => AppendError::Storage(failure.to_string().into()),
        });
        error.clone()
    }
}

impl AppendHook<JournaledFileSystem> for Appender {
    type Entry = NewBatch;
    type Staged = Staged;
    type Answer = Result<Committed, AppendError>;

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
        self.group.active_ms = steady_ms.max(self.group.now_ms);
        let live_start = self.reader.start_offset();
        let archive = self.archive.as_ref();
        self.group.log_start_offset = archive.map_or(live_start, |a| a.visible_start(live_start));
        self.resume_writes(writer);
        let mut state = self.state.lock();
        state.begin_group(expiry_ms);
        state.end_offset = writer.next_offset();
        state.producers.expire(expiry_ms);
    }

    fn stage(
        &mut self,
        batch: NewBatch,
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
                frames.push(batch.at(offset, self.leader_epoch, self.group.now_ms));
                Stage::Settle(Staged {
                    base_offset: offset,
                    end_offset: offset.saturating_add(u64::from(batch.record_count)),
                    bytes: batch.bytes.len(),
                    origin,
                    _memory: batch.memory,
                })
            }
            Ok(Placement::InFlight(base_offset)) => Stage::Settle(Staged {
                base_offset,
                end_offset: base_offset.saturating_add(1),
                bytes: 0,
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
        let (base_offset, now_ms) = (staged.base_offset, self.group.now_ms);
        if staged.bytes > 0 {
            self.state.lock().apply(&CommittedBatch {
                offsets: base_offset..staged.end_offset,
                leader_epoch: self.leader_epoch,
                origin: staged.origin,
                active_ms: self.group.active_ms,
            });
        }
        self.group.stored_bytes += staged.bytes as u64;
        Ok(Committed {
            base_offset,
            log_start_offset: self.group.log_start_offset,
            append_time_ms: Some(now_ms),
        })
    }

    fn end(&mut self, writer: &mut WalWriter<JournaledFileSystem>, _outcome: Outcome<'_>) {
        if self.group.error.take().is_some() {
            // On a full disk, deleting recycled files frees space.
            self.tasks.schedule_removal();
        }
        let stored = std::mem::take(&mut self.group.stored_bytes);
        if stored > 0 {
            self.backoff.reset();
            if let Some(partition) = self.partition.upgrade() {
                partition
                    .appended_bytes
                    .fetch_add(stored, Ordering::Release);
                partition.waiters.wake();
                self.timers.schedule(&partition, writer);
                partition.follow_cache_mode(writer);
            }
        }
        self.tasks.schedule_maintenance(writer);
    }

    fn closed() -> Self::Answer {
        Err(AppendError::Closed)
    }
}
