//! Decides whether this broker has stalled, as a pure state machine.

use std::time::Duration;

pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a probe may take, with and without replica writes waiting.
const BUSY_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const IDLE_PROBE_TIMEOUT: Duration = Duration::from_secs(7);
/// For replicas or a journal on another disk than the probe. A full journal still completes writes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
const METADATA_TIMEOUT: Duration = Duration::from_millis(2500);
/// Heartbeats go on while the threads that serve clients are blocked.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a broker must work again before it returns. Doubles with each relapse.
const MIN_PROBATION: Duration = Duration::from_secs(1);
const MAX_PROBATION: Duration = Duration::from_secs(32);

/// Why a broker cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stall {
    /// Writes neither complete nor fail.
    #[error("the disk is not responding")]
    Disk,
    /// Committed metadata is not being stored and applied.
    #[error("committed metadata is not being applied")]
    Metadata,
    /// Only the connections that it opens work, or only those that others open.
    #[error("the network to the other brokers works in only one direction")]
    Network,
    /// The data plane runs no task.
    #[error("the threads that serve clients are blocked")]
    Threads,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    pub(super) pending_writes: u64,
    pub(super) completed_writes: u64,
    pub(super) blocked: Duration,
    /// Tasks wait for a thread, so a finished write may not be counted yet.
    pub(super) is_queued: bool,
    pub(super) is_probing: bool,
    pub(super) applied_revision: u64,
    pub(super) committed_revision: u64,
}

/// Each wait is the time without any progress, so a broker with a backlog has not stalled.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    last: Observation,
    write_wait: Duration,
    /// The part of it in which threads were free.
    unqueued_write_wait: Duration,
    probe_wait: Duration,
    metadata_wait: Duration,
    stall: Option<Stall>,
    probation: Duration,
    probation_left: Duration,
}

impl Watchdog {
    /// Counts one [`CHECK_INTERVAL`] however late it is: a paused process says nothing of its disk.
    pub(super) fn check(&mut self, now: Observation) -> Option<Stall> {
        let has_written = now.completed_writes != self.last.completed_writes;
        let is_stuck = now.applied_revision < now.committed_revision
            && now.applied_revision == self.last.applied_revision;
        self.last = now;
        for (wait, is_waiting) in [
            (&mut self.write_wait, !has_written && now.pending_writes > 0),
            (&mut self.probe_wait, !has_written && now.is_probing),
            (&mut self.metadata_wait, is_stuck),
        ] {
            *wait = if is_waiting {
                *wait + CHECK_INTERVAL
            } else {
                Duration::ZERO
            };
        }
        if self.write_wait.is_zero() {
            self.unqueued_write_wait = Duration::ZERO;
        } else if !now.is_queued {
            self.unqueued_write_wait += CHECK_INTERVAL;
        }
        self.update(self.cause());
        self.stall
    }

    fn cause(&self) -> Option<Stall> {
        // A broker that is down loses its writes, so only the probe shows that it is still hung.
        let is_urgent = self.write_wait >= BUSY_PROBE_TIMEOUT || self.stall.is_some();
        let probe_timeout = if is_urgent {
            BUSY_PROBE_TIMEOUT
        } else {
            IDLE_PROBE_TIMEOUT
        };
        if self.last.blocked >= BLOCKED_TIMEOUT {
            Some(Stall::Threads)
        } else if self.probe_wait >= probe_timeout || self.unqueued_write_wait >= WRITE_TIMEOUT {
            Some(Stall::Disk)
        } else {
            (self.metadata_wait >= METADATA_TIMEOUT).then_some(Stall::Metadata)
        }
    }

    fn update(&mut self, cause: Option<Stall>) {
        if cause.is_some() {
            if self.stall.is_none() {
                self.probation = (self.probation * 2).clamp(MIN_PROBATION, MAX_PROBATION);
            }
            (self.stall, self.probation_left) = (cause, self.probation);
        } else if self.stall.is_none() {
            self.probation = self.probation.saturating_sub(CHECK_INTERVAL / 32);
        } else if self.probe_wait <= CHECK_INTERVAL {
            self.probation_left = self.probation_left.saturating_sub(CHECK_INTERVAL);
            self.stall.take_if(|_| self.probation_left.is_zero());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks until `is_stalled` holds, for at most a minute. Returns the milliseconds it took.
    fn until(
        watchdog: &mut Watchdog,
        is_stalled: bool,
        mut change: impl FnMut(&mut Observation),
    ) -> Option<u128> {
        (1..=240).find_map(|checks| {
            let mut now = watchdog.last;
            now.is_probing = true;
            change(&mut now);
            (watchdog.check(now).is_some() == is_stalled)
                .then(|| (CHECK_INTERVAL * checks).as_millis())
        })
    }

    fn stalls_after(change: impl FnMut(&mut Observation)) -> Option<u128> {
        until(&mut Watchdog::default(), true, change)
    }

    #[test]
    fn finds_a_hung_disk_with_and_without_writes() {
        assert_eq!(stalls_after(|now| now.pending_writes = 1), Some(2000));
        assert_eq!(stalls_after(|_| {}), Some(7000));
        let other_disk = |now: &mut Observation| (now.pending_writes, now.is_probing) = (1, false);
        assert_eq!(stalls_after(other_disk), Some(15_000));
    }

    #[test]
    fn a_backlog_that_moves_is_not_a_stall() {
        let mut checks = 0;
        let slow = |now: &mut Observation| {
            checks += 1;
            (now.pending_writes, now.committed_revision) = (1000, 1000);
            (now.completed_writes, now.applied_revision) = (checks / 8, checks / 8);
        };
        assert_eq!(stalls_after(slow), None);
        assert_eq!(stalls_after(|now| now.is_probing = false), None);
    }

    #[test]
    fn a_wait_for_a_thread_does_not_count_against_the_disk() {
        let queued = |now: &mut Observation| (now.pending_writes, now.is_queued) = (1, true);
        assert_eq!(stalls_after(queued), Some(2000));
        let with_working_probe = |now: &mut Observation| {
            queued(now);
            now.is_probing = false;
        };
        assert_eq!(stalls_after(with_working_probe), None);
        let half_the_time = |now: &mut Observation| {
            (now.pending_writes, now.is_probing) = (1, false);
            now.is_queued = !now.is_queued;
        };
        assert_eq!(stalls_after(half_the_time), Some(30_000));
    }

    #[test]
    fn blocked_threads_are_a_stall() {
        let blocked = |now: &mut Observation| {
            (now.blocked, now.is_probing) = (now.blocked + CHECK_INTERVAL, false);
        };
        assert_eq!(stalls_after(blocked), Some(10_000));
    }

    #[test]
    fn metadata_that_is_not_applied_is_a_stall() {
        let behind = |now: &mut Observation| (now.committed_revision, now.is_probing) = (1, false);
        assert_eq!(stalls_after(behind), Some(2500));
    }

    #[test]
    fn a_broker_returns_only_after_its_probe_and_later_each_time() {
        let mut watchdog = Watchdog::default();
        let mut probations = Vec::new();
        for _ in 0..8 {
            until(&mut watchdog, true, |now| now.pending_writes = 1).unwrap();
            let without_writes = |now: &mut Observation| now.pending_writes = 0;
            assert_eq!(until(&mut watchdog, false, without_writes), None);
            probations.push(until(&mut watchdog, false, |now| now.is_probing = false).unwrap());
        }
        assert!(probations.is_sorted());
        assert_eq!((probations[0], probations[7]), (1000, 32_000));
    }
}
