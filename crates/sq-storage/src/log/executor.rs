//! Executors that run group commits.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tokio::runtime::Handle;

use super::batch;
use super::threads::AppendThreads;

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

/// Runs one group commit. Returns whether work remains.
pub(super) fn run_catching_panic<T: Runnable + ?Sized>(task: &Arc<T>) -> bool {
    let run = || Arc::clone(task).run_once();
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| {
        // The poison guard has closed that log and woken its callers. Other logs continue.
        tracing::error!("a group commit panicked; the log is closed and must be reopened");
        false
    })
}

/// A log whose group commits an executor runs.
pub(super) trait Runnable: Send + Sync {
    /// Runs one group commit. Returns whether work remains.
    fn run_once(self: Arc<Self>) -> bool;

    /// Whether the next run is expected to need only the CPU, because the log writes through a journal.
    fn is_cpu_bound(&self) -> bool {
        false
    }
}

impl Executor {
    pub(super) fn is_inline(&self) -> bool {
        matches!(self, Self::Inline)
    }

    pub(super) fn schedule<T: Runnable + 'static>(&self, task: &Arc<T>) {
        match self {
            Self::Inline => {}
            Self::Threads(threads) => batch::schedule(threads, Arc::clone(task) as _),
            Self::Runtime(runtime) => {
                let task = Arc::clone(task);
                // The task ends when the log is idle.
                drop(runtime.spawn(sq_sim::task::boxed(async move {
                    while Arc::clone(&task).run_once() {
                        tokio::task::yield_now().await;
                    }
                })));
            }
        }
    }
}
