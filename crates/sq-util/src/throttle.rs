//! A limit on the byte rate of background work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant};

/// Delays the tasks that share it, so that together they keep to a rate.
#[derive(Debug)]
pub struct Throttle {
    clock: Arc<dyn Clock>,
    bytes_per_second: AtomicU64,
    /// The bytes so far are let through by this time.
    paid_until: Mutex<Instant>,
}

impl Throttle {
    /// A rate of 0 is no limit.
    pub fn new(clock: &Arc<dyn Clock>, bytes_per_second: u64) -> Self {
        Self {
            clock: Arc::clone(clock),
            bytes_per_second: bytes_per_second.into(),
            paid_until: Mutex::new(clock.now()),
        }
    }

    /// Changes the rate for the bytes to come.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Relaxed);
    }

    /// Waits for as long as `bytes` take.
    pub async fn pass(&self, bytes: usize) {
        let Some(micros) =
            (bytes as u64 * 1_000_000).checked_div(self.bytes_per_second.load(Relaxed))
        else {
            return;
        };
        let now = self.clock.now();
        let until = {
            let mut paid_until = self.paid_until.lock();
            *paid_until = (*paid_until).max(now) + Duration::from_micros(micros);
            *paid_until
        };
        self.clock.sleep(until - now).await;
    }
}
