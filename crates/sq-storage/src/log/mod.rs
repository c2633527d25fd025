//! Group commit: one partition's log, shared by concurrent callers.
//!
//! Appends that arrive during a write are queued and share the next write and sync. Callers get their
//! results in offset order, once the writer's [`SyncPolicy`] is satisfied.
//!
//! ```
//! # use std::sync::Arc;
//! # use sq_sim::OsFileSystem;
//! # use sq_storage::{TopicName, WalConfig, WalWriter};
//! use sq_storage::log::{Append, Log, LogConfig};
//!
//! # let dir = tempfile::tempdir()?;
//! # let runtime = tokio::runtime::Builder::new_current_thread().build()?;
//! # let config = WalConfig { max_segment_bytes: 1 << 20, ..WalConfig::new(dir.path()) };
//! # let fs = Arc::new(OsFileSystem::inline());
//! # let orders = TopicName::new("orders")?;
//! let writer = runtime.block_on(WalWriter::new(fs, config, orders, 0))?;
//! let log = Log::new(writer, LogConfig::default());
//!
//! // Blocking callers: one of the waiting threads writes for all.
//! std::thread::scope(|threads| {
//!     for n in 0..4_u8 {
//!         let log = log.clone();
//!         threads.spawn(move || log.append_blocking(None, &[n], &[], 1_700_000_000_000));
//!     }
//! });
//!
//! // A producer with several appends in flight. They are stored in submission order.
//! runtime.block_on(async {
//!     let mut window = std::collections::VecDeque::new();
//!     for n in 0..100_u8 {
//!         if window.len() == 16 {
//!             let oldest: sq_storage::log::Pending<_> = window.pop_front().unwrap();
//!             oldest.await?;
//!         }
//!         let record = Append::record(None, Some(&[n]), &[], 1_700_000_000_000)?;
//!         window.push_back(log.submit(record).await?);
//!     }
//!     for pending in window {
//!         pending.await?;
//!     }
//!     assert_eq!(log.reader().end_offset(), 104);
//!     log.close().await?;
//!     Ok::<(), Box<dyn std::error::Error>>(())
//! })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Executors
//! With [`Executor::Inline`], the first waiting caller commits for all. It starts the next commit before
//! waking the others, which keeps the disk busy. With [`Executor::Threads`], a thread pool commits for
//! many partitions.
//!
//! # Guarantees
//! - Appends are stored in the order in which `submit` returned, and in program order within a thread.
//! - A failed write or sync fails only its own group, including any part bound for the next segment. The
//!   next append gets the first failed offset.
//! - Dropping a [`Pending`] or any other future neither cancels a submitted append nor blocks others.
//! - A panic in a commit closes the log like a crash, and fails all waiting callers.
//! - The queue is bounded ([`LogConfig`]) and admits callers in order. A waiting call that is neither
//!   polled nor dropped blocks later ones.

mod append;
mod core;
mod error;
mod executor;
mod flusher;
mod hook;
mod park;
mod queue;
mod slots;
mod task;
mod threads;
mod writer;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::FileSystem;

pub use append::{Append, ChecksummedBytes};
pub use error::AppendError;
pub use executor::Executor;
pub use hook::{AppendHook, Direct, DirectEntry, Outcome, Stage};
pub use threads::AppendThreads;
pub use writer::LogWriter;

use self::core::{Core, Size};
use crate::error::{Error, Result};
use crate::record::Header;
use crate::wal::{Batch, LogReader, SyncPolicy, WalWriter};
use flusher::{Flusher, GroupLimits, Job};
use park::{block_on, block_on_begun};
use queue::Work;
use slots::{Answered, SlotId};

/// Queue and group commit settings.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// The maximum number of queued entries. Further callers wait.
    pub queue_entries: u32,
    /// The maximum bytes queued or being written. A larger entry waits for an empty queue.
    pub queue_bytes: u32,
    /// The target size of one group commit in bytes.
    pub turn_bytes: usize,
    /// The longest that a blocking caller delays its write so that the previous commit's callers can
    /// join it. A lone caller never waits. Zero disables the delay.
    pub fill_wait: Duration,
    /// Selects the thread that writes and syncs.
    pub executor: Executor,
}

