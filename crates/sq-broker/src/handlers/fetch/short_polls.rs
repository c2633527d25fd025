//! Shortens a connection's long polls while its consumer validates a position, or looks for its coordinator.
//!
//! After a leader change, a consumer sends `OffsetForLeaderEpoch` to the new leader, and adds the partition to
//! its next fetch there. Each of those would otherwise wait for a fetch that lacks the partition.

use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant};
use tokio::sync::Notify;

/// The time in which a client acts on the answer.
const LASTS: Duration = Duration::from_millis(100);
const SHORT_POLL: Duration = Duration::from_millis(5);

#[derive(Debug, Default)]
pub(in crate::handlers) struct ShortPolls {
    ends_at: Mutex<Option<Instant>>,
    began: Notify,
}

impl ShortPolls {
    pub(in crate::handlers) fn begin(&self, now: Instant) {
        *self.ends_at.lock() = Some(now + LASTS);
        self.began.notify_waiters();
    }

    /// Completes when a fetch should stop waiting.
    pub(super) async fn interruption(&self, clock: &dyn Clock) {
        let began = self.began.notified();
        if self.ends_at.lock().is_some_and(|end| clock.now() < end) {
            clock.sleep(SHORT_POLL).await;
        } else {
            began.await;
        }
    }
}
