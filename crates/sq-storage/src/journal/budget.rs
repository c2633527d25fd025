//! Decides when a checkpoint is due, and how many bytes the journal may take meanwhile.
//!
//! A checkpoint frees nothing until it ends. So appends fill only five eighths of the journal freely,
//! and a checkpoint grants the rest in proportion to its progress.
//!
//! A replay reads the journal and writes it out, which takes about as long as a checkpoint of the same size beside a full
//! load. So the speed of a checkpoint that appends have waited for limits the capacity. Any other takes its time, and says
//! nothing about the disk.
//!
//! Invariant: a checkpoint grants less than it frees, so the next one has room to grant too.

use std::time::Duration;

use sq_sim::Instant;

/// A larger capacity per file would save no disk operations, and would make releases and replays longer.
const MAX_BYTES_PER_FILE: u64 = 1 << 20;
/// With less, a checkpoint would spend much of a slow disk on each file's sync.
const MIN_BYTES_PER_FILE: u64 = 160 << 10;
/// Between those two, the capacity is what a checkpoint frees in this time.
const REPLAY_TIME: Duration = Duration::from_secs(3);
/// The capacity for few files, unless the maximum is lower.
const MIN_CAPACITY_BYTES: u64 = 128 << 20;
/// Each grant causes a commit, so room is collected up to this size, or for [`GRANT_INTERVAL`].
const GRANT_BYTES: u64 = 512 << 10;
const GRANT_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct Budget {
    max_bytes: u64,
    /// Some log has cached its writes, which take half of the journal's memory. Checkpoints reach that size in steps.
    pub(super) is_shared: bool,
    /// The number of files that have a lease.
    pub(super) files: u64,
    pub(super) used_bytes: u64,
    /// What the disk checkpoints in [`REPLAY_TIME`], if it is known to be the bottleneck.
    replayable_bytes: u64,
    checkpoint: Option<Progress>,
}

#[derive(Debug)]
struct Progress {
    /// The limit on used bytes.
    limit: u64,
    /// The room and the work that remained at the last grant.
    room_left: u64,
    work_left: u64,
    /// The work done since then.
    work_done: u64,
    granted_at: Instant,
    /// Whether the room has run out.
    was_full: bool,
}

impl Budget {
    pub(super) fn new(max_bytes: u64) -> Self {
        Self {
            max_bytes,
            replayable_bytes: u64::MAX,
            ..Self::default()
        }
    }

    /// A budget for entries that a replay reads from the disk, whose speed is still unknown.
    pub(super) fn on_disk(max_bytes: u64) -> Self {
        Self {
            replayable_bytes: 0,
            ..Self::new(max_bytes)
        }
    }

    fn capacity(&self) -> u64 {
        let [least, most] =
            [MIN_BYTES_PER_FILE, MAX_BYTES_PER_FILE].map(|bytes| self.files * bytes);
        self.replayable_bytes
            .clamp(least, most)
            .max(MIN_CAPACITY_BYTES)
            .min(self.max_bytes >> u8::from(self.is_shared))
    }

    /// Always above the size at which a checkpoint is due.
    fn free_limit(&self) -> u64 {
        self.capacity() / 2 + self.capacity() / 8 + 1
    }

    /// The bytes that may be committed now. The last entry may exceed them.
    pub(super) fn room(&self) -> u64 {
        self.limit().saturating_sub(self.used_bytes)
    }

    /// Whether there is room for an entry that may pass the limit by `extra_bytes`.
    pub(super) fn has_room(&self, extra_bytes: u64) -> bool {
        self.used_bytes < self.limit() + extra_bytes
    }

