//! Estimates how much a log will soon write to one segment.

use std::time::Duration;

use sq_sim::Instant;

/// Writes count for one to two of these periods. A rate over a shorter time would turn any burst into gigabytes.
pub(super) const PERIOD: Duration = Duration::from_mins(10);

/// A successor is prepared before its predecessor is full, and the load may rise.
const HEADROOM: u64 = 2;

/// A log's recent writes.
#[derive(Debug, Default)]
pub(super) struct Demand {
    period_start: Option<Instant>,
    /// Of the previous and the current period.
    period_bytes: [u64; 2],
    /// Of the previous and the active segment. A log that rolls by age may never fill one.
    segment_bytes: [u64; 2],
    pub(super) written_at: Option<Instant>,
}

impl Demand {
    /// Records a write of `bytes` that took the active segment to `segment_bytes`.
    pub(super) fn record(&mut self, bytes: u64, segment_bytes: u64, now: Instant) {
        self.advance(now);
        self.period_bytes[1] += bytes;
        self.segment_bytes[1] = segment_bytes;
        self.written_at = Some(now);
    }

    pub(super) fn roll(&mut self) {
        // A segment that failed while empty says nothing about the load.
        if self.segment_bytes[1] > 0 {
            self.segment_bytes = [self.segment_bytes[1], 0];
        }
    }

    pub(super) fn expected_bytes(&mut self, now: Instant) -> u64 {
        self.advance(now);
        let recent: u64 = self.period_bytes.iter().sum();
        let segment = self.segment_bytes[0].max(self.segment_bytes[1]);
        recent.min(segment).saturating_mul(HEADROOM)
    }

    fn advance(&mut self, now: Instant) {
        let start = self.period_start.get_or_insert(now);
        let elapsed = now.saturating_duration_since(*start);
        if elapsed >= 2 * PERIOD {
            *start = now;
            self.period_bytes = [0, 0];
        } else if elapsed >= PERIOD {
            *start += PERIOD;
            self.period_bytes = [self.period_bytes[1], 0];
        }
    }
}
