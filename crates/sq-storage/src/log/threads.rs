//! The thread pool for group commits.
//!
//! A log that syncs its own file blocks a thread, so each one gets a thread while there are any. A log
//! that writes through a journal or caches its writes is *CPU-bound*: it needs only the CPU, and more threads than cores would
//! just take turns and contend for locks.
//!
//! 1. CPU-bound logs run on at most one thread per core.
//! 2. While some of them wait, one idle thread is on *standby*. It takes a log as soon as a core is free,
//!    and then makes another thread the standby.
//! 3. A CPU-bound log can block after all, as when it leaves the journal. If none is taken for [`STALL`],
//!    those that are running stop counting against the limit.

use std::collections::VecDeque;
use std::num::NonZero;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::{Condvar, Mutex};
use smallvec::SmallVec;
use tokio::runtime::Handle;

use super::executor::{Runnable, run_catching_panic};

/// How long CPU-bound logs wait behind blocked ones before another thread starts.
const STALL: Duration = Duration::from_millis(1);

pub(super) type Task = Arc<dyn Runnable>;

/// A thread pool that runs the group commits of any number of logs.
///
/// Busy logs are served round-robin, one commit at a time. The threads exit when the last clone and the
/// last log that uses the pool are dropped.
#[derive(Clone)]
pub struct AppendThreads {
    owner: Arc<Owner>,
}

// Its `parking_lot` locks lack these traits.
impl UnwindSafe for AppendThreads {}
impl RefUnwindSafe for AppendThreads {}

/// Shared by all users of the pool. Dropping it stops the threads.
struct Owner {
    pool: Arc<Pool>,
}

struct Pool {
    queue: Mutex<RunQueue>,
    /// What the standby thread waits on.
    standby: Condvar,
}

/// A task that a thread has taken.
struct Taken {
    task: Task,
    /// For a CPU-bound task, the generation that counts it.
    counted_in: Option<u64>,
}

/// Whom to wake once the lock is released.
enum Wake {
    Nobody,
    Idle(Thread),
    Standby,
}

#[derive(Default)]
struct RunQueue {
    /// Each with its turn, which orders the two queues.
    blocking: VecDeque<(u64, Task)>,
    cpu_bound: VecDeque<(u64, Task)>,
    next_turn: u64,
    /// The CPU-bound tasks that were taken in this generation and are still running.
    running_cpu_bound: usize,
    max_cpu_bound: usize,
    /// Counts the stalls.
    generation: u64,
    /// Counts the CPU-bound tasks that were taken.
    taken_cpu_bound: u64,
    /// Parked threads, woken last in, first out. The last has the warmest caches, and under light load it runs every
    /// group commit.
    idle: Vec<Thread>,
    standby: Option<thread::ThreadId>,
    is_shut_down: bool,
}

impl AppendThreads {
    /// Starts `count` threads (at least one), named `sq-append-N`. They enter the current tokio runtime,
    /// if any, so that commits can use its timer and blocking pool.
    ///
    /// # Errors
    /// A thread could not be spawned. Those already started exit.
    pub fn start(count: usize) -> io::Result<Self> {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let pool = Arc::new(Pool::new(cores));
        let owner = Arc::new(Owner {
            pool: Arc::clone(&pool),
        });
        let runtime = Handle::try_current().ok();
        for n in 0..count.max(1) {
            let (pool, runtime) = (Arc::clone(&pool), runtime.clone());
            thread::Builder::new()
                .name(format!("sq-append-{n}"))
                .spawn(move || {
                    let _entered = runtime.as_ref().map(Handle::enter);
                    pool.serve();
                })?;
        }
        Ok(Self { owner })
    }

    pub(super) fn push_all(&self, tasks: impl ExactSizeIterator<Item = Task>) {
        if tasks.len() > 0 {
            self.owner.pool.push_all(tasks);
        }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.owner, &other.owner)
    }
}