impl Default for LogConfig {
    /// 4,096 entries, 64 MiB, 1 MiB a write, 80 µs, [`Executor::Inline`].
    fn default() -> Self {
        Self {
            queue_entries: 4096,
            queue_bytes: 64 << 20,
            turn_bytes: 1 << 20,
            fill_wait: Duration::from_micros(80),
            executor: Executor::default(),
        }
    }
}

/// A cloneable handle for appending to a partition; see the [module documentation](self).
///
/// A custom [`AppendHook`] inspects entries, and a custom [`LogWriter`] controls rolling.
pub struct Log<F: FileSystem, I: AppendHook<F> = Direct, H: LogWriter<F> = WalWriter<F>> {
    core: Arc<Core<F, I, H>>,
    reader: LogReader<F>,
    limits: Limits,
}

#[derive(Clone, Copy, Debug)]
struct Limits {
    queue_bytes: u32,
    /// An entry counts as at least this many bytes.
    min_weight: u32,
    frame_bytes: usize,
    sync: SyncPolicy,
}

impl<F: FileSystem, H: LogWriter<F>> Log<F, Direct, H> {
    /// Creates a log without a hook.
    pub fn new(head: H, config: LogConfig) -> Self {
        Self::with_hook(head, Direct, config)
    }

    /// Appends one record, blocks until the [`SyncPolicy`] is satisfied, and returns the offset.
    /// `timestamp_ms` counts from the Unix epoch.
    ///
    /// # Errors
    /// Nothing was appended; [`AppendError::action`] says what to do.
    pub fn append_blocking(
        &self,
        key: Option<&[u8]>,
        value: &[u8],
        headers: &[Header],
        timestamp_ms: u64,
    ) -> Result<u64, AppendError> {
        let append = Append::record(key, Some(value), headers, timestamp_ms)?;
        self.enter_blocking(DirectEntry::One(self.checked(append)?))
    }

    /// Appends batches at consecutive offsets, blocks until the [`SyncPolicy`] is satisfied, and returns
    /// the first offset.
    ///
    /// # Errors
    /// [`AppendError::Failed`] reports how much was stored.
    pub fn append_batches_blocking(&self, batches: Vec<Batch>) -> Result<u64, AppendError> {
        let entry = self.batches(batches)?;
        self.enter_blocking(entry)
    }

    /// The async form of [`append_blocking`](Self::append_blocking).
    ///
    /// # Errors
    /// Nothing was appended; see [`AppendError::action`].
    pub async fn append(
        &self,
        key: Option<&[u8]>,
        value: &[u8],
        headers: &[Header],
        timestamp_ms: u64,
    ) -> Result<u64, AppendError> {
        let append = Append::record(key, Some(value), headers, timestamp_ms)?;
        self.submit(append).await?.await
    }

    /// The async form of [`append_batches_blocking`](Self::append_batches_blocking).
    ///
    /// # Errors
    /// [`AppendError::Failed`] reports how much was stored.
    pub async fn append_batches(&self, batches: Vec<Batch>) -> Result<u64, AppendError> {
        let entry = self.batches(batches)?;
        self.enter(entry).await.await
    }

    /// Queues an append, waiting if the queue is full. Appends are stored in submission order. The
    /// returned future resolves to the first record's offset.
    ///
    /// # Errors
    /// [`AppendError::Failed`] if the append is invalid. The returned future reports other errors.
    pub async fn submit(
        &self,
        append: impl Into<Append>,
    ) -> Result<Pending<F, Direct, H>, AppendError> {
        let append = self.checked(append.into())?;
        Ok(self.enter(DirectEntry::One(append)).await)
    }

    fn batches(&self, batches: Vec<Batch>) -> Result<DirectEntry> {
        let checked = batches.into_iter().map(|b| self.checked(b.into()));
        Ok(DirectEntry::Many(checked.collect::<Result<_>>()?))
    }

