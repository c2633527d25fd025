//! Executors that run group commits.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::Waker;
use std::thread::Thread;

use parking_lot::Mutex;
use tokio::runtime::Handle;

/// Selects the thread that writes and syncs.
#[derive(Clone, Debug, Default)]
pub enum Executor {
    /// The first waiting caller commits for all, on its own thread. With
    /// [`OsFileSystem::inline`](sq_sim::OsFileSystem::inline) this is the fastest choice, but it blocks
    /// that caller.
    #[default]
    Inline,
    /// A dedicated thread pool, for many partitions and async callers that must not block.
    Threads(AppendThreads),
    /// One tokio task per busy log, for simulations and non-blocking file systems.
    Runtime(Handle),
}

thread_local! {
    /// Whether no other log was queued when this thread started its current group commit.
    static IS_ALONE: Cell<bool> = const { Cell::new(false) };
    /// The value of [`AppendThreads::has_time`].
    static HAS_TIME: Cell<bool> = const { Cell::new(false) };
}

/// Wakes the only caller of a group commit that left its log idle.
pub(super) fn wake_the_only_one(waker: Waker) {
    HAS_TIME.set(IS_ALONE.get());
    waker.wake();
    HAS_TIME.set(false);
}

/// Runs one group commit. Returns whether work remains.
pub(super) fn take_turn_of<T: Turns + ?Sized>(turns: &Arc<T>) -> bool {
    let turn = || Arc::clone(turns).take_one();
    catch_unwind(AssertUnwindSafe(turn)).unwrap_or_else(|_| {
        // The poison guard has closed that log and woken its callers. Other logs continue.
        tracing::error!("a group commit panicked; the log is closed and must be reopened");
        false
    })
}

/// A log whose group commits an executor runs.
pub(super) trait Turns: Send + Sync {
    /// Runs one group commit. Returns whether work remains.
    fn take_one(self: Arc<Self>) -> bool;
}

impl Executor {
    pub(super) fn is_inline(&self) -> bool {
        matches!(self, Self::Inline)
    }

    pub(super) fn schedule<T: Turns + 'static>(&self, turns: &Arc<T>) {
        match self {
            Self::Inline => {}
            Self::Threads(threads) => threads.owner.ready.push(Arc::clone(turns) as _),
            Self::Runtime(runtime) => {
                let turns = Arc::clone(turns);
                // The task ends when the log is idle.
                drop(runtime.spawn(async move {
                    while Arc::clone(&turns).take_one() {
                        tokio::task::yield_now().await;
                    }
                }));
            }
        }
    }
}

/// A thread pool that runs the group commits of any number of logs.
///
/// Busy logs are served round-robin, one commit at a time. The threads exit when the last clone and the
/// last log that uses the pool are dropped.
#[derive(Clone)]
pub struct AppendThreads {
    owner: Arc<Owner>,
}

/// Shared by all users of the pool. Dropping it stops the threads.
struct Owner {
    ready: Arc<Ready>,
}

#[derive(Default)]
struct Ready {
    line: Mutex<Line>,
}

#[derive(Default)]
struct Line {
    turns: VecDeque<Arc<dyn Turns>>,
    /// Parked threads, woken last in, first out. The last has the warmest caches, and under light load it runs every
    /// group commit.
    idle: Vec<Thread>,
    over: bool,
}

impl AppendThreads {
    /// Starts `count` threads (at least one), named `sq-append-N`. They enter the current tokio runtime,
    /// if any, so that commits can use its timer and blocking pool.
    ///
    /// # Errors
    /// A thread could not be spawned. Those already started exit.
    pub fn start(count: usize) -> io::Result<Self> {
        let ready = Arc::new(Ready::default());
        let owner = Arc::new(Owner {
            ready: Arc::clone(&ready),
        });
        let runtime = Handle::try_current().ok();
        for n in 0..count.max(1) {
            let (ready, runtime) = (Arc::clone(&ready), runtime.clone());
            std::thread::Builder::new()
                .name(format!("sq-append-{n}"))
                .spawn(move || {
                    let _entered = runtime.as_ref().map(Handle::enter);
                    ready.serve();
                })?;
        }
        Ok(Self { owner })
    }

