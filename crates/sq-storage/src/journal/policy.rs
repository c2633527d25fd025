//! Decides whether small appends are spread over enough files to share syncs.
//!
//! A few files sync in parallel faster than they take turns in the journal.

use std::collections::VecDeque;

const MISS: u32 = 4;
const THRESHOLD: u32 = 32;

#[derive(Debug, Default)]
pub(super) struct Spread {
    /// The files written most recently, newest first.
    recent: VecDeque<u64>,
    /// Rises with an append to any other file, and falls slowly otherwise.
    score: u32,
}

impl Spread {
    /// Records an append. Returns whether more than `few` files are busy.
    pub(super) fn record(&mut self, file: u64, few: usize) -> bool {
        if let Some(index) = self.recent.iter().position(|recent| *recent == file) {
            self.recent.remove(index);
            self.score = self.score.saturating_sub(1);
        } else {
            self.score = (self.score + MISS).min(2 * THRESHOLD);
        }
        self.recent.push_front(file);
        self.recent.truncate(few);
        self.is_wide(few)
    }

    pub(super) fn is_wide(&self, few: usize) -> bool {
        few == 0 || self.score > THRESHOLD
    }
}

#[cfg(test)]
mod tests {
    use super::Spread;

    #[test]
    fn only_many_interleaved_files_are_wide() {
        let mut spread = Spread::default();
        let mut count =
            |file: fn(u64) -> u64| (0..1000).filter(|n| spread.record(file(*n), 4)).count();
        assert_eq!(count(|n| n % 4), 0);
        // Rolls, or a sticky partitioner.
        assert_eq!(count(|n| n / 10), 0);
        assert!(count(|n| n % 5) > 990);
        assert!(count(|_| 0) < 40);
    }
}
