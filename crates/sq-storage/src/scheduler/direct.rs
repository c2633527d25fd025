//! Decides whether a disk's large reads bypass the page cache, as a pure state machine.
//!
//! Filling the page cache takes ten times the CPU of a direct read, and a copy from it still takes twice as much. So the
//! cache pays only where the disk is the limit: there it lets several readers share one read.

use std::time::Duration;

use sq_sim::Instant;

/// A read is fast if it takes this long, and a nanosecond for each byte.
const FAST_LATENCY: Duration = Duration::from_micros(500);
/// A read counts with the multiple of that time that it took, but no more: one pause of the CPU says nothing of the disk.
const MAX_LATENESS: u32 = 4;
/// The lateness at which direct reads pause. Page faults of new buffers, or a busy moment of the CPU, stay below it.
const TOO_LATE: u32 = 256;
/// After a pause, two slow reads begin the next.
const ON_TRIAL: u32 = TOO_LATE - 2 * MAX_LATENESS;
/// Only a direct read shows the disk's speed, so they are tried again after this long.
const PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct DirectReads {
    /// Rises with slow reads, and falls with fast ones.
    lateness: u32,
    paused_until: Option<Instant>,
}

impl DirectReads {
    pub(super) fn are_on(&self, now: Instant) -> bool {
        self.paused_until.is_none_or(|until| now >= until)
    }

    /// Records a direct read. `latency` leaves out its time in the queue.
    pub(super) fn record(&mut self, bytes: u64, latency: Duration, now: Instant) {
        let fast = FAST_LATENCY + Duration::from_nanos(bytes);
        self.lateness = match u32::try_from(latency.as_nanos() / fast.as_nanos()) {
            Ok(0) => self.lateness.saturating_sub(1),
            times => self.lateness + times.unwrap_or(u32::MAX).min(MAX_LATENESS),
        };
        if self.lateness >= TOO_LATE {
            (self.lateness, self.paused_until) = (ON_TRIAL, Some(now + PAUSE));
        }
    }
}
