//! Measures whether zero-filling speeds up large writes, over all logs on a disk.
//!
//! Zero-filling saves metadata updates but doubles the bytes written. The tuner times appends with and
//! without it, then keeps the faster mode for a long period. A change of the load or of the disk's speed
//! can distort a comparison, so a period with zeros ends early if it turns out slower.

use std::time::Duration;

/// The bytes written in each mode for a comparison.
const TRIED_FOR: u64 = 16 << 20;

/// The bytes written in the faster mode before the other is tried again.
const KEPT_FOR: u64 = 256 << 20;

/// How far the zeros of a trial may exceed its writes. Otherwise each log would fill a whole lead.
const TRIAL_LEAD: u64 = 4 << 20;

const MIB: u64 = 1 << 20;

/// Compares writes with and without zero-filling, and selects the current mode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ZeroFillTuner {
    has_zeros: bool,
    /// The bytes written in this period, which ends at `of`.
    written: u64,
    of: u64,
    /// The bytes zero-filled in this period.
    zeroed: u64,
    took: Duration,
    /// The other mode's cost in nanoseconds per MiB, during a comparison.
    other: Option<u128>,
    /// The cost without zeros, while they are kept.
    to_beat: Option<u128>,
}

impl ZeroFillTuner {
    /// Whether to zero-fill.
    pub(crate) fn has_zeros(&self) -> bool {
        // Leads grow only once zeros have won.
        let growth = self.to_beat.map_or(0, |_| self.written / 4);
        self.has_zeros && self.zeroed < self.written + growth + TRIAL_LEAD
    }

    /// Records that a chunk of `len` bytes is being zero-filled.
    pub(crate) fn note_fill(&mut self, len: u64) {
        self.zeroed += len;
    }

    /// Records the duration of a write of `len` bytes, including its sync and waits.
    pub(crate) fn note(&mut self, len: u64, took: Duration, found_zeros: bool) {
        let is_of_other = found_zeros != self.has_zeros;
        // Skip writes that still reflect the other mode. Any write pays for a fill that has begun.
        if is_of_other && (found_zeros || self.written + self.zeroed == 0) {
            return;
        }
        self.written += len;
        self.took += took;
        if self.written < TRIED_FOR {
            return;
        }
        let cost = self.took.as_nanos() * u128::from(MIB) / u128::from(self.written.max(1));
        if self.written < self.of && self.to_beat.is_none_or(|without| cost < without) {
            return;
        }
        *self = match self.other {
            None => Self {
                has_zeros: !self.has_zeros,
                other: Some(cost),
                ..Self::default()
            },
            Some(other) => {
                let (with, without) = if self.has_zeros {
                    (cost, other)
                } else {
                    (other, cost)
                };
                // On a near tie, prefer the mode that writes less.
                let has_zeros = with * 20 < without * 19;
                Self {
                    has_zeros,
                    to_beat: has_zeros.then_some(without),
                    of: KEPT_FOR,
                    ..Self::default()
                }
            }
        };
    }
}

impl Default for ZeroFillTuner {
    fn default() -> Self {
        Self {
            has_zeros: true,
            written: 0,
            of: TRIED_FOR,
            zeroed: 0,
            took: Duration::ZERO,
            other: None,
            to_beat: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `count` MiB, each taking `with` or `without` microseconds. Returns how many were zero-filled.
    fn write(trial: &mut ZeroFillTuner, count: u32, with: u64, without: u64) -> u32 {
        let mut zeroed = 0;
        for _ in 0..count {
            let has_zeros = trial.has_zeros();
            let took = Duration::from_micros(if has_zeros { with } else { without });
            trial.note(MIB, took, has_zeros);
            zeroed += u32::from(has_zeros);
        }
        zeroed
    }

    #[test]
    fn tuner_keeps_the_faster_mode_and_retries_the_other() {
        for (with, without, zeroed) in [(500, 1_000, 16 + 256), (1_000, 500, 16), (990, 1_000, 16)]
        {
            let mut trial = ZeroFillTuner::default();
            assert_eq!(write(&mut trial, 32, with, without), 16);
            assert_eq!(write(&mut trial, 256, with, without), zeroed - 16);
            // The other mode is then retried, and may have become faster.
            let other = write(&mut trial, 16, without, with);
            assert_eq!(other, if zeroed > 16 { 0 } else { 16 });
        }
    }

    #[test]
    fn tuner_drops_zeros_that_won_only_because_the_disk_slowed_down() {
        let mut trial = ZeroFillTuner::default();
        assert_eq!(write(&mut trial, 16, 200, 100), 16);
        assert_eq!(write(&mut trial, 300, 16_000, 8_000), 16);
    }

    #[test]
    fn tuner_ignores_writes_to_leftover_zeros() {
        let mut trial = ZeroFillTuner::default();
        write(&mut trial, 16, 1_000, 1);
        assert!(!trial.has_zeros());
        // Writes are fast while they use up leftover zeros, as at the start of a prepared segment.
        for _ in 0..4 {
            for _ in 0..4 {
                trial.note(MIB, Duration::from_micros(1), true);
            }
            for _ in 0..4 {
                trial.note(MIB, Duration::from_micros(1_200), false);
            }
        }
        assert!(trial.has_zeros(), "without them it took longer");
    }
}
