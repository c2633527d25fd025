//! Runs a future on an [`Executor`], in turn with the group commits.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use sq_sim::Clock;
use sq_sim::rounds::{Cost, Runnable};

use super::executor::Executor;
use super::threads::AppendThreads;

type BoxFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Task {
    future: Mutex<Option<BoxFuture>>,
    /// Wake-ups that no finished poll has seen. The task is queued or running while there are any.
    wakes: AtomicUsize,
    threads: AppendThreads,
    cost: Cost,
}

impl Executor {
    /// Starts a task. [`Executor::Inline`] has no thread for it and drops it.
    pub(crate) fn spawn(&self, clock: &dyn Clock, future: BoxFuture) {
        match self {
            Self::Inline => {}
            Self::Runtime(runtime) => {
                let _entered = runtime.enter();
                drop(runtime.spawn(sq_sim::task::start(clock, future)));
            }
            Self::Threads(threads) => threads.push(Arc::new(Task {
                future: Mutex::new(Some(future)),
                wakes: AtomicUsize::new(1),
                threads: threads.clone(),
                cost: Cost::default(),
            })),
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.wakes.fetch_add(1, Ordering::AcqRel) == 0 {
            self.threads.clone().push(self);
        }
    }
}

impl Runnable for Task {
    fn cost(&self) -> &Cost {
        &self.cost
    }

    fn run_once(self: Arc<Self>) -> bool {
        let seen = self.wakes.load(Ordering::Acquire);
        // Taken out, so that a panic drops it and its callers get an error.
        let Some(mut future) = self.future.lock().take() else {
            return false;
        };
        let waker = Waker::from(Arc::clone(&self));
        if future
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_ready()
        {
            return false;
        }
        *self.future.lock() = Some(future);
        self.wakes.fetch_sub(seen, Ordering::AcqRel) > seen
    }
}
