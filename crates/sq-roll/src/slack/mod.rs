//! Sizing of the slack between the soft mark and the cap.

mod latency;
mod rate;
mod settings;

use std::time::Duration;

pub use latency::Latencies;
use rate::WriteRate;
pub use settings::{InvalidSoftMark, SlackSettings, SoftMark};

use crate::{Limits, Roll, SegmentId};

/// Computes the soft marks and caps of one partition's segments.
///
/// The slack must cover one preparation at the segment's write rate. This type measures the rate. [`Latencies`], which
/// a node's partitions can share, measures preparation time.
///
/// Partitions that fill together would roll together, so each cap is lowered by a jitter derived from the seed and the
/// segment id. The hard limit is unchanged.
#[derive(Clone, Debug)]
pub struct Slack {
    settings: SlackSettings,
    configured: Limits,
    seed: u64,
    /// Between 0 and 1: how much of the jitter this segment gets.
    draw: f64,
    rate: WriteRate,
    largest_frame: u64,
}

impl Slack {
    /// Starts at a new segment. The soft marks in `configured` are ignored.
    pub fn new(settings: SlackSettings, configured: Limits, seed: u64, segment: SegmentId) -> Self {
        let draw = share(seed, segment);
        Self {
            settings,
            configured,
            seed,
            draw,
            rate: WriteRate::default(),
            largest_frame: 0,
        }
    }

    /// Records a write.
    pub fn appended(&mut self, now: Duration, bytes: u64) {
        self.rate.appended(now, bytes);
        self.largest_frame = self.largest_frame.max(bytes);
    }

    /// Records several writes.
    pub(crate) fn passed(&mut self, now: Duration, bytes: u64) {
        self.rate.appended(now, bytes);
    }

    /// Records a switch to segment `to`.
    pub fn switched(&mut self, to: SegmentId) {
        self.rate.segment_ended();
        self.draw = share(self.seed, to);
        self.largest_frame /= 2;
    }

    /// Replaces the configured hard caps, starting with the active segment.
    pub fn set_configured(&mut self, configured: Limits) {
        self.configured = configured;
    }

    /// The active segment's limits from current measurements. Only the soft marks vary.
    pub fn limits(&self, latencies: &Latencies) -> Limits {
        let configured = self.configured;
        let keep = 1.0 - self.settings.jitter() * self.draw;
        let cap_bytes = scale(configured.cap_bytes, keep);
        let cap_age = scale_time(configured.cap_age, keep);
        Limits {
            soft_bytes: cap_bytes.saturating_sub(self.slack_bytes(cap_bytes, latencies)),
            cap_bytes,
            overrun_bytes: configured.hard_bytes().saturating_sub(cap_bytes),
            soft_age: cap_age.saturating_sub(self.slack_age(cap_age, latencies)),
            cap_age,
            idle_after: configured.idle_after,
        }
    }

    fn slack_bytes(&self, cap: u64, latencies: &Latencies) -> u64 {
        let needed = |time| self.bytes_within(time) / as_f64(cap).max(1.0);
        scale(cap, self.share(latencies, needed))
    }

    /// The bytes to expect within `time`. The largest frame may follow the append that passes the mark.
    fn bytes_within(&self, time: Duration) -> f64 {
        time.as_secs_f64() * self.rate.estimate(time) + as_f64(self.largest_frame)
    }

    /// Whether the active segment may reach its cap within `time`, scaled by the safety factor.
    pub(crate) fn reaches_cap_within(&self, time: Duration, roll: &Roll) -> bool {
        let (time, limits) = (time.mul_f64(self.settings.safety()), roll.limits());
        as_f64(roll.active_bytes()) + self.bytes_within(time) >= as_f64(limits.cap_bytes)
            || roll.active_age(Duration::ZERO).saturating_add(time) >= limits.cap_age
    }

    fn slack_age(&self, cap: Duration, latencies: &Latencies) -> Duration {
        if cap == Duration::MAX {
            return Duration::ZERO;
        }
        let share = |time: Duration| time.as_secs_f64() / cap.as_secs_f64().max(1e-9);
        scale_time(cap, self.share(latencies, share))
    }

    /// The slack as a fraction of the cap. `needed` gives the fraction consumed in a given time.
    fn share(&self, latencies: &Latencies, needed: impl Fn(Duration) -> f64) -> f64 {
        let fallback = 1.0 - SoftMark::FALLBACK;
        if let SoftMark::Fraction(fraction) = self.settings.soft_mark {
            return (1.0 - fraction).clamp(0.0, 1.0);
        }
        let Some(latency) = latencies.expected(self.settings.percentile) else {
            return fallback;
        };
        let band = self.settings.band();
        let time = latency.mul_f64(self.settings.safety());
        let share = needed(time).clamp(*band.start(), *band.end());
        // A few samples may raise the slack but not lower it.
        if latencies.are_enough() {
            share
        } else {
            share.max(fallback)
        }
    }

    /// Estimates when the segment reaches its cap. Queued preparations are ordered by this time.
    pub fn due(&self, now: Duration, limits: &Limits, bytes: u64, age: Duration) -> Duration {
        let left = as_f64(limits.cap_bytes.saturating_sub(bytes));
        let rate = self.write_rate();
        let full = if rate > 0.0 { left / rate } else { f64::MAX };
        let full = Duration::try_from_secs_f64(full).unwrap_or(Duration::MAX);
        now.saturating_add(full.min(limits.cap_age.saturating_sub(age)))
    }

    /// The write rate to plan for over the next second, in bytes per second.
    pub fn write_rate(&self) -> f64 {
        self.rate.estimate(Duration::from_secs(1))
    }
}

/// Hashes the seed and segment to a number between 0 and 1, with the output function of `SplitMix64` (Steele, Lea,
/// Flood, "Fast splittable pseudorandom number generators", 2014).
fn share(seed: u64, segment: SegmentId) -> f64 {
    let mut mixed = (seed ^ segment.0).wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    as_f64((mixed ^ (mixed >> 31)) >> 11) / as_f64(1 << 53)
}

#[expect(
    clippy::cast_precision_loss,
    reason = "marks need no more than 53 bits"
)]
fn as_f64(value: u64) -> f64 {
    value as f64
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share is between 0 and 1, and the cast saturates"
)]
fn scale(value: u64, share: f64) -> u64 {
    if share >= 1.0 {
        value
    } else {
        (as_f64(value) * share) as u64
    }
}

fn scale_time(time: Duration, share: f64) -> Duration {
    // `MAX` means no limit. A share of 1 skips the float conversion, which could overflow.
    if time == Duration::MAX || share >= 1.0 {
        time
    } else {
        time.mul_f64(share.max(0.0))
    }
}
