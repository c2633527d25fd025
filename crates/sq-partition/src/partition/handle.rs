//! The partition handle used by request handlers and background tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use sq_macros::boxed;
use sq_meta::placement::ReplicaCount;
use sq_protocol::batch::{BatchHeader, Marker};
use sq_replication::Replicator;
use sq_roll::RollRecord;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{LogReader, Retention, TopicName, WalConfig};
use tokio::sync::{Notify, watch};

use super::archive::{ArchiveView, PartitionArchive};
use super::live::LiveLog;
use super::local::offline::OpenOutcome;
use super::local::{LifecycleState, LocalAppend, LocalPartition, OpenLog};
use super::replicated::{ReplicatedAppend, ReplicatedPartition};
use super::state::PartitionState;
use super::state::leader_epochs::EpochEnd;
use super::state::producers::ProducerStamp;
use super::waiters::{Waiter, Waiters, Wakeups};
use super::{
    AppendError, Committed, DeleteError, DeleteTo, Leadership, NewBatch, PartitionEnv, PartitionId,
    PartitionReader, Unavailable, WaitGuard,
};

/// A handle to a partition. Cheap to clone.
///
/// Use [`begin_close`](Self::begin_close) for a clean shutdown. Dropping the last handle still
/// writes queued batches, but leaves the log as a crash would, without a final sync.
#[derive(Clone, Debug)]
pub struct Partition(
    Backend<Arc<LocalPartition>, Arc<ReplicatedPartition>>,
    Option<Arc<PartitionArchive>>,
    Arc<Flags>,
);

/// What the clones of one handle share.
#[derive(Debug, Default)]
struct Flags {
    /// Whether its transactional producers have used up their share of the memory.
    is_crowded: AtomicBool,
    /// Whether deletions go through the undo window.
    holds: AtomicBool,
    /// Whether the topic was renamed. The log runs on, but is closed to this handle.
    is_retired: AtomicBool,
    /// Set if the log was started under another name.
    id: Option<PartitionId>,
}

#[derive(Clone, Debug)]
enum Backend<L, R> {
    Local(L),
    Replicated(R),
}

/// Lifecycle and leadership.
impl Partition {
    /// Opens the log in the background. Writes use `leader_epoch`, or the next epoch if the first
    /// attempt to open fails. Both must exceed every earlier epoch.
    pub fn start(
        env: Arc<PartitionEnv>,
        id: PartitionId,
        config: WalConfig,
        leader_epoch: i32,
    ) -> Self {
        let archive = PartitionArchive::new(&env, ArchiveView::named(&env, &id));
        let local = LocalPartition::start(env, id, config, leader_epoch);
        Self(Backend::Local(local), archive, Arc::default())
    }

    /// Starts this broker's side of a replicated partition. Call it once per partition and replicator.
    pub fn replicated(
        env: impl AsRef<PartitionEnv>,
        replicator: &Replicator,
        id: PartitionId,
        meta_id: sq_meta::PartitionId,
        config: &WalConfig,
        replicas: ReplicaCount,
    ) -> Self {
        let partition =
            ReplicatedPartition::start(env.as_ref(), replicator, id, meta_id, config, replicas);
        let view = ArchiveView::new(replicator.cluster().watch(), meta_id);
        let archive = PartitionArchive::new(env.as_ref(), Some(view));
        Self(
            Backend::Replicated(Arc::new(partition)),
            archive,
            Arc::default(),
        )
    }

    /// Whether the partition belongs to a cluster.
    pub fn is_replicated(&self) -> bool {
        matches!(self.0, Backend::Replicated(_))
    }

    /// Changes the replication factor and `min.insync.replicas` of a replicated partition.
    pub fn set_replicas(&self, replicas: ReplicaCount) {
        if let Backend::Replicated(p) = &self.0 {
            p.set_replicas(replicas);
        }
    }

