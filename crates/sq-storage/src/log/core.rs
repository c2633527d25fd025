//! Group commit scheduling: picks the next writer and wakes callers.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use sq_sim::{Clock, FileSystem};
use tokio::sync::{Semaphore, watch};

use super::append::Append;
use super::executor::{Executor, Turns, take_turn_of, wake_the_only_one};
use super::flusher::{Flusher, Job, QueueOf};
use super::hook::AppendHook;
use super::queue::{Phase, Queued, SubmissionQueue, Work};
use super::slots::{Answered, SlotId};
use super::writer::LogWriter;

/// Half-way through a turn, or between two.
enum Driver<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> {
    Idle(Box<Flusher<F, I, H>>),
    Turning(TurnFuture<F, I, H>),
    /// A group commit panicked.
    Gone,
}

/// Whether frames are left of the last turn, which the next one writes.
fn is_under_way<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>>(
    driver: &Driver<F, I, H>,
) -> bool {
    matches!(driver, Driver::Idle(flusher) if flusher.is_under_way())
}

type TurnFuture<F, I, H> = Pin<Box<dyn Future<Output = Box<Flusher<F, I, H>>> + Send>>;

/// What the handles of a log share.
pub(super) struct Core<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> {
    front: Mutex<QueueOf<F, I, H>>,
    /// How many entries the queue has, to look at without a lock.
    queued: AtomicUsize,
    /// Locked by the one that takes a turn, and by nobody else.
    driver: Mutex<Driver<F, I, H>>,
    room: Semaphore,
    closed: watch::Sender<bool>,
    executor: Executor,
    clock: Arc<dyn Clock>,
}

/// What an entry counts for.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    /// Permits of the queue's room.
    pub(super) weight: u32,
    /// Bytes of a turn's limit.
    pub(super) bytes: usize,
}

/// What is left to do once the next turn may begin.
#[derive(Default)]
struct Deferred {
    wakers: Vec<Waker>,
    /// Dropped last.
    garbage: Vec<Append>,
}

/// A wait for others looks at the clock so many times at most: a simulated one may stand still.
const MOST_LOOKS: usize = 10_000;