    /// Whether the caller is a [`Waker`] running on an otherwise idle append thread. Such a waker may do
    /// a few microseconds of work directly, which is cheaper than waking another thread.
    pub fn has_time() -> bool {
        HAS_TIME.get()
    }
}

impl fmt::Debug for AppendThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AppendThreads")
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let mut line = self.ready.line.lock();
        line.over = true;
        line.idle.drain(..).for_each(|thread| thread.unpark());
    }
}

impl Ready {
    fn push(&self, turns: Arc<dyn Turns>) {
        let mut line = self.line.lock();
        line.turns.push_back(turns);
        let wake = line.idle.pop();
        drop(line);
        if let Some(thread) = wake {
            thread.unpark();
        }
    }

    /// Requeues a log that has more work, and takes the next one. No thread is woken, since the queue does not grow.
    fn next(&self, again: Option<Arc<dyn Turns>>) -> Option<Arc<dyn Turns>> {
        let me = std::thread::current();
        let mut line = self.line.lock();
        line.turns.extend(again);
        loop {
            // After a spurious wakeup, this thread is still on the idle list.
            line.idle.retain(|thread| thread.id() != me.id());
            if let Some(turns) = line.turns.pop_front() {
                IS_ALONE.set(line.turns.is_empty());
                return Some(turns);
            }
            if line.over {
                return None;
            }
            line.idle.push(me.clone());
            drop(line);
            std::thread::park();
            line = self.line.lock();
        }
    }

    fn serve(&self) {
        let mut again = None;
        while let Some(turns) = self.next(again) {
            again = take_turn_of(&turns).then_some(turns);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    /// A log with a fixed number of group commits, which reports each one.
    struct Busy {
        name: usize,
        left: AtomicUsize,
        told: mpsc::Sender<usize>,
    }

    impl Turns for Busy {
        fn take_one(self: Arc<Self>) -> bool {
            let left = self.left.fetch_sub(1, Ordering::Relaxed) - 1;
            // An error means that the test is over.
            let _ = self.told.send(self.name);
            left > 0
        }
    }

    #[test]
    fn ready_logs_are_served_round_robin() {
        let ready = Ready::default();
        let (told, turns) = mpsc::channel();
        for name in 0..5 {
            let left = AtomicUsize::new(name + 1);
            let told = told.clone();
            ready.push(Arc::new(Busy { name, left, told }));
        }
        drop(told);
        ready.line.lock().over = true;
        ready.serve();
        let order: Vec<_> = turns.iter().collect();
        assert_eq!(order, [0, 1, 2, 3, 4, 1, 2, 3, 4, 2, 3, 4, 3, 4, 4]);
    }

    /// Waking another thread for each commit of a busy log would leave the disk idle meanwhile.
    #[test]
    fn requeued_log_wakes_no_idle_thread() {
        let ready = Ready::default();
        let (told, turns) = mpsc::channel();
        let idle = std::thread::Builder::new().spawn(|| {}).unwrap();
        let left = AtomicUsize::new(3);
        let busy = Arc::new(Busy {
            name: 0,
            left,
            told,
        });
        *ready.line.lock() = Line {
            turns: VecDeque::from([busy as Arc<dyn Turns>]),
            idle: vec![idle.thread().clone()],
            over: true,
        };
        ready.serve();
        assert_eq!(turns.iter().count(), 3);
        assert_eq!(ready.line.lock().idle.len(), 1);
    }

    #[test]
    fn threads_end_with_their_last_user() {
        let threads = AppendThreads::start(2).unwrap();
        let ready = Arc::downgrade(&threads.owner.ready);
        let clone = threads.clone();
        drop(threads);
        let (told, turns) = mpsc::channel();
        let left = AtomicUsize::new(100);
        clone.owner.ready.push(Arc::new(Busy {
            name: 0,
            left,
            told,
        }));
        drop(clone);
        assert_eq!(turns.iter().count(), 100);
        while ready.strong_count() > 0 {
            std::thread::yield_now();
        }
    }
}