    /// Applies the segment size, segment age and maximum frame size of `config`, starting with the
    /// next append.
    pub fn reconfigure(&self, config: &WalConfig) {
        match &self.0 {
            Backend::Local(p) => {
                p.config.send_modify(|current| {
                    current.max_segment_bytes = config.max_segment_bytes;
                    current.max_segment_age = config.max_segment_age;
                    // Queued batches were accepted under the old limit.
                    current.max_frame_bytes = current.max_frame_bytes.max(config.max_frame_bytes);
                });
                p.bypass.shut();
            }
            Backend::Replicated(p) => p.reconfigure(config),
        }
    }

    /// Turns write caching on with a sync interval, or off. Appends are synced from now on if it is off,
    /// and until the log is ready if it is on.
    pub fn set_caching(&self, interval: Option<Duration>) {
        match &self.0 {
            Backend::Local(p) => p.set_caching(interval),
            Backend::Replicated(p) => p.set_sync_interval(interval),
        }
    }

    /// The topic name and partition index.
    pub fn id(&self) -> &PartitionId {
        self.2.id.as_ref().unwrap_or(match &self.0 {
            Backend::Local(p) => &p.id,
            Backend::Replicated(p) => &p.id,
        })
    }

    /// Returns a new handle to a replicated log. Requests that have the old one find it closed.
    #[must_use]
    pub fn renamed(&self, topic: TopicName) -> Self {
        self.2.is_retired.store(true, Relaxed);
        self.wake_readers();
        let id = Some(PartitionId {
            topic,
            ..*self.id()
        });
        Self(
            self.0.clone(),
            self.1.clone(),
            Arc::new(Flags {
                id,
                ..Flags::default()
            }),
        )
    }

    /// Sets the leader epoch with which the topic last returned from a deletion. A producer that has not written since then
    /// may go on with any sequence number.
    pub fn set_returned_in(&self, epoch: u32) {
        match &self.0 {
            Backend::Local(p) => {
                if p.returned_in.swap(epoch.cast_signed(), Relaxed) != epoch.cast_signed() {
                    p.bypass.shut();
                }
            }
            Backend::Replicated(p) => p.state.set_returned_in(epoch.cast_signed()),
        }
    }

    pub(super) fn returned_in(&self) -> Option<i32> {
        let epoch = match &self.0 {
            Backend::Local(p) => p.returned_in.load(Relaxed),
            Backend::Replicated(p) => p.state.returned_in.load(Relaxed),
        };
        (epoch > 0).then_some(epoch)
    }

    fn check_current(&self) -> Result<(), Unavailable> {
        (!self.2.is_retired.load(Relaxed))
            .then_some(())
            .ok_or(Unavailable::Closed)
    }

    /// Chooses whether deletions go through the undo window.
    pub fn set_holds(&self, holds: bool) {
        self.2.holds.store(holds, Relaxed);
    }

    pub(super) fn holds(&self) -> bool {
        self.2.holds.load(Relaxed)
    }

    /// Whether the log is still being opened.
    pub fn is_opening(&self) -> bool {
        matches!(self.availability(), Err(Unavailable::Opening))
    }

    /// Whether this broker is about to lead a replicated partition.
    pub fn is_taking_over(&self) -> bool {
        self.is_replicated() && self.is_opening()
    }

    /// Whether the log failed to open, is closed, or is led by another broker.
    pub fn is_unavailable(&self) -> bool {
        matches!(
            self.availability(),
            Err(Unavailable::Failed(_) | Unavailable::Closed)
        )
    }

    /// How the last attempt to open a standalone log ended.
    #[boxed]
    pub async fn last_open(&self) -> OpenOutcome {
        match &self.0 {
            Backend::Local(p) => p.last_open().await,
            Backend::Replicated(_) => OpenOutcome::Online,
        }
    }

    /// Tries now to open a standalone log that has failed to.
    #[boxed]
    pub async fn retry_open(&self, accepts_loss: bool) -> OpenOutcome {
        match &self.0 {
            Backend::Local(p) => p.retry_open(accepts_loss).await,
            Backend::Replicated(_) => OpenOutcome::Online,
        }
    }

    fn availability(&self) -> Result<(), Unavailable> {
        self.check_current()?;
        match &self.0 {
            Backend::Local(p) => p.log_now().map(drop),
            Backend::Replicated(p) => p.leading().map(drop),
        }
    }

