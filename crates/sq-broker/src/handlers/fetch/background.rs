//! Reads that outlive their fetch, so that a slow one delays only its own partition.
//!
//! 1. A **fetch** starts a read that needs another broker or the bucket here, and goes on to its other partitions.
//! 2. The **task** of the read keeps the result, with its fetch memory, and wakes a waiting fetch.
//! 3. That fetch or a later one on the connection returns the result, and removes it.
//!
//! Invariant: a running read is cancelled only when its client moves on, so it needs no restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sq_partition::{PartitionReader, ReadError, StoredBatch};
use sq_sim::Clock;
use sq_util::budget::{Budget, MemoryPermit};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::request::{Fetch, ReadPosition};

/// The most remote reads of one connection.
const MAX_READS: usize = 64;
/// How long a result waits for its fetch: while others wait for memory, while half of it is in use,
/// and otherwise.
const HOLD_WHEN_WANTED: Duration = Duration::from_secs(1);
const HOLD_WHEN_SHORT: Duration = Duration::from_secs(30);
const HOLD: Duration = Duration::from_mins(5);

/// Batches and the fetch memory that they hold.
pub(super) type Ready = (Vec<StoredBatch>, MemoryPermit);

/// A connection's background reads, at most one for each partition.
#[derive(Debug, Default)]
pub(super) struct BackgroundReads {
    reads: Mutex<Vec<Read>>,
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    finished: AtomicU64,
    wake: Notify,
}

#[derive(Debug)]
struct Read {
    place: ReadPosition,
    state: Arc<Mutex<State>>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone, Debug)]
pub(super) enum State {
    Absent,
    Running,
    Finished(Arc<Finished>),
}

/// A fetch may make several passes, so they share this until one becomes the response.
#[derive(Debug)]
pub(super) struct Finished {
    pub(super) batches: Result<Vec<StoredBatch>, ReadError>,
    held: Mutex<MemoryPermit>,
}

impl BackgroundReads {
    /// Continues `read`, which reads at `place`, in a task.
    pub(super) fn start(
        &self,
        place: ReadPosition,
        read: impl Future<Output = Result<Ready, ReadError>> + Send + 'static,
        reader: PartitionReader,
        memory: Budget,
        clock: Arc<dyn Clock>,
    ) {
        let state = Arc::new(Mutex::new(State::Running));
        let (shared, progress) = (Arc::clone(&state), Arc::clone(&self.progress));
        let task = sq_sim::task::spawn(async move {
            let charged = async { charge(read.await?, &reader, place, &memory).await };
            let (batches, held) = match charged.await {
                Ok((batches, held)) => (Ok(batches), held.into()),
                Err(error) => (Err(error), MemoryPermit::nothing().into()),
            };
            *shared.lock() = State::Finished(Arc::new(Finished { batches, held }));
            progress.finished.fetch_add(1, Ordering::Release);
            progress.wake.notify_one();
            let since = clock.now();
            while clock.now() < since + hold_time(&memory) {
                clock.sleep(HOLD_WHEN_WANTED).await;
            }
            *shared.lock() = State::Absent;
        });
        let mut reads = self.reads.lock();
        reads.retain(|read| !read.place.is_same_partition(&place));
        reads.push(Read {
            place,
            state,
            _task: AbortOnDropHandle::new(task),
        });
    }

    /// The read of the partition of `place`. Call [`retain_for`](Self::retain_for) first.
    pub(super) fn state(&self, place: &ReadPosition) -> State {
        let reads = self.reads.lock();
        let read = reads.iter().find(|r| r.place.is_same_partition(place));
        read.map_or(State::Absent, |read| read.state.lock().clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reads.lock().is_empty()
    }

    /// Whether the reads hold more than `max_bytes`, or are too many for another.
    pub(super) fn is_full(&self, max_bytes: usize) -> bool {
        let reads = self.reads.lock();
        let bytes: usize = reads.iter().map(|read| read.place.room).sum();
        reads.len() >= MAX_READS || bytes > max_bytes
    }

    /// Drops the reads that `fetch` has moved away from. Clients leave a partition out of some
    /// fetches, so the result for such a partition goes only to make room.
    pub(super) fn retain_for(&self, fetch: &Fetch, max_bytes: usize) {
        let is_full = self.is_full(max_bytes);
        self.reads.lock().retain(|Read { place, state, .. }| {
            let wanted = fetch.wanted.iter().find(|wanted| wanted.is_for(place));
            match (&*state.lock(), wanted) {
                (State::Absent, _) => false,
                (_, Some(wanted)) => {
                    wanted.is_at(place) && place.room <= wanted.asked.max_bytes.min(fetch.max_bytes)
                }
                (State::Running, None) => true,
                (State::Finished(_), None) => !is_full,
            }
        });
    }

    /// Removes a read whose result is being sent, and returns its memory.
    pub(super) fn remove(&self, sent: &Arc<Finished>) -> MemoryPermit {
        let is_sent = |read: &Read| match &*read.state.lock() {
            State::Finished(finished) => Arc::ptr_eq(finished, sent),
            _ => false,
        };
        self.reads.lock().retain(|read| !is_sent(read));
        std::mem::replace(&mut sent.held.lock(), MemoryPermit::nothing())
    }

    /// The number of reads that have ever finished.
    pub(super) fn finished(&self) -> u64 {
        self.progress.finished.load(Ordering::Acquire)
    }

    /// Returns when a read may have finished.
    pub(super) async fn changed(&self) {
        self.progress.wake.notified().await;
    }
}

fn hold_time(memory: &Budget) -> Duration {
    if memory.is_wanted() {
        HOLD_WHEN_WANTED
    } else if memory.free_bytes() < memory.total_bytes() / 2 {
        HOLD_WHEN_SHORT
    } else {
        HOLD
    }
}

/// Makes the reservation match the batches. A large first batch may have to be read again.
async fn charge(
    (batches, mut held): Ready,
    reader: &PartitionReader,
    place: ReadPosition,
    memory: &Budget,
) -> Result<Ready, ReadError> {
    let bytes = size_bytes(&batches);
    if top_up(&mut held, bytes, memory) {
        held.shrink_to(bytes);
        return Ok((batches, held));
    }
    drop((batches, held));
    let held = memory.take(bytes).await;
    Ok((reader.read(place.offset, place.room).await?, held))
}

pub(super) fn size_bytes(batches: &[StoredBatch]) -> usize {
    batches.iter().map(StoredBatch::size_bytes).sum()
}

/// Grows `held` to `bytes` if they are free.
pub(super) fn top_up(held: &mut MemoryPermit, bytes: usize, memory: &Budget) -> bool {
    let missing = bytes.saturating_sub(held.bytes());
    if missing > 0 {
        let Some(more) = memory.try_take(missing) else {
            return false;
        };
        held.merge(more);
    }
    true
}
