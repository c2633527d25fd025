//! The clock trait and the system clock.

use std::fmt::Debug;
use std::time::Duration;

use async_trait::async_trait;
pub use tokio::time::Instant;

use crate::supervisor::Supervisor;

/// A source of time.
///
/// Measure durations with the monotonic [`Clock::now`]. [`Clock::wall_ms`] is for stored or displayed
/// times, and may jump in either direction.
#[async_trait]
pub trait Clock: Debug + Send + Sync + 'static {
    /// The monotonic clock.
    fn now(&self) -> Instant;

    /// Milliseconds since the Unix epoch; 0 for a time before it.
    fn wall_ms(&self) -> u64;

    /// Returns once `duration` has passed on the monotonic clock.
    async fn sleep(&self, duration: Duration);

    /// The supervisor of the tasks that run on this clock.
    #[doc(hidden)]
    fn task_supervisor(&self) -> Option<&Supervisor> {
        None
    }
}

/// The system clock. Its monotonic time is tokio's, so it follows `tokio::time::pause`.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

#[async_trait]
impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "implements the Clock trait")]
    fn now(&self) -> Instant {
        Instant::now()
    }

    #[expect(clippy::disallowed_methods, reason = "implements the Clock trait")]
    fn wall_ms(&self) -> u64 {
        std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .map_or(0, |d| u64::try_from(d.as_millis()).unwrap_or(u64::MAX))
    }

    #[expect(clippy::disallowed_methods, reason = "implements the Clock trait")]
    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }
}