    /// Whether the partition is closing or closed.
    pub fn is_closed(&self) -> bool {
        match &self.0 {
            Backend::Local(p) => {
                matches!(p.log_now(), Err(Unavailable::Closed))
            }
            Backend::Replicated(p) => p.state.is_closed() || self.check_current().is_err(),
        }
    }

    /// Rejects new appends and closes the log after the queued ones. `discard` skips the final
    /// sync, for a log that will be deleted.
    pub fn begin_close(&self, discard: bool) -> Closing {
        match &self.0 {
            Backend::Local(p) => Closing(Some(p.begin_close(discard))),
            Backend::Replicated(p) => {
                p.state.close();
                Closing(None)
            }
        }
    }

    /// The current leader epoch.
    pub fn leader_epoch(&self) -> i32 {
        self.leadership().0
    }

    /// The current leader epoch, and whether it has a leader.
    pub fn leadership(&self) -> (i32, bool) {
        match &self.0 {
            Backend::Local(p) => {
                let leadership = p.leadership();
                (leadership.epoch, leadership.leader.is_some())
            }
            Backend::Replicated(p) => {
                let status = p.log.published();
                (status.epoch.cast_signed(), status.leader.is_some())
            }
        }
    }

    /// Subscribes to leadership changes.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        match &self.0 {
            Backend::Local(p) => p.leadership_watch.subscribe(),
            Backend::Replicated(p) => p.state.leadership.subscribe(),
        }
    }
}

/// Appends.
impl Partition {
    /// Queues a batch. Batches are stored in the order in which these calls return.
    pub async fn submit(&self, batch: NewBatch) -> Result<PendingAppend, AppendError> {
        self.submit_until(batch, std::future::pending()).await
    }

    /// Like [`submit`](Self::submit). The queue of a replicated log
    /// stays full while it has no quorum, so it gives up once the batch has `expired`.
    pub async fn submit_until(
        &self,
        mut batch: NewBatch,
        expired: impl Future<Output = ()>,
    ) -> Result<PendingAppend, AppendError> {
        let log = match &self.0 {
            Backend::Local(p) => {
                self.compare_if_returned(&batch).await;
                let pending = p.submit(batch).await?;
                return Ok(PendingAppend(Backend::Local(pending)));
            }
            Backend::Replicated(log) => log,
        };
        batch.detach();
        let producer = batch.producer;
        let submit = async {
            self.compare_if_returned(&batch).await;
            if self.is_closed() {
                return Err(AppendError::Closed);
            }
            log.submit(batch).await
        };
        tokio::select! {
            biased;
            // A cooperative yield must not be mistaken for a full queue.
            pending = tokio::task::unconstrained(submit) => Ok(PendingAppend(Backend::Replicated(pending?))),
            () = expired => {
                if let Some(producer) = producer {
                    self.refuse(producer).await;
                }
                Err(AppendError::TimedOut)
            }
        }
    }

    /// Whether a batch of a transaction is durable once it is committed, whatever the sync policy.
    pub fn syncs_transactions(&self) -> bool {
        self.is_replicated()
    }

    /// Appends a batch and waits until it is committed.
    #[cfg(any(test, feature = "test-support"))]
    pub async fn append(&self, batch: bytes::Bytes) -> Result<Committed, AppendError> {
        let header =
            sq_protocol::batch::BatchHeader::parse(&batch).filter(|header| header.record_count > 0);
        let batch = NewBatch::new(batch, &header.ok_or(AppendError::InvalidBatch)?);
        self.submit(batch).await?.committed().await
    }

    /// Makes the committed records durable.
    pub async fn sync(&self) -> Result<(), AppendError> {
        match &self.0 {
            Backend::Local(p) => Ok(p.sync().await?),
            Backend::Replicated(p) => p.sync().await,
        }
    }

    /// Like [`sync`](Self::sync), but does nothing in a cluster. Replicas never cache a transaction's batches, and
    /// ignore the broker's sync interval.
    pub async fn sync_if_local(&self) -> Result<(), AppendError> {
        match &self.0 {
            Backend::Local(p) => Ok(p.sync().await?),
            Backend::Replicated(_) => Ok(()),
        }
    }

