//! A token bucket that can go into debt.
//!
//! A debt is forgotten [`MAX_DEBT`] after the last charge, so that a burst holds nobody back for long.
//! A request that is worth more time than that waits for as long as it is worth. Otherwise a client
//! with large batches could send one every [`MAX_DEBT`], whatever its rate.

use std::time::Duration;

use sq_sim::Instant;

/// An idle client saves up this much of its rate.
pub(super) const BURST: Duration = Duration::from_secs(1);

/// The longest wait for a debt.
pub(super) const MAX_DEBT: Duration = Duration::from_secs(30);

/// Keeps the time of a large debt at a tiny rate within the range of clocks.
const MAX_DEBT_SECONDS: f64 = 1e6;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Balance {
    /// Positive.
    per_second: f64,
    amount: f64,
    /// The time of the last charge.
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
        if amount > 0.0 {
            let owed = self.debt_seconds(amount, now) * self.per_second;
            self.amount = self.amount(now).max(-owed) - amount;
            self.at = self.at.max(now);
        }
    }

    /// Charges without forgetting, and returns the debt, which grows to at most `limit`.
    pub(super) fn charge_in_full(
        &mut self,
        amount: f64,
        limit: Duration,
        now: Instant,
    ) -> Duration {
        self.amount = (self.amount(now) - amount).max(-limit.as_secs_f64() * self.per_second);
        self.at = self.at.max(now);
        Duration::try_from_secs_f64(-self.amount / self.per_second).unwrap_or_default()
    }

    /// How long a request for `amount` has to wait; zero without a debt.
    pub(crate) fn debt(&self, amount: f64, now: Instant) -> Duration {
        let seconds = self.debt_seconds(amount, now).min(MAX_DEBT_SECONDS);
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }

    fn debt_seconds(&self, amount: f64, now: Instant) -> f64 {
        let kept_for = MAX_DEBT.as_secs_f64().max(amount / self.per_second);
        let left = kept_for - now.saturating_duration_since(self.at).as_secs_f64();
        left.min(-self.amount(now) / self.per_second).max(0.0)
    }

    /// Whether a new one would be the same.
    pub(super) fn is_full(&self, now: Instant) -> bool {
        self.amount(now) >= self.per_second * BURST.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    #[test]
    fn a_debt_is_forgotten_unless_the_next_request_is_large() {
        let start = VirtualClock::new().now();
        for (charges, next, expected_seconds) in [
            (&[110.0][..], 1.0, 10),
            (&[100.0; 60], 1.0, 30),
            (&[100.0; 60], 100.0, 30),
            (&[10_000.0], 1.0, 30),
            (&[10_000.0], 500.0, 50),
            (&[510.0], 10_000.0, 50),
        ] {
            let mut balance = Balance::full(10.0, start);
            for amount in charges {
                balance.charge(*amount, start);
            }
            let debt = balance.debt(next, start);
            assert_eq!(debt.as_secs(), expected_seconds);
            // What was forgotten does not return.
            balance.charge(next, start + debt);
            let after = balance.debt(f64::MAX, start + debt);
            assert_eq!(after, Duration::from_secs_f64(next / 10.0));
        }
    }
}
