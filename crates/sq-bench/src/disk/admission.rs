//! When a modelled disk completes each operation.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::stats::float;

/// The most unused capacity that a disk saves up.
const BURST: Duration = Duration::from_millis(50);

/// Reads and writes share them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) latency: Duration,
    pub(crate) iops: NonZeroU32,
    pub(crate) bytes_per_second: NonZeroU64,
}

impl Limits {
    pub(crate) fn bandwidth(self) -> f64 {
        float(self.bytes_per_second.get())
    }
}

/// Admits operations in their order of arrival. Times count from when the limits were set.
pub(super) struct Admission {
    limits: Limits,
    /// When each limit has paid for the operations so far.
    operations_paid: Duration,
    bytes_paid: Duration,
}

impl Admission {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            operations_paid: Duration::ZERO,
            bytes_paid: Duration::ZERO,
        }
    }

    /// Returns the operation's completion time, which is never before that of an earlier one.
    pub(super) fn admit(&mut self, arrival: Duration, bytes: u32) -> Duration {
        let oldest_credit = arrival.saturating_sub(BURST);
        let transfer_ns = u64::from(bytes) * 1_000_000_000 / self.limits.bytes_per_second;
        self.bytes_paid = self.bytes_paid.max(oldest_credit) + Duration::from_nanos(transfer_ns);
        self.operations_paid = self.operations_paid.max(oldest_credit)
            + Duration::from_secs(1) / self.limits.iops.get();
        arrival.max(self.operations_paid).max(self.bytes_paid) + self.limits.latency
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission, Duration, Limits};

    /// The completion times in ms on a disk with 2 ms, 1,000 IOPS and 10 MB/s.
    fn completions(operations: &[(u64, u32)]) -> Vec<u128> {
        let mut disk = Admission::new(Limits {
            latency: Duration::from_millis(2),
            iops: 1_000.try_into().unwrap(),
            bytes_per_second: 10_000_000.try_into().unwrap(),
        });
        let admit = |&(ms, bytes)| disk.admit(Duration::from_millis(ms), bytes).as_millis();
        operations.iter().map(admit).collect()
    }

    #[test]
    fn latencies_overlap_below_the_limits() {
        assert_eq!(
            completions(&[(100, 4_096), (100, 100_000), (101, 512)]),
            [102, 102, 103]
        );
    }

    #[test]
    fn small_operations_are_limited_by_iops() {
        assert_eq!(
            completions(&[(0, 512); 1_000]),
            (3..=1_002).collect::<Vec<_>>()
        );
    }

    #[test]
    fn large_operations_are_limited_by_bandwidth_alone() {
        assert_eq!(completions(&[(0, 100_000); 3]), [12, 22, 32]);
    }

    #[test]
    fn a_small_operation_waits_behind_a_large_one() {
        assert_eq!(completions(&[(0, 250_000), (1, 10_000)]), [27, 28]);
    }

    #[test]
    fn a_long_pause_saves_only_one_burst() {
        assert_eq!(
            completions(&[(9_000, 512); 51])[48..],
            [9_002, 9_002, 9_003]
        );
        assert_eq!(completions(&[(9_000, 250_000); 3]), [9_002, 9_002, 9_027]);
    }
}