    /// Appends a transaction marker, and returns once it or its original is durable.
    pub async fn write_marker(&self, marker: Marker, now_ms: u64) -> Result<(), AppendError> {
        self.write_marker_after(marker, 0, now_ms).await
    }

    /// Like [`write_marker`](Self::write_marker), for a commit after the backup's `cut` began.
    #[boxed]
    pub async fn write_marker_after(
        &self,
        marker: Marker,
        cut: u64,
        now_ms: u64,
    ) -> Result<(), AppendError> {
        let batch = marker.encode_after(cut, now_ms.cast_signed());
        let header = BatchHeader::parse(&batch).ok_or(AppendError::InvalidBatch)?;
        self.submit(NewBatch::new(batch, &header))
            .await?
            .committed()
            .await?;
        self.sync_if_local().await
    }

    pub fn set_crowded(&self, is_crowded: bool) {
        self.2.is_crowded.store(is_crowded, Relaxed);
    }

    /// Whether a transactional producer's batches may be written. A crowded partition
    /// makes new producers wait, because it cannot safely forget the others early.
    pub fn has_room_for(&self, producer_id: i64) -> bool {
        !self.2.is_crowded.load(Relaxed)
            || self.with_state(|state, _| state.transactions.producers().contains_key(&producer_id))
                == Some(true)
    }

    /// Runs `action` on the state and the live log's start offset, if the log is open. The state
    /// is complete only on the leader.
    pub fn with_state<T>(&self, action: impl FnOnce(&mut PartitionState, u64) -> T) -> Option<T> {
        match &self.0 {
            Backend::Local(p) => {
                let open = p.log_now().ok()?;
                let live_start = open.reader.start_offset();
                Some(action(&mut open.state.lock(), live_start))
            }
            Backend::Replicated(p) => {
                let live_start = p.log.status().log_start;
                Some(action(&mut p.state.lock(), live_start))
            }
        }
    }

    /// Runs `read` on the complete state. A broker that does not lead first rebuilds it, by a
    /// replay like that of a failover.
    ///
    /// # Errors
    /// The log is not open, or no replica answers.
    pub async fn describe_state<T>(
        &self,
        read: impl FnOnce(&PartitionState) -> T,
    ) -> Result<T, Unavailable> {
        let state = match &self.0 {
            Backend::Local(p) => Arc::clone(&p.log_now()?.state),
            Backend::Replicated(p) => Box::pin(p.current_state()).await?,
        };
        Ok(read(&state.lock()))
    }

    /// Runs `action` on the committed producer state, if the log is open.
    #[cfg(any(test, feature = "test-support"))]
    pub fn with_producers<T>(
        &self,
        action: impl FnOnce(&mut super::state::producers::ProducerTable) -> T,
    ) -> Option<T> {
        self.with_state(|state, _| action(&mut state.producers))
    }

    /// Records a rejected batch that will be retried, so that a new producer's later batches
    /// cannot overtake it.
    pub async fn refuse(&self, producer: ProducerStamp) {
        match &self.0 {
            Backend::Local(p) => p.refuse(producer).await,
            Backend::Replicated(p) => p.state.record_failure(&producer),
        }
    }
}

/// Reads.
impl Partition {
    /// Returns a reader once the log has finished opening.
    ///
    /// # Errors
    /// The log is not open.
    pub async fn wait_readable(&self) -> Result<PartitionReader, Unavailable> {
        match &self.0 {
            Backend::Local(p) => Ok(self.local_reader(&*p.log().await?)),
            Backend::Replicated(_) => self.readable().await,
        }
    }

    /// Returns a reader, waiting at most two seconds for recovery or an election, or 20 seconds
    /// while partitions are queued for recovery.
    ///
    /// # Errors
    /// The log is not open.
    pub async fn readable(&self) -> Result<PartitionReader, Unavailable> {
        match &self.0 {
            Backend::Local(p) => Ok(self.local_reader(&*p.log_after_queue().await?)),
            Backend::Replicated(p) => {
                p.log.settled().await;
                self.try_readable()
            }
        }
    }

