//! Group commit scheduling: picks the next writer and wakes callers.
//!
//! **Callers** submit entries, and one **leader** at a time commits them. The leader is a waiting
//! caller under [`Executor::Inline`], and otherwise a thread or task of the executor.
//!
//! 1. A caller takes queue capacity, queues its entry and waits on a result slot.
//! 2. The leader dequeues a group and stages it through the hook.
//! 3. It writes and syncs the group. If the I/O is pending, the commit is suspended, and the next
//!    leader resumes it.
//! 4. It stores the results, frees the capacity and wakes the callers. Remaining work goes to the
//!    next leader.
//!
//! Invariant: a log has at most one group commit in progress, and groups follow the queue order.
//! The commit's future lives in [`Core`], so a caller that is dropped cannot cancel it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;
use sq_sim::rounds::{Cost, Runnable};
use sq_sim::{Clock, FileSystem};
use tokio::sync::{Semaphore, watch};

use super::append::Append;
use super::executor::Executor;
use super::flusher::{Flusher, Job, QueueOf};
use super::hook::AppendHook;
use super::queue::{Phase, Queued, SubmissionQueue, Work};
use super::slots::{Answered, SlotId};
use super::writer::LogWriter;

/// The state of the flusher: between group commits or in one.
enum Driver<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> {
    Idle(Box<Flusher<F, I, H>>),
    Committing(CommitFuture<F, I, H>),
    /// A group commit panicked.
    Poisoned,
}

/// Whether the last group commit left frames for the next one to write.
fn has_unwritten_frames<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>>(
    driver: &Driver<F, I, H>,
) -> bool {
    matches!(driver, Driver::Idle(flusher) if flusher.has_unwritten_frames())
}

type CommitFuture<F, I, H> = Pin<Box<dyn Future<Output = Box<Flusher<F, I, H>>> + Send>>;

/// State shared by a log's handles.
pub(super) struct Core<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> {
    submissions: Mutex<QueueOf<F, I, H>>,
    /// The queue length, readable without the lock.
    queued: AtomicUsize,
    cost: Cost,
    /// Locked only by the thread that runs a group commit.
    driver: Mutex<Driver<F, I, H>>,
    room: Semaphore,
    closed: watch::Sender<bool>,
    executor: Executor,
    clock: Arc<dyn Clock>,
}

/// An entry's cost against the queue and group commit limits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Size {
    /// Permits of queue capacity.
    pub(super) weight: u32,
    /// Bytes toward the group commit limit.
    pub(super) bytes: usize,
}

/// Work deferred until the next group commit can start.
#[derive(Default)]
struct Deferred {
    wakers: Vec<Waker>,
    /// Dropped last.
    garbage: Vec<Append>,
}

/// Bounds the iterations of the fill wait, since a simulated clock may not advance.
const MAX_SPINS: usize = 10_000;

/// Closes the log if a group commit panics, so that callers do not wait forever. It is forgotten on success.
/// `thread::panicking` would not do: the thread may already be unwinding for an unrelated reason.
struct PoisonGuard<'a, F: FileSystem, I: AppendHook<F>, H: LogWriter<F>>(&'a Core<F, I, H>);

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Drop for PoisonGuard<'_, F, I, H> {
    fn drop(&mut self) {
        let wakers = self.0.submissions.lock().poison(I::closed);
        self.0.refuse_more();
        wakers.into_iter().for_each(Waker::wake);
        sq_sim::task::report_stopped(&*self.0.clock, "group_commit", "the log is closed");
    }
}

