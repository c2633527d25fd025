//! Decides when a broker that was nearly full may gain leaderships again.
//!
//! Such a broker sheds its load, so it soon has some room. Only room that lasts while it takes new
//! segments again shows that the cause is gone.

use std::time::Duration;

use super::usage::Usage;

/// How long the disk must have room, or else be a quarter free.
const WAIT: Duration = Duration::from_mins(5);
const AMPLE_WAIT: Duration = Duration::from_secs(30);
const MAX_DOUBLINGS: u32 = 8;
/// The time without a wait after which earlier ones are forgotten.
const FORGET_AFTER: Duration = Duration::from_hours(24);

#[derive(Debug, Default)]
pub(crate) struct RoomWait {
    is_waiting: bool,
    doublings: u32,
    ended_at: Option<Duration>,
    lacked_room_at: Duration,
    lacked_ample_room_at: Duration,
}

impl RoomWait {
    /// Takes in a measurement, and returns the seconds left if the free space stays as it is.
    pub(crate) fn update(&mut self, now: Duration, usage: &Usage, is_full: bool) -> u32 {
        let is_short = is_full || usage.is_nearly_full;
        if is_short && !self.is_waiting {
            let is_relapse = self.ended_at.is_some_and(|at| now < at + FORGET_AFTER);
            self.doublings = if is_relapse {
                MAX_DOUBLINGS.min(self.doublings + 1)
            } else {
                0
            };
            self.is_waiting = true;
        }
        if !self.is_waiting {
            return 0;
        }
        if is_short || !usage.has_room() {
            self.lacked_room_at = now;
        }
        let factor = 1 << self.doublings;
        let mut end = self.lacked_room_at + WAIT * factor;
        if is_short || usage.free_bytes < usage.total_bytes / 4 {
            self.lacked_ample_room_at = now;
        } else {
            end = end.min(self.lacked_ample_room_at + AMPLE_WAIT * factor);
        }
        let left = end.saturating_sub(now).as_secs();
        if left == 0 {
            (self.is_waiting, self.ended_at) = (false, Some(now));
        }
        left.try_into().unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Disk {
        wait: RoomWait,
        usage: Usage,
        now: Duration,
    }

    impl Disk {
        fn second(&mut self, free_percent: u64) -> u32 {
            self.now += Duration::from_secs(1);
            self.usage.set_space(100, free_percent);
            self.wait.update(self.now, &self.usage, false)
        }

        /// Fills the disk, frees it, and returns the seconds until the wait ends.
        fn episode(&mut self, free_percent: u64) -> Option<u32> {
            self.second(5);
            (1..10_000).find(|_| self.second(free_percent) == 0)
        }
    }

    #[test]
    fn more_room_ends_the_wait_sooner() {
        let waits = [14, 15, 24, 25].map(|free| Disk::default().episode(free));
        assert_eq!(waits, [None, Some(300), Some(300), Some(30)]);
        assert_eq!(Disk::default().second(11), 0);
    }

    #[test]
    fn relapses_within_a_day_double_the_wait() {
        let mut disk = Disk::default();
        let waits = [(); 10].map(|()| disk.episode(50).unwrap());
        assert_eq!(waits, [30, 60, 120, 240, 480, 960, 1920, 3840, 7680, 7680]);
        disk.now += FORGET_AFTER;
        assert_eq!(disk.episode(50), Some(30));
    }

    #[test]
    fn a_full_volume_of_unknown_size_waits_too() {
        let (mut wait, usage) = (RoomWait::default(), Usage::default());
        let left = [0, 1, 30].map(|at| wait.update(Duration::from_secs(at), &usage, at == 0));
        assert_eq!(left, [300, 29, 0]);
    }
}
