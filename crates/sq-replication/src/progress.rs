//! What a broker's answers have shown of its queues.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::membership::timings::micros;

/// A broker that completed other writes this recently is working off a backlog, not hung.
pub(crate) const RECENT_PROGRESS: Duration = Duration::from_secs(5);

/// Times are in microseconds on `Node::now`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<Times>);

#[derive(Debug, Default)]
struct Times {
    /// It acknowledged an append to any partition, or reported that its queue moves.
    advanced_at: AtomicU64,
    backlog_until: AtomicU64,
}

impl Progress {
    pub(crate) fn record(&self, now: Duration) {
        self.0.advanced_at.store(micros(now), Relaxed);
    }

    pub(crate) fn last(&self) -> Duration {
        Duration::from_micros(self.0.advanced_at.load(Relaxed))
    }

    pub(crate) fn has_backlog(&self, now: Duration) -> bool {
        micros(now) < self.0.backlog_until.load(Relaxed)
    }

    pub(crate) fn record_backlog(&self, now: Duration) {
        let until = micros(now + RECENT_PROGRESS);
        self.0.backlog_until.store(until, Relaxed);
    }
}
