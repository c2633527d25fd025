//! Runs a broker's requests in rounds, on as few threads as the load needs.
//!
//! Waking a thread costs as much as serving a small request, and tokio wakes one for nearly every second task. So the
//! tasks of the request path share one queue, and tokio sees only the *runners* that work it off.
//!
//! 1. A socket, a timer or another thread wakes a task. That starts a **runner**.
//! 2. The runner polls the ready tasks, and those that they wake. It calls for a second runner only if their last polls
//!    took much longer than a wake-up.
//! 3. When none is left, it wakes those that wait for the [end of the round](end_of_round), such as a group commit.
//! 4. Then it starts the round's blocking calls. It makes one small write itself while the disk is fast, and a
//!    **watchdog** has another worker take over if that blocks. Other calls go to a **pool**.
//! 5. The thread that has made a call goes on with the tasks that waited for it.
//!
//! Rules:
//! - A task in a round yields with [`yield_now`], not with tokio's. Tokio keeps that task on the worker, which may be about
//!   to block. For the same reason a worker that is out of its cooperative budget makes no call.
//!   Checked by `a_call_that_hangs_holds_up_no_other_task`.

mod queue;
#[cfg(test)]
mod tests;
mod threads;
mod watchdog;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;

pub(crate) use self::queue::CallKind;
use self::queue::{Call, End, Place, Queue, Step};
pub use self::queue::{Cost, Runnable};
pub use self::threads::{Job, Threads};
use self::watchdog::{Watchdog, now, nudge};

/// After this long, or this many steps, a runner lets its worker poll the sockets and run other tasks.
const TURN: Duration = Duration::from_micros(500);
const TURN_STEPS: u32 = 256;
/// The calls that may block at a time.
const MAX_THREADS: usize = 128;

thread_local! {
    /// The rounds that this thread is running.
    static CURRENT: RefCell<Option<Rounds>> = const { RefCell::new(None) };
    static TURN_END: Cell<Option<Instant>> = const { Cell::new(None) };
    static MAY_BLOCK: Cell<bool> = const { Cell::new(false) };
}

/// The queue of one broker's request path.
#[derive(Clone)]
pub struct Rounds(Arc<Shared>);

struct Shared {
    runtime: Handle,
    /// With one worker, nothing is timed. That keeps a simulation deterministic.
    is_parallel: bool,
    queue: Mutex<Queue>,
    threads: OnceLock<(Threads, Watchdog)>,
}

impl Rounds {
    pub(crate) fn new(runtime: Handle) -> Self {
        let workers = runtime.metrics().num_workers();
        Self(Arc::new(Shared {
            runtime,
            is_parallel: workers > 1,
            queue: Mutex::new(Queue::new(workers)),
            threads: OnceLock::new(),
        }))
    }

    /// Starts the watchdog, without which no worker makes a call, and a pool in place of tokio's. Not for a simulation.
    ///
    /// # Errors
    /// A thread cannot be spawned.
    pub fn use_threads(&self) -> io::Result<()> {
        let runtime = || self.0.runtime.clone();
        let pool = Threads::start("sq-io", 1..=MAX_THREADS, Some(runtime()))?;
        let _ = self.0.threads.set((pool, Watchdog::start(runtime())?));
        self.0.queue.lock().let_workers_block();
        Ok(())
    }

