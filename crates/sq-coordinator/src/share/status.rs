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
    /// Whether the group has no start yet. `progress` then shows where a fetch would start now.
    #[serde(default)]
    pub is_new: bool,
    /// Why the leader cannot write the dead letters that are due.
    #[serde(default)]
    pub dead_letter_error: Option<String>,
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
    pub fn new(topic: &str, partition: i32, progress: Progress) -> Self {
        Self {
            topic: topic.to_owned(),
            partition,
            progress,
            backlog: None,
            is_new: false,
            dead_letter_error: None,
        }
    }

    pub fn add_reading(&mut self, reading: &Reading, wall_ms: u64) {
        if self.is_new {
            self.progress.reset(reading.start);
        }
        self.dead_letter_error
            .clone_from(&reading.dead_letter_error);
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
    /// The records that wait for their dead letters, and those of them whose write has failed.
    pub dead_letters: u64,
    pub blocked_dead_letters: u64,
    /// Unix time.
    pub last_exhausted_ms: Option<u64>,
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
        let dead_letters = |is_counted: fn(&&PartitionStatus) -> bool| {
            let counted = partitions.iter().filter(is_counted);
            let counts = counted.map(|partition| partition.progress.dead_letters());
            counts.fold(0, u64::saturating_add)
        };
        let newest = partitions
            .iter()
            .filter_map(|partition| partition.progress.exhausted.last());
        Self {
            dead_letters: dead_letters(|_| true),
            blocked_dead_letters: dead_letters(|partition| partition.dead_letter_error.is_some()),
            last_exhausted_ms: newest.map(|run| run.time_ms).max(),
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
