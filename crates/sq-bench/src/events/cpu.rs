//! Whether a result measures the machine's cores and not the disks, and how far to slow the disks if so.

use std::num::NonZeroU32;

/// From this share of all cores on, threads queue for them.
const SHORT_BUSY_SHARE: f64 = 0.85;
/// Late wake-ups reveal bursts that the mean hides, and a host that withholds the cores.
const SHORT_WAKE_UP_MS: f64 = 10.0;
/// What a slowdown aims for.
const TARGET_BUSY_SHARE: f64 = 0.75;
/// On a slower disk the steady load alone would use most of the default IOPS.
const LARGEST_SLOWDOWN: u32 = 8;

/// The whole machine during a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cpu {
    pub(super) busy_share: f64,
    /// How late a sleeping thread woke, at p95.
    pub(super) wake_up_ms: f64,
}

impl Cpu {
    pub(super) fn is_short(self) -> bool {
        self.busy_share >= SHORT_BUSY_SHARE || self.wake_up_ms >= SHORT_WAKE_UP_MS
    }
}

/// The slowdown for the next attempt. `None` if there was enough CPU, or if slower disks would not free it.
pub(super) fn next_slowdown(current: NonZeroU32, rest: Cpu, event: Cpu) -> Option<NonZeroU32> {
    if !event.is_short() || rest.is_short() || current.get() >= LARGEST_SLOWDOWN {
        return None;
    }
    // Only the event's own CPU time falls with the disks' speed.
    let expected = |step| rest.busy_share + (event.busy_share - rest.busy_share) / f64::from(step);
    let enough = [2, 4]
        .into_iter()
        .find(|step| expected(*step) <= TARGET_BUSY_SHARE);
    let next = current.get() * enough.unwrap_or(LARGEST_SLOWDOWN);
    NonZeroU32::new(next.min(LARGEST_SLOWDOWN))
}

#[cfg(test)]
mod tests {
    use super::{Cpu, NonZeroU32, next_slowdown};

    fn cpu(busy_share: f64, wake_up_ms: f64) -> Cpu {
        Cpu {
            busy_share,
            wake_up_ms,
        }
    }

    fn next(current: u32, rest_share: f64, event: Cpu) -> Option<u32> {
        next_slowdown(current.try_into().unwrap(), cpu(rest_share, 0.1), event).map(NonZeroU32::get)
    }

    #[test]
    fn busy_cores_or_late_wake_ups_are_short_of_cpu() {
        assert!(!cpu(0.8, 3.0).is_short());
        assert!(cpu(0.9, 3.0).is_short());
        assert!(cpu(0.4, 25.0).is_short());
    }

    #[test]
    fn the_slowdown_grows_with_the_load_at_rest() {
        assert_eq!(next(1, 0.3, cpu(1.0, 1.0)), Some(2));
        assert_eq!(next(1, 0.6, cpu(1.0, 1.0)), Some(4));
        assert_eq!(next(1, 0.8, cpu(1.0, 1.0)), Some(8));
        assert_eq!(next(2, 0.3, cpu(0.5, 20.0)), Some(4));
        assert_eq!(next(4, 0.6, cpu(1.0, 1.0)), Some(8));
    }

    #[test]
    fn the_slowdown_ends_when_it_is_needless_or_useless() {
        assert_eq!(next(1, 0.3, cpu(0.7, 1.0)), None);
        assert_eq!(next(1, 0.9, cpu(1.0, 1.0)), None);
        assert_eq!(next(8, 0.3, cpu(1.0, 1.0)), None);
    }
}
