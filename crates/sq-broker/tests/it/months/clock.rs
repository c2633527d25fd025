//! A clock that skips hours without running their heartbeats.
//!
//! A skip advances both readings, and counts toward timers of a minute or more. Shorter ones follow only tokio's paused
//! time, so no call times out and no broker misses a heartbeat.

use std::time::Duration;

use async_trait::async_trait;
use sq_sim::{Clock, Instant, SystemClock, VirtualClock};
use tokio::sync::watch;

const LONG_TIMER: Duration = Duration::from_mins(1);
/// After a skip, sessions look expired until heartbeats renew them. Timers of at least this length wait that long.
const RENEWAL: Duration = Duration::from_millis(750);

#[derive(Debug)]
pub(super) struct SkippingClock {
    origin: Instant,
    /// The total of the skips, and tokio's time at the last one.
    skips: watch::Sender<(Duration, Instant)>,
}

impl SkippingClock {
    pub(super) fn new() -> Self {
        let origin = SystemClock.now();
        let skips = watch::Sender::new((Duration::ZERO, origin));
        Self { origin, skips }
    }

    pub(super) async fn skip(&self, time: Duration) {
        self.skips
            .send_modify(|skips| *skips = (skips.0 + time, SystemClock.now()));
        SystemClock.sleep(RENEWAL).await;
    }
}

#[async_trait]
impl Clock for SkippingClock {
    fn now(&self) -> Instant {
        SystemClock.now() + self.skips.borrow().0
    }

    fn wall_ms(&self) -> u64 {
        let elapsed = self.now() - self.origin;
        VirtualClock::INITIAL_WALL_MS + u64::try_from(elapsed.as_millis()).unwrap()
    }

    async fn sleep(&self, duration: Duration) {
        if duration < LONG_TIMER {
            SystemClock.sleep(duration).await;
        } else {
            let began = self.now();
            let mut skips = self.skips.subscribe();
            while self.now() - began < duration {
                let left = duration.saturating_sub(self.now() - began);
                sq_sim::task::timeout(&SystemClock, left, skips.changed()).await;
            }
        }
        let renewing = self.skips.borrow().1 + RENEWAL - SystemClock.now();
        if duration >= RENEWAL && !renewing.is_zero() {
            SystemClock.sleep(renewing).await;
        }
    }
}