    /// Rejects what the writer would reject, so that an invalid append does not fail its whole group.
    fn checked(&self, append: Append) -> Result<Append> {
        let (bytes, limit) = (append.frame_len(), self.limits.frame_bytes);
        if bytes > limit {
            return Err(Error::TooLarge { bytes, limit });
        }
        if append.record_count() == 0 {
            return Err(Error::EmptyBatch);
        }
        Ok(append)
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Log<F, I, H> {
    /// Creates a log whose entries pass through `hook`.
    pub fn with_hook(head: H, hook: I, config: LogConfig) -> Self {
        let writer = head.writer();
        let reader = writer.reader();
        let entries = config.queue_entries.max(1);
        let limits = Limits {
            queue_bytes: config.queue_bytes.max(1),
            min_weight: config.queue_bytes.max(1).div_ceil(entries),
            frame_bytes: writer.config().max_frame_bytes,
            sync: writer.config().sync,
        };
        let group = GroupLimits {
            bytes: config.turn_bytes,
            entries: entries as usize,
        };
        let clock = writer.clock();
        let flusher = Flusher::new(head, hook, group, config.fill_wait);
        let room = limits.queue_bytes as usize;
        let core = Core::new(flusher, room, config.executor, clock);
        Self {
            core: Arc::new(core),
            reader,
            limits,
        }
    }

    /// Returns a reader that follows this log.
    pub fn reader(&self) -> LogReader<F> {
        self.reader.clone()
    }

    /// Whether an entry is queued or being written.
    #[doc(hidden)]
    pub fn has_pending_appends(&self) -> bool {
        self.core.free_room() < self.limits.queue_bytes as usize
    }

    /// Queues an entry, waiting if the queue is full.
    pub async fn enter(&self, entry: I::Entry) -> Pending<F, I, H> {
        let size = self.size(&entry);
        self.core.room(size.weight).await;
        self.pending(self.core.push(size, Work::Append(entry)))
    }

    /// Like [`enter`](Self::enter), but commits on the calling thread if the log is idle. This may
    /// block, and saves a thread handoff that can cost as much as a fast sync.
    pub async fn enter_here(&self, entry: I::Entry) -> Pending<F, I, H> {
        let size = self.size(&entry);
        self.core.room(size.weight).await;
        self.pending(self.core.push_here(size, Work::Append(entry)))
    }

    /// Queues an entry and blocks until its result is ready.
    pub fn enter_blocking(&self, entry: I::Entry) -> I::Answer {
        let size = self.size(&entry);
        if !self.core.try_room(size.weight) {
            block_on(self.core.room(size.weight));
        }
        block_on_begun(|waker| {
            let work = Work::Append(entry);
            let (slot, waits) = self.core.push_and_lead(size, work, waker);
            let mut pending = self.pending(slot);
            pending.may_wait = true;
            (pending, waits)
        })
    }

    /// Runs `work` on the [`LogWriter`], in queue order with appends. The writer is `None` once the log
    /// is closed.
    ///
    /// The job runs even if the future is dropped. Jobs do not count against the queue limits, so the
    /// caller must bound them.
    ///
    /// # Errors
    /// [`AppendError::Closed`] if a commit panicked first.
    pub fn with_writer<T: Send + 'static>(
        &self,
        work: impl for<'a> FnOnce(
            &'a mut Option<H>,
            &'a mut I,
        ) -> Pin<Box<dyn Future<Output = T> + Send + 'a>>
        + Send
        + 'static,
    ) -> impl Future<Output = Result<T, AppendError>> + Send {
        let output = Arc::new(Mutex::new(None));
        let job = Work::Job(job(work, Arc::clone(&output)));
        let finished = Finished(self.pending(self.core.push(Size::default(), job)));
        async move {
            finished.await;
            output.lock().take().ok_or(AppendError::Closed)
        }
    }

