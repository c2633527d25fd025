//! Decides when a leader stores a state snapshot. A failover replays the entries after the last
//! one, for all partitions of a broker at once.

use std::time::Duration;

/// The most committed bytes between snapshots.
const INTERVAL_BYTES: u64 = 8 << 20;
/// A lazy snapshot is due after this time, and one to two times these bytes.
pub(super) const LAZY_INTERVAL: Duration = Duration::from_secs(5);
const LAZY_INTERVAL_BYTES: u64 = 64 << 10;

#[derive(Debug)]
pub(super) struct Schedule {
    /// Committed since the last required snapshot, and since the last of any kind.
    bytes: u64,
    lazy_bytes: u64,
    /// The first commit since the last snapshot.
    since: Option<Duration>,
    state_bytes: u64,
    lazy_interval_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Required,
    /// It only shortens a failover, so it may be late or fail.
    Lazy,
}

impl Schedule {
    /// A random `seed` keeps partitions apart that fill together.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            bytes: 0,
            lazy_bytes: 0,
            since: None,
            state_bytes: 0,
            lazy_interval_bytes: LAZY_INTERVAL_BYTES + seed % LAZY_INTERVAL_BYTES,
        }
    }

    pub(super) fn committed(&mut self, now: Duration, bytes: u64) -> Option<Due> {
        self.bytes += bytes;
        self.lazy_bytes += bytes;
        // Large states are stored less often, to keep them a small share of the traffic.
        if self.bytes >= INTERVAL_BYTES.max(16 * self.state_bytes) {
            return Some(Due::Required);
        }
        let is_old = now >= *self.since.get_or_insert(now) + LAZY_INTERVAL;
        let is_long = self.lazy_bytes >= self.lazy_interval_bytes.max(64 * self.state_bytes);
        (is_old && is_long).then_some(Due::Lazy)
    }

    pub(super) fn stored(&mut self, kind: Due, state_bytes: usize) {
        (self.lazy_bytes, self.since, self.state_bytes) = (0, None, state_bytes as u64);
        if kind == Due::Required {
            self.bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_replays_few_bytes_or_few_seconds() {
        // The lazy and the required snapshots in 600 s.
        let count = |bytes_per_second, state_bytes| {
            let (mut schedule, mut counts) = (Schedule::new(0), [0, 0]);
            for now in (0..600).map(Duration::from_secs) {
                if let Some(due) = schedule.committed(now, bytes_per_second) {
                    schedule.stored(due, state_bytes);
                    counts[usize::from(due == Due::Required)] += 1;
                }
            }
            counts
        };
        assert_eq!(count(1 << 10, 100), [9, 0]);
        assert_eq!(count(12 << 10, 100), [100, 0]);
        assert_eq!(count(12 << 10, 1 << 20), [1, 0]);
        assert_eq!(count(4 << 20, 100), [0, 300]);
    }
}
