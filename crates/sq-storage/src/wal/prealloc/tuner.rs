//! Measures whether zero-filling speeds up large writes.
//!
//! Zero-filling saves metadata updates but doubles the bytes written. The tuner times appends with and
//! without it, then keeps the faster mode for a long period.

use std::time::Duration;

/// How much is written in each way to compare them, in bytes.
const TRIED_FOR: u64 = 16 << 20;

/// How much is then written before the other way is tried again, in bytes.
const KEPT_FOR: u64 = 256 << 20;

const MIB: u64 = 1 << 20;

/// Compares the two ways, and says which one it is at present.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ZeroFillTuner {
    has_zeros: bool,
    /// What was written in this way so far, in bytes, of so many.
    written: u64,
    of: u64,
    took: Duration,
    /// What the other way took, if it is compared with that: nanoseconds for each MiB.
    other: Option<u128>,
}

impl ZeroFillTuner {
    /// Whether there should be zeros in front of the writes.
    pub(crate) fn has_zeros(&self) -> bool {
        self.has_zeros
    }

    /// A write of `len` bytes took so long, with its sync and what it had to wait for.
    pub(crate) fn note(&mut self, len: u64, took: Duration, found_zeros: bool) {
        let is_of_other = found_zeros != self.has_zeros;
        // What the other way has left comes first, and a prepared segment begins with zeros in any case.
        if is_of_other && (found_zeros || self.written == 0) {
            return;
        }
        self.written += len;
        self.took += took;
        if self.written < self.of {
            return;
        }
        let cost = self.took.as_nanos() * u128::from(MIB) / u128::from(self.written.max(1));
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
                Self {
                    // What is as good without zeros is better for the disk.
                    has_zeros: with * 20 < without * 19,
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
            took: Duration::ZERO,
            other: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes so many MiB, which take these microseconds each with zeros and without: how many had zeros.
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
    fn each_way_is_tried_and_the_better_one_kept_until_the_other_one_is() {
        for (with, without, zeroed) in [(500, 1_000, 16 + 256), (1_000, 500, 16), (990, 1_000, 16)]
        {
            let mut trial = ZeroFillTuner::default();
            assert_eq!(write(&mut trial, 32, with, without), 16);
            assert_eq!(write(&mut trial, 256, with, without), zeroed - 16);
            // Then the other one has its turn, and may be the better one by now.
            let other = write(&mut trial, 16, without, with);
            assert_eq!(other, if zeroed > 16 { 0 } else { 16 });
        }
    }

    #[test]
    fn what_the_other_way_left_is_not_counted() {
        let mut trial = ZeroFillTuner::default();
        write(&mut trial, 16, 1_000, 1);
        assert!(!trial.has_zeros());
        // The head runs through the zeros that are still there, quickly.
        // So it does where a segment begins that was prepared.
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
