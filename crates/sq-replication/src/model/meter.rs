//! A byte rate, averaged over about the last half minute.

use std::time::Duration;

/// Bytes lose their weight by a factor of e in this many seconds.
const WINDOW_SECONDS: f64 = 30.0;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Meter {
    started: Duration,
    updated: Duration,
    bytes: f64,
    added_at: Option<Duration>,
}

#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "rates are estimates, and never negative"
)]
impl Meter {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            started: now,
            updated: now,
            bytes: 0.0,
            added_at: None,
        }
    }

    pub(crate) fn add(&mut self, now: Duration, bytes: u64) {
        self.bytes = self.bytes * decay(now.saturating_sub(self.updated)) + bytes as f64;
        (self.updated, self.added_at) = (now, Some(now));
    }

    /// Whether anything was added within `span`.
    pub(crate) fn has_risen(&self, now: Duration, span: Duration) -> bool {
        self.added_at.is_some_and(|at| now < at + span)
    }

    /// A new meter averages over the time that it has run, so a new leader soon reports the true rate.
    pub(crate) fn bytes_per_second(&self, now: Duration) -> u64 {
        let age = now.saturating_sub(self.started).max(Duration::from_secs(1));
        let bytes = self.bytes * decay(now.saturating_sub(self.updated));
        (bytes / (WINDOW_SECONDS * (1.0 - decay(age)))) as u64
    }
}

fn decay(time: Duration) -> f64 {
    (-time.as_secs_f64() / WINDOW_SECONDS).exp()
}
