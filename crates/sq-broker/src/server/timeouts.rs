//! Progress timeouts for reading requests and writing responses.

use std::time::Duration;

use sq_sim::Instant;

/// Less than this is no progress, in bytes: else a byte now and then would do.
const MIN_PROGRESS: usize = 64 * 1024;

/// How long a client may make no progress, and how long it may take in all while others wait for the memory
/// that it holds.
const STALL_TIMEOUT: Duration = Duration::from_mins(2);

/// How long it may make none while others wait for the memory that it holds. Clients give an answer up
/// after as long themselves (`request.timeout.ms`); and a socket on a slow line takes nothing for seconds,
/// and then much at once.
const CONTENDED_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// What a client took or sent since when.
#[derive(Debug)]
pub(super) struct ProgressTimeout {
    begun: Instant,
    /// When there was progress last, and how many bytes had come or gone by then.
    last: (Instant, usize),
}

impl ProgressTimeout {
    pub(super) fn begin(now: Instant) -> Self {
        Self {
            begun: now,
            last: (now, 0),
        }
    }

    /// How long it has taken so far.
    pub(super) fn taken(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.begun)
    }

    /// Whether the client is to be cut off, with so many `bytes` come or gone in all. `blocks_others`
    /// says that others wait for the memory it holds.
    pub(super) fn is_over(&mut self, now: Instant, bytes: usize, blocks_others: bool) -> bool {
        let (mut since, before) = self.last;
        if bytes.saturating_sub(before) >= MIN_PROGRESS {
            self.last = (now, bytes);
            since = now;
        }
        let idle = now.saturating_duration_since(since);
        idle >= STALL_TIMEOUT
            || blocks_others
                && (idle >= CONTENDED_STALL_TIMEOUT || self.taken(now) >= STALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    /// After how many seconds a client is cut off that moves so many bytes in each.
    fn seconds(bytes_per_second: usize, blocks_others: bool) -> Option<usize> {
        let clock = VirtualClock::new();
        let mut pace = ProgressTimeout::begin(clock.now());
        (1..=600).find(|second| {
            clock.advance(Duration::from_secs(1));
            pace.is_over(clock.now(), second * bytes_per_second, blocks_others)
        })
    }

    #[test]
    fn only_who_makes_no_progress_is_cut_off() {
        // A consumer on a line of a megabyte a second was cut off whenever memory was short.
        assert_eq!(seconds(1 << 20, false), None);
        assert_eq!(seconds(4 << 10, false), None);
        assert_eq!(seconds(500, false), Some(120));
        assert_eq!(seconds(0, false), Some(120));
    }

    #[test]
    fn who_is_in_the_way_is_cut_off_earlier_and_at_last() {
        assert_eq!(seconds(0, true), Some(30));
        assert_eq!(seconds(1 << 10, true), Some(30));
        // At this pace 120 MiB are through.
        assert_eq!(seconds(1 << 20, true), Some(120));
    }

    #[test]
    fn limits_match_the_manual() {
        crate::config::manual::assert_limit("Stalled transfer, seconds", STALL_TIMEOUT.as_secs());
        crate::config::manual::assert_limit(
            "Stalled transfer while memory is short, seconds",
            CONTENDED_STALL_TIMEOUT.as_secs(),
        );
    }
}
