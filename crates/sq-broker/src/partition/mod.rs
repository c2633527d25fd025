//! One partition: its log, what stands in front of it, and the handle that everybody has.
//!
//! Appends go through the log's queue, which is bounded in entries and bytes. All that waits there goes
//! into one write and one sync, so a batch that arrives while the disk is busy shares the next sync
//! with every other that did. Where it is written it is decided about, too: nobody else knows what is
//! in flight (`intake`). Reads do not go through the queue. A partition that nobody appends to has one
//! task, which sleeps (`head`), and no timer.

mod append;
mod delete;
mod epochs;
mod lifecycle;
pub mod local;
pub mod state;
mod waiters;

use std::fmt;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sq_roll::{Node, RollHandle, RollRecord};
use sq_sim::{Clock, FileSystem, Instant};
use sq_storage::log::{Executor, Log, Pending};
use sq_storage::{LogReader, Retention, TopicName, WalConfig};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};

pub use append::{AppendError, Appended, NewBatch};
pub use delete::{DeleteError, DeleteTo};
pub use waiters::WaitGuard;

use crate::cluster::metadata::Metadata;
use crate::config::RollConfig;
use crate::partition::state::producers::{ProducerLimits, ProducerStamp, ProducerTable};
use crate::util::log_throttle::LogThrottle;
use local::append::Batches;
use local::writer::PartitionHead;
use state::snapshot::SharedProducers;
use waiters::Waiters;

/// For how long from its beginning on an opening is waited for. Requests share this time, however many come:
/// behind one another on a connection they would else wait for so long each, and be executed when their
/// client has given up.
const OPENING_PATIENCE: Duration = Duration::from_secs(2);

/// What all partitions of a broker share.
#[derive(Debug)]
pub struct PartitionEnv<F: FileSystem> {
    /// Where the logs are, for readers and all that is not an append.
    pub fs: Arc<F>,
    /// Where appends are made.
    pub appends: Appends<F>,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// What is kept in mind and how much of it.
    pub limits: PartitionLimits,
    /// What their logs have in common: where they are, where segment ids come from, and what bounds
    /// them together.
    pub wal: WalConfig,
    /// Who else knows of their segments; `None` for logs that nobody else knows of.
    pub metadata: Option<Metadata<F>>,
    /// How logs roll that the metadata knows of.
    pub roll: RollConfig,
    /// What their rolls have in common.
    pub node: Node,
    /// Bounds how many partitions are opened at a time.
    pub opening: Semaphore,
    /// That the disk is full, which all of them find.
    pub full: LogThrottle,
    /// Where everything runs that is not an append.
    pub runtime: Handle,
}

/// How appends reach the disk.
///
/// On threads of their own, with a file system that works on the thread it is called on, an append goes
/// from its connection to the disk and back with one hop each way: a write and a sync that are handed
/// on to a pool would cost another two.
#[derive(Debug)]
pub struct Appends<F: FileSystem> {
    /// The same files as those of readers; blocks the thread it is called on if, and only if, the
    /// executor has threads.
    pub fs: Arc<F>,
    /// Who writes.
    pub executor: Executor,
}

/// Bounds of one partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionLimits {
    /// Batches that wait to be written.
    pub queue_entries: usize,
    /// Bytes of batches that wait to be written or are being written, where each counts as at least
    /// its part of the entries. A larger batch waits until it is alone.
    pub queue_bytes: u32,
    /// A write takes no further batch once it has this many bytes.
    pub flush_bytes: usize,
    /// How long after an append the log says by itself how far it is durable.
    pub mark_after: Duration,
    /// Idempotent producers.
    pub producers: ProducerLimits,
}

impl Default for PartitionLimits {
    fn default() -> Self {
        Self {
            queue_entries: 1024,
            queue_bytes: 16 << 20,
            flush_bytes: 1 << 20,
            mark_after: Duration::from_millis(100),
            producers: ProducerLimits::default(),
        }
    }
}

/// Which partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// Of which topic.
    pub topic: TopicName,
    /// Its number.
    pub partition: u32,
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.partition)
    }
}

/// Why a partition cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// It is still being opened, and has been for a while.
    #[error("the log is still being opened")]
    Opening,
    /// It could not be opened; it is tried again after a while.
    #[error("the log could not be opened: {0}")]
    Failed(Arc<str>),
    /// It was closed: the topic is deleted or the broker stops.
    #[error("the partition is closed")]
    Closed,
}

type PartitionLog<F> = Log<F, Batches<F>, PartitionHead<F>>;

