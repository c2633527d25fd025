//! The partition handle used by request handlers and background tasks.

use std::sync::Arc;

use bytes::Bytes;
use sq_roll::RollRecord;
use sq_sim::FileSystem;
use sq_storage::{LogReader, Retention, WalConfig};
use tokio::sync::{Notify, watch};

use super::local::{LifecycleState, LocalAppend, LocalPartition};
use super::state::leader_epochs::EpochEnd;
use super::state::producers::{ProducerStamp, ProducerTable};
use super::state::snapshot::lock;
use super::{
    AppendError, Appended, Committed, DeleteError, DeleteTo, Leadership, NewBatch, PartitionEnv,
    PartitionId, PartitionReader, Unavailable, WaitGuard, WriteError,
};
use crate::batch::BatchHeader;

/// A handle to a partition. Cheap to clone.
///
/// Use [`begin_close`](Self::begin_close) for a clean shutdown. Dropping the last handle still
/// writes queued batches, but leaves the log as a crash would, without a final sync.
#[derive(Debug)]
pub struct Partition<F: FileSystem> {
    pub(super) local: Arc<LocalPartition<F>>,
}

impl<F: FileSystem> Clone for Partition<F> {
    fn clone(&self) -> Self {
        Self {
            local: Arc::clone(&self.local),
        }
    }
}

/// Lifecycle and leadership.
impl<F: FileSystem> Partition<F> {
    /// Opens the log in the background. Writes use `leader_epoch`, or the next epoch if the first
    /// attempt to open fails. Both must exceed every earlier epoch.
    pub fn start(
        env: Arc<PartitionEnv<F>>,
        id: PartitionId,
        config: WalConfig,
        leader_epoch: i32,
    ) -> Self {
        let local = LocalPartition::start(env, id, config, leader_epoch);
        Self { local }
    }

    /// Applies the segment size, segment age and maximum frame size of `config`, starting with the
    /// next append.
    pub fn reconfigure(&self, config: &WalConfig) {
        self.local.config.send_modify(|current| {
            current.max_segment_bytes = config.max_segment_bytes;
            current.max_segment_age = config.max_segment_age;
            // Queued batches were accepted under the old limit.
            current.max_frame_bytes = current.max_frame_bytes.max(config.max_frame_bytes);
        });
    }

    /// The topic name and partition index.
    pub fn id(&self) -> &PartitionId {
        &self.local.id
    }

    /// Whether the log is still being opened.
    pub fn is_opening(&self) -> bool {
        matches!(self.local.log_now(), Err(Unavailable::Opening))
    }

    /// Whether the log failed to open or is closed.
    pub fn is_unavailable(&self) -> bool {
        matches!(
            self.local.log_now(),
            Err(Unavailable::Failed(_) | Unavailable::Closed)
        )
    }

    /// Whether the partition is closing or closed.
    pub fn is_closed(&self) -> bool {
        matches!(self.local.log_now(), Err(Unavailable::Closed))
    }

    /// Rejects new appends and closes the log after the queued ones. `discard` skips the final
    /// sync, for a log that will be deleted.
    pub fn begin_close(&self, discard: bool) -> Closing<F> {
        Closing(self.local.begin_close(discard))
    }

    /// The current leader epoch.
    pub fn leader_epoch(&self) -> i32 {
        self.local.leadership().epoch
    }

    /// The current leader epoch, and whether it has a leader.
    pub fn leadership(&self) -> (i32, bool) {
        let leadership = self.local.leadership();
        (leadership.epoch, leadership.leader.is_some())
    }

    /// Subscribes to leadership changes.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.local.leadership_watch.subscribe()
    }
}

/// Appends.
impl<F: FileSystem> Partition<F> {
    /// Queues a batch. Batches are stored in the order in which these calls return, and calls that
    /// wait for queue space are served first come, first served.
    ///
    /// # Errors
    /// The log is not open within the wait of [`readable`](Self::readable). Nothing is stored.
    pub async fn enqueue(&self, batch: NewBatch) -> Result<PendingAppend<F>, AppendError> {
        self.submit(batch).await.map_err(WriteError::into_public)
    }

