//! Gives the control plane threads of its own, so that heartbeats and Raft never wait behind clients.
//!
//! Rules:
//! - Everything that `Cluster` spawns runs on those threads, so it must do no work for clients.
//!   Checked by `the_control_plane_runs_while_the_data_plane_is_blocked`.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

/// Applying a large metadata change occupies one.
const WORKER_THREADS: usize = 2;
/// They start on demand. Name lookups that hang must leave some to the metadata log and the disk probes.
const BLOCKING_THREADS: usize = 512;
/// If the system cannot create a thread, work queues for an existing one. With none, spawning panics.
const THREAD_KEEP_ALIVE: Duration = Duration::from_hours(24 * 365);

/// By default, both planes share the caller's runtime.
#[derive(Clone, Default)]
pub(crate) struct Runtimes(Option<Arc<Separate>>);

struct Separate {
    control: Handle,
    data: Handle,
    _in_use: oneshot::Sender<()>,
}

/// Counters that show from another thread whether a runtime runs tasks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    busy: Duration,
    queued_tasks: usize,
}

impl Activity {
    /// A worker publishes its busy time only every 61 tasks, so slow tasks show in the queue first.
    pub(crate) fn has_advanced_since(self, earlier: Self) -> bool {
        self.busy != earlier.busy || self.queued_tasks < earlier.queued_tasks
    }
}

struct Owner(Option<Runtime>);

impl Drop for Owner {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Runtimes {
    /// Starts the control plane's runtime. It ends with the last clone, or with the caller's runtime.
    pub(crate) fn separate() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .thread_name("sq-control")
            .worker_threads(WORKER_THREADS)
            .max_blocking_threads(BLOCKING_THREADS)
            .thread_keep_alive(THREAD_KEEP_ALIVE)
            .enable_all()
            .build()?;
        let (control, owner) = (runtime.handle().clone(), Owner(Some(runtime)));
        let (in_use, unused) = oneshot::channel();
        sq_sim::task::spawn(async move {
            let _ = unused.await;
            drop(owner);
        });
        Ok(Self(Some(Arc::new(Separate {
            control,
            data: Handle::current(),
            _in_use: in_use,
        }))))
    }

    pub(crate) fn are_separate(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn data_activity(&self) -> Activity {
        self.0.as_ref().map_or_else(Activity::default, |both| {
            let metrics = both.data.metrics();
            let workers = 0..metrics.num_workers();
            Activity {
                busy: workers.map(|n| metrics.worker_total_busy_duration(n)).sum(),
                queued_tasks: metrics.global_queue_depth(),
            }
        })
    }

    /// Calls `work` so that its tasks, timers and sockets belong to one of the planes.
    pub(crate) fn enter<T>(&self, is_data: bool, work: impl FnOnce() -> T) -> T {
        let _entered = self.0.as_ref().map(|both| {
            let handle = if is_data { &both.data } else { &both.control };
            handle.enter()
        });
        work()
    }

    /// The same for a future of the control plane, which the caller still polls.
    pub(crate) async fn in_control<T>(&self, mut work: Pin<Box<impl Future<Output = T>>>) -> T {
        poll_fn(|cx| self.enter(false, || work.as_mut().poll(cx))).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn activity_advances_only_while_tasks_run() {
        let (runtimes, barrier) = (Runtimes::separate().unwrap(), Arc::new(Barrier::new(2)));
        let queue = |tasks| (0..tasks).for_each(|_| drop(sq_sim::task::spawn(async {})));
        let queue_blocker = || {
            let barrier = Arc::clone(&barrier);
            sq_sim::task::spawn(async move { [barrier.wait(), barrier.wait()] });
        };
        queue_blocker();
        barrier.wait();
        let mut advances = Vec::new();
        // One slow task, and then many while the queue grows.
        for (ahead, behind) in [(0, 0), (1000, 2000)] {
            let blocked = runtimes.data_activity();
            queue(ahead);
            queue_blocker();
            let queued = runtimes.data_activity();
            barrier.wait();
            barrier.wait();
            queue(behind);
            let moved = runtimes.data_activity().has_advanced_since(queued);
            advances.push((queued.has_advanced_since(blocked), moved));
        }
        barrier.wait();
        assert_eq!(advances, [(false, true); 2]);
    }
}