    fn limit(&self) -> u64 {
        let granted = self.checkpoint.as_ref().map_or(0, |c| c.limit);
        granted.max(self.free_limit())
    }

    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.used_bytes > self.capacity() / 2
    }

    /// Whether appends are gaining on the checkpoint.
    pub(super) fn is_short(&self) -> bool {
        self.room() <= self.capacity() / 16
    }

    /// Starts a checkpoint that frees `bytes` after `work`, in any unit.
    pub(super) fn begin_checkpoint(&mut self, bytes: u64, work: u64, now: Instant) {
        let limit = self.free_limit().max(self.used_bytes);
        self.checkpoint = Some(Progress {
            limit,
            room_left: (bytes / 4 * 3).min(self.max_bytes.saturating_sub(limit)),
            work_left: work,
            work_done: 0,
            granted_at: now,
            was_full: false,
        });
    }

    /// Records work of the checkpoint. Returns whether it granted room.
    pub(super) fn advance(&mut self, work: u64, now: Instant) -> bool {
        let is_full = self.room() == 0;
        let Some(progress) = self.checkpoint.as_mut().filter(|c| c.work_left > 0) else {
            return false;
        };
        progress.was_full |= is_full;
        progress.work_done = (progress.work_done + work).min(progress.work_left);
        let earned = u128::from(progress.room_left) * u128::from(progress.work_done)
            / u128::from(progress.work_left);
        let earned = u64::try_from(earned).unwrap_or(progress.room_left);
        let is_due = earned >= GRANT_BYTES.min(progress.room_left)
            || now >= progress.granted_at + GRANT_INTERVAL;
        if is_due {
            progress.limit += earned;
            progress.room_left -= earned;
            progress.work_left -= std::mem::take(&mut progress.work_done);
            progress.granted_at = now;
        }
        is_due
    }

    pub(super) fn end_checkpoint(&mut self, freed_bytes: u64) {
        self.used_bytes -= freed_bytes;
        self.checkpoint = None;
    }

    /// Limits the capacity by the speed of the running checkpoint, which is about to free `bytes`.
    pub(super) fn note_speed(&mut self, bytes: u64, took: Duration) {
        let was_full = self.checkpoint.as_ref().is_some_and(|c| c.was_full);
        let bytes = u128::from(bytes) * REPLAY_TIME.as_millis() / took.as_millis().max(1);
        self.replayable_bytes = u64::try_from(bytes)
            .ok()
            .filter(|_| was_full)
            .unwrap_or(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    #[test]
    fn a_full_journal_gives_half_to_cached_writes_without_a_pause() {
        let (mut budget, now) = (Budget::new(512 << 20), VirtualClock::new().now());
        budget.files = 1_000;
        budget.used_bytes = budget.room();
        budget.is_shared = true;
        let mut peak = 0;
        for _ in 0..20 {
            let bytes = budget.used_bytes;
            budget.begin_checkpoint(bytes, 1, now);
            assert!(budget.advance(1, now) && budget.room() > 0);
            budget.used_bytes += budget.room();
            peak = budget.used_bytes;
            budget.end_checkpoint(bytes);
        }
        assert_eq!(peak >> 20, 256);
    }

    #[test]
    fn every_step_of_every_checkpoint_grants_room_within_the_maximum() {
        let (mut rng, mut now) = (StdRng::seed_from_u64(1), VirtualClock::new().now());
        for max_bytes in [1 << 20, 128 << 20, 1 << 30, 1 << 40] {
            let mut budget = Budget::new(max_bytes);
            for _ in 0..200 {
                budget.files = 1 << rng.random_range(0..14);
                // A checkpoint by time may cover little.
                budget.used_bytes += budget.room() / rng.random_range(1..50);
                let bytes = budget.used_bytes;
                budget.begin_checkpoint(bytes, 20, now);
                for _ in 0..20 {
                    budget.used_bytes += budget.room();
                    assert!(budget.is_short() && budget.is_checkpoint_due());
                    now += GRANT_INTERVAL;
                    assert!(budget.advance(1, now) && budget.room() >= bytes / 40);
                }
                budget.used_bytes += budget.room();
                assert!(budget.used_bytes <= max_bytes);
                budget.end_checkpoint(bytes);
            }
        }
    }

    /// The most that a saturated journal holds, in MiB, once it has settled to the speed of its checkpoints.
    fn peak_mib(files: u64, mib_per_second: u32) -> u64 {
        let (mut budget, now) = (Budget::on_disk(512 << 20), VirtualClock::new().now());
        let mut peak = 0;
        budget.files = files;
        for _ in 0..20 {
            budget.used_bytes += budget.room();
            let bytes = budget.used_bytes;
            budget.begin_checkpoint(bytes, 1, now);
            assert!(budget.advance(1, now));
            budget.used_bytes += budget.room();
            peak = budget.used_bytes;
            budget.note_speed(bytes, Duration::from_secs(bytes >> 20) / mib_per_second);
            budget.end_checkpoint(bytes);
        }
        peak >> 20
    }

    #[test]
    fn a_slow_disk_keeps_its_journal_short_unless_it_has_many_files() {
        assert_eq!(peak_mib(1_000, 500), 512);
        assert_eq!(peak_mib(1_000, 60), 197);
        assert_eq!(peak_mib(1_000, 10), 170);
        assert_eq!(peak_mib(4_000, 10), 512);
    }

    #[test]
    fn a_slow_checkpoint_that_holds_up_no_append_limits_nothing() {
        let (mut budget, now) = (Budget::on_disk(512 << 20), VirtualClock::new().now());
        (budget.files, budget.used_bytes) = (1_000, 80 << 20);
        assert!(budget.is_checkpoint_due());
        budget.begin_checkpoint(80 << 20, 1, now);
        budget.advance(1, now);
        budget.note_speed(80 << 20, Duration::from_secs(10));
        budget.end_checkpoint(80 << 20);
        assert_eq!(budget.capacity(), 512 << 20);
    }

    #[test]
    fn quick_small_steps_share_a_grant() {
        let (mut budget, now) = (Budget::new(128 << 20), VirtualClock::new().now());
        budget.begin_checkpoint(64 << 20, 9_600, now);
        let grants = (0..9_600).filter(|_| budget.advance(1, now)).count();
        assert!((90..=96).contains(&grants), "{grants}");
        assert_eq!(budget.room(), 128 << 20);
    }

    #[test]
    fn few_files_use_little_of_a_large_journal() {
        let mut budget = Budget::new(1 << 30);
        for (files, due_mib) in [(5, 64), (600, 300), (5_000, 512)] {
            (budget.files, budget.used_bytes) = (files, due_mib << 20);
            assert!(!budget.is_checkpoint_due());
            budget.used_bytes += 1;
            assert!(budget.is_checkpoint_due());
        }
    }
}