    /// Like [`enqueue`](Self::enqueue), but blocks this thread to write and sync if the log is idle.
    ///
    /// # Errors
    /// See [`enqueue`](Self::enqueue).
    pub async fn append_here(&self, batch: NewBatch) -> Result<PendingAppend<F>, AppendError> {
        self.submit_inline(batch)
            .await
            .map_err(WriteError::into_public)
    }

    pub(crate) async fn submit(&self, batch: NewBatch) -> Result<PendingAppend<F>, WriteError> {
        Ok(PendingAppend(self.local.submit(batch, false).await?))
    }

    pub(crate) async fn submit_inline(
        &self,
        batch: NewBatch,
    ) -> Result<PendingAppend<F>, WriteError> {
        Ok(PendingAppend(self.local.submit(batch, true).await?))
    }

    /// Appends a batch that the broker built, and waits until it is committed.
    pub(crate) async fn append(&self, batch: Bytes) -> Result<Committed, WriteError> {
        let header = BatchHeader::parse(&batch).filter(|header| header.record_count > 0);
        let batch = NewBatch::new(batch, &header.ok_or(WriteError::InvalidBatch)?);
        self.submit(batch).await?.committed().await
    }

    /// Runs `action` on the committed producer state, if the log is open.
    pub(crate) fn with_producers<T>(
        &self,
        action: impl FnOnce(&mut ProducerTable) -> T,
    ) -> Option<T> {
        let open = self.local.log_now().ok()?;
        Some(action(&mut lock(&open.producers).table))
    }

    /// Records a rejected batch that will be retried, so that a new producer's later batches
    /// cannot overtake it.
    pub async fn refuse(&self, producer: ProducerStamp) {
        self.local.refuse(producer).await;
    }
}

/// Reads.
impl<F: FileSystem> Partition<F> {
    /// Returns a reader once the log has finished opening.
    ///
    /// # Errors
    /// The log is not open.
    pub async fn wait_readable(&self) -> Result<PartitionReader<F>, Unavailable> {
        self.reader().await.map(PartitionReader::local)
    }

    /// Returns a reader, waiting at most until two seconds after the partition was started.
    ///
    /// # Errors
    /// The log is not open.
    pub async fn readable(&self) -> Result<PartitionReader<F>, Unavailable> {
        self.reader_soon().await.map(PartitionReader::local)
    }

    /// Returns a reader without waiting.
    ///
    /// # Errors
    /// The log is not open.
    pub fn try_readable(&self) -> Result<PartitionReader<F>, Unavailable> {
        self.reader_now().map(PartitionReader::local)
    }

    /// The leader epoch in which `offset` was written, if known.
    pub fn epoch_at(&self, offset: u64) -> Option<i32> {
        self.local.log_now().ok()?.epoch_at(offset)
    }

    /// The end offset of a leader epoch (KIP-320). Waits like [`readable`](Self::readable).
    ///
    /// # Errors
    /// The log is not open.
    pub async fn end_of_epoch(&self, epoch: i32) -> Result<Option<EpochEnd>, Unavailable> {
        Ok(self.local.log_soon().await?.end_of_epoch(epoch))
    }

    /// [`end_of_epoch`](Self::end_of_epoch) without waiting.
    ///
    /// # Errors
    /// The log is not open.
    pub fn end_of_epoch_now(&self, epoch: i32) -> Result<Option<EpochEnd>, Unavailable> {
        Ok(self.local.log_now()?.end_of_epoch(epoch))
    }

