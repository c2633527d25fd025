//! What a load cost one broker's disks, including the writes that the broker put off.

use std::time::Duration;

use super::results::Figure;
use crate::disk::{Counts, Limits};
use crate::stats::float;

#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) produced_bytes: u64,
    pub(super) elapsed: Duration,
    pub(super) counts: Counts,
    /// The change in the bytes that await a journal checkpoint.
    pub(super) journal_growth_bytes: f64,
    pub(super) has_journal_disk: bool,
    pub(super) write_back: Option<WriteBack>,
}

/// The write-back of the dirty pages that the load left.
#[derive(Clone, Copy)]
pub(super) struct WriteBack {
    pub(super) elapsed: Duration,
    pub(super) counts: Counts,
}

impl Usage {
    /// The rate that a long run would reach.
    pub(super) fn bytes_per_second(&self, limits: Limits) -> f64 {
        let mut checkpoint_seconds = self.journal_growth_bytes / limits.bandwidth();
        if self.has_journal_disk {
            // Checkpointing older entries took no time from the journal's own disk.
            checkpoint_seconds = checkpoint_seconds.max(0.0);
        }
        let load_seconds = self.elapsed.as_secs_f64() + checkpoint_seconds;
        // A long run writes back while it produces, so the time in which the disk was idle is not added.
        let disk_seconds = self.write_back.map_or(0.0, |write_back| {
            let by_bytes =
                float(self.counts.written_bytes + self.counts.read_bytes) / limits.bandwidth();
            let by_operations = float(self.counts.operations) / f64::from(limits.iops.get());
            by_bytes.max(by_operations) + write_back.elapsed.as_secs_f64()
        });
        float(self.produced_bytes) / load_seconds.max(disk_seconds)
    }

    pub(super) fn per_byte(&self, job: &str) -> [Figure; 2] {
        let later = self.write_back.map(|write_back| write_back.counts);
        let counts = self.counts.plus(later.unwrap_or_default());
        let bytes = float(counts.written_bytes + counts.read_bytes) + self.journal_growth_bytes;
        let produced = float(self.produced_bytes);
        [
            Figure::cost(format!("{job}: disk bytes per byte"), bytes / produced),
            Figure::cost(
                format!("{job}: disk operations per MB"),
                float(counts.operations) * 1e6 / produced,
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::{Counts, Duration, Limits, Usage, WriteBack};

    fn writes(megabytes: u64, operations: u64) -> Counts {
        Counts {
            operations,
            written_bytes: megabytes * 1_000_000,
            ..Counts::default()
        }
    }

    /// The MB/s, bytes per byte and operations per MB of producing 400 MB to a disk with 1,000 IOPS and 100 MB/s.
    fn figures(seconds: u64, counts: Counts, deferred: Usage) -> String {
        let usage = Usage {
            produced_bytes: 400_000_000,
            elapsed: Duration::from_secs(seconds),
            counts,
            ..deferred
        };
        let rate = usage.bytes_per_second(Limits {
            latency: Duration::ZERO,
            iops: 1_000.try_into().unwrap(),
            bytes_per_second: 100_000_000.try_into().unwrap(),
        });
        let [bytes, operations] = usage.per_byte("").map(|figure| figure.value);
        format!("{} {bytes} {operations}", rate / 1e6)
    }

    #[test]
    fn the_result_does_not_depend_on_how_full_the_journal_was() {
        let growth = |journal_growth_bytes| Usage {
            journal_growth_bytes,
            ..Usage::default()
        };
        assert_eq!(figures(4, writes(400, 0), growth(400e6)), "50 2 0");
        assert_eq!(figures(8, writes(800, 0), growth(0.0)), "50 2 0");
        assert_eq!(figures(9, writes(900, 0), growth(-100e6)), "50 2 0");
    }

    #[test]
    fn a_journal_on_its_own_disk_earns_no_time_by_shrinking() {
        let growth = |journal_growth_bytes| Usage {
            journal_growth_bytes,
            has_journal_disk: true,
            ..Usage::default()
        };
        assert_eq!(figures(4, writes(900, 0), growth(-100e6)), "100 2 0");
        assert_eq!(figures(4, writes(700, 0), growth(100e6)), "80 2 0");
    }

    #[test]
    fn the_slower_of_the_load_and_the_disk_sets_the_rate() {
        let dirty = Usage {
            write_back: Some(WriteBack {
                elapsed: Duration::from_secs(3),
                counts: writes(300, 1_200),
            }),
            ..Usage::default()
        };
        assert_eq!(figures(2, writes(100, 400), dirty), "100 1 4");
        assert_eq!(figures(2, writes(100, 2_000), dirty), "80 1 8");
        assert_eq!(figures(10, writes(100, 400), dirty), "40 1 4");
    }
}
