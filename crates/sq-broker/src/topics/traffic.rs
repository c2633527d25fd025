//! What clients have produced to a topic, and fetched from it, through this broker.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Traffic is recent for one to two of these periods.
const PERIOD_SECONDS: u64 = 300;

/// A topic's counters. They belong to no partition, so a leader move or a close resets nothing.
#[derive(Debug, Default)]
pub(crate) struct TopicTraffic {
    pub(crate) produced: Flow,
    pub(crate) fetched: Flow,
    /// The period of the last scrape.
    period: AtomicU64,
    /// The total at the first scrape of that period, and of the one before.
    newer_bytes: AtomicU64,
    older_bytes: AtomicU64,
}

/// The traffic in one direction.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    records: AtomicU64,
    bytes: AtomicU64,
}

impl TopicTraffic {
    /// The recent bytes and all bytes, in both directions. `now` is the time of a scrape.
    pub(crate) fn activity(&self, now: Duration) -> (u64, u64) {
        let total = self.produced.bytes().saturating_add(self.fetched.bytes());
        let period = now.as_secs() / PERIOD_SECONDS;
        if self.period.fetch_max(period, Relaxed) < period {
            let older = self.newer_bytes.swap(total, Relaxed);
            self.older_bytes.store(older, Relaxed);
        }
        (total.saturating_sub(self.older_bytes.load(Relaxed)), total)
    }
}

impl Flow {
    pub(crate) fn add(&self, records: u64, bytes: u64) {
        self.records.fetch_add(records, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn records(&self) -> u64 {
        self.records.load(Relaxed)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_traffic_stops_being_recent() {
        let traffic = TopicTraffic::default();
        let at = |minutes| traffic.activity(Duration::from_mins(minutes));
        traffic.produced.add(1, 100);
        assert_eq!([at(1), at(5)], [(100, 100); 2]);
        traffic.fetched.add(1, 7);
        assert_eq!(
            [at(9), at(10), at(14), at(15)],
            [(107, 107), (7, 107), (7, 107), (0, 107)]
        );
    }
}
