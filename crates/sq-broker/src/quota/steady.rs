//! Keeps many steady producers to a quota that they share.
//!
//! A produce request passes before its client would time out, and its debt is soon forgotten. That suits a
//! burst, but enough connections could exceed any quota that way. So a connection that stays throttled
//! becomes **steady**. It then also pays into a second balance, which forgets nothing, and pauses for that
//! debt. No other connection of its user waits for it.

use std::time::Duration;

use sq_sim::Instant;

use super::balance::Balance;

/// How long a connection is throttled before it is steady.
const STEADY_AFTER: Duration = Duration::from_mins(1);
/// This long without throttling starts the count again.
const REST: Duration = Duration::from_secs(10);
/// By default, no client keeps an unsent record for longer.
const MAX_PAUSE: Duration = Duration::from_mins(5);

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Pacing {
    throttled_since: Instant,
    is_steady: bool,
    pub(super) paused_until: Instant,
}

impl Pacing {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            throttled_since: now,
            is_steady: false,
            paused_until: now,
        }
    }

    /// Records the arrival of a produce request.
    pub(super) fn arrive(&mut self, now: Instant, throttled_until: Instant) {
        if now > throttled_until + REST {
            self.throttled_since = now;
        }
        self.is_steady = now >= self.throttled_since + STEADY_AFTER;
    }

    /// Records that the request has passed. `balance` is that of the steady connections.
    pub(super) fn charge(&mut self, balance: &mut Balance, bytes: f64, now: Instant) {
        if self.is_steady {
            self.paused_until = now + balance.charge_in_full(bytes, MAX_PAUSE, now);
        }
    }
}
