//! What is decided about batches where they are written: which are retries, where each goes, and what
//! is to be done behind them.

use std::sync::{Arc, MutexGuard, Weak};

use sq_sim::FileSystem;
use sq_storage::log::{Append, Head as _, Intake, Outcome, Stage};
use sq_storage::{Action, Error, LogReader, Maintenance, Removal, Retention, WalWriter};

use super::backoff::WriteBackoff;
use super::maintenance::MaintenanceTask;
use super::open::Opened;
use super::timers::{self, FlushTimers};
use super::writer::PartitionHead;
use crate::partition::append::{AppendError, Appended, NewBatch};
use crate::partition::delete::{DeleteError, DeleteTo};
use crate::partition::state::producers::{Admission, ProducerStamp, Verdict};
use crate::partition::state::snapshot::{Producers, SharedProducers, lock};
use crate::partition::{PartitionEnv, PartitionId, Shared};
use crate::util::budget::MemoryPermit;
use crate::util::log_throttle::LogThrottle;

/// What became of a batch.
pub(crate) type Answer = Result<Appended, AppendError>;

/// A batch that is being written, or a copy of one.
pub(crate) struct Staged {
    base_offset: u64,
    /// The batch is stored if the log reaches this offset.
    end_offset: u64,
    /// The batch's size in bytes; of a copy, none.
    bytes: usize,
    producer: Option<ProducerStamp>,
    /// Its request's memory, with what else of that request is not stored yet.
    _memory: Option<Arc<MemoryPermit>>,
}

/// The intake of one partition's log. It alone decides about duplicates, since it alone knows what is
/// in flight.
pub(crate) struct Batches<F: FileSystem> {
    env: Arc<PartitionEnv<F>>,
    id: PartitionId,
    shared: Weak<Shared<F>>,
    reader: LogReader<F>,
    producers: SharedProducers,
    leader_epoch: i32,
    admission: Admission,
    /// The log's start when the turn began.
    log_start_offset: u64,
    /// The wall clock when the turn began.
    now_ms: u64,
    /// Bytes of batches that were stored since the last turn's end.
    stored_bytes: usize,
    /// Why the turn failed, in words.
    reason: Option<Arc<str>>,
    failures: LogThrottle,
    pause: WriteBackoff,
    later: FlushTimers,
    maintenance: MaintenanceTask<Maintenance<F>>,
    removal: MaintenanceTask<Removal<F>>,
}

impl<F: FileSystem> Batches<F> {
    /// The intake of a log that was just opened, and its writer.
    pub(crate) fn new(
        env: Arc<PartitionEnv<F>>,
        id: PartitionId,
        shared: Weak<Shared<F>>,
        opened: Opened<F>,
    ) -> (Self, PartitionHead<F>) {
        let Opened {
            head,
            producers,
            leader_epoch,
        } = opened;
        let writer = head.writer();
        let (fs, clock, runtime) = (&env.fs, &env.clock, &env.runtime);
        let maintenance = writer.maintenance_through(Arc::clone(fs));
        let removal = writer.removal_through(Arc::clone(fs));
        let intake = Self {
            reader: writer.reader_through(Arc::clone(fs)),
            maintenance: MaintenanceTask::new(
                id.clone(),
                maintenance,
                Arc::clone(clock),
                runtime.clone(),
            ),
            removal: MaintenanceTask::new(id.clone(), removal, Arc::clone(clock), runtime.clone()),
            shared,
            producers,
            leader_epoch,
            admission: Admission::default(),
            log_start_offset: 0,
            now_ms: 0,
            stored_bytes: 0,
            reason: None,
            failures: LogThrottle::default(),
            pause: WriteBackoff::default(),
            later: FlushTimers::default(),
            id,
            env,
        };
        // What the last life of the process took out and did not get to remove.
        intake.removal.begin_if_due();
        (intake, head)
    }

    pub(crate) fn reader(&self) -> LogReader<F> {
        self.reader.clone()
    }

    /// Lets go of what is not to be kept any longer. Its files go behind the appends, in small steps.
    pub(crate) async fn retain(
        &mut self,
        head: &mut PartitionHead<F>,
        retention: Retention,
        may_end: bool,
    ) {
        let before = self.reader.start_offset();
        self.end_pause(head.writer_mut());
        if let Err(error) = head.apply_retention(&retention, may_end).await {
            // The next check tries again.
            tracing::warn!(id = %self.id, %error, "retention failed");
        }
        let start = self.reader.start_offset();
        if start != before {
            tracing::info!(id = %self.id, before, start, "old segments are let go of");
        }
        self.look_after(head.writer_mut());
        self.removal.begin_if_due();
    }