impl fmt::Debug for AppendThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AppendThreads")
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let mut queue = self.pool.queue.lock();
        queue.is_shut_down = true;
        queue.idle.drain(..).for_each(|thread| thread.unpark());
    }
}

impl RunQueue {
    /// Returns whether the task is CPU-bound.
    fn add(&mut self, task: Task) -> bool {
        let is_cpu_bound = task.is_cpu_bound();
        let queue = if is_cpu_bound {
            &mut self.cpu_bound
        } else {
            &mut self.blocking
        };
        queue.push_back((self.next_turn, task));
        self.next_turn += 1;
        is_cpu_bound
    }

    /// Takes the oldest task that may run.
    fn take(&mut self) -> Option<Taken> {
        let is_cpu_bound = self.running_cpu_bound < self.max_cpu_bound
            && self.cpu_bound.front().is_some_and(|(turn, _)| {
                self.blocking.front().is_none_or(|(other, _)| turn < other)
            });
        let (_, task) = if is_cpu_bound {
            self.running_cpu_bound += 1;
            self.taken_cpu_bound += 1;
            self.cpu_bound.pop_front()?
        } else {
            self.blocking.pop_front()?
        };
        let counted_in = is_cpu_bound.then_some(self.generation);
        Some(Taken { task, counted_in })
    }

    fn finish(&mut self, counted_in: Option<u64>) {
        self.running_cpu_bound -= usize::from(counted_in == Some(self.generation));
    }

    /// Stops counting the CPU-bound tasks that are running, because they seem to block.
    fn stalled(&mut self) {
        self.generation += 1;
        self.running_cpu_bound = 0;
    }

    fn wake_for_blocking(&mut self) -> Wake {
        self.idle.pop().map_or(Wake::Standby, Wake::Idle)
    }

    /// Makes sure that waiting CPU-bound tasks have a standby, which is awake if it may take one.
    fn wake_for_cpu_bound(&mut self) -> Wake {
        match self.standby {
            _ if self.cpu_bound.is_empty() => Wake::Nobody,
            Some(_) if self.running_cpu_bound < self.max_cpu_bound => Wake::Standby,
            Some(_) => Wake::Nobody,
            None => self.idle.pop().map_or(Wake::Nobody, |thread| {
                self.standby = Some(thread.id());
                Wake::Idle(thread)
            }),
        }
    }
}

impl Pool {
    fn new(max_cpu_bound: usize) -> Self {
        Self {
            queue: Mutex::new(RunQueue {
                max_cpu_bound,
                ..RunQueue::default()
            }),
            standby: Condvar::new(),
        }
    }

    fn push_all(&self, tasks: impl IntoIterator<Item = Task>) {
        let (mut queue, mut wakes) = (self.queue.lock(), SmallVec::<[Wake; 2]>::new());
        for task in tasks {
            if !queue.add(task) {
                wakes.push(queue.wake_for_blocking());
            }
        }
        wakes.push(queue.wake_for_cpu_bound());
        drop(queue);
        for wake in wakes {
            self.wake(wake);
        }
    }

    fn wake(&self, wake: Wake) {
        match wake {
            Wake::Nobody => {}
            Wake::Idle(thread) => thread.unpark(),
            Wake::Standby => _ = self.standby.notify_one(),
        }
    }

