//! Decides when a checkpoint is due, and how many bytes the journal may take meanwhile.
//!
//! A checkpoint frees nothing until it ends. So appends fill only five eighths of the journal freely,
//! and a checkpoint grants the rest in proportion to its progress.
//!
//! A replay reads the journal and writes it out, which takes about as long as a checkpoint of the same size beside a full
//! load. So the speed of a checkpoint that appends have waited for limits the capacity. Any other takes its time, and says
//! little about the disk.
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
/// A limited capacity grows by this part with each checkpoint that keeps up.
const GROWTH_DIVISOR: u64 = 16;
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
    disk: Disk,
    checkpoint: Option<Progress>,
}

/// What the checkpoints have shown of the disk.
#[derive(Clone, Copy, Debug, Default)]
enum Disk {
    Untried,
    #[default]
    KeepsUp,
    /// It has held up appends, and checkpoints this many bytes in [`REPLAY_TIME`].
    Slow(u64),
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
    began_at: Instant,
    /// Whether it began by size, and not by time.
    was_due: bool,
    /// Whether the room has run out.
    was_full: bool,
}

impl Budget {
    pub(super) fn new(max_bytes: u64) -> Self {
        Self {
            max_bytes,
            ..Self::default()
        }
    }

    /// A budget for entries that a replay reads from the disk, whose speed is still unknown.
    pub(super) fn on_disk(max_bytes: u64) -> Self {
        Self {
            disk: Disk::Untried,
            ..Self::new(max_bytes)
        }
    }

    fn capacity(&self) -> u64 {
        let [least, most] =
            [MIN_BYTES_PER_FILE, MAX_BYTES_PER_FILE].map(|bytes| self.files * bytes);
        let bytes = match self.disk {
            Disk::Untried => least,
            Disk::KeepsUp => most,
            Disk::Slow(bytes) => bytes.clamp(least, most),
        };
        bytes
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
            began_at: now,
            was_due: self.is_checkpoint_due(),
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

    /// Ends a checkpoint that has succeeded, and fits the capacity to its speed.
    pub(super) fn end_timed_checkpoint(&mut self, freed_bytes: u64, now: Instant) {
        self.disk = match (&self.checkpoint, self.disk) {
            (Some(progress), _) if progress.was_full => {
                let took_ms = (now - progress.began_at).as_millis().max(1);
                let bytes = u128::from(freed_bytes) * REPLAY_TIME.as_millis() / took_ms;
                Disk::Slow(bytes.try_into().unwrap_or(self.max_bytes))
            }
            // In steps, because the load may have eased while the disk is as slow as before.
            (Some(Progress { was_due: true, .. }), Disk::Slow(bytes)) => {
                let capacity = self.capacity();
                Disk::Slow(bytes.max(capacity + capacity / GROWTH_DIVISOR))
            }
            (Some(Progress { was_due: true, .. }), _) => Disk::KeepsUp,
            (_, disk) => disk,
        };
        self.end_checkpoint(freed_bytes);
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

    fn on_disk(files: u64) -> Budget {
        Budget {
            files,
            ..Budget::on_disk(512 << 20)
        }
    }

    /// Runs a checkpoint at that speed, which appends may wait for. Returns the most that the journal held, in MiB.
    fn checkpoint(budget: &mut Budget, mib_per_second: u32, is_saturated: bool) -> u64 {
        let (bytes, now) = (budget.used_bytes, VirtualClock::new().now());
        budget.begin_checkpoint(bytes, 1, now);
        assert!(budget.advance(1, now));
        budget.used_bytes += budget.room() * u64::from(is_saturated);
        let (peak, took) = (budget.used_bytes, Duration::from_secs(bytes >> 20));
        budget.end_timed_checkpoint(bytes, now + took / mib_per_second);
        peak >> 20
    }

    /// The peak once a saturated journal has settled.
    fn saturate(budget: &mut Budget, mib_per_second: u32) -> u64 {
        let mut peak = 0;
        for _ in 0..20 {
            budget.used_bytes += budget.room();
            peak = checkpoint(budget, mib_per_second, true);
        }
        peak
    }

    /// Runs a slow checkpoint of that much, which no append waits for. Returns the capacity after it, in MiB.
    fn keep_up(budget: &mut Budget, mib: u64) -> u64 {
        budget.used_bytes = mib << 20;
        checkpoint(budget, 10, false);
        budget.capacity() >> 20
    }

    #[test]
    fn a_slow_disk_keeps_its_journal_short_unless_it_has_many_files() {
        assert_eq!(saturate(&mut on_disk(1_000), 500), 512);
        assert_eq!(saturate(&mut on_disk(1_000), 60), 197);
        assert_eq!(saturate(&mut on_disk(1_000), 10), 170);
        assert_eq!(saturate(&mut on_disk(4_000), 10), 512);
    }

    #[test]
    fn a_slow_checkpoint_that_holds_up_no_append_limits_nothing() {
        assert_eq!(keep_up(&mut on_disk(1_000), 80), 512);
    }

    #[test]
    fn a_quiet_time_lifts_no_limit_and_a_lighter_load_lifts_it_in_steps() {
        let mut budget = on_disk(1_000);
        assert_eq!(keep_up(&mut budget, 1), 156);
        saturate(&mut budget, 60);
        let mut capacities = vec![keep_up(&mut budget, 1)];
        for _ in 0..20 {
            let due_mib = capacities.last().unwrap() / 2 + 1;
            capacities.push(keep_up(&mut budget, due_mib));
        }
        assert!(
            matches!(capacities[..], [181, 192..=193, .., 512]),
            "{capacities:?}"
        );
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