    /// Deletes records, and says where the log begins then. Appends go on in the segment that they went
    /// to; the files of those of which nothing is left go behind the appends, in small steps.
    pub(crate) async fn delete(
        &mut self,
        head: &mut PartitionHead<F>,
        to: DeleteTo,
    ) -> Result<u64, DeleteError> {
        let offset = to.within(self.reader.end_offset())?;
        let before = self.reader.start_offset();
        self.end_pause(head.writer_mut());
        // Where a sync fails, what it left in memory finds its place in the next segment first.
        let _ = head.sync().await;
        // An error of that is one of this, if it is about what is deleted.
        let deleted = head.writer_mut().advance_start(offset).await;
        self.look_after(head.writer_mut());
        self.removal.begin_if_due();
        if let Err(error) = deleted {
            tracing::error!(id = %self.id, offset, %error, "records could not be deleted");
            return Err(DeleteError::Storage(error.to_string().into()));
        }
        let start = self.reader.start_offset();
        if start != before {
            tracing::info!(id = %self.id, before, start, "records are deleted");
        }
        Ok(start)
    }

    /// Takes note of a batch that is refused, and comes again.
    pub(crate) fn refuse(&self, producer: &ProducerStamp) {
        let now_ms = self.env.clock.wall_ms();
        self.producers().table.record_failure(producer, now_ms);
    }

    /// Has the log say how far it is durable.
    pub(crate) async fn mark(&mut self, writer: &mut WalWriter<F>) {
        self.later.is_to_mark = false;
        if let Err(error) = writer.mark().await {
            // Nothing depends on it: the next append or the next opening says the same.
            tracing::warn!(id = %self.id, %error, "the log could not be marked");
        }
    }

    /// Makes durable what was acknowledged. Whether that is to be tried again.
    pub(crate) async fn sync(&mut self, head: &mut PartitionHead<F>) -> bool {
        self.end_pause(head.writer_mut());
        let synced = head.sync().await;
        match &synced {
            Ok(()) => self.pause.over(),
            // Of a log that is deleted nothing is missed.
            Err(Error::Stopped { .. }) if self.is_deleted() => {}
            Err(error) => {
                if let Some(left_out) = self.failures.should_log(self.env.clock.now()) {
                    tracing::error!(id = %self.id, %error, left_out, "acknowledged records are not durable yet");
                }
                self.pause_if_read_only(error);
            }
        }
        // Where another leads, or nobody, it would find the same for ever.
        let again = synced.is_err_and(|error| !matches!(error, Error::Stopped { .. }));
        self.later.is_to_sync = again;
        again
    }

    /// Leaves a log from which the next opening has the least to find out. Whether all that was acknowledged is
    /// durable.
    pub(crate) async fn close(&mut self, mut head: PartitionHead<F>) -> bool {
        // It is the last chance of what is in memory only.
        head.writer_mut().allow_writes();
        let synced = head.sync().await;
        let writer = head.writer();
        let (from, end) = (writer.durable_offset(), writer.next_offset());
        if let Err(error) = synced {
            // Before it is tried once more: that may take longer than whoever stops the process waits.
            tracing::error!(id = %self.id, from, end, %error,
                "the log could not be synced: acknowledged records are not durable from this offset on");
        }
        match head.close().await {
            Ok(()) if from < end => {
                tracing::info!(id = %self.id, end, "the log could be synced after all");
                true
            }
            Err(error) if from == end => {
                // The next opening finds out by itself what is durable.
                tracing::warn!(id = %self.id, %error, "the log was not closed cleanly; nothing is lost");
                true
            }
            closed => closed.is_ok(),
        }
    }

    fn producers(&self) -> MutexGuard<'_, Producers> {
        lock(&self.producers)
    }

    /// Begins what the log leaves to be done behind its appends.
    fn look_after(&mut self, writer: &mut WalWriter<F>) {
        // What is to be known of them is in their sidecars.
        drop(writer.take_closed());
        self.maintenance.begin_if_due();
    }

    fn appended(&self, base_offset: u64) -> Appended {
        Appended {
            base_offset,
            log_start_offset: self.log_start_offset,
        }
    }

    /// Has a log that became read-only be written to again, once it was left alone for long enough.
    fn end_pause(&self, writer: &mut WalWriter<F>) {
        if self.pause.may_try(self.env.clock.now()) {
            writer.allow_writes();
        }
    }

    fn pause_if_read_only(&mut self, error: &Error) {
        if error.action() == Action::Reopen {
            self.pause.read_only(self.env.clock.now());
        }
    }

    /// Whether the metadata has deleted it.
    fn is_deleted(&self) -> bool {
        let known = self.env.metadata.as_ref();
        known.is_none_or(|known| {
            let partition = known.partition_id(&self.id.topic, self.id.partition);
            partition.is_none()
        })
    }

    /// Notes why a turn failed, and gives it in words.
    fn reason(&mut self, error: &Error) -> Arc<str> {
        if let Some(reason) = &self.reason {
            return Arc::clone(reason);
        }
        let action = error.action();
        let seldom = if error.is_out_of_space() {
            &self.env.full
        } else {
            &self.failures
        };
        if matches!(error, Error::Stopped { .. }) && self.is_deleted() {
            // Nothing is wrong: producers write until they hear that the topic is deleted.
            tracing::debug!(id = %self.id, %error, "append refused");
        } else if let Some(left_out) = seldom.should_log(self.env.clock.now()) {
            tracing::error!(id = %self.id, %error, ?action, left_out, "append failed");
        }
        self.pause_if_read_only(error);
        let reason: Arc<str> = error.to_string().into();
        Arc::clone(self.reason.insert(reason))
    }
}

