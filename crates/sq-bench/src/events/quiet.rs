//! Tells from the disks when the brokers have done their deferred work.

use std::time::Duration;

use anyhow::Result;

use super::brokers::Brokers;
use super::clock::{pause, seconds, wait_for};
use crate::stats::float;

const SLICE: Duration = Duration::from_millis(400);
/// sq puts some work off for a few seconds, so a shorter lull proves nothing.
const QUIET_SECONDS: f64 = 3.0;

/// What the steady clients alone cause, on all disks together.
#[derive(Clone, Copy)]
pub(super) enum SteadyLoad {
    /// Before it has been measured: a generous bound from the producer's rate.
    Estimated {
        brokers: u8,
        rate: u32,
    },
    Measured {
        iops: f64,
    },
}

impl SteadyLoad {
    /// The margins cover the variation of the steady load, and a file system's own commits.
    fn is_exceeded(self, iops: f64, bytes_per_second: f64) -> bool {
        match self {
            Self::Estimated { brokers, rate } => {
                bytes_per_second > f64::from(brokers) * (2e6 + 20e3 * f64::from(rate))
            }
            Self::Measured { iops: at_rest } => iops > 1.3 * at_rest + 150.0,
        }
    }
}

/// Returns when the disks were last busy, and whether they became quiet within the plan's limit.
pub(super) fn settle(brokers: &Brokers<'_>, steady: SteadyLoad) -> Result<(f64, bool)> {
    let mut busy_until = seconds();
    let is_quiet = wait_for(brokers.plan.limit, || {
        let began = seconds();
        let before = brokers.disk_counts()?;
        pause(SLICE)?;
        let counts = brokers.disk_counts()?.since(before);
        let per_second = |count| float(count) / (seconds() - began);
        if steady.is_exceeded(
            per_second(counts.operations),
            per_second(counts.written_bytes),
        ) {
            busy_until = seconds();
        }
        Ok(seconds() >= busy_until + QUIET_SECONDS)
    })?;
    Ok((busy_until, is_quiet))
}

#[cfg(test)]
mod tests {
    use super::SteadyLoad;

    #[test]
    fn deferred_work_is_told_from_the_variation_at_rest() {
        let is_busy = |iops, at_rest| SteadyLoad::Measured { iops: at_rest }.is_exceeded(iops, 0.0);
        assert!(!is_busy(1_200.0, 1_000.0));
        assert!(is_busy(2_000.0, 1_000.0));
        assert!(!is_busy(50.0, 0.0));
        assert!(is_busy(500.0, 0.0));
    }

    #[test]
    fn the_estimate_grows_with_the_rate() {
        let is_busy = |rate| SteadyLoad::Estimated { brokers: 3, rate }.is_exceeded(0.0, 30e6);
        assert!(is_busy(100));
        assert!(!is_busy(1_000));
    }
}
