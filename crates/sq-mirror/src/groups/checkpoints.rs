//! Finds the newest offsets from which no group would skip anything if the source were lost.
//!
//! A group commits after it has written its output, to any topic. So a *checkpoint* pairs the groups' offsets with the ends that
//! all selected partitions had afterwards. It is *reached* once every copy is stable up to its end.
//!
//! Rules:
//! - Read the source's ends after its groups' offsets. Only then do they cover the groups' outputs.
//!   Checked by `a_forced_promotion_falls_back_to_offsets_whose_outputs_were_copied`.

use std::collections::BTreeMap;
use std::sync::Arc;

use sq_coordinator::group::GroupOffsets;

use crate::source::Offsets;

/// Bounds the memory of a mirror that is behind.
const MAX_CHECKPOINTS: usize = 8;

pub(super) struct Checkpoint {
    /// A Unix time before the ends were read.
    pub(super) at_ms: u64,
    /// By shard.
    pub(super) offsets: BTreeMap<u32, Arc<GroupOffsets>>,
    pub(super) ends: Offsets,
}

/// Those that are not reached yet, oldest first.
#[derive(Default)]
pub(super) struct Checkpoints(Vec<Checkpoint>);

impl Checkpoints {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn push(&mut self, new: Checkpoint) {
        // A partition that was deleted, excluded or promoted, or has failed, may never be copied further.
        for old in &mut self.0 {
            old.ends.retain(|key, _| new.ends.contains_key(key));
        }
        self.0.push(new);
        if self.0.len() > MAX_CHECKPOINTS {
            let spans = self.0.iter().zip(self.0.iter().skip(2));
            let spans = spans.map(|(before, after)| after.at_ms.saturating_sub(before.at_ms));
            // This keeps them evenly spread.
            if let Some((_, densest)) = spans.zip(1..).min() {
                self.0.remove(densest);
            }
        }
    }

    /// Drops those before the newest one that is reached, and returns that one. It stays until [`Self::pop`].
    pub(super) fn reached(&mut self, stable: &Offsets) -> Option<&Checkpoint> {
        let is_copied = |(key, end): (_, &u64)| stable.get(key).unwrap_or(&0) >= end;
        let newest = self.0.iter().rposition(|c| c.ends.iter().all(is_copied))?;
        self.0.drain(..newest);
        self.0.first()
    }

    pub(super) fn pop(&mut self) {
        self.0.drain(..self.0.len().min(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offsets(all: &[(&str, u64)]) -> Offsets {
        let all = all
            .iter()
            .map(|(topic, at)| (((*topic).to_owned(), 0), *at));
        all.collect()
    }

    fn push(all: &mut Checkpoints, at_ms: u64, ends: &[(&str, u64)]) {
        all.push(Checkpoint {
            at_ms,
            offsets: BTreeMap::new(),
            ends: offsets(ends),
        });
    }

    #[test]
    fn every_partition_must_be_copied_until_the_source_drops_it() {
        let all = &mut Checkpoints::default();
        push(all, 1, &[("in", 5), ("out", 0)]);
        push(all, 2, &[("in", 5), ("out", 3)]);
        push(all, 3, &[("in", 9), ("out", 4)]);
        let mut reached = |stable: &[_]| all.reached(&offsets(stable)).map(|c| c.at_ms);
        assert_eq!(reached(&[("in", 4), ("out", 9)]), None);
        assert_eq!(reached(&[("in", 9)]), Some(1));
        assert_eq!(reached(&[("in", 9), ("out", 3)]), Some(2));
        all.pop();
        push(all, 4, &[("in", 12)]);
        assert_eq!(all.reached(&offsets(&[("in", 9)])).unwrap().at_ms, 3);
    }

    #[test]
    fn a_long_lag_keeps_a_few_that_are_spread_over_it() {
        let all = &mut Checkpoints::default();
        for at in 1..=1_000 {
            push(all, at, &[("t", at)]);
        }
        assert_eq!(all.0.len(), MAX_CHECKPOINTS);
        for stable in [1, 300, 600, 1_000] {
            let at = all.reached(&offsets(&[("t", stable)])).unwrap().at_ms;
            assert!(at <= stable && stable - at < 300, "{at} for {stable}");
        }
    }
}
