//! Decides what a runner does next, and when another thread joins it.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::task::Waker;
use std::thread::ThreadId;
use std::time::Duration;

/// This much ready work is worth waking another thread.
const HELP_ABOVE: Duration = Duration::from_micros(200);
/// A blocking call waits for no more ready work than this.
const CALL_WAIT: Duration = Duration::from_micros(100);
/// A worker makes the calls of a kind while they take less. A network disk takes longer.
const FAST_CALL: Duration = Duration::from_micros(750);
/// A thread may have been preempted, so one sample counts with no more.
const LONGEST_POLL: Duration = Duration::from_millis(1);
const LONGEST_CALL: Duration = Duration::from_millis(20);
/// A larger burst of cached writes is spread over several threads.
const WRITES_PER_CALL: usize = 64;

/// Work that a round runs in steps.
pub trait Runnable: Send + Sync {
    /// Runs one step. Returns whether to queue it again.
    fn run_once(self: Arc<Self>) -> bool;

    /// What its steps have taken.
    fn cost(&self) -> &Cost;

    /// A panic must not stop the other tasks. The one that panicked cleans up as it unwinds.
    fn run_catching_panic(self: Arc<Self>) -> bool {
        catch_unwind(AssertUnwindSafe(|| self.run_once())).unwrap_or(false)
    }
}

/// The moving average of a task's steps.
#[derive(Debug)]
pub struct Cost(AtomicU32);

impl Default for Cost {
    fn default() -> Self {
        Self(AtomicU32::new(5_000))
    }
}

impl Cost {
    fn get(&self) -> Duration {
        Duration::new(0, self.0.load(Relaxed))
    }

    pub(super) fn record(&self, step: Duration) {
        let average = average(self.get(), step.min(LONGEST_POLL));
        self.0.store(average.subsec_nanos(), Relaxed);
    }
}

/// Both are below a second.
fn average(old: Duration, sample: Duration) -> Duration {
    let (old, sample) = (old.subsec_nanos(), sample.subsec_nanos());
    Duration::new(0, old - old / 8 + sample / 8)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A write to the page cache. Several share a thread, because each costs less than waking one.
    Cached,
    /// A small write with its sync.
    Synced,
    /// Never made by a worker.
    Other,
}

pub(super) struct Call {
    kind: CallKind,
    parts: Vec<Box<dyn FnOnce() + Send>>,
}

impl Call {
    fn has_room(&self) -> bool {
        self.kind == CallKind::Cached && self.parts.len() < WRITES_PER_CALL
    }

    pub(super) fn make(self) -> CallKind {
        self.parts.into_iter().for_each(|part| part());
        self.kind
    }
}

/// The kind of thread that a runner is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    Worker,
    Pool,
}

pub(super) struct Plan {
    pub(super) step: Step,
    pub(super) for_pool: Vec<Call>,
    pub(super) helper: Option<ThreadId>,
}

pub(super) enum Step {
    Run(Arc<dyn Runnable>),
    Wake(Vec<Waker>),
    End(End),
}

/// How a turn ends.
pub(super) enum End {
    Idle,
    /// A runner must start again for this thread.
    Yield(ThreadId),
    Call(Call),
}

/// Invariant: while a task is ready, a runner is active or is about to start, or a thread is about to join after its call.
#[derive(Default)]
pub(super) struct Queue {
    ready: VecDeque<(Arc<dyn Runnable>, Duration)>,
    ready_cost: Duration,
    late: Vec<Waker>,
    calls: Vec<Call>,
    workers: usize,
    active: usize,
    /// For each runner that tokio has yet to poll, the thread that started it. It may wait for that thread.
    starting: Vec<ThreadId>,
    /// Unset while a worker makes a call, so that the others stay free.
    worker_may_block: bool,
    cached_latency: Duration,
    synced_latency: Duration,
}