impl<F: FileSystem> Intake<F> for Batches<F> {
    type Entry = NewBatch;
    type Staged = Staged;
    type Answer = Answer;

    fn bytes(batch: &NewBatch) -> usize {
        batch.bytes.len()
    }

    fn begin(&mut self, writer: &mut WalWriter<F>) {
        self.now_ms = self.env.clock.wall_ms();
        self.log_start_offset = self.reader.start_offset();
        {
            let mut producers = self.producers();
            producers.end_offset = writer.next_offset();
            producers.table.expire(self.now_ms);
        }
        self.admission.begin(self.now_ms);
        self.end_pause(writer);
    }

    fn stage(
        &mut self,
        batch: NewBatch,
        offset: u64,
        frames: &mut Vec<Append>,
    ) -> Stage<Staged, Answer> {
        let verdict = match &batch.producer {
            Some(producer) => {
                // Not through a method, as the admission is changed meanwhile.
                let producers = lock(&self.producers);
                self.admission.admit(&producers.table, producer, offset)
            }
            None => Verdict::Append,
        };
        match verdict {
            Verdict::Append => {
                frames.push(batch.at(offset, self.leader_epoch));
                Stage::Settle(Staged {
                    base_offset: offset,
                    end_offset: offset.saturating_add(u64::from(batch.record_count)),
                    bytes: batch.bytes.len(),
                    producer: batch.producer,
                    _memory: batch.memory,
                })
            }
            Verdict::DuplicateInGroup { base_offset } => Stage::Settle(Staged {
                base_offset,
                end_offset: base_offset.saturating_add(1),
                bytes: 0,
                producer: None,
                _memory: None,
            }),
            Verdict::Duplicate { base_offset } => Stage::Answer(Ok(self.appended(base_offset))),
            Verdict::OutOfOrder { .. } | Verdict::StaleEpoch { .. } => {
                let producer = batch.producer;
                let error = producer.and_then(|p| AppendError::of(verdict, &p));
                Stage::Answer(Err(error.unwrap_or(AppendError::Closed)))
            }
        }
    }

    fn settle(&mut self, staged: Staged, outcome: Outcome<'_>) -> Answer {
        let failure = match outcome.failure {
            Some(failure) if staged.end_offset > outcome.end_offset => failure,
            _ => {
                let (base_offset, now_ms) = (staged.base_offset, self.now_ms);
                let mut producers = self.producers();
                if let Some(producer) = &staged.producer {
                    producers.table.record(producer, base_offset, now_ms);
                }
                producers.end_offset = producers.end_offset.max(staged.end_offset);
                drop(producers);
                self.stored_bytes += staged.bytes;
                return Ok(self.appended(staged.base_offset));
            }
        };
        let reason = self.reason(failure);
        if let Some(producer) = &staged.producer {
            let now_ms = self.now_ms;
            self.producers().table.record_failure(producer, now_ms);
        }
        Err(match **failure {
            // Another leads by now, or nobody: whoever sent it has to ask again.
            Error::Stopped { .. } => AppendError::Closed,
            Error::NoSuccessor { .. } => AppendError::NoSegment(reason),
            _ => AppendError::Storage(reason),
        })
    }

    fn end(&mut self, writer: &mut WalWriter<F>, _outcome: Outcome<'_>) {
        if self.reason.take().is_some() {
            // On a full disk a file that is kept to be written again makes room.
            self.removal.begin_if_due();
        }
        let stored = std::mem::take(&mut self.stored_bytes);
        if stored > 0 {
            self.pause.over();
            if let Some(shared) = self.shared.upgrade() {
                shared.appended(stored as u64);
                timers::begin_if_due(&self.env, &shared, &mut self.later, writer);
            }
        }
        self.look_after(writer);
    }

    fn closed() -> Answer {
        Err(AppendError::Closed)
    }
}
