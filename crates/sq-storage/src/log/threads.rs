//! The thread pool for group commits.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::{fmt, io};

use sq_sim::rounds::{Job, Runnable, Threads};
use tokio::runtime::Handle;

/// A thread pool that runs the group commits of any number of logs.
///
/// Busy logs are served round-robin, one commit at a time. The threads exit when the last clone and the
/// last log that uses the pool are dropped.
#[derive(Clone)]
pub struct AppendThreads(Arc<Threads>);

// Its `parking_lot` locks lack these traits.
impl UnwindSafe for AppendThreads {}
impl RefUnwindSafe for AppendThreads {}

impl AppendThreads {
    /// Starts `count` threads (at least one), named `sq-append-N`. They enter the current tokio runtime,
    /// if any, so that commits can use its timer and blocking pool.
    ///
    /// # Errors
    /// A thread could not be spawned. Those already started exit.
    pub fn start(count: usize) -> io::Result<Self> {
        let threads = Threads::start(
            "sq-append",
            count.max(1)..=count,
            Handle::try_current().ok(),
        )?;
        Ok(Self(Arc::new(threads)))
    }

    pub(super) fn push(&self, task: Arc<dyn Runnable>) {
        self.0.push(Job::Task(task));
    }
}

impl fmt::Debug for AppendThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AppendThreads")
    }
}
