//! Decides when the cached files are synced.

use std::collections::BTreeMap;
use std::time::Duration;

use sq_sim::Instant;

/// A sync costs about as much for one record as for a hundred, so many files wait longer for their checkpoint.
const TIME_PER_FILE: Duration = Duration::from_millis(5);
/// With few files, it begins after this part of the shortest interval, but not before [`SHORTEST_DELAY`].
const EARLY_DIVISOR: u32 = 10;
const SHORTEST_DELAY: Duration = Duration::from_secs(1);
/// By default, Linux writes a file back once it has been dirty for 30 seconds. The ring's should be gone by then.
const LONGEST_DELAY: Duration = Duration::from_secs(15);
/// A file that has waited for all but this part of its interval joins others, so that a light load needs few rounds.
const NEARLY_DUE_DIVISOR: u32 = 8;

#[derive(Debug)]
struct Listed<T> {
    file: T,
    deadline: Instant,
    interval: Duration,
}

/// The files with unsynced writes, by id.
#[derive(Debug)]
pub(super) struct Dirty<T> {
    files: BTreeMap<u64, Listed<T>>,
    /// The first write since the last checkpoint.
    since: Option<Instant>,
    /// The time that the last [`Next::Wait`] named.
    wakes_at: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next<T> {
    /// Sync every file, and free the ring.
    Checkpoint,
    /// Sync these files ahead of the checkpoint.
    Sync(Vec<T>),
    Wait(Option<Instant>),
}

impl<T> Dirty<T> {
    pub(super) fn new() -> Self {
        Self {
            files: BTreeMap::new(),
            since: None,
            wakes_at: None,
        }
    }

    /// Lists a file, or brings its deadline forward. Returns whether [`next`](Self::next) must be asked again.
    pub(super) fn add(&mut self, id: u64, file: T, interval: Duration, now: Instant) -> bool {
        let deadline = now + interval;
        self.since.get_or_insert(now);
        let listed = self.files.entry(id).or_insert(Listed {
            file,
            deadline,
            interval,
        });
        listed.deadline = listed.deadline.min(deadline);
        let is_news = self.wakes_at.is_none_or(|at| deadline < at);
        if is_news {
            self.wakes_at = Some(deadline);
        }
        is_news
    }

    pub(super) fn next(&mut self, now: Instant) -> Next<T> {
        self.wakes_at = None;
        let Some(since) = self.since else {
            return Next::Wait(None);
        };
        let listed = || self.files.values();
        let shortest = listed().map(|l| l.interval).min().unwrap_or_default();
        let paced = TIME_PER_FILE * u32::try_from(self.files.len()).unwrap_or(u32::MAX);
        let delay = paced.max(shortest / EARLY_DIVISOR);
        let checkpoint = since + delay.clamp(SHORTEST_DELAY, LONGEST_DELAY);
        let first = listed().fold(checkpoint, |first, l| first.min(l.deadline));
        if now < first {
            self.wakes_at = Some(first);
            return Next::Wait(self.wakes_at);
        }
        let is_due = |l: &Listed<T>| l.deadline <= now + l.interval / NEARLY_DUE_DIVISOR;
        if checkpoint <= now || listed().all(is_due) {
            return Next::Checkpoint;
        }
        let due = self.files.extract_if(.., |_, listed| is_due(listed));
        Next::Sync(due.map(|(_, listed)| listed.file).collect())
    }

    /// Begins a checkpoint.
    pub(super) fn take_all(&mut self) -> Vec<T> {
        self.since = None;
        let files = std::mem::take(&mut self.files).into_values();
        files.map(|listed| listed.file).collect()
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::{Clock, VirtualClock};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_checkpoint_waits_longer_for_more_files_but_never_past_their_interval() {
        let now = VirtualClock::new().now();
        let cases = [
            (100, 10, 1),
            (600, 10, 3),
            (600, 2, 2),
            (10, 30, 3),
            (9000, 600, 15),
        ];
        for (count, interval_s, expected_s) in cases {
            let mut dirty = Dirty::new();
            for id in 0..count {
                dirty.add(id, id, SECOND * interval_s, now);
            }
            let at = now + SECOND * expected_s;
            assert_eq!(dirty.next(now), Next::Wait(Some(at)));
            assert_eq!(dirty.next(at), Next::Checkpoint);
            assert_eq!(dirty.take_all().len() as u64, count);
            assert_eq!(dirty.next(at), Next::Wait(None));
        }
    }

    #[test]
    fn a_file_with_a_short_interval_hurries_no_other() {
        let (mut dirty, now) = (Dirty::new(), VirtualClock::new().now());
        assert!(dirty.add(1, 1, SECOND * 10, now));
        assert_eq!(dirty.next(now), Next::Wait(Some(now + SECOND)));
        assert!(!dirty.add(2, 2, SECOND * 10, now));
        assert!(dirty.add(3, 3, SECOND / 10, now));
        assert_eq!(dirty.next(now + SECOND / 10), Next::Sync(vec![3]));
        assert!(dirty.add(2, 2, Duration::ZERO, now));
        assert_eq!(dirty.next(now + SECOND / 10), Next::Sync(vec![2]));
    }
}
