//! Executors that run group commits.

use std::sync::Arc;

use sq_sim::Clock;
use sq_sim::rounds::Runnable;
use tokio::runtime::Handle;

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

impl Executor {
    pub(super) fn is_inline(&self) -> bool {
        matches!(self, Self::Inline)
    }

    pub(super) fn schedule(&self, clock: &dyn Clock, task: Arc<dyn Runnable>) {
        match (self, sq_sim::task::rounds(clock)) {
            (Self::Inline, _) => {}
            (Self::Threads(threads), _) => threads.push(task),
            (Self::Runtime(_), Some(rounds)) => rounds.push(task),
            // The task ends when the log is idle.
            (Self::Runtime(runtime), None) => {
                drop(runtime.spawn(sq_sim::task::boxed(async move {
                    while Arc::clone(&task).run_once() {
                        tokio::task::yield_now().await;
                    }
                })));
            }
        }
    }
}
