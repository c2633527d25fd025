//! The hidden records at the start of one partition.

use std::fmt;
use std::ops::Range;

use sq_storage::Retention;

use super::deletion_times::DeletionTimes;

/// More are merged, so that frequent trims do not grow the metadata.
const MAX_HOLDS: usize = 8;

/// Why records were hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// `DeleteRecords` or `sq topic trim`.
    Request,
    /// The source of a mirrored topic has deleted them.
    Mirror,
    /// They passed these limits.
    Retention(Retention),
}

/// The records of one or more deletions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The offset after the last record.
    pub end: u64,
    /// That of the most bytes.
    pub cause: Cause,
    /// The wall clock time of the last deletion. It decides nothing.
    pub time_ms: u64,
    /// The running time at the first tick after the last deletion.
    pub at_ms: Option<u64>,
    /// The running time between the first deletion and the last.
    pub span_ms: u64,
    /// The size of one copy.
    pub bytes: u64,
    /// The time from which retention counts the age of the first record; 0 if unknown.
    pub oldest_ms: u64,
    /// The most disk space that the visible records took before a deletion.
    pub live_bytes: u64,
}

/// The offsets that a partition may still store, but that clients do not see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hidden {
    /// The offsets below this never return.
    pub released: u64,
    /// Those that can, oldest first.
    pub holds: Vec<Hold>,
    /// When they were deleted.
    pub times: DeletionTimes,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request => f.write_str("trimmed"),
            Self::Mirror => f.write_str("deleted at the source"),
            Self::Retention(limits) => {
                let age = limits
                    .max_age
                    .map(|age| format!("retention.ms={}", age.as_millis()));
                let size = limits
                    .max_bytes
                    .map(|bytes| format!("retention.bytes={bytes}"));
                let all: Vec<_> = age.into_iter().chain(size).collect();
                write!(f, "expired by {}", all.join(" or "))
            }
        }
    }
}

impl Hold {
    /// The span of this hold together with the `next`.
    fn span_with(&self, next: &Self, now_ms: u64) -> u64 {
        let [own_ms, next_ms] = [self, next].map(|hold| hold.at_ms.unwrap_or(now_ms));
        self.span_ms.saturating_add(next_ms.saturating_sub(own_ms))
    }

    /// It has the later time, so that no record's window gets shorter.
    fn merged(&self, next: &Self, now_ms: u64) -> Self {
        Self {
            cause: if self.bytes > next.bytes { self } else { next }.cause,
            span_ms: self.span_with(next, now_ms),
            bytes: self.bytes.saturating_add(next.bytes),
            oldest_ms: self.oldest_ms.min(next.oldest_ms),
            live_bytes: self.live_bytes.max(next.live_bytes),
            ..*next
        }
    }
}

impl Hidden {
    /// The offset at which clients see the partition start, unless more is deleted.
    pub fn end(&self) -> u64 {
        self.holds.last().map_or(self.released, |hold| hold.end)
    }

    /// Each hold with its offsets.
    pub fn offsets(&self) -> impl Iterator<Item = (Range<u64>, &Hold)> {
        let mut start = self.released;
        let holds = self.holds.iter();
        holds.map(move |hold| (std::mem::replace(&mut start, hold.end)..hold.end, hold))
    }

    /// The hidden records within `offsets`. Sizes are estimated by the share of offsets.
    pub fn within(&self, offsets: &Range<u64>) -> Vec<Hold> {
        let parts = self.offsets().filter_map(|(own, hold)| {
            let end = own.end.min(offsets.end);
            let count = end.checked_sub(own.start.max(offsets.start))?;
            let share = u128::from(hold.bytes) * u128::from(count);
            let bytes = share.checked_div(u128::from(own.end - own.start))?;
            let bytes = bytes.try_into().ok()?;
            (count > 0).then_some(Hold {
                end,
                bytes,
                ..*hold
            })
        });
        parts.collect()
    }

    /// The offsets that may have been deleted before `time_ms` or after it. Those below were deleted before, and those above since.
    pub fn deleted_around(&self, time_ms: u64) -> Range<u64> {
        let (mut before, mut since) = (self.released, self.end());
        // A hold has only the time of its last deletion.
        for hold in &self.holds {
            if hold.time_ms < time_ms {
                (before, since) = (hold.end, self.end());
            } else {
                since = since.min(hold.end);
            }
        }
        for deletion in self.times.all() {
            if deletion.last_ms < time_ms {
                before = before.max(deletion.offsets.end);
            }
            since = if deletion.first_ms < time_ms {
                since.max(deletion.offsets.end)
            } else {
                since.min(deletion.offsets.start)
            };
        }
        before..since.max(before)
    }

    /// `start` is above [`end`](Self::end) if the records before it were deleted outright.
    pub(super) fn add(&mut self, start: u64, hold: Hold, now_ms: u64, is_timed: bool) {
        if hold.end <= self.end() {
            return;
        }
        if start > self.end() {
            *self = Self {
                released: start,
                ..Self::default()
            };
        }
        if is_timed {
            self.times.add(self.end()..hold.end, hold.time_ms);
        }
        let hold = Hold {
            at_ms: None,
            ..hold
        };
        match self.holds.last_mut() {
            Some(last) if last.at_ms.is_none() && last.cause == hold.cause => {
                *last = last.merged(&hold, now_ms);
            }
            _ => self.holds.push(hold),
        }
        if self.holds.len() > MAX_HOLDS {
            let pairs = self.holds.iter().zip(self.holds.iter().skip(1));
            let merges = pairs.map(|(hold, next)| hold.merged(next, now_ms));
            if let Some((at, merged)) = merges.enumerate().min_by_key(|(_, hold)| hold.span_ms) {
                self.holds.splice(at..at + 2, [merged]);
            }
        }
    }

    /// A release that was decided before a restore gives up nothing that is visible again.
    pub(super) fn release(&mut self, offset: u64) {
        let released = offset.clamp(self.released, self.end());
        (self.holds, self.released) = (self.within(&(released..u64::MAX)), released);
        self.times.keep(&(released..self.end()));
    }

    pub(super) fn restore(&mut self, start: u64) {
        self.holds = self.within(&(0..start));
        self.times.keep(&(self.released..self.end()));
    }

    pub(super) fn has_undated(&self) -> bool {
        self.holds.last().is_some_and(|hold| hold.at_ms.is_none())
    }

    pub(super) fn date(&mut self, now_ms: u64) {
        for hold in &mut self.holds {
            hold.at_ms.get_or_insert(now_ms);
        }
    }

    pub(super) fn is_valid(&self) -> bool {
        self.offsets().all(|(offsets, _)| !offsets.is_empty())
            && self.times.is_valid(&(self.released..self.end()))
            && i64::try_from(self.end()).is_ok()
    }
}