    /// Requeues a log that has more work, and takes the next one. `counted_in` is that of the thread's last task.
    fn next(&self, me: &Thread, again: Option<Task>, counted_in: Option<u64>) -> Option<Taken> {
        let mut queue = self.queue.lock();
        queue.finish(counted_in);
        // Whether a queued blocking task may have had no other thread woken for it.
        let mut owes_blocking = again.is_some_and(|task| !queue.add(task)) || counted_in.is_none();
        loop {
            queue.standby.take_if(|standby| *standby == me.id());
            if let Some(taken) = queue.take() {
                let leaves_blocking = taken.counted_in.is_some() && !queue.blocking.is_empty();
                let substitute =
                    (owes_blocking && leaves_blocking).then(|| queue.wake_for_blocking());
                let standby = queue.wake_for_cpu_bound();
                drop(queue);
                self.wake(substitute.unwrap_or(Wake::Nobody));
                self.wake(standby);
                return Some(taken);
            }
            owes_blocking = true;
            if !queue.cpu_bound.is_empty() && queue.standby.is_none() {
                queue.standby = Some(me.id());
                let taken = queue.taken_cpu_bound;
                let has_waited = self.standby.wait_for(&mut queue, STALL).timed_out();
                if has_waited && queue.taken_cpu_bound == taken {
                    queue.stalled();
                }
                continue;
            }
            if queue.is_shut_down {
                return None;
            }
            queue.idle.push(me.clone());
            drop(queue);
            thread::park();
            queue = self.queue.lock();
            // After a spurious wakeup, this thread is still on the idle list.
            queue.idle.retain(|thread| thread.id() != me.id());
        }
    }

