//! Sums up the times in which a broker's process or disk stood still, and compares the brokers.
//!
//! Each broker keeps its own history, so the evidence outlasts its pauses and any controller.

use std::collections::VecDeque;
use std::time::Duration;

use prost::Message;

/// The resolution of the measurements.
pub(crate) const PAUSE_TICK: Duration = Duration::from_millis(50);
const WINDOW: Duration = Duration::from_mins(1);
/// Shorter pauses never count against a broker, but they excuse those of the others.
const LONG_US: u64 = 100_000;
const MIN_COUNT: u32 = 4;
const MIN_REPEATED_US: u64 = 1_000_000;
/// Pauses that are closer together may be one incident.
const MIN_SPAN_US: u64 = 8_000_000;
const OUTLIER_FACTOR: u64 = 4;

/// One kind of pause in the last minute.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Pauses {
    /// The number of long pauses.
    #[prost(uint32, tag = "1")]
    pub(crate) count: u32,
    /// Their sum without the longest, so that no single pause decides anything.
    #[prost(uint64, tag = "2")]
    repeated_us: u64,
    #[prost(uint64, tag = "3")]
    longest_us: u64,
    /// The sum of the short pauses.
    #[prost(uint64, tag = "4")]
    short_us: u64,
    /// The time from the first long pause to the last.
    #[prost(uint64, tag = "5")]
    span_us: u64,
    /// The time since the last.
    #[prost(uint32, tag = "6")]
    pub(super) quiet_seconds: u32,
}

impl Pauses {
    pub(super) fn typical_us(&self) -> u64 {
        self.repeated_us / u64::from(self.count.max(2) - 1)
    }

    pub(super) fn are_repeated(&self) -> bool {
        self.count >= MIN_COUNT
            && self.repeated_us >= MIN_REPEATED_US
            && self.span_us >= MIN_SPAN_US
    }

    /// Whether they take a tenth of the time.
    pub(super) fn are_severe(&self) -> bool {
        self.repeated_us >= self.span_us / 10
    }

    pub(super) fn far_exceed(&self, other: &Self) -> bool {
        let other_us = other
            .longest_us
            .min(self.typical_us())
            .saturating_add(other.repeated_us)
            .saturating_add(other.short_us);
        self.repeated_us / OUTLIER_FACTOR > other_us
    }
}

/// The age and the length of each recent pause, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct PauseLog(VecDeque<(Duration, Duration)>);

impl PauseLog {
    /// Records a pause that has just ended.
    pub(crate) fn record(&mut self, length: Duration) {
        if length >= PAUSE_TICK {
            self.0.push_back((Duration::ZERO, length));
        }
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        self.0.retain_mut(|(age, _)| {
            *age += time;
            *age <= WINDOW
        });
    }

    pub(crate) fn summary(&self) -> Pauses {
        let micros = |time: Duration| u64::try_from(time.min(WINDOW).as_micros()).unwrap_or(0);
        let (mut sum, mut oldest) = (Pauses::default(), None);
        for &(age, length) in &self.0 {
            let length_us = micros(length);
            if length_us < LONG_US {
                sum.short_us += length_us;
                continue;
            }
            sum.count += 1;
            sum.repeated_us += length_us.min(sum.longest_us);
            sum.longest_us = length_us.max(sum.longest_us);
            sum.span_us = micros(oldest.get_or_insert(age).saturating_sub(age));
            sum.quiet_seconds = age.as_secs().try_into().unwrap_or(u32::MAX);
        }
        sum
    }
}

/// Measures how long operations wait while none completes.
#[derive(Debug, Default)]
pub(crate) struct Standstill {
    /// The completed operations at the last tick, if any other was pending then.
    waiting_at: Option<u64>,
    pub(crate) length: Duration,
}

impl Standstill {
    /// Returns the length of a standstill that has ended, or else zero.
    pub(crate) fn tick(&mut self, elapsed: Duration, is_pending: bool, completed: u64) -> Duration {
        let before = std::mem::replace(&mut self.waiting_at, is_pending.then_some(completed));
        if !is_pending || before != self.waiting_at {
            return std::mem::take(&mut self.length);
        }
        // A late tick shows a busy or frozen process, and says nothing of the disk.
        if elapsed < PAUSE_TICK * 3 / 2 {
            self.length += PAUSE_TICK;
        }
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_that_moves_is_no_pause() {
        let measure = |elapsed, per_tick: u64| {
            let mut disk = Standstill::default();
            let ticks = (0..12).map(|n| disk.tick(elapsed, n < 11, n * per_tick));
            ticks.sum::<Duration>()
        };
        assert_eq!(measure(PAUSE_TICK, 0), PAUSE_TICK * 10);
        assert_eq!(measure(PAUSE_TICK, 1), Duration::ZERO);
        assert_eq!(measure(PAUSE_TICK * 4, 0), Duration::ZERO);
    }
}
