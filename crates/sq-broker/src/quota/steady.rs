//! Keeps many steady producers to a quota that they share.
//!
//! A produce request passes before its client would time out, and its debt is soon forgotten. That suits a
//! burst, but enough connections could exceed any quota that way. So a connection that stays throttled
//! becomes **steady**. It then also pays into a second balance, which forgets nothing, and pauses for that
//! debt, but no longer than an equal share of the rate requires. So light connections do not pay for heavy ones.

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
    pub(super) fn charge(
        &mut self,
        balance: &mut Balance,
        bytes: f64,
        connections: f64,
        now: Instant,
    ) {
        if self.is_steady {
            let debt = balance.charge_in_full(bytes, MAX_PAUSE, now);
            let share = Duration::try_from_secs_f64(bytes * connections / balance.per_second());
            self.paused_until = now + share.map_or(debt, |share| share.min(debt));
        }
    }
}

#[test]
fn a_light_connection_does_not_pause_for_heavy_ones() {
    let start = sq_sim::Clock::now(&sq_sim::VirtualClock::new());
    let (mut balance, now) = (Balance::full(1_000.0, start), start + STEADY_AFTER);
    let pauses = [101_000.0, 100_000.0, 500.0, 900_000.0].map(|bytes| {
        let mut pacing = Pacing::new(start);
        pacing.arrive(now, now);
        pacing.charge(&mut balance, bytes, 4.0, now);
        (pacing.paused_until - now).as_secs()
    });
    assert_eq!(pauses, [100, 200, 2, 300]);
}
