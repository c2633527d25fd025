//! Syncs the segment files of the logs that acknowledge appends from the page cache. Internal.
//!
//! 1. A **writer** takes room from the disk's budget, writes to its [`CachedFile`], and acknowledges.
//! 2. The file is due within its log's interval, and earlier the fewer files are waiting. It is due at once if it has
//!    much to write, or if the budget is short.
//! 3. A **worker** takes the files that are due. It writes all of them back through the disk's scheduler, and then
//!    syncs them, so that they share one commit of the file system's journal.
//! 4. A sync frees the room of the writes before it.
//!
//! Invariant: a log acknowledges at most [`MAX_UNSYNCED_OFFSETS`] beyond its durable end.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::task::{self, timeout};
use sq_sim::{Clock, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::cached_file::{CachedFile, MAX_OFFSETS};
use crate::scheduler::IoClass;

/// The most offsets that a log can lose. It has at most two segments with unsynced records.
pub const MAX_UNSYNCED_OFFSETS: u64 = 2 * MAX_OFFSETS;

/// A sync costs about as much for one record as for a hundred, so the files' intervals are used to keep to this pace.
const TIME_PER_FILE: Duration = Duration::from_millis(5);
/// With few files waiting, a sync begins after this part of the interval, but not before [`SHORTEST_DELAY`].
const EARLY_DIVISOR: u32 = 10;
const SHORTEST_DELAY: Duration = Duration::from_secs(1);
/// Such files join a round, so that a light load needs few rounds.
const NEARLY_DUE: Duration = Duration::from_millis(250);
/// One writes back while the other syncs.
const WORKERS: usize = 2;
/// A round frees its room only at its end, so a larger one would stall appends for longer.
const ROUND_BYTES: u64 = 8 << 20;
/// Large files gain little from a shared commit, and the appends that their room admits take the CPU all at once.
const LARGE_ROUND_BYTES: u64 = 2 << 20;
const ROUND_FILES: usize = 256;
/// The scheduler decides how many of these reach the disk together.
const CONCURRENT_FILES: usize = 8;
/// Logs that change their mode at once. They share commits of the file system's journal.
const CONCURRENT_SWITCHES: usize = 4;
/// Large files that are synced at once on request. One writes back while the other syncs.
const CONCURRENT_REQUESTS: usize = 2;
/// This part of the budget is kept for quiet logs, so that they never queue behind a bulk load.
const QUIET_DIVISOR: u32 = 8;
/// A file with no more unsynced bytes counts as quiet.
const QUIET_BYTES: u64 = 32 << 10;
/// A file with more unsynced bytes counts as large. Gathering more would hardly save I/O.
const LARGE_BYTES: u64 = 512 << 10;
/// The part of the budget that large files may use. The kernel may send all dirty pages to the disk at once, ahead of
/// other logs' appends.
const LARGE_ROOM_BYTES: u32 = 16 << 20;

/// The pauses of a stopping broker before it tries again to sync cached writes. Its exit would lose their copy in memory.
pub const PAUSES_AT_STOP: [Duration; 8] = [Duration::from_secs(1); 8];

/// How a log caches its writes.
#[derive(Clone, Debug)]
pub struct Caching {
    /// The write-back of the log's disk.
    pub write_back: WriteBack,
    /// The time after which a write's sync begins at the latest.
    pub interval: Duration,
}

/// The write-back of one disk. Its workers run only while there is something to sync.
#[derive(Clone, Debug)]
pub struct WriteBack(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    clock: Arc<dyn Clock>,
    runtime: Handle,
    max_bytes: u32,
    room: Arc<Semaphore>,
    quiet_room: Arc<Semaphore>,
    /// Taken besides `room`.
    large_room: Arc<Semaphore>,
    switches: Semaphore,
    requests: Semaphore,
    has_advanced: AtomicBool,
    queue: Mutex<Queue>,
    wake: Notify,
}

/// One write's part of the budget.
#[derive(Debug)]
pub(super) struct Share {
    _room: OwnedSemaphorePermit,
    large_room: Option<OwnedSemaphorePermit>,
}

impl Share {
    /// Whether the write must be synced at once, because other large files may be waiting for its room.
    pub(super) fn is_scarce(&self) -> bool {
        let free = self
            .large_room
            .as_ref()
            .map(|room| room.semaphore().available_permits());
        free.is_some_and(|free| free < LARGE_ROOM_BYTES as usize / 2)
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// By due time and id.
    files: BTreeMap<(Instant, u64), Weak<CachedFile>>,
    last_id: u64,
    workers: usize,
}

enum Next {
    Round(Vec<Arc<CachedFile>>),
    Wait(Duration),
    End,
}

#[derive(Clone, Copy)]
enum Step {
    Write,
    Sync,
}

impl WriteBack {
    /// At most `max_bytes` are unsynced. They take as much memory again, from which a failed sync is repeated.
    pub fn new(clock: Arc<dyn Clock>, runtime: Handle, max_bytes: u64) -> Self {
        let max_bytes = u32::try_from(max_bytes).unwrap_or(u32::MAX).max(1 << 16);
        let quiet_bytes = max_bytes / QUIET_DIVISOR;
        Self(Arc::new(Shared {
            clock,
            runtime,
            max_bytes,
            room: Arc::new(Semaphore::new((max_bytes - quiet_bytes) as usize)),
            quiet_room: Arc::new(Semaphore::new(quiet_bytes as usize)),
            large_room: Arc::new(Semaphore::new(LARGE_ROOM_BYTES as usize)),
            switches: Semaphore::new(CONCURRENT_SWITCHES),
            requests: Semaphore::new(CONCURRENT_REQUESTS),
            has_advanced: false.into(),
            queue: Mutex::default(),
            wake: Notify::new(),
        }))
    }

    /// The part of the budget that is in use.
    pub fn unsynced_bytes(&self) -> u64 {
        let free = self.0.room.available_permits() + self.0.quiet_room.available_permits();
        u64::from(self.0.max_bytes).saturating_sub(free as u64)
    }

    /// Runs a log's change of mode in its turn. A topic's partitions would otherwise all sync at once.
    pub async fn in_turn<T>(&self, switch: impl Future<Output = T>) -> T {
        let _turn = self.0.switches.acquire().await;
        switch.await
    }

    /// Whether a large write-back has advanced since the last call. Appends that wait for room are then getting closer.
    pub fn take_progress(&self) -> bool {
        self.0.has_advanced.swap(false, Relaxed)
    }

    /// Runs a large write-back. Its task is woken for each of the scheduler's chunks, which counts as progress.
    pub(super) async fn watch<T>(&self, write: impl Future<Output = T>) -> T {
        let mut write = pin!(write);
        poll_fn(|context| {
            self.0.has_advanced.store(true, Relaxed);
            write.as_mut().poll(context)
        })
        .await
    }

    /// Waits until a file with much to write may be synced ahead of its round.
    pub(super) async fn admit_request(&self) -> Option<SemaphorePermit<'_>> {
        self.0.requests.acquire().await.ok()
    }

    /// Waits for the room of a write, with which its file has `unsynced_bytes`.
    pub(super) async fn take_share(&self, bytes: u64, unsynced_bytes: u64) -> Option<Share> {
        let mut large_room = None;
        if unsynced_bytes > LARGE_BYTES {
            // A waiter must imply that the room is scarce.
            let bytes = u32::try_from(bytes)
                .unwrap_or(u32::MAX)
                .min(LARGE_ROOM_BYTES / 4);
            let room = Arc::clone(&self.0.large_room).acquire_many_owned(bytes);
            large_room = Some(Box::pin(room).await.ok()?);
        }
        Some(Share {
            _room: self.take_room(bytes, unsynced_bytes <= QUIET_BYTES).await?,
            large_room,
        })
    }

    async fn take_room(&self, bytes: u64, is_quiet: bool) -> Option<OwnedSemaphorePermit> {
        let shared = &self.0;
        // A waiter must imply a shortage, or nothing would hurry.
        let most = shared.max_bytes / 4;
        let bytes = u32::try_from(bytes).map_or(most, |bytes| bytes.min(most));
        let at_once = |pool: &Arc<Semaphore>| Arc::clone(pool).try_acquire_many_owned(bytes).ok();
        let quiet = || is_quiet.then(|| at_once(&shared.quiet_room))?;
        if let room @ Some(_) = at_once(&shared.room).or_else(quiet) {
            return room;
        }
        shared.wake.notify_one();
        let room = Arc::clone(&shared.room).acquire_many_owned(bytes);
        Box::pin(room).await.ok()
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.0.runtime
    }

    /// Starts a round early if the budget is short.
    pub(super) fn hurry_if_short(&self) {
        if self.is_short() {
            self.0.wake.notify_one();
        }
    }

    fn is_short(&self) -> bool {
        self.0.room.available_permits() < self.0.max_bytes as usize / 2
    }

    pub(super) fn next_id(&self) -> u64 {
        let mut queue = self.0.queue.lock();
        queue.last_id += 1;
        queue.last_id
    }

    /// How long a file may wait for its sync from now on.
    pub(super) fn delay(&self, interval: Duration) -> Duration {
        let waiting = u32::try_from(self.0.queue.lock().files.len()).unwrap_or(u32::MAX);
        let early = SHORTEST_DELAY.max(interval / EARLY_DIVISOR);
        (TIME_PER_FILE * waiting).max(early).min(interval)
    }

    /// Makes a file due at `due`, in place of any earlier entry.
    pub(super) fn enqueue(&self, file: &Arc<CachedFile>, due: Instant, earlier: Option<Instant>) {
        let mut queue = self.0.queue.lock();
        if let Some(earlier) = earlier {
            queue.files.remove(&(earlier, file.id));
        }
        queue.files.insert((due, file.id), Arc::downgrade(file));
        if queue.files.keys().next() == Some(&(due, file.id)) {
            self.0.wake.notify_one();
        }
        if queue.workers < WORKERS {
            queue.workers += 1;
            let this = self.clone();
            let work = task::restarting(&self.0.clock, "write_back", move || this.clone().work());
            self.0.runtime.spawn(work);
        }
    }

    async fn work(self) {
        loop {
            let woken = self.0.wake.notified();
            match self.next() {
                Next::Round(files) => {
                    self.run_all(Step::Write, files.clone()).await;
                    self.run_all(Step::Sync, files).await;
                }
                Next::Wait(time) => drop(timeout(&*self.0.clock, time, woken).await),
                Next::End => return,
            }
        }
    }

    fn next(&self) -> Next {
        let (now, is_short) = (self.0.clock.now(), self.is_short());
        let (mut files, mut bytes) = (Vec::new(), 0);
        while bytes < ROUND_BYTES && files.len() < ROUND_FILES {
            let mut queue = self.0.queue.lock();
            let Some(first) = queue.files.first_entry() else {
                if files.is_empty() {
                    queue.workers -= 1;
                    return Next::End;
                }
                break;
            };
            let left = first.key().0.saturating_duration_since(now);
            let Some(file) = first.get().upgrade() else {
                first.remove();
                continue;
            };
            let is_due = left.is_zero() || !files.is_empty() && left <= NEARLY_DUE;
            if !is_short && !is_due {
                if files.is_empty() {
                    return Next::Wait(left);
                }
                break;
            }
            first.remove();
            drop(queue);
            let gathered = file.begin_round();
            bytes += gathered;
            files.push(file);
            if gathered > LARGE_BYTES && bytes >= LARGE_ROUND_BYTES {
                break;
            }
        }
        // The other worker may sleep until a later time.
        self.0.wake.notify_one();
        Next::Round(files)
    }

    async fn run_all(&self, step: Step, files: Vec<Arc<CachedFile>>) {
        let count = files.len().min(CONCURRENT_FILES);
        let files = Arc::new(Mutex::new(files.into_iter()));
        let start = |_| {
            let files = Arc::clone(&files);
            let run = IoClass::WriteBack.scope(async move {
                for file in std::iter::from_fn(|| files.lock().next()) {
                    // The file remembers a failure for its writer.
                    let _ = match step {
                        Step::Write => file.write_back().await,
                        Step::Sync => file.sync_writes().await,
                    };
                }
            });
            self.0.runtime.spawn(task::child(run))
        };
        for running in (0..count).map(start).collect::<Vec<_>>() {
            let _ = running.await;
        }
    }
}
