//! A seeded, single-threaded runtime with paused time.

use openraft::AsyncRuntime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use crate::raft::runtime::{Runtime, TIMERS};
use crate::simulation::set_seed;

/// A seeded random number generator.
#[derive(Debug)]
pub(super) struct Draws(StdRng);

impl Draws {
    pub(super) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0.random()
    }

    /// A number below `n`, which is not 0.
    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.0.random_range(0..n)
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub(super) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.below(items.len() as u64)).unwrap()]
    }
}

/// Simulates a process: runs a future to completion, then drops all spawned tasks.
pub(super) fn run<T>(seed: u64, future: impl Future<Output = T>) -> T {
    set_seed(Some(seed));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let output = runtime.block_on(future);
    drop(runtime);
    set_seed(None);
    output
}

/// How often openraft has set a timer on this thread.
pub(super) fn timers() -> u64 {
    TIMERS.get()
}

/// Spawns a task with seeded scheduling.
pub(super) fn spawn<T>(future: T) -> JoinHandle<T::Output>
where
    T: Future + Send + 'static,
    T::Output: Send + 'static,
{
    Runtime::spawn(future)
}
