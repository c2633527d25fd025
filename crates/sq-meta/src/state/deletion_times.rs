//! When each part of a partition's hidden records was deleted. Holds cannot tell, because they are merged.

use std::ops::Range;

/// More are merged, so that frequent trims do not grow the metadata.
const MAX_DELETIONS: usize = 32;

/// One deletion, or several that followed each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deletion {
    /// The records that were hidden.
    pub(crate) offsets: Range<u64>,
    /// The earliest wall clock time.
    pub(crate) first_ms: u64,
    /// The latest.
    pub(crate) last_ms: u64,
}

/// In the order of their offsets. Those from before feature level 17 or a restore are missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletionTimes(pub(crate) Vec<Deletion>);

impl Deletion {
    fn merged(&self, next: &Self) -> Self {
        Self {
            offsets: self.offsets.start..next.offsets.end,
            first_ms: self.first_ms.min(next.first_ms),
            last_ms: self.last_ms.max(next.last_ms),
        }
    }
}

impl DeletionTimes {
    /// Oldest first.
    pub(crate) fn all(&self) -> &[Deletion] {
        &self.0
    }

    /// Merges the two that are closest for their age, since an undo goes back to a recent time.
    pub(super) fn add(&mut self, offsets: Range<u64>, time_ms: u64) {
        self.0.push(Deletion {
            offsets,
            first_ms: time_ms,
            last_ms: time_ms,
        });
        if self.0.len() <= MAX_DELETIONS {
            return;
        }
        let pairs = self.0.iter().zip(self.0.iter().skip(1));
        let merges = pairs.map(|(one, next)| one.merged(next)).enumerate();
        let closest = merges.min_by_key(|(_, both)| {
            let age_ms = u128::from(time_ms.saturating_sub(both.first_ms)) + 1;
            (u128::from(both.last_ms - both.first_ms) << 32) / age_ms
        });
        if let Some((at, both)) = closest {
            self.0.splice(at..at + 2, [both]);
        }
    }

    /// Forgets the offsets that are no longer `held`.
    pub(super) fn keep(&mut self, held: &Range<u64>) {
        self.0.retain_mut(|Deletion { offsets, .. }| {
            *offsets = offsets.start.max(held.start)..offsets.end.min(held.end);
            offsets.start < offsets.end
        });
    }

    pub(super) fn is_valid(&self, held: &Range<u64>) -> bool {
        let mut next = held.start;
        let follows = |one: &Deletion| {
            std::mem::replace(&mut next, one.offsets.end) <= one.offsets.start
                && !one.offsets.is_empty()
                && one.first_ms <= one.last_ms
        };
        self.0.iter().all(follows) && next <= held.end
    }
}
