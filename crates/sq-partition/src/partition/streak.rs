//! Tells repeated deletions from a single one. Holds cannot, because they are merged and released.

use std::ops::Range;

/// Deletions that are further apart are unrelated.
const MAX_PAUSE_MS: u64 = 24 * 3_600_000;
/// Deletions are alike if their sizes differ by less than this factor.
const SIZE_FACTOR: u64 = 4;

/// The last deletions that were alike. A new leader starts without any, and so keeps more.
#[derive(Debug, Default)]
pub(super) struct Streak {
    offsets: Range<u64>,
    count: u64,
    last_bytes: u64,
    last_ms: u64,
}

impl Streak {
    pub(super) fn record(&mut self, offsets: Range<u64>, bytes: u64, now_ms: u64) {
        // After an undo, the same records are deleted again.
        let continues = self.count > 0
            && self.offsets.end <= offsets.start
            && now_ms.saturating_sub(self.last_ms) <= MAX_PAUSE_MS
            && bytes.max(self.last_bytes) / SIZE_FACTOR < bytes.min(self.last_bytes);
        if !continues {
            (self.offsets.start, self.count) = (offsets.start, 0);
        }
        self.offsets.end = offsets.end;
        self.count += 1;
        (self.last_bytes, self.last_ms) = (bytes, now_ms);
    }

    /// The offset from which deletions are routine.
    pub(super) fn repeated_from(&self) -> Option<u64> {
        (self.count > 1).then_some(self.offsets.start)
    }
}

#[test]
fn only_a_deletion_like_the_last_one_is_repeated() {
    let after = |deletions: &[(Range<u64>, u64, u64)]| {
        let mut streak = Streak::default();
        streak.record(5..10, 100, 0);
        for (offsets, bytes, now_ms) in deletions {
            streak.record(offsets.clone(), *bytes, *now_ms);
        }
        streak.repeated_from()
    };
    assert_eq!(after(&[]), None);
    assert_eq!(after(&[(10..20, 300, 1)]), Some(5));
    assert_eq!(after(&[(10..20, 400, 1)]), None);
    assert_eq!(after(&[(10..20, 1, 1), (20..30, 2, 2)]), Some(10));
    assert_eq!(after(&[(5..10, 100, 1)]), None);
    assert_eq!(after(&[(10..20, 100, MAX_PAUSE_MS + 1)]), None);
}