    /// Returns a reader without waiting.
    ///
    /// # Errors
    /// The log is not open.
    pub fn try_readable(&self) -> Result<PartitionReader, Unavailable> {
        match &self.0 {
            Backend::Local(p) => Ok(self.local_reader(&*p.log_now()?)),
            Backend::Replicated(p) => self.availability().map(|()| PartitionReader {
                live: LiveLog::Replicated(p.log.clone()),
                state: Arc::clone(&p.state.state),
                archive: self.1.clone(),
                followed: None,
                sees_held: false,
            }),
        }
    }

    /// Like [`try_readable`](Self::try_readable), [with what is held](PartitionReader::with_held).
    pub fn try_stored(&self) -> Result<super::StoredReader, Unavailable> {
        self.try_readable().map(PartitionReader::with_held)
    }

    fn local_reader(&self, open: &OpenLog) -> PartitionReader {
        PartitionReader {
            live: LiveLog::Local(open.reader.clone()),
            state: Arc::clone(&open.state),
            archive: self.1.clone(),
            followed: None,
            sees_held: false,
        }
    }

    pub(super) fn as_replicated(&self) -> Option<&ReplicatedPartition> {
        match &self.0 {
            Backend::Local(_) => None,
            Backend::Replicated(p) => Some(p),
        }
    }

    pub(super) fn shared_archive(&self) -> Option<Arc<PartitionArchive>> {
        self.1.clone()
    }

    /// `None` for a log without metadata.
    pub fn archive(&self) -> Option<&PartitionArchive> {
        self.1.as_deref()
    }

    /// The leader epoch in which `offset` was written, if known.
    pub fn epoch_at(&self, offset: u64) -> Option<i32> {
        match &self.0 {
            Backend::Local(p) => p.log_now().ok()?.epoch_at(offset),
            Backend::Replicated(p) => p.state.lock().epochs.at(offset),
        }
    }

    /// The end offset of a leader epoch (KIP-320). Waits like [`readable`](Self::readable).
    ///
    /// # Errors
    /// The log is not open.
    #[boxed]
    pub async fn end_of_epoch(&self, epoch: i32) -> Result<Option<EpochEnd>, Unavailable> {
        self.readable().await?;
        self.end_of_epoch_now(epoch)
    }

    /// [`end_of_epoch`](Self::end_of_epoch) without waiting.
    ///
    /// # Errors
    /// The log is not open.
    pub fn end_of_epoch_now(&self, epoch: i32) -> Result<Option<EpochEnd>, Unavailable> {
        match &self.0 {
            Backend::Local(p) => {
                let open = p.log_now()?;
                Ok(open.end_of_epoch(epoch, self.local_reader(&open).start_offset()))
            }
            Backend::Replicated(p) => p.end_of_epoch(epoch),
        }
    }

    /// Notifies `waiter` of every commit and lifecycle change until the guard is dropped.
    pub fn wake_on_append(&self, waiter: &Arc<Notify>) -> WaitGuard<'_> {
        self.waiters().register(Waiter::Plain(Arc::clone(waiter)))
    }

    /// Reports `number` for every commit and lifecycle change, until the watch is dropped.
    pub fn watch(&self, to: &Arc<Wakeups>, number: usize) -> Watch {
        Watch {
            key: self.waiters().add(Waiter::Numbered(Arc::clone(to), number)),
            partition: self.clone(),
        }
    }

    /// Lets waiting fetches see a new start offset.
    pub fn wake_readers(&self) {
        self.waiters().wake();
    }

    fn waiters(&self) -> &Waiters {
        match &self.0 {
            Backend::Local(p) => &p.waiters,
            Backend::Replicated(p) => &p.state.waiters,
        }
    }

    /// Bytes committed since the partition was started.
    pub fn appended_bytes(&self) -> u64 {
        match &self.0 {
            Backend::Local(p) => p.appended_bytes(),
            Backend::Replicated(p) => p.state.appended_bytes(),
        }
    }

    /// Records a read error. Returns the suppressed count if it should be logged.
    pub fn should_log_read_error(&self) -> Option<u64> {
        match &self.0 {
            Backend::Local(p) => p.read_errors.should_log(p.env.clock.now()),
            Backend::Replicated(p) => p.read_errors.should_log(p.state.clock.now()),
        }
    }
}

