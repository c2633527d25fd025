//! A token bucket that can go into debt.

use std::time::Duration;

use sq_sim::Instant;

/// An idle client saves up this much of its rate.
pub(super) const BURST: Duration = Duration::from_secs(1);

/// Keeps the time of a large debt at a tiny rate within the range of clocks.
const MAX_DEBT_SECONDS: f64 = 1e6;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Balance {
    /// Positive.
    per_second: f64,
    amount: f64,
    at: Instant,
}

impl Balance {
    pub(crate) fn full(per_second: f64, now: Instant) -> Self {
        Self {
            per_second,
            amount: per_second * BURST.as_secs_f64(),
            at: now,
        }
    }

    pub(super) fn per_second(&self) -> f64 {
        self.per_second
    }

    fn amount(&self, now: Instant) -> f64 {
        let earned = now.saturating_duration_since(self.at).as_secs_f64() * self.per_second;
        (self.amount + earned).min(self.per_second * BURST.as_secs_f64())
    }

    pub(crate) fn charge(&mut self, amount: f64, now: Instant) {
        self.amount = self.amount(now) - amount;
        self.at = self.at.max(now);
    }

    /// The time until the debt is paid; zero without one.
    pub(crate) fn debt(&self, now: Instant) -> Duration {
        let seconds = -self.amount(now) / self.per_second;
        Duration::try_from_secs_f64(seconds.min(MAX_DEBT_SECONDS)).unwrap_or_default()
    }

    /// Whether a new one would be the same.
    pub(super) fn is_full(&self, now: Instant) -> bool {
        self.amount(now) >= self.per_second * BURST.as_secs_f64()
    }
}