/// A log that is open.
#[derive(Debug)]
struct Open<F: FileSystem> {
    log: PartitionLog<F>,
    reader: LogReader<F>,
    rolls: RollHandle<F>,
    producers: SharedProducers,
}

/// What stands between a partition's handles and its log.
#[derive(Debug)]
enum LifecycleState<F: FileSystem> {
    Opening,
    Open(Arc<Open<F>>),
    /// It could not be opened, and is tried again.
    Failed(Arc<str>),
    /// To be closed once everything is stored that was queued before.
    Closing {
        /// The log will be deleted: nothing need be made durable.
        discard: bool,
    },
    Closed {
        /// All that was acknowledged is, or need not be.
        is_durable: bool,
    },
}

impl<F: FileSystem> LifecycleState<F> {
    /// The log, or why there is none.
    fn log(&self) -> Result<Arc<Open<F>>, Unavailable> {
        match self {
            Self::Opening => Err(Unavailable::Opening),
            Self::Open(open) => Ok(Arc::clone(open)),
            Self::Failed(reason) => Err(Unavailable::Failed(Arc::clone(reason))),
            Self::Closing { .. } | Self::Closed { .. } => Err(Unavailable::Closed),
        }
    }
}

/// The handle of a partition.
///
/// Dropping it closes nothing: what was queued is still written, and then the log is left as a process
/// that dies leaves it. The next opening finds everything that is durable, and has to look for where that
/// ends; where syncs come at intervals, what was acknowledged since the last one is synced by nobody.
/// [`begin_close`](Self::begin_close) is what ends a partition in good order.
#[derive(Debug)]
pub struct Partition<F: FileSystem> {
    id: PartitionId,
    runtime: Handle,
    shared: Arc<Shared<F>>,
}

/// What a partition's handle and those at work for it share.
#[derive(Debug)]
struct Shared<F: FileSystem> {
    gate: watch::Sender<LifecycleState<F>>,
    /// Changes with the gate, under its lock.
    leader_epoch: AtomicI32,
    clock: Arc<dyn Clock>,
    /// Until when requests wait for the log.
    patient_until: Instant,
    /// Producers whose batches were refused before there was a log.
    refused: Mutex<Option<Box<ProducerTable>>>,
    waiters: Waiters,
    appended_bytes: AtomicU64,
    /// Held by whoever deletes records, or lets go of old ones.
    deleting: Arc<tokio::sync::Mutex<()>>,
    /// That it could not be read, which everybody finds who tries.
    unreadable: LogThrottle,
}

impl<F: FileSystem> Shared<F> {
    fn log_now(&self) -> Result<Arc<Open<F>>, Unavailable> {
        self.gate.borrow().log()
    }

    /// Waits until the log is open, or is known not to be.
    async fn log(&self) -> Result<Arc<Open<F>>, Unavailable> {
        match self.log_now() {
            Err(Unavailable::Opening) => {}
            log => return log,
        }
        let mut gate = self.gate.subscribe();
        let gate = gate
            .wait_for(|gate| !matches!(gate, LifecycleState::Opening))
            .await;
        gate.map_err(|_| Unavailable::Closed)?.log()
    }

    /// The same, for as long as a request waits for it.
    async fn log_soon(&self) -> Result<Arc<Open<F>>, Unavailable> {
        match self.log_now() {
            Err(Unavailable::Opening) => {}
            log => return log,
        }
        let left = self
            .patient_until
            .saturating_duration_since(self.clock.now());
        if left.is_zero() {
            return Err(Unavailable::Opening);
        }
        tokio::select! {
            biased;
            log = self.log() => log,
            () = self.clock.sleep(left) => Err(Unavailable::Opening),
        }
    }

    /// Refuses a batch because there is no log, unless there is one by now. A producer that the log does not
    /// know has to send it again before a later one, which may find the log open.
    fn refuse(&self, producer: Option<&ProducerStamp>) -> Result<Arc<Open<F>>, Unavailable> {
        let mut refused = self.refused();
        let log = self.log_now();
        if let (Err(_), Some(producer)) = (&log, producer) {
            let none = || Box::new(ProducerTable::new(ProducerLimits::default()));
            let refused = refused.get_or_insert_with(none);
            refused.record_failure(producer, self.clock.wall_ms());
        }
        log
    }

    fn refused(&self) -> MutexGuard<'_, Option<Box<ProducerTable>>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Acquire)
    }

    /// Tells of batches that are stored.
    fn appended(&self, bytes: u64) {
        self.appended_bytes.fetch_add(bytes, Ordering::Release);
        self.waiters.wake();
    }
}

