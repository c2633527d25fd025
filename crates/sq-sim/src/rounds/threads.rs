//! A pool of threads that may block.
//!
//! Tokio's wakes its threads in turn. This one wakes the last that rested, whose stack and allocator cache are warm.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::thread::{self, Thread};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::Runnable;

/// Work for a thread of the pool.
pub enum Job {
    /// Takes turns with the other jobs for as long as it has more to do.
    Task(Arc<dyn Runnable>),
    /// Must not panic.
    Once(Box<dyn FnOnce() + Send>),
}

/// Dropping it ends the threads, once the queued jobs are done.
pub struct Threads(Arc<Pool>);

#[derive(Default)]
struct Pool {
    name: &'static str,
    most: usize,
    runtime: Option<Handle>,
    queue: Mutex<RunQueue>,
}

#[derive(Default)]
struct RunQueue {
    ready: VecDeque<Job>,
    idle: Vec<Thread>,
    threads: usize,
    is_shut_down: bool,
}

impl Threads {
    /// Starts the least `count` of threads now, and further ones on demand. They enter `runtime`.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub fn start(
        name: &'static str,
        count: RangeInclusive<usize>,
        runtime: Option<Handle>,
    ) -> io::Result<Self> {
        let (least, most) = count.into_inner();
        let threads = Self(Arc::new(Pool {
            name,
            most,
            runtime,
            queue: Mutex::default(),
        }));
        threads.0.queue.lock().threads = least;
        (0..least).try_for_each(|number| threads.0.spawn(number))?;
        Ok(threads)
    }

    /// Queues a job. If no thread can be added for it, it waits for one of the others.
    pub fn push(&self, job: Job) {
        let mut queue = self.0.queue.lock();
        queue.ready.push_back(job);
        if let Some(thread) = queue.idle.pop() {
            drop(queue);
            thread.unpark();
        } else if queue.threads < self.0.most {
            let number = queue.threads;
            queue.threads += 1;
            drop(queue);
            if self.0.spawn(number).is_err() {
                self.0.queue.lock().threads -= 1;
            }
        }
    }
}

impl std::fmt::Debug for Threads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0.name)
    }
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Job")
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.is_shut_down = true;
        queue.idle.drain(..).for_each(|thread| thread.unpark());
    }
}

impl Pool {
    fn spawn(self: &Arc<Self>, number: usize) -> io::Result<()> {
        let pool = Arc::clone(self);
        let builder = thread::Builder::new().name(format!("{}-{number}", self.name));
        builder.spawn(move || pool.serve()).map(drop)
    }

    /// Requeues a task that has more work, and takes the next job.
    fn next(&self, me: &Thread, again: Option<Job>) -> Option<Job> {
        let mut queue = self.queue.lock();
        queue.ready.extend(again);
        while queue.ready.is_empty() && !queue.is_shut_down {
            queue.idle.push(me.clone());
            drop(queue);
            thread::park();
            queue = self.queue.lock();
            // After a spurious wakeup, this thread is still on the idle list.
            queue.idle.retain(|thread| thread.id() != me.id());
        }
        queue.ready.pop_front()
    }

    fn serve(&self) {
        let _entered = self.runtime.as_ref().map(Handle::enter);
        let (me, mut again) = (thread::current(), None);
        while let Some(job) = self.next(&me, again.take()) {
            match job {
                Job::Task(task) => {
                    let has_more = Arc::clone(&task).run_catching_panic();
                    again = has_more.then_some(Job::Task(task));
                }
                Job::Once(work) => work(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Barrier, mpsc};
    use std::time::Duration;

    use super::*;
    use crate::rounds::Cost;

    /// A task with a fixed number of steps, which reports each one.
    struct Busy(usize, AtomicUsize, mpsc::Sender<usize>, Cost);

    fn busy(name: usize, steps: usize, sender: &mpsc::Sender<usize>) -> Job {
        let busy = Busy(name, steps.into(), sender.clone(), Cost::default());
        Job::Task(Arc::new(busy))
    }

    impl Runnable for Busy {
        fn run_once(self: Arc<Self>) -> bool {
            self.2.send(self.0).unwrap();
            self.1.fetch_sub(1, Ordering::Relaxed) > 1
        }

        fn cost(&self) -> &Cost {
            &self.3
        }
    }

    /// Waking another thread for each step of a busy task would leave the disk idle meanwhile.
    #[test]
    fn tasks_are_served_round_robin_and_requeued_without_a_wake_up() {
        let (threads, (sender, steps)) = (Threads(Arc::default()), mpsc::channel());
        (0..5).for_each(|name| threads.push(busy(name, name + 1, &sender)));
        let pool = Arc::clone(&threads.0);
        drop((sender, threads));
        pool.queue.lock().idle.push(thread::current());
        pool.serve();
        let order = Vec::from_iter(steps);
        assert_eq!(order, [0, 1, 2, 3, 4, 1, 2, 3, 4, 2, 3, 4, 3, 4, 4]);
        assert_eq!(pool.queue.lock().idle.len(), 1);
    }

    /// Each job blocks until all of them run, so every thread must be put to work.
    #[test]
    fn no_job_waits_for_a_blocked_one_while_a_thread_is_idle_or_can_be_added() {
        let (threads, (sender, done)) =
            (Threads::start("t", 2..=6, None).unwrap(), mpsc::channel());
        for round in 0..crate::test_scale(40, 2_000) {
            let count = 1 + round * 5 % 6;
            let barrier = Arc::new(Barrier::new(count));
            for _ in 0..count {
                let (barrier, sender) = (Arc::clone(&barrier), sender.clone());
                threads.push(Job::Once(Box::new(move || {
                    sender.send(barrier.wait()).unwrap();
                })));
            }
            for _ in 0..count {
                done.recv_timeout(Duration::from_mins(1)).unwrap();
            }
        }
        assert_eq!(threads.0.queue.lock().threads, 6);
    }

    #[test]
    fn threads_finish_their_jobs_and_end_with_the_pool() {
        let (threads, (sender, steps)) =
            (Threads::start("t", 3..=3, None).unwrap(), mpsc::channel());
        let pool = Arc::downgrade(&threads.0);
        (0..4).for_each(|name| threads.push(busy(name, 100, &sender)));
        drop((threads, sender));
        assert_eq!(steps.iter().sum::<usize>(), 600);
        while pool.strong_count() > 0 {
            thread::yield_now();
        }
    }
}
