//! Dates the batches that were appended while the wall clock was behind.
//!
//! The live log ages a segment by the monotonic clock. An archive has only stored times, so a batch
//! that leaves the live log takes a corrected one with it.

use std::time::Duration;

use sq_macros::boxed;
use sq_sim::Clock;

use crate::partition::live::LiveLog;
use crate::partition::{Partition, StoredBatch};

/// Queues and the differences between brokers' clocks explain this much.
const TOLERANCE_MS: u64 = 5_000;

/// When a live segment was last appended to.
#[derive(Clone, Copy)]
struct LastAppend {
    stored_ms: u64,
    steady_ms: u64,
}

impl LastAppend {
    /// The time from which to count the age of a batch with these times, if they are too early.
    fn correct(self, append_ms: u64, retention_ms: u64, segment_ms: u64) -> Option<u64> {
        let was_behind = self.stored_ms.saturating_add(TOLERANCE_MS) < self.steady_ms;
        // The clock may have been put right before the last append.
        let span_ms = if was_behind { 0 } else { segment_ms };
        let earliest_ms = self.steady_ms.saturating_sub(span_ms);
        // A timestamp that was old at the append stays that old.
        let late_ms = append_ms.saturating_sub(retention_ms);
        let corrected_ms = self.steady_ms.saturating_sub(late_ms);
        (append_ms.saturating_add(TOLERANCE_MS) < earliest_ms && retention_ms < corrected_ms)
            .then_some(corrected_ms)
    }
}

/// The time from which a clock that shows `now_ms` counts a batch's age. A clock that was set back
/// for good stays nearer to the times that it stamped than to their correction, and agrees with those.
pub(super) fn choose(stamped_ms: u64, corrected_ms: u64, now_ms: u64) -> u64 {
    if now_ms < stamped_ms.midpoint(corrected_ms) {
        stamped_ms
    } else {
        corrected_ms
    }
}

impl Partition {
    /// Annotates `batches`, which come from one segment of a topic with this `segment.ms`.
    #[boxed]
    pub async fn correct_times(
        &self,
        batches: &mut [StoredBatch],
        segment_ms: u64,
        clock: &dyn Clock,
    ) {
        let Some(offset) = batches.last().map(|last| last.end_offset - 1) else {
            return;
        };
        let Some(last) = self.last_append(offset, clock).await else {
            return;
        };
        for batch in batches {
            let retention_ms = batch.retention_time_ms();
            let corrected_ms = last.correct(batch.append_time_ms, retention_ms, segment_ms);
            if let Some(known) = &mut batch.archived {
                known.corrected_ms = known.corrected_ms.or(corrected_ms);
            }
        }
    }

    /// `None` outside the live log, and if no running process has timed that append.
    async fn last_append(&self, offset: u64, clock: &dyn Clock) -> Option<LastAppend> {
        let reader = self.try_readable().ok()?;
        let (stored_ms, since): (u64, Duration) = match &reader.live {
            _ if offset < reader.live_start_offset() => return None,
            LiveLog::Replicated(log) => Box::pin(log.last_append(offset)).await?,
            LiveLog::Local(log) => {
                let (times, at) = log.last_append(offset).await?;
                let since = clock.now().saturating_duration_since(at);
                (times.last_append_ms, since)
            }
        };
        let now_ms = self.archive()?.clock.steady_ms();
        Some(LastAppend {
            stored_ms,
            steady_ms: now_ms.saturating_sub(since.as_millis().try_into().ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    /// In hours. The last append was at 100, and a segment spans at most 10.
    fn correct(stored: u64, append: u64, timestamp: u64) -> Option<u64> {
        let last = LastAppend {
            stored_ms: stored * HOUR,
            steady_ms: 100 * HOUR,
        };
        let corrected_ms = last.correct(append * HOUR, timestamp * HOUR, 10 * HOUR);
        corrected_ms.map(|ms| ms / HOUR)
    }

    #[test]
    fn a_correction_counts_only_once_the_clock_has_caught_up() {
        assert_eq!(
            [1_100, 8_900, 9_100].map(|now_ms| choose(1_000, 9_000, now_ms)),
            [1_000, 9_000, 9_000]
        );
    }

    #[test]
    fn times_from_a_clock_that_was_right_or_ahead_stand() {
        for (stored, append, timestamp) in [(100, 90, 90), (100, 95, 1), (500, 500, 500)] {
            assert_eq!(correct(stored, append, timestamp), None);
        }
    }

    #[test]
    fn a_batch_from_a_slow_clock_ages_with_its_segment() {
        assert_eq!(correct(99, 99, 99), Some(100));
        assert_eq!(correct(100, 89, 89), Some(100));
    }

    #[test]
    fn late_and_future_timestamps_keep_their_meaning() {
        assert_eq!(correct(50, 50, 30), Some(80));
        assert_eq!(correct(50, 50, 120), None);
    }
}
