//! Rate limiting for repeated log messages.

use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::Instant;

const PAUSE: Duration = Duration::from_secs(10);

/// Allows one message every ten seconds and counts the suppressed ones.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<(Option<Instant>, u64)>);

impl LogThrottle {
    /// Records an event. Returns the suppressed count if it should be logged.
    pub fn should_log(&self, now: Instant) -> Option<u64> {
        let (logged_at, suppressed) = &mut *self.0.lock();
        if logged_at.is_some_and(|at| now.saturating_duration_since(at) < PAUSE) {
            *suppressed += 1;
            return None;
        }
        *logged_at = Some(now);
        Some(std::mem::take(suppressed))
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    #[test]
    fn repeated_events_are_throttled_and_counted() {
        // Regression: a full disk or the connection limit logged a thousand lines a second.
        let (clock, seldom) = (VirtualClock::new(), LogThrottle::default());
        let mut lines = Vec::new();
        for _ in 0..2_500 {
            lines.extend(seldom.should_log(clock.now()));
            clock.advance(Duration::from_millis(10));
        }
        assert_eq!(lines, [0, 999, 999]);
    }
}