    fn serve(&self) {
        let (me, mut again, mut last) = (thread::current(), None, None);
        while let Some(Taken { task, counted_in }) = self.next(&me, again, last) {
            again = run_catching_panic(&task).then_some(task);
            last = counted_in;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Barrier, mpsc};

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    impl Pool {
        fn push(&self, task: Task) {
            self.push_all([task]);
        }
    }

    impl AppendThreads {
        fn push(&self, task: Task) {
            crate::log::batch::schedule(self, task);
        }
    }

    /// A log with a fixed number of group commits, which reports each one.
    struct Busy {
        name: usize,
        left: AtomicUsize,
        is_cpu_bound: bool,
        /// Each commit blocks here.
        barrier: Option<Arc<Barrier>>,
        sender: mpsc::Sender<usize>,
    }

    fn busy(name: usize, commits: usize, is_cpu_bound: bool, sender: &mpsc::Sender<usize>) -> Busy {
        Busy {
            name,
            left: AtomicUsize::new(commits),
            is_cpu_bound,
            barrier: None,
            sender: sender.clone(),
        }
    }

    impl Runnable for Busy {
        fn run_once(self: Arc<Self>) -> bool {
            if let Some(barrier) = &self.barrier {
                barrier.wait();
            }
            let left = self.left.fetch_sub(1, Ordering::Relaxed) - 1;
            // An error means that the test is over.
            let _ = self.sender.send(self.name);
            left > 0
        }

        fn is_cpu_bound(&self) -> bool {
            self.is_cpu_bound
        }
    }

    fn start(count: usize, max_cpu_bound: usize) -> AppendThreads {
        let threads = AppendThreads::start(count).unwrap();
        threads.owner.pool.queue.lock().max_cpu_bound = max_cpu_bound;
        threads
    }

    /// The limit turns a hang into a failure.
    fn receive(commits: &mpsc::Receiver<usize>) -> usize {
        commits.recv_timeout(Duration::from_mins(1)).unwrap()
    }

    #[test]
    fn ready_logs_are_served_round_robin() {
        let pool = Pool::new(1);
        let (sender, commits) = mpsc::channel();
        for name in 0..5 {
            pool.push(Arc::new(busy(name, name + 1, name % 2 == 0, &sender)));
        }
        drop(sender);
        pool.queue.lock().is_shut_down = true;
        pool.serve();
        let order: Vec<_> = commits.iter().collect();
        assert_eq!(order, [0, 1, 2, 3, 4, 1, 2, 3, 4, 2, 3, 4, 3, 4, 4]);
    }

    /// Waking another thread for each commit of a busy log would leave the disk idle meanwhile.
    #[test]
    fn requeued_log_wakes_no_idle_thread() {
        for is_cpu_bound in [false, true] {
            let pool = Pool::new(1);
            let (sender, commits) = mpsc::channel();
            let idle = thread::Builder::new().spawn(|| {}).unwrap();
            pool.push(Arc::new(busy(0, 3, is_cpu_bound, &sender)));
            drop(sender);
            pool.queue.lock().idle.push(idle.thread().clone());
            pool.queue.lock().is_shut_down = true;
            pool.serve();
            assert_eq!(commits.iter().count(), 3);
            assert_eq!(pool.queue.lock().idle.len(), 1);
        }
    }

    #[test]
    fn only_cpu_bound_logs_are_limited_and_stalled_ones_stop_counting() {
        let pool = Pool::new(2);
        let (mut queue, (sender, _commits)) = (pool.queue.lock(), mpsc::channel());
        for name in 0..10 {
            queue.add(Arc::new(busy(name, 1, name < 7, &sender)));
        }
        let take_all = |queue: &mut RunQueue| {
            let taken = std::iter::from_fn(|| queue.take());
            taken.map(|taken| taken.counted_in).collect::<Vec<_>>()
        };
        assert_eq!(take_all(&mut queue), [Some(0), Some(0), None, None, None]);
        queue.finish(None);
        queue.finish(Some(0));
        assert_eq!(take_all(&mut queue), [Some(0)]);
        queue.stalled();
        assert_eq!(take_all(&mut queue), [Some(1), Some(1)]);
        queue.finish(Some(0));
        assert_eq!(take_all(&mut queue), []);
    }

    /// Each log blocks until all of them run, so every thread must be put to work.
    #[test]
    fn no_log_waits_for_a_blocked_one_while_a_thread_is_idle() {
        let mut rng = StdRng::seed_from_u64(1);
        let (threads, (sender, commits)) = (start(6, 2), mpsc::channel());
        for _ in 0..sq_sim::test_scale(40, 2_000) {
            let (count, rounds) = (rng.random_range(1..=6), rng.random_range(1..=2));
            let barrier = Arc::new(Barrier::new(count));
            for name in 0..count {
                threads.push(Arc::new(Busy {
                    barrier: Some(Arc::clone(&barrier)),
                    ..busy(name, rounds, rng.random(), &sender)
                }));
            }
            let mut names: Vec<_> = (0..count * rounds).map(|_| receive(&commits)).collect();
            names.sort_unstable();
            assert!(
                names
                    .into_iter()
                    .eq((0..count * rounds).map(|n| n / rounds))
            );
        }
    }

    #[test]
    fn a_sweep_hands_over_journaled_logs_together_even_if_it_panics() {
        let (pool, (sender, _commits)) = (Arc::new(Pool::new(1)), mpsc::channel());
        let owner = Arc::new(Owner { pool });
        let queued = || {
            let queue = owner.pool.queue.lock();
            (queue.blocking.len(), queue.cpu_bound.len())
        };
        let (threads, mut seen) = (
            AppendThreads {
                owner: Arc::clone(&owner),
            },
            Vec::new(),
        );
        let sweep = || {
            for name in 0..100 {
                threads.push(Arc::new(busy(name, 1, name > 0, &sender)));
                seen.push(queued());
            }
            std::panic::resume_unwind(Box::new(()));
        };
        let batch = std::panic::AssertUnwindSafe(|| crate::log::in_batch::<()>(sweep));
        assert!(std::panic::catch_unwind(batch).is_err());
        seen.dedup();
        assert_eq!((seen, queued()), (vec![(1, 0), (1, 64)], (1, 99)));
    }

    #[test]
    fn threads_end_with_their_last_user() {
        let threads = start(3, 1);
        let pool = Arc::downgrade(&threads.owner.pool);
        let clone = threads.clone();
        drop(threads);
        let (sender, commits) = mpsc::channel();
        for name in 0..4 {
            clone.push(Arc::new(busy(name, 100, name > 0, &sender)));
        }
        drop((clone, sender));
        let names: usize = (0..400).map(|_| receive(&commits)).sum();
        assert_eq!(names, 600);
        while pool.strong_count() > 0 {
            thread::yield_now();
        }
    }
}
