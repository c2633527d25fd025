//! Retention by size and age. Whole segments are deleted, oldest first.
//!
//! A segment's age comes from its largest timestamp, or its last append time if it has none. While the
//! process runs, age advances on the monotonic clock, so a wall clock jump expires nothing. The wall
//! clock measures only the time across restarts.

use std::time::Duration;

use super::manifest::SegmentTimes;

/// 100 years. A segment whose max timestamp is further ahead of its last append ages from that
/// append instead, so that one timestamp in the wrong unit cannot stop retention.
pub const MAX_TIMESTAMP_AHEAD_MS: u64 = 36_525 * 24 * 60 * 60 * 1000;

/// How much of a log is kept, and for how long. [`Default`] keeps everything.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// The oldest sealed segments are deleted as long as at least this many bytes remain.
    pub max_bytes: Option<u64>,
    /// Segments older than this are deleted, including the active one.
    pub max_age: Option<Duration>,
}

/// The properties of a segment that retention considers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The offset after the last record.
    pub end_offset: u64,
    /// The size in bytes.
    pub bytes: u64,
    /// The age of its newest record, where that is known.
    pub age: Option<Duration>,
    /// Whether it is the active segment.
    pub is_active: bool,
    /// Whether it holds no record.
    pub is_empty: bool,
}

/// The result of a retention check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The new log start offset.
    pub purge_to: u64,
    /// Whether the active segment has expired and must be closed first.
    pub closes_active: bool,
}

/// The clock readings that determine a segment's age.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moments {
    /// The wall clock when the log was opened, milliseconds since the epoch.
    pub opened_ms: u64,
    /// The wall clock time of the last append before the log was opened.
    pub appended_before_ms: u64,
    /// How long ago the log was opened.
    pub since_opened: Duration,
    /// The time since the segment's last append, if that happened after the log was opened.
    pub since_append: Option<Duration>,
    /// The wall clock, milliseconds since the epoch.
    pub now_ms: u64,
}

impl Retention {
    /// Selects the expired prefix of `segments`. A segment of unknown age expires only with a later one.
    pub fn expiry(&self, segments: &[Candidate]) -> Option<Expiry> {
        let by_age = self.expired_by_age(segments);
        let by_size = self.expired_by_size(segments);
        let expired = segments.get(..by_age.max(by_size))?;
        let purge_to = expired.last()?.end_offset;
        let closes_active = expired.iter().any(|s| s.is_active && !s.is_empty);
        Some(Expiry {
            purge_to,
            closes_active,
        })
    }

    /// The number of leading segments that expire by age.
    fn expired_by_age(&self, segments: &[Candidate]) -> usize {
        let Some(max_age) = self.max_age else {
            return 0;
        };
        let kept = segments
            .iter()
            .position(|s| !s.is_empty && s.age.is_some_and(|age| age <= max_age));
        let expired = segments.get(..kept.unwrap_or(segments.len()));
        let last = expired.and_then(|expired| {
            expired
                .iter()
                .rposition(|s| !s.is_empty && s.age.is_some_and(|age| age > max_age))
        });
        last.map_or(0, |last| last + 1)
    }

    /// The number of leading segments that expire by size.
    fn expired_by_size(&self, segments: &[Candidate]) -> usize {
        let Some(max_bytes) = self.max_bytes else {
            return 0;
        };
        // Saturate, since a length from the manifest may be wrong.
        let bytes = segments.iter().map(|s| s.bytes);
        let mut left = bytes.fold(0, u64::saturating_add);
        let goes = |segment: &&Candidate| {
            let without = left.saturating_sub(segment.bytes);
            let goes = !segment.is_active && without >= max_bytes;
            if goes {
                left = without;
            }
            goes
        };
        segments.iter().take_while(goes).count()
    }
}