impl Queue {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            workers,
            ..Self::default()
        }
    }

    pub(super) fn let_workers_block(&mut self) {
        self.worker_may_block = self.workers > 1;
    }

    pub(super) fn push(&mut self, task: Arc<dyn Runnable>) {
        let cost = task.cost().get();
        self.ready_cost += cost;
        self.ready.push_back((task, cost));
    }

    pub(super) fn push_late(&mut self, waker: Waker) {
        self.late.push(waker);
    }

    pub(super) fn push_call(&mut self, kind: CallKind, work: Box<dyn FnOnce() + Send>) {
        match self.calls.last_mut() {
            Some(last) if kind == CallKind::Cached && last.has_room() => last.parts.push(work),
            _ => self.calls.push(Call {
                kind,
                parts: vec![work],
            }),
        }
    }

    pub(super) fn expect_start(&mut self, from: ThreadId) -> ThreadId {
        self.starting.push(from);
        from
    }

    pub(super) fn note_start(&mut self, from: ThreadId) {
        if let Some(at) = self.starting.iter().position(|other| *other == from) {
            self.starting.swap_remove(at);
        }
    }

    /// For a thread outside the round that has queued a task. It is awake, and the active runners may be busy for long.
    pub(super) fn call_for_runner(&mut self, from: ThreadId) -> Option<ThreadId> {
        (!self.starting.contains(&from)).then(|| self.expect_start(from))
    }

    /// For a runner that is at a step of this cost.
    pub(super) fn call_for_help(
        &mut self,
        cost: Duration,
        from: impl FnOnce() -> ThreadId,
    ) -> Option<ThreadId> {
        let is_worth_it = !self.ready.is_empty() && self.ready_cost + cost > HELP_ABOVE;
        let has_idle_worker = self.active.max(1) + self.starting.len() < self.workers;
        (is_worth_it && has_idle_worker).then(|| self.expect_start(from()))
    }

    /// Records the call that a thread has made. Returns whether it should run tasks.
    pub(super) fn join(&mut self, place: Place, made: Option<(CallKind, Duration)>) -> bool {
        if let Some((kind, took)) = made {
            self.worker_may_block |= place == Place::Worker;
            if let Some(latency) = self.latency(kind) {
                *latency = average(*latency, took.min(LONGEST_CALL));
            }
        }
        let joins = place == Place::Worker || self.active < self.workers;
        self.active += usize::from(joins);
        joins
    }

    fn latency(&mut self, kind: CallKind) -> Option<&mut Duration> {
        match kind {
            CallKind::Cached => Some(&mut self.cached_latency),
            CallKind::Synced => Some(&mut self.synced_latency),
            CallKind::Other => None,
        }
    }

    /// `must_yield` if tokio may have kept a task on this worker until it is idle.
    pub(super) fn next(
        &mut self,
        place: Place,
        is_over: bool,
        must_yield: bool,
        thread: impl Fn() -> ThreadId,
    ) -> Plan {
        let (mut for_pool, mut helper) = (Vec::new(), None);
        let step = if !self.late.is_empty() && (is_over || self.ready.is_empty()) {
            Step::Wake(std::mem::take(&mut self.late))
        } else if let Some((task, cost)) = self.ready.pop_front_if(|_| !is_over) {
            if self.ready_cost > CALL_WAIT {
                let open = self.calls.pop_if(|last| last.has_room());
                for_pool = std::mem::replace(&mut self.calls, Vec::from_iter(open));
            }
            self.ready_cost -= cost;
            helper = self.call_for_help(cost, thread);
            Step::Run(task)
        } else {
            self.active -= 1;
            let end = if must_yield || !self.ready.is_empty() {
                End::Yield(self.expect_start(thread()))
            } else {
                self.own_call(place, is_over).map_or(End::Idle, End::Call)
            };
            for_pool = std::mem::take(&mut self.calls);
            Step::End(end)
        };
        Plan {
            step,
            for_pool,
            helper,
        }
    }

    /// The call that a runner makes itself once no task is ready. A worker is needed for the sockets under load.
    fn own_call(&mut self, place: Place, is_over: bool) -> Option<Call> {
        let kind = self.calls.last()?.kind;
        if place == Place::Worker {
            let is_quiet = !is_over && self.active == 0 && self.starting.is_empty();
            let is_fast = self.latency(kind).is_some_and(|usual| *usual < FAST_CALL);
            if !(is_quiet && is_fast && std::mem::take(&mut self.worker_may_block)) {
                return None;
            }
        }
        self.calls.pop()
    }

    /// Gives up the queued work, because a runner will never start. Drop it without the lock.
    pub(super) fn abandon(&mut self, from: ThreadId) -> impl Sized + use<> {
        self.note_start(from);
        self.ready_cost = Duration::ZERO;
        std::mem::take(&mut self.ready)
    }
}
