//! Methods and auto traits that only programs written against version 0.1.0 need.

use crate::log_throttle::LogThrottle;

impl LogThrottle {
    /// Former name of [`should_log`](Self::should_log).
    pub fn say(&self, now: sq_sim::Instant) -> Option<u64> {
        self.should_log(now)
    }
}

// `parking_lot::Mutex` lacks this trait.
impl std::panic::RefUnwindSafe for LogThrottle {}