/// Ends the log unless it is forgotten, as it is where no turn panics: whoever waits for it must not wait for
/// ever. The thread may be panicking already, for a reason of its own.
struct PoisonGuard<'a, F: FileSystem, I: AppendHook<F>, H: LogWriter<F>>(&'a Core<F, I, H>);

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Drop for PoisonGuard<'_, F, I, H> {
    fn drop(&mut self) {
        let wakers = self.0.front.lock().poison(I::closed);
        self.0.refuse_more();
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// One who waits for room, until it is dropped.
struct RoomWaiter<'a, F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> {
    core: &'a Core<F, I, H>,
    id: u64,
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Drop for RoomWaiter<'_, F, I, H> {
    fn drop(&mut self) {
        // Dropped behind the lock, as in `abandon`.
        let _waker = self.core.front.lock().leave_room(self.id);
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Core<F, I, H> {
    pub(super) fn new(
        flusher: Flusher<F, I, H>,
        room: usize,
        executor: Executor,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            front: Mutex::new(SubmissionQueue::new()),
            queued: AtomicUsize::new(0),
            driver: Mutex::new(Driver::Idle(Box::new(flusher))),
            room: Semaphore::new(room),
            closed: watch::Sender::new(false),
            executor,
            clock,
        }
    }

    /// Queues what holds `weight` permits of room already. An answer that it is closed may be there
    /// at once.
    pub(super) fn push(self: &Arc<Self>, size: Size, work: Work<I::Entry, Job<I, H>>) -> SlotId {
        let (slot, schedule) = self.push_only(size, work);
        if schedule {
            self.executor.schedule(self);
        }
        slot
    }

    /// [`push`](Self::push) that takes the turn which it would have the executor take.
    pub(super) fn push_here(
        self: &Arc<Self>,
        size: Size,
        work: Work<I::Entry, Job<I, H>>,
    ) -> SlotId {
        let (slot, schedule) = self.push_only(size, work);
        if schedule && take_turn_of(self) {
            self.executor.schedule(self);
        }
        slot
    }

    /// Queues work; whether the executor is to be told.
    fn push_only(self: &Arc<Self>, size: Size, work: Work<I::Entry, Job<I, H>>) -> (SlotId, bool) {
        let mut front = self.front.lock();
        let (slot, schedule) = self.queue(&mut front, size, work, false);
        // There may have been nothing yet by which those could make room who wait for it.
        let idle = front.phase == Phase::Idle;
        let wakers = idle.then(|| front.take_room_waiters());
        drop(front);
        wakers.into_iter().flatten().for_each(Waker::wake);
        (slot, schedule)
    }

    /// [`push`](Self::push) for a caller that is going to wait for the answer, and takes a turn now where
    /// nobody else does. Whether it is to wait until it is woken.
    pub(super) fn push_and_lead(
        self: &Arc<Self>,
        size: Size,
        work: Work<I::Entry, Job<I, H>>,
        waker: &Waker,
    ) -> (SlotId, bool) {
        let mut front = self.front.lock();
        let (slot, schedule) = self.queue(&mut front, size, work, true);
        front.slots.wait(slot, waker);
        let waits = front.slots.waker(slot).is_some();
        let lead = waits && self.executor.is_inline() && front.lead();
        drop(front);
        if schedule {
            self.executor.schedule(self);
        }
        if lead {
            // What has come of it, the next poll tells.
            let _ = self.take_turn(Some(slot), true);
        }
        (slot, waits && !lead)
    }

    /// Queues work; whether the executor is to be told.
    fn queue(
        &self,
        front: &mut QueueOf<F, I, H>,
        size: Size,
        work: Work<I::Entry, Job<I, H>>,
        blocks: bool,
    ) -> (SlotId, bool) {
        let slot = front.slots.allocate();
        let refusal = match work {
            Work::Append(_) if front.closed => Some(Answered::Append(I::closed())),
            // Behind a close there may be need of somebody to go on with it.
            Work::Job(_) if front.poisoned => Some(Answered::Closed),
            _ => None,
        };
        if let Some(refusal) = refusal {
            let _ = front.slots.answer(slot, refusal);
            return (slot, false);
        }
        let Size { weight, bytes } = size;
        front.push(Queued {
            slot,
            weight,
            bytes,
            blocks,
            work,
        });
        self.queued.store(front.queue.len(), Ordering::Relaxed);
        let schedule = front.phase == Phase::Idle && !self.executor.is_inline();
        if schedule {
            front.phase = Phase::Scheduled;
        }
        (slot, schedule)
    }

    /// Takes room in the queue if there is some.
    pub(super) fn try_room(&self, weight: u32) -> bool {
        match self.room.try_acquire_many(weight) {
            Ok(room) => {
                room.forget();
                true
            }
            Err(tokio::sync::TryAcquireError::NoPermits) => false,
            // The answer is given in place of the room.
            Err(tokio::sync::TryAcquireError::Closed) => true,
        }
    }

    /// Takes room in the queue, in the order of the calls; takes turns meanwhile where nobody else
    /// does.
    pub(super) async fn room(self: &Arc<Self>, weight: u32) {
        if self.try_room(weight) {
            return;
        }
        let mut acquire = std::pin::pin!(self.room.acquire_many(weight));
        let waiter = RoomWaiter {
            core: self,
            id: self.front.lock().room_waiter(),
        };
        std::future::poll_fn(|context| {
            loop {
                if let Poll::Ready(room) = acquire.as_mut().poll(context) {
                    if let Ok(room) = room {
                        room.forget();
                    }
                    return Poll::Ready(());
                }
                if self.executor.is_inline() {
                    let mut front = self.front.lock();
                    front.wait_for_room(waiter.id, context.waker());
                    let lead = front.lead();
                    drop(front);
                    if lead && self.take_turn(None, false).is_ready() {
                        continue;
                    }
                }
                return Poll::Pending;
            }
        })
        .await;
    }

    /// The answer, once it is there. Where nobody takes the turns, this does.
    pub(super) fn poll_answer(
        self: &Arc<Self>,
        slot: SlotId,
        context: &Context<'_>,
        may_wait: bool,
    ) -> Poll<Answered<I::Answer>> {
        loop {
            let mut front = self.front.lock();
            if let Some(answer) = front.slots.fetch(slot) {
                return Poll::Ready(answer);
            }
            front.slots.wait(slot, context.waker());
            let lead = self.executor.is_inline() && front.lead();
            drop(front);
            if !lead || self.take_turn(Some(slot), may_wait).is_pending() {
                return Poll::Pending;
            }
        }
    }

    /// Nobody waits for this answer any more. If a turn was offered to its task, it was to others too.
    pub(super) fn abandon(&self, slot: SlotId) {
        // Dropped behind the lock: with a waker may go a task that waits for other answers.
        let _waker = self.front.lock().slots.abandon(slot);
    }

    pub(super) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    /// Refuses appends from now on, also those that wait for room.
    pub(super) fn refuse_more(&self) {
        self.front.lock().closed = true;
        self.room.close();
        self.closed.send_replace(true);
    }

    /// Turns true when the log is closed.
    pub(super) fn closed(&self) -> watch::Receiver<bool> {
        self.closed.subscribe()
    }

    /// Goes on with the turn under way, or takes one. The caller leads; it does no more afterwards.
    fn take_turn(self: &Arc<Self>, own: Option<SlotId>, may_wait: bool) -> Poll<()> {
        let poison = PoisonGuard(self);
        let mut deferred = Deferred::default();
        let (polled, successors) = {
            let mut driver = self.driver.lock();
            let polled = self.poll_driver(&mut driver, may_wait, &mut deferred);
            let mut front = self.front.lock();
            let woken = front.phase == (Phase::Running { again: true });
            let pending = polled.is_pending();
            front.phase = if pending || is_under_way(&driver) {
                Phase::Suspended
            } else {
                Phase::Idle
            };
            let goes_on = own.is_some_and(|own| front.slots.waker(own).is_some());
            let successors = match (pending, goes_on) {
                (true, _) if woken => front.everybody(),
                (true, _) | (false, true) => Vec::new(),
                (false, false) => front.successors(),
            };
            (polled, successors)
        };
        successors.into_iter().for_each(Waker::wake);
        deferred.wakers.into_iter().for_each(Waker::wake);
        std::mem::forget(poison);
        polled
    }

    fn poll_driver(
        self: &Arc<Self>,
        driver: &mut Driver<F, I, H>,
        may_wait: bool,
        deferred: &mut Deferred,
    ) -> Poll<()> {
        let (mut turning, is_noted) = match std::mem::replace(driver, Driver::Gone) {
            Driver::Gone => return Poll::Ready(()),
            Driver::Turning(turning) => (turning, false),
            Driver::Idle(mut flusher) => {
                if !flusher.is_under_way() {
                    if may_wait {
                        self.wait_to_fill(&flusher);
                    }
                    let mut front = self.front.lock();
                    let some = flusher.take(&mut front);
                    self.queued.store(front.queue.len(), Ordering::Relaxed);
                    drop(front);
                    if !some {
                        *driver = Driver::Idle(flusher);
                        return Poll::Ready(());
                    }
                    flusher.stage();
                }
                (Box::pin(flusher.write()) as TurnFuture<F, I, H>, may_wait)
            }
        };
        let waker = Waker::from(Arc::clone(self));
        let mut flusher = match turning.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(flusher) => flusher,
            Poll::Pending => {
                *driver = Driver::Turning(turning);
                return Poll::Pending;
            }
        };
        deferred.garbage = flusher.settle();
        let mut front = self.front.lock();
        for (slot, answer) in flusher.answers.drain(..) {
            let waker = front.slots.answer(slot, answer);
            deferred.wakers.extend(waker);
        }
        let queued = front.queue.len();
        drop(front);
        self.room.add_permits(std::mem::take(&mut flusher.freed));
        if is_noted {
            flusher.callers = flusher.entries + queued;
        }
        *driver = Driver::Idle(flusher);
        Poll::Ready(())
    }

    /// Waits up to `fill_wait` for the previous callers to return, so that they share one sync.
    /// A lone caller never waits.
    fn wait_to_fill(&self, flusher: &Flusher<F, I, H>) {
        let began = self.clock.now();
        for _ in 0..MOST_LOOKS {
            if self.queued.load(Ordering::Relaxed) >= flusher.callers
                || self.clock.now() - began >= flusher.fill_wait
            {
                break;
            }
            // Others need the processor in order to come.
            std::thread::yield_now();
        }
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Wake for Core<F, I, H> {
    /// The file system has something for the turn that is under way.
    fn wake(self: Arc<Self>) {
        let mut front = self.front.lock();
        let wakers = match front.phase {
            Phase::Running { .. } => {
                front.phase = Phase::Running { again: true };
                return;
            }
            Phase::Scheduled => return,
            Phase::Idle | Phase::Suspended if self.executor.is_inline() => front.everybody(),
            Phase::Idle | Phase::Suspended => {
                front.phase = Phase::Scheduled;
                Vec::new()
            }
        };
        drop(front);
        if self.executor.is_inline() {
            wakers.into_iter().for_each(Waker::wake);
        } else {
            self.executor.schedule(&self);
        }
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Turns for Core<F, I, H> {
    fn take_one(self: Arc<Self>) -> bool {
        self.front.lock().phase = Phase::Running { again: false };
        let poison = PoisonGuard(&*self);
        let mut deferred = Deferred::default();
        let again = {
            let mut driver = self.driver.lock();
            let polled = self.poll_driver(&mut driver, false, &mut deferred);
            let mut front = self.front.lock();
            let woken = front.phase == (Phase::Running { again: true });
            let more = is_under_way(&driver) || !front.queue.is_empty();
            let more = polled.is_ready() && more;
            front.phase = match (woken || more, polled) {
                (true, _) => Phase::Scheduled,
                (false, Poll::Pending) => Phase::Suspended,
                (false, Poll::Ready(())) => Phase::Idle,
            };
            woken || more
        };
        match deferred.wakers.pop() {
            Some(only) if deferred.wakers.is_empty() && !again => wake_the_only_one(only),
            last => deferred
                .wakers
                .into_iter()
                .chain(last)
                .for_each(Waker::wake),
        }
        std::mem::forget(poison);
        again
    }
}