/// Registers a caller that waits for queue capacity, until it is dropped.
struct RoomWaiter<'a, F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> {
    core: &'a Core<F, I, H>,
    id: u64,
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Drop for RoomWaiter<'_, F, I, H> {
    fn drop(&mut self) {
        // Drop the waker after the lock is released, as in `abandon`.
        let _waker = self.core.submissions.lock().leave_room(self.id);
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
            submissions: Mutex::new(SubmissionQueue::new()),
            queued: AtomicUsize::new(0),
            cost: Cost::default(),
            driver: Mutex::new(Driver::Idle(Box::new(flusher))),
            room: Semaphore::new(room),
            closed: watch::Sender::new(false),
            executor,
            clock,
        }
    }

    fn schedule(self: &Arc<Self>) {
        self.executor.schedule(&*self.clock, Arc::clone(self) as _);
    }

    /// Queues work that already holds its `weight` permits. If the log is closed, the result is ready at once.
    pub(super) fn push(self: &Arc<Self>, size: Size, work: Work<I::Entry, Job<I, H>>) -> SlotId {
        let (slot, schedule) = self.push_only(size, work);
        if schedule {
            self.schedule();
        }
        slot
    }

    /// Like [`push`](Self::push), but runs the group commit on this thread instead of scheduling it.
    pub(super) fn push_here(
        self: &Arc<Self>,
        size: Size,
        work: Work<I::Entry, Job<I, H>>,
    ) -> SlotId {
        let (slot, schedule) = self.push_only(size, work);
        if schedule && Arc::clone(self).run_catching_panic() {
            self.schedule();
        }
        slot
    }

    /// Queues work. Returns its slot and whether to schedule the executor.
    fn push_only(self: &Arc<Self>, size: Size, work: Work<I::Entry, Job<I, H>>) -> (SlotId, bool) {
        let mut submissions = self.submissions.lock();
        let (slot, schedule) = self.queue(&mut submissions, size, work, false);
        // Callers waiting for capacity may have had nothing to commit until now.
        let idle = submissions.phase == Phase::Idle;
        let wakers = idle.then(|| submissions.take_room_waiters());
        drop(submissions);
        wakers.into_iter().flatten().for_each(Waker::wake);
        (slot, schedule)
    }

    /// Like [`push`](Self::push), for a caller that blocks on the result and leads a group commit if no one else does.
    /// Also returns whether the caller should park until it is woken.
    pub(super) fn push_and_lead(
        self: &Arc<Self>,
        size: Size,
        work: Work<I::Entry, Job<I, H>>,
        waker: &Waker,
    ) -> (SlotId, bool) {
        let mut submissions = self.submissions.lock();
        let (slot, schedule) = self.queue(&mut submissions, size, work, true);
        submissions.slots.wait(slot, waker);
        let waits = submissions.slots.waker(slot).is_some();
        let lead = waits && self.executor.is_inline() && submissions.lead();
        drop(submissions);
        if schedule {
            self.schedule();
        }
        if lead {
            // The next poll picks up the result.
            let _ = self.run_group_commit(Some(slot), true);
        }
        (slot, waits && !lead)
    }

    /// Queues work. Returns its slot and whether to schedule the executor.
    fn queue(
        &self,
        submissions: &mut QueueOf<F, I, H>,
        size: Size,
        work: Work<I::Entry, Job<I, H>>,
        blocks: bool,
    ) -> (SlotId, bool) {
        let slot = submissions.slots.allocate();
        let refusal = match work {
            Work::Append(_) if submissions.closed => Some(Answered::Append(I::closed())),
            // Jobs are accepted after a close, since another caller may have to finish it.
            Work::Job(_) if submissions.poisoned => Some(Answered::Closed),
            _ => None,
        };
        if let Some(refusal) = refusal {
            let _ = submissions.slots.answer(slot, refusal);
            return (slot, false);
        }
        let Size { weight, bytes } = size;
        submissions.push(Queued {
            slot,
            weight,
            bytes,
            blocks,
            work,
        });
        self.queued
            .store(submissions.queue.len(), Ordering::Relaxed);
        let schedule = submissions.phase == Phase::Idle && !self.executor.is_inline();
        if schedule {
            submissions.phase = Phase::Scheduled;
        }
        (slot, schedule)
    }

    pub(super) fn free_room(&self) -> usize {
        self.room.available_permits()
    }

    /// Acquires queue capacity if it is available.
    pub(super) fn try_room(&self, weight: u32) -> bool {
        match self.room.try_acquire_many(weight) {
            Ok(room) => {
                room.forget();
                true
            }
            Err(tokio::sync::TryAcquireError::NoPermits) => false,
            // The push that follows reports that the log is closed.
            Err(tokio::sync::TryAcquireError::Closed) => true,
        }
    }

    /// Acquires queue capacity in call order. While waiting, leads group commits if no one else does.
    pub(super) async fn room(self: &Arc<Self>, weight: u32) {
        if self.try_room(weight) {
            return;
        }
        let mut acquire = std::pin::pin!(self.room.acquire_many(weight));
        let waiter = RoomWaiter {
            core: self,
            id: self.submissions.lock().room_waiter(),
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
                    let mut submissions = self.submissions.lock();
                    submissions.wait_for_room(waiter.id, context.waker());
                    let lead = submissions.lead();
                    drop(submissions);
                    if lead && self.run_group_commit(None, false).is_ready() {
                        continue;
                    }
                }
                return Poll::Pending;
            }
        })
        .await;
    }

    /// Polls for a result, and leads group commits if no one else does.
    pub(super) fn poll_answer(
        self: &Arc<Self>,
        slot: SlotId,
        context: &Context<'_>,
        may_wait: bool,
    ) -> Poll<Answered<I::Answer>> {
        loop {
            let mut submissions = self.submissions.lock();
            if let Some(answer) = submissions.slots.fetch(slot) {
                return Poll::Ready(answer);
            }
            submissions.slots.wait(slot, context.waker());
            let lead = self.executor.is_inline() && submissions.lead();
            drop(submissions);
            if !lead || self.run_group_commit(Some(slot), may_wait).is_pending() {
                return Poll::Pending;
            }
        }
    }

    /// Abandons a result. Any offer to lead that its task received also went to other tasks.
    pub(super) fn abandon(&self, slot: SlotId) {
        // Drop the waker after the lock is released: it may own a task that waits for other results.
        let _waker = self.submissions.lock().slots.abandon(slot);
    }

    pub(super) fn clock(&self) -> &dyn Clock {
        &*self.clock
    }

    /// Rejects further appends, including those that wait for capacity.
    pub(super) fn refuse_more(&self) {
        self.submissions.lock().closed = true;
        self.room.close();
        self.closed.send_replace(true);
    }

    /// Turns true when the log is closed.
    pub(super) fn closed(&self) -> watch::Receiver<bool> {
        self.closed.subscribe()
    }

    /// Resumes or starts a group commit. The caller must be the leader, and stops being it on return.
    fn run_group_commit(self: &Arc<Self>, own: Option<SlotId>, may_wait: bool) -> Poll<()> {
        let poison = PoisonGuard(self);
        let mut deferred = Deferred::default();
        let (polled, next_leaders) = {
            let mut driver = self.driver.lock();
            let polled = self.poll_driver(&mut driver, may_wait, &mut deferred);
            let mut submissions = self.submissions.lock();
            let woken = submissions.phase == (Phase::Running { again: true });
            let pending = polled.is_pending();
            submissions.phase = if pending || has_unwritten_frames(&driver) {
                Phase::Suspended
            } else {
                Phase::Idle
            };
            let is_still_waiting = own.is_some_and(|own| submissions.slots.waker(own).is_some());
            let next_leaders = match (pending, is_still_waiting) {
                (true, _) if woken => submissions.all_waiters(),
                (true, _) | (false, true) => Vec::new(),
                (false, false) => submissions.next_leaders(),
            };
            (polled, next_leaders)
        };
        next_leaders.into_iter().for_each(Waker::wake);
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
        let (mut commit, counts_callers) = match std::mem::replace(driver, Driver::Poisoned) {
            Driver::Poisoned => return Poll::Ready(()),
            Driver::Committing(commit) => (commit, false),
            Driver::Idle(mut flusher) => {
                if !flusher.has_own_work() {
                    if may_wait {
                        self.wait_to_fill(&flusher);
                    }
                    let mut submissions = self.submissions.lock();
                    let has_work = flusher.take(&mut submissions);
                    self.queued
                        .store(submissions.queue.len(), Ordering::Relaxed);
                    drop(submissions);
                    if !has_work {
                        *driver = Driver::Idle(flusher);
                        return Poll::Ready(());
                    }
                    flusher.stage();
                }
                (Box::pin(flusher.write()) as CommitFuture<F, I, H>, may_wait)
            }
        };
        let waker = Waker::from(Arc::clone(self));
        let mut flusher = match commit.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(flusher) => flusher,
            Poll::Pending => {
                *driver = Driver::Committing(commit);
                return Poll::Pending;
            }
        };
        deferred.garbage = flusher.settle();
        let mut submissions = self.submissions.lock();
        for (slot, answer) in flusher.answers.drain(..) {
            let waker = submissions.slots.answer(slot, answer);
            deferred.wakers.extend(waker);
        }
        let queued = submissions.queue.len();
        drop(submissions);
        if queued == 0 {
            flusher.rest();
        }
        self.room.add_permits(std::mem::take(&mut flusher.freed));
        // The next fill wait expects this many callers.
        if counts_callers {
            flusher.callers = flusher.entries + queued;
        }
        *driver = Driver::Idle(flusher);
        Poll::Ready(())
    }

    /// Waits up to `fill_wait` for the previous callers to return, so that they share one sync.
    /// A lone caller never waits.
    fn wait_to_fill(&self, flusher: &Flusher<F, I, H>) {
        let began = self.clock.now();
        for _ in 0..MAX_SPINS {
            if self.queued.load(Ordering::Relaxed) >= flusher.callers
                || self.clock.now() - began >= flusher.fill_wait
            {
                break;
            }
            // Other callers need the CPU to submit.
            std::thread::yield_now();
        }
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Wake for Core<F, I, H> {
    /// Called when I/O of the current group commit can make progress.
    fn wake(self: Arc<Self>) {
        let mut submissions = self.submissions.lock();
        let wakers = match submissions.phase {
            Phase::Running { .. } => {
                submissions.phase = Phase::Running { again: true };
                return;
            }
            Phase::Scheduled => return,
            Phase::Idle | Phase::Suspended if self.executor.is_inline() => {
                submissions.all_waiters()
            }
            Phase::Idle | Phase::Suspended => {
                submissions.phase = Phase::Scheduled;
                Vec::new()
            }
        };
        drop(submissions);
        if self.executor.is_inline() {
            wakers.into_iter().for_each(Waker::wake);
        } else {
            self.schedule();
        }
    }
}

impl<F: FileSystem, I: AppendHook<F>, H: LogWriter<F>> Runnable for Core<F, I, H> {
    fn cost(&self) -> &Cost {
        &self.cost
    }

    fn run_once(self: Arc<Self>) -> bool {
        self.submissions.lock().phase = Phase::Running { again: false };
        let poison = PoisonGuard(&*self);
        let mut deferred = Deferred::default();
        let again = {
            let mut driver = self.driver.lock();
            let polled = self.poll_driver(&mut driver, false, &mut deferred);
            let mut submissions = self.submissions.lock();
            let woken = submissions.phase == (Phase::Running { again: true });
            let more = has_unwritten_frames(&driver) || !submissions.queue.is_empty();
            let more = polled.is_ready() && more;
            submissions.phase = match (woken || more, polled) {
                (true, _) => Phase::Scheduled,
                (false, Poll::Pending) => Phase::Suspended,
                (false, Poll::Ready(())) => Phase::Idle,
            };
            woken || more
        };
        deferred.wakers.into_iter().for_each(Waker::wake);
        std::mem::forget(poison);
        again
    }
}
