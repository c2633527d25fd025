//! Decides whether the next commit waits for the writers that the last one has answered.
//!
//! A log has one write in flight. If the next commit started at once, a busy log would catch only
//! every second one. So it waits up to a tenth of a sync for the writers that have lately come back
//! within that time. Idle writers delay nothing.

use std::time::Duration;

use sq_sim::Instant;

/// A writer is no longer expected after it has been late this often in a row.
const MAX_MISSES: u8 = 3;
const MAX_WAIT: Duration = Duration::from_millis(20);

/// The recent behaviour of one file's writer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    /// `u64::MAX` once it has come back, so that further entries do not count.
    last_commit: u64,
    misses_left: u8,
}

#[derive(Debug, Default)]
pub(super) struct Linger {
    commit: u64,
    last_duration: Duration,
    deadline: Option<Instant>,
    /// The writers of the last commit that are expected, and have not come back.
    expected: usize,
}

impl Linger {
    /// Records a commit, before its writers are answered.
    pub(super) fn committed(&mut self, duration: Duration, now: Instant) {
        // One slow sync says nothing about the next.
        let usual = duration.min(std::mem::replace(&mut self.last_duration, duration));
        self.deadline = Some(now + (usual / 10).min(MAX_WAIT));
        (self.commit, self.expected) = (self.commit + 1, 0);
    }

    /// Records that a writer had an entry in that commit.
    pub(super) fn answer(&mut self, writer: &mut History) {
        let is_new = std::mem::replace(&mut writer.last_commit, self.commit) != self.commit;
        self.expected += usize::from(is_new && writer.misses_left > 0);
    }

    /// Records a writer's next entry. Returns whether it was the last one expected.
    pub(super) fn arrived(&mut self, writer: &mut History, now: impl FnOnce() -> Instant) -> bool {
        if writer.last_commit == u64::MAX {
            return false;
        }
        let last_commit = std::mem::replace(&mut writer.last_commit, u64::MAX);
        if last_commit != self.commit || self.deadline.is_none_or(|at| at <= now()) {
            writer.misses_left = writer.misses_left.saturating_sub(1);
            return false;
        }
        let was_expected = std::mem::replace(&mut writer.misses_left, MAX_MISSES) > 0;
        self.expected = self.expected.saturating_sub(was_expected.into());
        was_expected && self.expected == 0
    }

    /// How much longer the next commit waits.
    pub(super) fn remaining(&self, now: Instant) -> Duration {
        let deadline = self.deadline.filter(|_| self.expected > 0);
        deadline.map_or(Duration::ZERO, |at| at.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    #[test]
    fn a_commit_waits_only_for_a_writer_that_came_back_promptly() {
        let (mut linger, mut writer) = (Linger::default(), History::default());
        let (mut now, ms) = (VirtualClock::new().now(), Duration::from_millis);
        // The sync's duration, the wait after it, and when the writer comes back.
        for (sync, wait, back) in [
            (50, 0, 9),
            (50, 0, 1),
            (50, 5, 1),
            (9_000, 5, 9),
            (9_000, 20, 30),
            (50, 5, 9),
            (50, 0, 9),
        ] {
            linger.committed(ms(sync), now);
            linger.answer(&mut writer);
            assert_eq!(linger.remaining(now), ms(wait));
            now += ms(back);
            assert_eq!(linger.arrived(&mut writer, || now), back < wait);
            assert_eq!(linger.remaining(now), Duration::ZERO);
        }
    }
}