/// Deletion and retention in the live log alone.
impl Partition {
    #[boxed]
    pub async fn delete_live(&self, to: DeleteTo, cause: &'static str) -> Result<u64, DeleteError> {
        match &self.0 {
            Backend::Local(p) => p.delete_records(to, cause).await,
            Backend::Replicated(p) => Box::pin(p.delete_records(to)).await,
        }
    }

    pub(super) async fn retain_live(&self, retention: Retention, may_roll: bool) {
        match &self.0 {
            Backend::Local(p) => p.retain(retention, may_roll).await,
            Backend::Replicated(p) => Box::pin(p.retain(retention)).await,
        }
    }

    /// Whether the active segment was emptied and no roll has been requested.
    pub fn is_emptied(&self) -> bool {
        matches!(&self.0, Backend::Local(p) if p.is_emptied())
    }

    /// Waits for the roll that [`retain`](Self::retain) requested, if any.
    pub async fn wait_for_roll(&self) {
        if let Backend::Local(p) = &self.0
            && let Ok(open) = p.log_now()
        {
            open.rolls.left().await;
        }
    }
}

/// Storage details of the live log. A replicated partition has no storage reader.
impl Partition {
    pub(super) fn local(&self) -> Result<&LocalPartition, Unavailable> {
        match &self.0 {
            Backend::Local(p) => Ok(p),
            Backend::Replicated(_) => {
                Err(Unavailable::Failed("the partition is replicated".into()))
            }
        }
    }

    /// The storage reader. Waits like [`wait_readable`](Self::wait_readable).
    ///
    /// # Errors
    /// The log is not open.
    pub async fn reader(&self) -> Result<LogReader<JournaledFileSystem>, Unavailable> {
        Ok(self.local()?.log().await?.reader.clone())
    }

    /// The storage reader, without waiting.
    ///
    /// # Errors
    /// The log is not open.
    pub fn reader_now(&self) -> Result<LogReader<JournaledFileSystem>, Unavailable> {
        Ok(self.local()?.log_now()?.reader.clone())
    }

    /// The most recent rolls since the log was opened, oldest first.
    ///
    /// # Errors
    /// The log is not open.
    pub async fn rolls(&self) -> Result<Vec<Arc<RollRecord>>, Unavailable> {
        match &self.0 {
            Backend::Local(p) => Ok(p.log().await?.rolls.records()),
            Backend::Replicated(p) => Ok(p.log.rolls()),
        }
    }
}

/// A registration for a partition's wake-ups.
pub struct Watch {
    partition: Partition,
    key: u64,
}

impl Watch {
    pub fn is_of(&self, partition: &Partition) -> bool {
        std::ptr::eq(self.partition.waiters(), partition.waiters())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.partition.waiters().remove(self.key);
    }
}

/// A queued append. Dropping it does not cancel the append.
#[derive(Debug)]
pub struct PendingAppend(Backend<LocalAppend, ReplicatedAppend>);

impl PendingAppend {
    #[cfg(test)]
    pub(super) fn is_bypassed(&self) -> bool {
        matches!(self.0, Backend::Local(LocalAppend::Bypassed(_)))
    }

    /// Waits until the batch is committed.
    pub async fn committed(self) -> Result<Committed, AppendError> {
        match self.0 {
            Backend::Local(pending) => pending.committed().await,
            Backend::Replicated(pending) => pending.committed().await,
        }
    }
}

/// A partition that is being closed.
#[derive(Debug)]
pub struct Closing(Option<watch::Receiver<LifecycleState>>);

impl Closing {
    /// Waits until the log is closed. Returns false if acknowledged records could not be synced.
    pub async fn closed(self) -> bool {
        // Replicas sync before they acknowledge.
        let Some(mut states) = self.0 else {
            return true;
        };
        let state = states
            .wait_for(|state| matches!(state, LifecycleState::Closed { .. }))
            .await;
        // An error means that the partition was dropped.
        !state.is_ok_and(|state| matches!(*state, LifecycleState::Closed { is_durable: false }))
    }
}