    /// Syncs at the [`SyncPolicy::Every`] interval until the log is closed. Run it if appends may pause.
    /// Returns at once under [`SyncPolicy::Always`].
    pub async fn keep_synced(&self) {
        let SyncPolicy::Every(interval) = self.limits.sync else {
            return;
        };
        let mut closed = self.core.closed();
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => {}
            () = self.sync_periodically(interval) => {}
        }
        // A close syncs everything, but its caller may have been cancelled. This job queues after it, and so completes
        // it under the inline executor.
        let _ = self.sync().await;
    }

    async fn sync_periodically(&self, interval: Duration) {
        let mut end = self.reader.watch();
        // Treat earlier appends as new.
        end.mark_changed();
        let mut is_durable = true;
        while !is_durable || end.changed().await.is_ok() {
            self.core.clock().sleep(interval).await;
            is_durable = match self.sync().await {
                Ok(()) => true,
                Err(AppendError::Closed) => return,
                Err(error) => {
                    tracing::error!(%error, "sync failed; acknowledged records are not durable yet, retrying");
                    false
                }
            };
        }
    }

    /// Makes all acknowledged records durable.
    ///
    /// # Errors
    /// As for [`WalWriter::sync`].
    pub async fn sync(&self) -> Result<(), AppendError> {
        let synced = self.with_writer(|head, _| {
            Box::pin(async move {
                match head {
                    Some(head) => head.sync().await.map_err(AppendError::from),
                    None => Err(AppendError::Closed),
                }
            })
        });
        synced.await?
    }

    /// Rejects further appends, writes the queued ones and closes the log cleanly.
    ///
    /// With [`Executor::Inline`], a cancelled close is completed by the next `close` or by
    /// [`keep_synced`](Self::keep_synced).
    ///
    /// # Errors
    /// As for [`WalWriter::close`], or [`AppendError::Closed`] if the log is already closed.
    pub async fn close(&self) -> Result<(), AppendError> {
        let closed = self.with_writer(|head, _| {
            let head = head.take();
            Box::pin(async move {
                match head {
                    Some(head) => head.close().await.map_err(AppendError::from),
                    None => Err(AppendError::Closed),
                }
            })
        });
        self.core.refuse_more();
        closed.await?
    }

    fn size(&self, entry: &I::Entry) -> Size {
        let bytes = I::bytes(entry);
        let weight = u32::try_from(bytes).unwrap_or(u32::MAX);
        let weight = weight
            .max(self.limits.min_weight)
            .min(self.limits.queue_bytes);
        Size { weight, bytes }
    }

    fn pending(&self, slot: SlotId) -> Pending<F, I, H> {
        Pending {
            core: Arc::clone(&self.core),
            slot: Some(slot),
            may_wait: false,
        }
    }
}

/// Wraps `work` as a job that stores its result in `output`.
fn job<I, H, T: Send + 'static>(
    work: impl for<'a> FnOnce(
        &'a mut Option<H>,
        &'a mut I,
    ) -> Pin<Box<dyn Future<Output = T> + Send + 'a>>
    + Send
    + 'static,
    output: Arc<Mutex<Option<T>>>,
) -> Job<I, H> {
    Box::new(move |writer, hook| {
        let work = work(writer, hook);
        Box::pin(async move {
            let done = work.await;
            *output.lock() = Some(done);
        })
    })
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Clone for Log<F, I, H> {
    fn clone(&self) -> Self {
        Self {
            core: Arc::clone(&self.core),
            reader: self.reader.clone(),
            limits: self.limits,
        }
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> fmt::Debug for Log<F, I, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log")
            .field("reader", &self.reader)
            .finish_non_exhaustive()
    }
}

/// The future result of a queued append. Dropping it does not cancel the append.
#[must_use = "await it to learn whether the append succeeded"]
pub struct Pending<F: FileSystem, I: AppendHook<F> = Direct, H: LogWriter<F> = WalWriter<F>> {
    core: Arc<Core<F, I, H>>,
    /// `None` once the result is taken.
    slot: Option<SlotId>,
    may_wait: bool,
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Pending<F, I, H> {
    fn poll_answered(&mut self, context: &Context<'_>) -> Poll<Answered<I::Answer>> {
        let Some(slot) = self.slot else {
            return Poll::Ready(Answered::Closed);
        };
        let polled = self.core.poll_answer(slot, context, self.may_wait);
        if polled.is_ready() {
            self.slot = None;
        }
        polled
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Future for Pending<F, I, H> {
    type Output = I::Answer;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<I::Answer> {
        self.poll_answered(context).map(|answered| match answered {
            Answered::Append(answer) => answer,
            Answered::Job | Answered::Closed => I::closed(),
        })
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Drop for Pending<F, I, H> {
    fn drop(&mut self) {
        if let Some(slot) = self.slot {
            self.core.abandon(slot);
        }
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> fmt::Debug for Pending<F, I, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").finish_non_exhaustive()
    }
}

/// Resolves when a queued job has finished.
struct Finished<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>>(Pending<F, I, H>);

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Future for Finished<F, I, H> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.poll_answered(context).map(drop)
    }
}