    /// Notifies `waiter` of every commit and lifecycle change until the guard is dropped.
    pub fn wake_on_append(&self, waiter: &Arc<Notify>) -> WaitGuard<'_> {
        self.local.waiters.register(waiter)
    }

    /// Bytes committed since the partition was started.
    pub fn appended_bytes(&self) -> u64 {
        self.local.appended_bytes()
    }

    /// Records a read error. Returns the suppressed count if it should be logged.
    pub fn should_log_read_error(&self) -> Option<u64> {
        self.local
            .read_errors
            .should_log(self.local.env.clock.now())
    }
}

/// Deletion and retention. These run after queued appends, and may complete even if cancelled.
impl<F: FileSystem> Partition<F> {
    /// Advances the log start offset durably and returns it. It never moves backwards.
    ///
    /// # Errors
    /// The target is beyond the end, the log is not open, or storage failed.
    pub async fn delete_records(&self, to: DeleteTo) -> Result<u64, DeleteError> {
        self.local.delete_records(to).await
    }

    /// Applies retention if the log is open. An expired active segment is emptied and, if
    /// `may_roll`, a roll is requested.
    pub async fn retain(&self, retention: Retention, may_roll: bool) {
        self.local.retain(retention, may_roll).await;
    }

    /// Whether the active segment was emptied and no roll has been requested.
    pub fn is_emptied(&self) -> bool {
        self.local.is_emptied()
    }

    /// Waits for the roll that [`retain`](Self::retain) requested, if any.
    pub async fn wait_for_roll(&self) {
        if let Ok(open) = self.local.log_now() {
            open.rolls.left().await;
        }
    }
}

/// Direct access to the local log.
impl<F: FileSystem> Partition<F> {
    /// The storage reader. Waits like [`wait_readable`](Self::wait_readable).
    ///
    /// # Errors
    /// The log is not open.
    pub async fn reader(&self) -> Result<LogReader<F>, Unavailable> {
        Ok(self.local.log().await?.reader.clone())
    }

    /// The storage reader. Waits like [`readable`](Self::readable).
    ///
    /// # Errors
    /// The log is not open.
    pub async fn reader_soon(&self) -> Result<LogReader<F>, Unavailable> {
        Ok(self.local.log_soon().await?.reader.clone())
    }

    /// The storage reader, without waiting.
    ///
    /// # Errors
    /// The log is not open.
    pub fn reader_now(&self) -> Result<LogReader<F>, Unavailable> {
        Ok(self.local.log_now()?.reader.clone())
    }

    /// The most recent rolls since the log was opened, oldest first.
    ///
    /// # Errors
    /// The log is not open.
    pub async fn rolls(&self) -> Result<Vec<Arc<RollRecord>>, Unavailable> {
        Ok(self.local.log().await?.rolls.records())
    }
}

/// A queued append. Dropping it does not cancel the append.
#[derive(Debug)]
pub struct PendingAppend<F: FileSystem>(LocalAppend<F>);

impl<F: FileSystem> PendingAppend<F> {
    /// Waits until the batch is committed.
    ///
    /// # Errors
    /// The batch was rejected or could not be stored.
    pub async fn outcome(self) -> Result<Appended, AppendError> {
        let committed = self.committed().await.map_err(WriteError::into_public)?;
        Ok(Appended {
            base_offset: committed.base_offset,
            log_start_offset: committed.log_start_offset,
        })
    }

    pub(crate) async fn committed(self) -> Result<Committed, WriteError> {
        Ok(self.0.await?)
    }
}

/// A partition that is being closed.
#[derive(Debug)]
pub struct Closing<F: FileSystem>(watch::Receiver<LifecycleState<F>>);

impl<F: FileSystem> Closing<F> {
    /// Waits until the log is closed. Returns false if acknowledged records could not be synced.
    pub async fn closed(mut self) -> bool {
        let state = self
            .0
            .wait_for(|state| matches!(state, LifecycleState::Closed { .. }))
            .await;
        // An error means that the partition was dropped.
        !state.is_ok_and(|state| matches!(*state, LifecycleState::Closed { is_durable: false }))
    }
}
