//! What the console, the metrics and the command line show of a share group's partition.

use serde::{Deserialize, Serialize};

use super::call::Reading;
use super::progress::{Counts, Exhausted, Progress};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PartitionStatus {
    pub topic: String,
    pub partition: i32,
    pub progress: Progress,
    /// `None` until the partition's leader has answered.
    pub backlog: Option<Backlog>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// The high watermark.
    pub end: u64,
    /// Unfinished offsets, with those in flight.
    pub records: u64,
    pub in_flight: u64,
    /// The age of the first unfinished record: 0 if there is none, and `None` if it could not be read.
    pub oldest_age_ms: Option<u64>,
}

impl PartitionStatus {
    pub fn add_reading(&mut self, reading: &Reading, wall_ms: u64) {
        let records = self.progress.backlog(&(reading.start..reading.end));
        let age_ms = reading.timestamp_ms.map(|ms| wall_ms.saturating_sub(ms));
        self.backlog = Some(Backlog {
            end: reading.end,
            records,
            in_flight: reading.in_flight,
            oldest_age_ms: if records == 0 { Some(0) } else { age_ms },
        });
    }
}

/// Sums over partitions. A figure is `None` if it is unknown for one of them.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Totals {
    pub backlog: Option<u64>,
    pub in_flight: Option<u64>,
    /// The highest that is known.
    pub oldest_age_ms: Option<u64>,
    #[serde(flatten)]
    pub counts: Counts,
}

impl Totals {
    pub fn of(partitions: &[PartitionStatus]) -> Self {
        let backlogs = || partitions.iter().map(|partition| partition.backlog);
        let sum = |of: fn(Backlog) -> u64| {
            backlogs().try_fold(0_u64, |sum, backlog| Some(sum.saturating_add(of(backlog?))))
        };
        let total = |of: fn(Counts) -> u64| {
            let counts = partitions
                .iter()
                .map(|partition| of(partition.progress.counts));
            counts.fold(0, u64::saturating_add)
        };
        Self {
            backlog: sum(|backlog| backlog.records),
            in_flight: sum(|backlog| backlog.in_flight),
            oldest_age_ms: backlogs()
                .filter_map(|backlog| backlog?.oldest_age_ms)
                .max(),
            counts: Counts {
                accepted: total(|counts| counts.accepted),
                rejected: total(|counts| counts.rejected),
                exhausted: total(|counts| counts.exhausted),
                deleted: total(|counts| counts.deleted),
                skipped: total(|counts| counts.skipped),
                redeliveries: total(|counts| counts.redeliveries),
            },
        }
    }
}

/// The runs of records that reached the delivery limit, the newest first.
pub fn exhausted(partitions: &[PartitionStatus]) -> Vec<(&PartitionStatus, Exhausted)> {
    let runs = partitions.iter().flat_map(|partition| {
        let runs = partition.progress.exhausted.iter().rev();
        runs.map(move |run| (partition, *run))
    });
    let mut runs: Vec<_> = runs.collect();
    runs.sort_by_key(|(_, run)| std::cmp::Reverse(run.time_ms));
    runs
}