/// An append on its way. Dropping it does not take the append back.
#[derive(Debug)]
pub struct PendingAppend<F: FileSystem>(Pending<F, Batches<F>, PartitionHead<F>>);

impl<F: FileSystem> PendingAppend<F> {
    /// Waits until the batch is durable or has failed.
    ///
    /// # Errors
    /// Why it was not stored.
    pub async fn outcome(self) -> Result<Appended, AppendError> {
        self.0.await
    }
}

impl<F: FileSystem> Partition<F> {
    /// Begins to open the log, to write to it in this epoch, or in the next one if it can't be opened at first. Both
    /// have to be greater than any before. What is asked of it meanwhile waits.
    pub fn start(
        env: Arc<PartitionEnv<F>>,
        id: PartitionId,
        config: WalConfig,
        leader_epoch: i32,
    ) -> Self {
        let shared = Arc::new(Shared {
            gate: watch::Sender::new(LifecycleState::Opening),
            leader_epoch: AtomicI32::new(leader_epoch),
            patient_until: env.clock.now() + OPENING_PATIENCE,
            clock: Arc::clone(&env.clock),
            refused: Mutex::default(),
            waiters: Waiters::default(),
            appended_bytes: AtomicU64::new(0),
            deleting: Arc::default(),
            unreadable: LogThrottle::default(),
        });
        let runtime = env.runtime.clone();
        lifecycle::begin(env, id.clone(), config, leader_epoch, &shared);
        Self {
            id,
            runtime,
            shared,
        }
    }

    /// Which partition this is.
    pub fn id(&self) -> &PartitionId {
        &self.id
    }

    /// Queues a batch, once the log is open. Batches are stored in the order in which these calls return,
    /// and calls that wait for room are served in the order in which they were made.
    ///
    /// # Errors
    /// [`AppendError::Closed`], [`AppendError::Unavailable`] if the log could not be opened, and
    /// [`AppendError::Opening`] if that takes more than two seconds from its beginning on. The batch will
    /// not be stored.
    pub async fn enqueue(&self, batch: NewBatch) -> Result<PendingAppend<F>, AppendError> {
        let open = self.open_for(batch.producer.as_ref()).await?;
        Ok(PendingAppend(open.log.enter(batch).await))
    }

    /// The same, and writes and syncs the batch on this thread, which that blocks, where the log has nothing else
    /// to do.
    ///
    /// # Errors
    /// As there.
    pub async fn append_here(&self, batch: NewBatch) -> Result<PendingAppend<F>, AppendError> {
        let open = self.open_for(batch.producer.as_ref()).await?;
        Ok(PendingAppend(open.log.enter_here(batch).await))
    }

    /// Takes note, behind all that is queued, of a batch that is refused before it comes to the log, and that its
    /// producer will send again. A producer that the log does not know has to do so before it sends a later one.
    pub async fn refuse(&self, producer: ProducerStamp) {
        // Where there is no log, note was taken of it already.
        if let Ok(open) = self.open_for(Some(&producer)).await {
            let refused = open
                .log
                .with_writer(move |_, intake| Box::pin(async move { intake.refuse(&producer) }));
            // An error means that the log was closed first.
            let _ = refused.await;
        }
    }

    async fn open_for(
        &self,
        producer: Option<&ProducerStamp>,
    ) -> Result<Arc<Open<F>>, AppendError> {
        match self.shared.log_soon().await {
            Ok(open) => Ok(open),
            Err(_) => Ok(self.shared.refuse(producer)?),
        }
    }

    /// The log, once it is open.
    ///
    /// # Errors
    /// It could not be opened, or is closed.
    pub async fn reader(&self) -> Result<LogReader<F>, Unavailable> {
        Ok(self.shared.log().await?.reader.clone())
    }

    /// The same, for a request: it waits no longer than two seconds from the opening's beginning on.
    ///
    /// # Errors
    /// As there, and [`Unavailable::Opening`].
    pub async fn reader_soon(&self) -> Result<LogReader<F>, Unavailable> {
        Ok(self.shared.log_soon().await?.reader.clone())
    }

    /// The log, if it is open now.
    ///
    /// # Errors
    /// Why there is none.
    pub fn reader_now(&self) -> Result<LogReader<F>, Unavailable> {
        Ok(self.shared.log_now()?.reader.clone())
    }

    /// The records of the log's last rolls since it was opened, the oldest first.
    ///
    /// # Errors
    /// It could not be opened, or is closed.
    pub async fn rolls(&self) -> Result<Vec<Arc<RollRecord>>, Unavailable> {
        Ok(self.shared.log().await?.rolls.records())
    }

