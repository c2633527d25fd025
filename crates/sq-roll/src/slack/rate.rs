//! Write rate estimation.

use std::time::Duration;

use super::as_f64;

/// Exponential decay time constants. The short one reacts to bursts; the long one is accurate for infrequent frames.
const SHORT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(1);
/// A peak rate is kept for this many segments, decaying with each.
const SEGMENTS: usize = 8;
const FADING: f64 = 0.8;

/// The recent peak write rate. Bursts recur, and an average would underestimate each of them.
#[derive(Clone, Debug)]
pub(super) struct WriteRate {
    short: Memory,
    long: Memory,
}

impl Default for WriteRate {
    fn default() -> Self {
        Self {
            short: Memory::new(SHORT),
            long: Memory::new(LONG),
        }
    }
}

impl WriteRate {
    pub(super) fn appended(&mut self, now: Duration, bytes: u64) {
        self.short.appended(now, bytes);
        self.long.appended(now, bytes);
    }

    pub(super) fn segment_ended(&mut self) {
        self.short.segment_ended();
        self.long.segment_ended();
    }

    /// The rate to plan for over the next `horizon`, in bytes per second. A current burst counts in full; a past one is
    /// averaged over a similar period.
    pub(super) fn estimate(&self, horizon: Duration) -> f64 {
        if horizon < LONG {
            self.short.peak()
        } else {
            self.long.peak().max(self.short.rate)
        }
    }
}

/// An exponentially decayed rate with one time constant.
#[derive(Clone, Debug)]
struct Memory {
    length: f64,
    /// Decayed byte count as of `at`.
    recent: f64,
    at: Duration,
    /// The rate before the last append, which alone says nothing about the pace.
    rate: f64,
    /// The peak rates of this segment and earlier ones.
    peaks: [f64; SEGMENTS],
}

impl Memory {
    fn new(length: Duration) -> Self {
        Self {
            length: length.as_secs_f64(),
            recent: 0.0,
            at: Duration::ZERO,
            rate: 0.0,
            peaks: [0.0; SEGMENTS],
        }
    }

    fn appended(&mut self, now: Duration, bytes: u64) {
        let passed = now.saturating_sub(self.at).as_secs_f64();
        self.at = self.at.max(now);
        self.recent *= (-passed / self.length).exp();
        self.rate = self.recent / self.length;
        self.recent += as_f64(bytes);
        if let Some(peak) = self.peaks.first_mut() {
            *peak = peak.max(self.rate);
        }
    }

    fn segment_ended(&mut self) {
        self.peaks.rotate_right(1);
        if let Some(peak) = self.peaks.first_mut() {
            *peak = self.rate;
        }
    }

    fn peak(&self) -> f64 {
        let mut weight = 1.0;
        self.peaks.iter().fold(0.0, |highest: f64, peak| {
            let faded = peak * weight;
            weight *= FADING;
            highest.max(faded)
        })
    }
}