    /// Runs `work` on a thread of its own, where file I/O needs no further one, if these rounds [use
    /// threads](Self::use_threads).
    ///
    /// # Errors
    /// It panicked, or the runtime is shutting down.
    pub async fn on_thread<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        if self.0.threads.get().is_none() {
            return Ok(work.await);
        }
        let runtime = self.0.runtime.clone();
        let done = self.0.runtime.spawn_blocking(move || {
            MAY_BLOCK.set(true);
            let output = catch_unwind(AssertUnwindSafe(|| runtime.block_on(work)));
            MAY_BLOCK.set(false);
            output.unwrap_or_else(|panic| resume_unwind(panic))
        });
        Ok(done.await?)
    }

    /// Queues a task that is not queued or running.
    pub fn push(&self, task: Arc<dyn Runnable>) {
        let is_own = |current: &RefCell<Option<Self>>| {
            (current.borrow().as_ref()).is_some_and(|current| Arc::ptr_eq(&current.0, &self.0))
        };
        // Thread-locals may already be destroyed while the thread exits.
        let is_in_round = CURRENT.try_with(is_own).unwrap_or(false);
        let mut queue = self.0.queue.lock();
        queue.push(task);
        if is_in_round {
            let helper = queue.call_for_help(Duration::ZERO, this_thread);
            drop(queue);
            self.start_helper(helper);
        } else if let Some(from) = queue.call_for_runner(this_thread()) {
            drop(queue);
            self.start_runner(from, None);
        }
    }

    fn start_runner(&self, from: ThreadId, call: Option<Call>) {
        let (rounds, from) = (self.clone(), Some(from));
        drop((self.0.runtime).spawn(Runner { rounds, from }.run(call)));
    }

    fn start_helper(&self, from: Option<ThreadId>) {
        if let Some(from) = from {
            self.start_runner(from, None);
            // Tokio keeps a worker's newest task for that worker.
            nudge(&self.0.runtime);
        }
    }

    fn start_on_pool(&self, call: Call) {
        let rounds = self.clone();
        let work: Box<dyn FnOnce() + Send> = Box::new(move || {
            let mut end = End::Call(call);
            while let End::Call(call) = end {
                end = rounds.enter(Place::Pool, None, Some(call));
            }
            if let End::Yield(from) = end {
                rounds.start_runner(from, None);
            }
        });
        match self.0.threads.get() {
            Some((pool, _)) => pool.push(Job::Once(work)),
            None => drop(self.0.runtime.spawn_blocking(work)),
        }
    }

    /// Makes the call, and then runs tasks for a turn. `from` is the thread that started this runner.
    fn enter(&self, place: Place, from: Option<ThreadId>, call: Option<Call>) -> End {
        let outer = CURRENT.replace(Some(self.clone()));
        if let Some(from) = from {
            self.0.queue.lock().note_start(from);
        }
        let made = call.map(|call| {
            let threads = self.0.threads.get().filter(|_| place == Place::Worker);
            let began = now();
            let _watched = threads.map(|(_, watchdog)| watchdog.watch(began));
            (call.make(), now() - began)
        });
        let has_joined = self.0.queue.lock().join(place, made);
        let end = if has_joined {
            self.run_turn(place)
        } else {
            End::Idle
        };
        CURRENT.set(outer);
        TURN_END.set(None);
        end
    }

    fn now(&self) -> Option<Instant> {
        self.0.is_parallel.then(now)
    }

    fn run_turn(&self, place: Place) -> End {
        let (mut last, mut steps, mut again) = (self.now(), 0, None);
        let end = last.map(|began| began + TURN);
        TURN_END.set(end);
        loop {
            let has_budget = tokio::task::coop::has_budget_remaining();
            let is_over = !has_budget || last > end || steps >= TURN_STEPS;
            steps += 1;
            let mut queue = self.0.queue.lock();
            if let Some(task) = again.take() {
                queue.push(task);
            }
            let plan = queue.next(place, is_over, !has_budget, this_thread);
            drop(queue);
            for call in plan.for_pool {
                self.start_on_pool(call);
            }
            self.start_helper(plan.helper);
            match plan.step {
                Step::Run(task) => {
                    let has_more = Arc::clone(&task).run_catching_panic();
                    let before = std::mem::replace(&mut last, self.now());
                    if let Some((now, before)) = last.zip(before) {
                        task.cost().record(now - before);
                    }
                    again = has_more.then_some(task);
                }
                Step::Wake(wakers) => wakers.into_iter().for_each(std::task::Waker::wake),
                Step::End(end) => return end,
            }
        }
    }
}

impl std::fmt::Debug for Rounds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Rounds")
    }
}

fn this_thread() -> ThreadId {
    thread::current().id()
}

/// The tokio task that works off the queue.
struct Runner {
    rounds: Rounds,
    /// Set while it waits for its turn.
    from: Option<ThreadId>,
}

impl Runner {
    async fn run(mut self, mut call: Option<Call>) {
        loop {
            match (self.rounds).enter(Place::Worker, self.from.take(), call.take()) {
                End::Idle => return,
                End::Yield(from) => self.from = Some(from),
                // In a new task, which displaces any that tokio has kept for this worker.
                End::Call(call) => {
                    let from = this_thread();
                    self.rounds.0.queue.lock().expect_start(from);
                    return self.rounds.start_runner(from, Some(call));
                }
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Runner {
    /// The runtime is shutting down. Queued tasks would keep their files open.
    fn drop(&mut self) {
        if let Some(from) = self.from {
            let left = self.rounds.0.queue.lock().abandon(from);
            drop(left);
        }
    }
}

fn in_round() -> bool {
    CURRENT.with_borrow(Option::is_some)
}

/// Waits until the other ready tasks of this round have run, or for a turn at most. Outside a round it returns at once.
pub async fn end_of_round() {
    let mut has_waited = false;
    poll_fn(|context| {
        CURRENT.with_borrow(|current| match current {
            Some(rounds) if !std::mem::replace(&mut has_waited, true) => {
                rounds.0.queue.lock().push_late(context.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(()),
        })
    })
    .await;
}

/// For each step of a long poll: yields once the turn is over. A thread of the pool has no cooperative budget.
pub async fn cooperate() {
    if TURN_END.get().is_some_and(|end| now() > end) {
        end_of_round().await;
    } else {
        tokio::task::coop::consume_budget().await;
    }
}

/// Lets the other ready tasks run, in a round or outside.
pub async fn yield_now() {
    if in_round() {
        end_of_round().await;
    } else {
        tokio::task::yield_now().await;
    }
}

/// Runs blocking `work` where it holds up no task, and propagates its panic. Cancelling does not stop it.
pub(crate) async fn call<T: Send + 'static>(
    kind: CallKind,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if MAY_BLOCK.get() {
        return Ok(work());
    }
    let (done, result) = oneshot::channel();
    submit(
        kind,
        Box::new(move || drop(done.send(catch_unwind(AssertUnwindSafe(work))))),
    );
    let result = result.await.map_err(io::Error::other)?;
    Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
}

fn submit(kind: CallKind, work: Box<dyn FnOnce() + Send>) {
    CURRENT.with_borrow(|current| match current {
        Some(rounds) => rounds.0.queue.lock().push_call(kind, work),
        None => drop(tokio::task::spawn_blocking(work)),
    });
}
