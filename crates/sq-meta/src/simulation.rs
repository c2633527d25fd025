//! Seeded scheduling of Raft's tasks, for deterministic simulation (feature `simulation`).
//!
//! On a seeded current-thread runtime with paused time, Raft is deterministic without this module. A seed
//! adds different interleavings.

#[cfg(test)]
pub(crate) mod watch;

use std::cell::RefCell;
use std::task::Poll;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

thread_local! {
    static SCHEDULE: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Seeds the scheduling of Raft tasks on this thread. `None` restores tokio's order.
pub fn set_seed(seed: Option<u64>) {
    SCHEDULE.set(seed.map(StdRng::seed_from_u64));
}

/// Makes a task yield on one poll in three.
pub(crate) fn shuffled<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    std::future::poll_fn(move |cx| {
        if SCHEDULE.with_borrow_mut(|rng| {
            rng.as_mut()
                .is_some_and(|rng| rng.random_range(0..3_u64) == 0)
        }) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        future.as_mut().poll(cx)
    })
}
