//! What would be logged again and again.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use sq_sim::Instant;

/// The pause between two lines about the same thing.
const PAUSE: Duration = Duration::from_secs(10);

/// Has something be said once in a while, however often it happens.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<Option<Said>>);

#[derive(Debug)]
struct Said {
    at: Instant,
    /// How often it was not said since.
    left_out: u64,
}

impl LogThrottle {
    /// Takes in that it happened at `now`. If it is to be said: how often it was not since the last time.
    pub fn should_log(&self, now: Instant) -> Option<u64> {
        let mut said = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut *said {
            Some(said) if now.saturating_duration_since(said.at) < PAUSE => {
                said.left_out += 1;
                None
            }
            said => {
                let before = said.replace(Said {
                    at: now,
                    left_out: 0,
                });
                Some(before.map_or(0, |said| said.left_out))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    #[test]
    fn what_goes_on_is_said_once_in_a_while() {
        // With a full disk, or no connection left, the log had a thousand lines a second.
        let (clock, seldom) = (VirtualClock::new(), LogThrottle::default());
        let mut lines = Vec::new();
        for _ in 0..2_500 {
            lines.extend(seldom.should_log(clock.now()));
            clock.advance(Duration::from_millis(10));
        }
        assert_eq!(lines, [0, 999, 999]);
    }
}