impl Moments {
    /// Returns the age of a segment with these `times`.
    pub fn age_of(&self, times: SegmentTimes) -> Duration {
        let appended_ms = times.last_append_ms;
        let newest_ms = match u64::try_from(times.max_timestamp_ms) {
            Ok(ms) if !is_far_ahead(times) => ms,
            _ => appended_ms,
        };
        let Some(since_append) = self.since_append else {
            // The log was opened after all its earlier appends, whatever the wall clock said. The monotonic clock
            // bounds the time since then.
            let opened_ms = self.opened_ms.max(appended_ms).max(self.appended_before_ms);
            let steady_ms = opened_ms.saturating_add(millis(self.since_opened));
            let now_ms = self.now_ms.min(steady_ms);
            return Duration::from_millis(now_ms.saturating_sub(newest_ms));
        };
        // The wall clock may have been arbitrarily wrong at the append or at the open. `steady_ms` is the append time
        // extrapolated from the open by the monotonic clock. A timestamp between the two counts as the append time.
        let ran = self.since_opened.saturating_sub(since_append);
        let steady_ms = self.opened_ms.saturating_add(millis(ran));
        let late_ms = appended_ms.min(steady_ms).saturating_sub(newest_ms);
        let early_ms = newest_ms.saturating_sub(appended_ms.max(steady_ms));
        let age_ms = millis(since_append).saturating_add(late_ms);
        Duration::from_millis(age_ms.saturating_sub(early_ms))
    }
}