    /// Takes in that a request could not read what the log holds. If that is to be logged: how often it was not since
    /// the last time.
    pub fn say_unreadable(&self) -> Option<u64> {
        self.shared.unreadable.should_log(self.shared.clock.now())
    }

    /// Whether the log is still being opened.
    pub fn is_opening(&self) -> bool {
        matches!(&*self.shared.gate.borrow(), LifecycleState::Opening)
    }

    /// Whether the log could not be opened, or is closed.
    pub fn is_unavailable(&self) -> bool {
        let log = self.shared.log_now();
        matches!(log, Err(Unavailable::Failed(_) | Unavailable::Closed))
    }

    /// Whether it was closed, for good.
    pub fn is_closed(&self) -> bool {
        let gate = self.shared.gate.borrow();
        matches!(
            &*gate,
            LifecycleState::Closing { .. } | LifecycleState::Closed { .. }
        )
    }

    /// Wakes `waiter` at every append, and when the partition opens or closes, until the guard is dropped.
    pub fn wake_on_append(&self, waiter: &Arc<Notify>) -> WaitGuard<'_> {
        self.shared.waiters.register(waiter)
    }

    /// Bytes of batches stored since the start.
    pub fn appended_bytes(&self) -> u64 {
        self.shared.appended_bytes()
    }

    /// Has the log let go of what is not to be kept any longer, behind all that is queued, and waits until it
    /// has. A call that is dropped may still take place. Nothing happens to a log that is not open.
    ///
    /// A segment that takes appends and has nothing to be kept is emptied, and where `may_end` a successor is asked
    /// for: [`left`](Self::left) waits for that.
    pub async fn retain(&self, retention: Retention, may_end: bool) {
        let open = self.shared.log_now().ok();
        // Of a log that was emptied there may be files that are overdue.
        let was_used = |open: &Arc<Open<F>>| open.reader.end_offset() > 0;
        let Some(open) = open.filter(was_used) else {
            return;
        };
        // However often it is asked for while the disk is slow, no more than one is in the queue.
        let turn = Arc::clone(&self.shared.deleting).lock_owned().await;
        let retained = open.log.with_writer(move |head, intake| {
            Box::pin(async move {
                let _turn = turn;
                if let Some(head) = head {
                    intake.retain(head, retention, may_end).await;
                }
            })
        });
        // An error means that the log was closed first.
        let _ = retained.await;
    }

    /// Whether the segment that takes appends was emptied, and is not to end yet.
    pub fn is_emptied(&self) -> bool {
        self.shared.log_now().is_ok_and(|open| {
            let reader = &open.reader;
            let is_bare = reader.start_offset() == reader.end_offset();
            is_bare && !reader.segments().is_empty() && !open.rolls.is_ending()
        })
    }

    /// Waits until the segment that takes appends is left, if it is to end before it is full.
    pub async fn left(&self) {
        if let Ok(open) = self.shared.log_now() {
            open.rolls.left().await;
        }
    }

    /// Begins to end the partition, behind all that is queued; nothing is queued any more. `discard` is
    /// for a log that is going to be deleted; any other is closed so that it opens quickly.
    pub fn begin_close(&self, discard: bool) -> Closing<F> {
        let closed = Closing(self.shared.gate.subscribe());
        if let Some(open) = lifecycle::begin_to_close(&self.shared, discard) {
            let end = lifecycle::end(Arc::clone(&self.shared), open, discard);
            // Whoever wants to know when it has ended has the other half.
            drop(self.runtime.spawn(end));
        }
        closed
    }
}

/// A partition that is being closed.
#[derive(Debug)]
pub struct Closing<F: FileSystem>(watch::Receiver<LifecycleState<F>>);

impl<F: FileSystem> Closing<F> {
    /// Waits until the log is closed. Whether all that was acknowledged is durable, where it is to be kept: what is
    /// not was logged.
    pub async fn closed(mut self) -> bool {
        let is_closed = |gate: &LifecycleState<F>| matches!(gate, LifecycleState::Closed { .. });
        let gate = self.0.wait_for(is_closed).await;
        // An error means that the partition is gone.
        !gate.is_ok_and(|gate| matches!(*gate, LifecycleState::Closed { is_durable: false }))
    }
}

#[cfg(test)]
mod epoch_tests;
#[cfg(test)]
mod model;
#[cfg(test)]
mod opening_tests;
#[cfg(test)]
mod tests;
