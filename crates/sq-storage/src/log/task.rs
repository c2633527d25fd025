//! Runs a future on an [`Executor`], in turn with the group commits.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;

use super::executor::{Executor, Runnable};

type BoxFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Task {
    future: Mutex<Option<BoxFuture>>,
    /// Wake-ups that no finished poll has seen. The task is queued or running while there are any.
    wakes: AtomicUsize,
    executor: Executor,
}

impl Executor {
    /// Starts a task. [`Executor::Inline`] has no thread for it and drops it.
    pub(crate) fn spawn(&self, future: BoxFuture) {
        match self {
            Self::Runtime(runtime) => drop(runtime.spawn(future)),
            executor => executor.schedule(&Arc::new(Task {
                future: Mutex::new(Some(future)),
                wakes: AtomicUsize::new(1),
                executor: executor.clone(),
            })),
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        if self.wakes.fetch_add(1, Ordering::AcqRel) == 0 {
            self.executor.schedule(&self);
        }
    }
}

impl Runnable for Task {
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
