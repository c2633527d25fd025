//! Numbers the replicas' writes, to tell one that waits in a moving queue from one that hangs.
//!
//! The journal and the disk serve writes about in the order in which they begin. So a write is
//! getting closer while earlier ones complete. Later ones prove nothing: they pass a hung file.
//!
//! Rules:
//! - Only writes that began before an append count as its progress. A long queue is no failure.
//!   Checked by `one_hung_file_is_evicted_while_other_writes_complete` and
//!   `a_follower_that_works_off_another_leaders_backlog_is_not_evicted`.
//! - A large write-back is progress too. Cached appends wait for the room that it frees, which can take seconds.
//!   Checked by `only_a_large_write_back_is_progress_for_the_appends_that_wait`.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The number of a replica's latest write.
#[derive(Clone, Debug, Default)]
pub(super) struct Turn(Arc<AtomicU64>);

impl Turn {
    pub(super) fn number(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

#[derive(Debug)]
pub(super) struct Turns {
    next: AtomicU64,
    earliest_completed: AtomicU64,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self {
            next: 0.into(),
            earliest_completed: u64::MAX.into(),
        }
    }

    pub(super) fn next(&self) -> u64 {
        self.next.fetch_add(1, Relaxed)
    }

    pub(super) fn begin(&self, turn: &Turn) -> u64 {
        let number = self.next();
        turn.0.store(number, Relaxed);
        number
    }

    pub(super) fn complete(&self, number: u64) {
        self.earliest_completed.fetch_min(number, Relaxed);
    }

    /// Runs a write that takes many I/O calls, and counts each as progress, for that write too.
    /// Concurrent ones advance together, so that none may complete for a long time.
    pub(super) async fn in_steps<T>(
        &self,
        number: u64,
        mut write: Pin<Box<impl Future<Output = T>>>,
    ) -> T {
        let mut was_woken = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut was_woken, true) {
                self.complete(number.saturating_sub(1));
            }
            write.as_mut().poll(cx)
        })
        .await
    }

    /// The lowest number that completed since the last call, or `u64::MAX`.
    pub(super) fn take_earliest_completed(&self) -> u64 {
        self.earliest_completed.swap(u64::MAX, Relaxed)
    }
}
