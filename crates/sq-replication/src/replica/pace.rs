//! Spreads the creation and closing of small replicas over time, while the broker takes appends.
//!
//! Each takes several syncs, whose cost the I/O scheduler cannot time. Run together, they use up the
//! disk's operations and the file system's journal, and appends wait for both. So one runs at a time,
//! and a rest follows that grows with its duration.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::task::timeout;
use sq_sim::{Clock, Instant};

/// The rest after a job, as a multiple of its duration.
const REST: u32 = 4;
/// A fast disk would otherwise run enough jobs to delay most appends, which wait for several brokers.
const SHORT_JOB_REST: u32 = 15;
const LONGEST_SHORT_JOB_REST: Duration = Duration::from_millis(40);
/// A job that takes longer holds up no other, and the rest after it is no longer.
const LONGEST_TURN: Duration = Duration::from_millis(500);
/// Work is paced for this long after an append is noticed.
const BUSY_FOR: Duration = Duration::from_secs(1);
/// With this many replicas waiting, none rests.
const MOST_WAITING: usize = 10_000;

/// How near a backlog is to its limit, in percent. The rest shrinks as it grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Pressure(u32);

impl Pressure {
    pub(super) const FULL: Self = Self(100);

    pub(super) fn of(amount: u64, limit: u64) -> Self {
        let percent = amount.saturating_mul(100).checked_div(limit);
        Self(percent.map_or(100, |percent| percent.min(100) as u32))
    }

    pub(super) fn of_waiting(replicas: usize) -> Self {
        Self::of(replicas as u64, MOST_WAITING as u64)
    }
}

#[derive(Debug)]
pub(super) struct Pace {
    clock: Arc<dyn Clock>,
    has_new_appends: AtomicBool,
    busy_until: Mutex<Instant>,
    /// Held by the job that runs.
    rests_until: tokio::sync::Mutex<Instant>,
}

impl Pace {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            has_new_appends: AtomicBool::new(false),
            busy_until: clock.now().into(),
            rests_until: clock.now().into(),
            clock,
        }
    }

    pub(super) fn note_append(&self) {
        // Read first, so that appends on many threads share the cache line.
        if !self.has_new_appends.load(Ordering::Relaxed) {
            self.has_new_appends.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn has_appends(&self) -> bool {
        let (now, busy_until) = (self.clock.now(), &mut *self.busy_until.lock());
        if self.has_new_appends.swap(false, Ordering::Relaxed) {
            *busy_until = now + BUSY_FOR;
        }
        now < *busy_until
    }

    pub(super) async fn run<T>(&self, pressure: Pressure, job: impl Future<Output = T>) -> T {
        let mut job = pin!(job);
        if pressure == Pressure::FULL || !self.has_appends() {
            return job.await;
        }
        let (clock, mut rests_until) = (&*self.clock, self.rests_until.lock().await);
        let rest = rests_until.saturating_duration_since(clock.now());
        if !rest.is_zero() {
            clock.sleep(rest).await;
        }
        let began = clock.now();
        let output = timeout(clock, LONGEST_TURN, &mut job).await;
        let took = clock.now() - began;
        let least = (took * SHORT_JOB_REST).min(LONGEST_SHORT_JOB_REST);
        let rest = (took * REST).clamp(least, LONGEST_TURN);
        *rests_until = clock.now() + rest * (100 - pressure.0) / 100;
        drop(rests_until);
        match output {
            Some(output) => output,
            None => job.await,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use sq_sim::SystemClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn jobs_rest_only_beside_appends_and_less_under_pressure() {
        let cases = [
            (false, 0, 10, [0, 0, 0]),
            (true, 0, 10, [0, 50, 100]),
            (true, 0, 1, [0, 16, 32]),
            (true, 0, 5, [0, 45, 90]),
            (true, 50, 10, [0, 30, 60]),
            (true, 100, 10, [0, 0, 0]),
            // Jobs that hang.
            (true, 0, 60_000, [0, 1000, 2000]),
        ];
        for (has_appends, percent, job_ms, expected) in cases {
            let (pace, zero) = (Pace::new(Arc::new(SystemClock)), SystemClock.now());
            if has_appends {
                pace.note_append();
            }
            let job = async || {
                let began = SystemClock.now() - zero;
                SystemClock.sleep(Duration::from_millis(job_ms)).await;
                began.as_millis()
            };
            let jobs = [(); 3].map(|()| pace.run(Pressure::of(percent, 100), job()));
            assert_eq!(join_all(jobs).await, expected);
        }
    }
}