pub(super) fn is_far_ahead(times: SegmentTimes) -> bool {
    let limit_ms = times.last_append_ms.saturating_add(MAX_TIMESTAMP_AHEAD_MS);
    u64::try_from(times.max_timestamp_ms).is_ok_and(|ms| ms > limit_ms)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const MINUTE: Duration = Duration::from_mins(1);

    fn closed(end_offset: u64, bytes: u64, minutes: Option<u32>) -> Candidate {
        Candidate {
            end_offset,
            bytes,
            age: minutes.map(|n| MINUTE * n),
            is_active: false,
            is_empty: false,
        }
    }

    fn active(end_offset: u64, bytes: u64, minutes: Option<u32>) -> Candidate {
        Candidate {
            is_active: true,
            ..closed(end_offset, bytes, minutes)
        }
    }

    fn keep(max_bytes: Option<u64>, minutes: Option<u32>) -> Retention {
        Retention {
            max_bytes,
            max_age: minutes.map(|n| MINUTE * n),
        }
    }

    fn purge(retention: Retention, segments: &[Candidate]) -> Option<(u64, bool)> {
        let expiry = retention.expiry(segments);
        expiry.map(|e| (e.purge_to, e.closes_active))
    }

    #[test]
    fn size_retention_keeps_at_least_max_bytes() {
        // Kafka's rule: delete a segment if at least that many bytes remain.
        let log = [
            closed(10, 100, None),
            closed(20, 100, None),
            active(25, 50, None),
        ];
        for (max_bytes, expected) in [
            (251, None),
            (151, None),
            (150, Some(10)),
            (51, Some(10)),
            (50, Some(20)),
            (0, Some(20)),
        ] {
            let expected = expected.map(|to| (to, false));
            assert_eq!(
                purge(keep(Some(max_bytes), None), &log),
                expected,
                "{max_bytes}"
            );
        }
        assert_eq!(purge(keep(None, None), &log), None);
        assert_eq!(
            purge(keep(Some(0), None), &[active(9, 1 << 40, None)]),
            None
        );
    }

    #[test]
    fn time_retention_expires_a_segment_by_its_newest_record() {
        let log = [
            closed(10, 1, Some(30)),
            closed(20, 1, Some(20)),
            active(25, 1, Some(10)),
        ];
        for (minutes, expected) in [
            (30, None),
            (29, Some((10, false))),
            (20, Some((10, false))),
            (19, Some((20, false))),
            (10, Some((20, false))),
            (9, Some((25, true))),
        ] {
            assert_eq!(
                purge(keep(None, Some(minutes)), &log),
                expected,
                "{minutes}"
            );
        }
        // An old segment after a younger one is kept.
        let log = [
            closed(10, 1, Some(5)),
            closed(20, 1, Some(90)),
            active(25, 1, Some(1)),
        ];
        assert_eq!(purge(keep(None, Some(30)), &log), None);
    }

    #[test]
    fn segment_of_unknown_age_expires_only_with_a_later_expired_one() {
        let log = [
            closed(10, 1, None),
            closed(20, 1, Some(90)),
            closed(30, 1, None),
            active(35, 1, Some(1)),
        ];
        assert_eq!(purge(keep(None, Some(30)), &log), Some((20, false)));
        assert_eq!(purge(keep(None, Some(30)), &log[2..]), None);
        // An empty active segment does not expire.
        let empty = Candidate {
            is_empty: true,
            ..active(20, 32, None)
        };
        let log = [closed(20, 1, Some(90)), empty];
        assert_eq!(purge(keep(None, Some(30)), &log), Some((20, false)));
        assert_eq!(purge(keep(None, Some(30)), &log[1..]), None);
    }

    proptest! {
        #[test]
        fn retention_deletes_only_segments_over_the_size_or_age_limit(
            sizes in vec((1..1000u64, proptest::option::of(0..100u32)), 1..10),
            max_bytes in proptest::option::of(0..5000u64),
            minutes in proptest::option::of(0..100u32),
        ) {
            let count = sizes.len();
            let log: Vec<_> = sizes.iter().enumerate().map(|(n, (bytes, age))| {
                let mut segment = closed(n as u64 + 1, *bytes, *age);
                segment.is_active = n + 1 == count;
                segment
            }).collect();
            let retention = keep(max_bytes, minutes);
            let Some(expiry) = retention.expiry(&log) else { return Ok(()) };
            let gone = usize::try_from(expiry.purge_to).unwrap();
            let (gone, left) = log.split_at(gone);
            let by_size = max_bytes.is_some_and(|max| {
                let last = gone.last().unwrap().bytes;
                let left: u64 = left.iter().map(|s| s.bytes).sum();
                left >= max && last > 0
            });
            let limit = minutes.map(|n| MINUTE * n);
            let last_is_old = gone.last().unwrap().age > limit && limit.is_some();
            prop_assert!(by_size && !gone.last().unwrap().is_active || last_is_old);
            prop_assert_eq!(expiry.closes_active, gone.iter().any(|s| s.is_active));
        }
    }

    fn times(max_timestamp_ms: i64, last_append_ms: u64) -> SegmentTimes {
        SegmentTimes {
            max_timestamp_ms,
            last_append_ms,
        }
    }

    #[test]
    fn age_is_that_of_the_newest_records_timestamp() {
        let opened_ms = 1_000_000;
        let moments = |since_append_ms: Option<u64>, now_ms| Moments {
            opened_ms,
            appended_before_ms: 0,
            since_opened: Duration::from_secs(50),
            since_append: since_append_ms.map(Duration::from_millis),
            now_ms,
        };
        let ms = |m: Moments, max, appended| {
            u64::try_from(m.age_of(times(max, appended)).as_millis()).unwrap()
        };
        // Appended 10 s ago, with a current, past, future or missing timestamp.
        let m = moments(Some(10_000), 1_050_000);
        assert_eq!(ms(m, 1_040_000, 1_040_000), 10_000);
        assert_eq!(ms(m, 540_000, 1_040_000), 510_000);
        assert_eq!(ms(m, 1_045_000, 1_040_000), 5_000);
        assert_eq!(ms(m, 9_000_000, 1_040_000), 0);
        assert_eq!(ms(m, -1, 1_040_000), 10_000);
        // Appended before a restart: uses the wall clock, which may lag.
        assert_eq!(ms(moments(None, 1_050_000), 540_000, 560_000), 510_000);
        assert_eq!(ms(moments(None, 1_050_000), -1, 560_000), 490_000);
        assert_eq!(ms(moments(None, 400_000), 540_000, 560_000), 0);
        // The wall clock lagged at the open, and is ahead now.
        assert_eq!(ms(moments(None, u64::MAX), 1_100_000, 1_100_000), 50_000);
        // The wall clock was set back during the append and then corrected: nothing is old.
        assert_eq!(ms(m, 400_000, 400_000), 10_000);
        // The wall clock was a year ahead during the append, but the producer's timestamp is correct.
        assert_eq!(ms(m, 1_040_000, 31_000_000_000), 10_000);
        // The log was opened in 1970, and the clock was corrected before the append.
        let set_since = Moments { opened_ms: 0, ..m };
        assert_eq!(ms(set_since, 1_040_000, 1_040_000), 10_000);
        assert_eq!(ms(set_since, 1_045_000, 1_040_000), 5_000);
        // The wall clock jumps after the append.
        assert_eq!(
            ms(moments(Some(10_000), u64::MAX), 1_040_000, 1_040_000),
            10_000
        );
        assert_eq!(ms(moments(Some(10_000), 0), 1_040_000, 1_040_000), 10_000);
    }
}
