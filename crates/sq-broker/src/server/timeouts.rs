//! Progress timeouts for reading requests and writing responses.

use std::time::Duration;

use sq_sim::Instant;

/// The minimum bytes that count as progress, so that a trickle cannot keep a connection alive.
const MIN_PROGRESS: usize = 64 * 1024;

/// The longest stall. Also limits the whole transfer while others wait for the client's memory.
const STALL_TIMEOUT: Duration = Duration::from_mins(2);

/// The longest stall while others wait for the client's memory. It matches clients'
/// `request.timeout.ms`, and allows for slow links that stall for seconds between bursts.
const CONTENDED_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Tracks the progress of one transfer.
#[derive(Debug)]
pub(super) struct ProgressTimeout {
    begun: Instant,
    /// The time and byte count of the last progress.
    last: (Instant, usize),
}

impl ProgressTimeout {
    pub(super) fn begin(now: Instant) -> Self {
        Self {
            begun: now,
            last: (now, 0),
        }
    }

    /// The elapsed time.
    pub(super) fn taken(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.begun)
    }

    /// Whether to disconnect a client that has transferred `bytes` in total. `blocks_others` is
    /// true if others wait for its memory.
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

    /// The seconds until a client with this transfer rate is disconnected.
    fn seconds(bytes_per_second: usize, blocks_others: bool) -> Option<usize> {
        let clock = VirtualClock::new();
        let mut pace = ProgressTimeout::begin(clock.now());
        (1..=600).find(|second| {
            clock.advance(Duration::from_secs(1));
            pace.is_over(clock.now(), second * bytes_per_second, blocks_others)
        })
    }

    #[test]
    fn only_a_stalled_transfer_times_out() {
        // Regression: a consumer reading 1 MB/s was disconnected whenever memory was short.
        assert_eq!(seconds(1 << 20, false), None);
        assert_eq!(seconds(4 << 10, false), None);
        assert_eq!(seconds(500, false), Some(120));
        assert_eq!(seconds(0, false), Some(120));
    }

    #[test]
    fn transfers_time_out_sooner_under_memory_pressure() {
        assert_eq!(seconds(0, true), Some(30));
        assert_eq!(seconds(1 << 10, true), Some(30));
        // By then 120 MiB have been transferred.
        assert_eq!(seconds(1 << 20, true), Some(120));
    }

    #[test]
    fn limits_match_the_manual() {
        sq_util::testing::assert_limit("Stalled transfer, seconds", STALL_TIMEOUT.as_secs());
        sq_util::testing::assert_limit(
            "Stalled transfer while memory is short, seconds",
            CONTENDED_STALL_TIMEOUT.as_secs(),
        );
    }
}
