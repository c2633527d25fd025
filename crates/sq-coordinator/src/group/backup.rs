//! What a backup holds: committed offsets and the progress of share groups, without members and transactions.
//!
//! A restore leaves out the transactions after its cut, so an offset remembers what it was before them.

use std::ops::Bound;

use uuid::Uuid;

use super::record::{AtCut, Committed};
use super::{Groups, Record};

/// A page takes no further group once it has this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// A restore uses the last cut that has begun, or the one before it.
const KEPT_CUTS: usize = 2;

impl AtCut {
    fn new(cut: u64, committed: Option<&Committed>) -> Self {
        Self {
            cut,
            offset: committed.map(|committed| committed.offset),
            leader_epoch: committed.map_or(-1, |committed| committed.leader_epoch),
            metadata: committed.map_or_else(String::new, |c| c.metadata.clone()),
        }
    }
}

impl Committed {
    /// Takes the place of `old`. With `cut`, it does so for a transaction that was decided after that began.
    pub(super) fn replace(&mut self, old: Option<&Self>, cut: Option<u64>) {
        let mut all = old.map_or_else(Vec::new, |old| old.at_cuts.clone());
        if let Some(cut) = cut {
            let at = all.partition_point(|at| at.cut < cut);
            if cut > 0 && all.get(at).is_none_or(|next| next.cut != cut) {
                let before = all.get(at).cloned().unwrap_or_else(|| AtCut::new(cut, old));
                all.insert(at, AtCut { cut, ..before });
            }
            // The markers of two producers can arrive in either order.
            for later in all.iter_mut().filter(|later| later.cut > cut) {
                *later = AtCut::new(later.cut, Some(self));
            }
            all.drain(..all.len().saturating_sub(KEPT_CUTS));
        }
        self.at_cuts = all;
    }

    /// Takes back the transactions after `cut`. Returns whether an offset is left.
    fn go_back_to(&mut self, cut: Option<u64>) -> bool {
        let mut all = std::mem::take(&mut self.at_cuts).into_iter();
        let Some(at) = all.find(|at| cut.is_some_and(|cut| at.cut >= cut)) else {
            return true;
        };
        (self.leader_epoch, self.metadata) = (at.leader_epoch, at.metadata);
        self.offset = at.offset.unwrap_or(-1);
        at.offset.is_some()
    }
}

impl Groups {
    /// The record values with the offsets of the next groups after `after`, and the last one's id.
    pub fn offsets_page(&self, after: Option<&str>) -> Option<(String, Vec<Vec<u8>>)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut last, mut values, mut bytes) = (None, Vec::new(), 0);
        for (id, group) in self.by_id.range::<str, _>((from, Bound::Unbounded)) {
            for value in group.position_records(id).map(|record| record.to_value()) {
                bytes += value.len();
                values.push(value);
            }
            last = Some(id);
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        Some((last?.clone(), values))
    }
}

impl Record {
    /// The offsets that transactions have committed, as they were at `cut`. 0 stands for none.
    pub fn transactional_offsets(self, cut: u64) -> impl Iterator<Item = (Uuid, i32, u64)> {
        self.offsets.into_iter().filter_map(move |record| {
            let mut committed = record.committed.filter(|c| !c.at_cuts.is_empty())?;
            committed.go_back_to(Some(cut));
            let offset = committed.offset.try_into().unwrap_or(0);
            Some((record.topic.into(), record.partition, offset))
        })
    }

    /// Prepares a record of a backup for a restore at `now_ms`: no offset is from a transaction after `cut` or lies
    /// beyond the end of its partition, and retention starts anew. Returns how many offsets it has, and how many it lowered.
    pub fn restore(
        &mut self,
        now_ms: u64,
        cut: Option<u64>,
        end_of: impl Fn(Uuid, i32) -> Option<i64>,
    ) -> (u64, u64) {
        let mut lowered = 0;
        self.offsets.retain_mut(|record| {
            let end = end_of(record.topic.into(), record.partition);
            let Some((committed, end)) = record.committed.as_mut().zip(end) else {
                return false;
            };
            if !committed.go_back_to(cut) {
                return false;
            }
            committed.timestamp_ms = now_ms;
            if committed.offset > end {
                (committed.offset, committed.leader_epoch) = (end, -1);
                lowered += 1;
            }
            true
        });
        self.share_state = self.share_state.take().and_then(|mut record| {
            let end = end_of(record.topic.into(), record.partition)?;
            let state = record.state.as_mut()?;
            (state.token, state.sequence) = (None, 0);
            if let Some(progress) = &mut state.progress {
                lowered += u64::from(progress.truncate(end.try_into().ok()?));
                progress.leader_epoch = None;
            }
            Some(record)
        });
        let count = self.offsets.len() + usize::from(self.share_state.is_some());
        (count as u64, lowered)
    }
}

#[test]
fn a_restore_gets_the_last_offset_before_its_cut() {
    use rand::{RngExt, SeedableRng};
    for seed in 0..200 {
        let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
        let (mut last_cut, mut stored, mut history) = (1, None::<Committed>, Vec::new());
        for offset in 0..30 {
            last_cut += u64::from(rng.random_ratio(1, 4));
            // A marker from before the last cut may be late.
            let cut = last_cut - u64::from(rng.random_ratio(1, 4));
            let mut new = Committed {
                offset,
                metadata: offset.to_string(),
                ..Committed::default()
            };
            new.replace(stored.as_ref(), Some(cut));
            history.push((cut, offset));
            for restored_cut in (last_cut - 1).max(1)..=last_cut {
                let mut restored = new.clone();
                let is_left = restored.go_back_to(Some(restored_cut));
                let expected = history.iter().rfind(|(cut, _)| *cut < restored_cut);
                assert_eq!(
                    is_left.then_some((restored.offset, restored.metadata)),
                    expected.map(|(_, offset)| (*offset, offset.to_string())),
                    "seed {seed}"
                );
            }
            stored = Some(new);
        }
        // A plain commit after a transaction that is left out is left out too.
        let (mut old, mut plain) = (stored.unwrap(), Committed::default());
        old.replace(Some(&old.clone()), Some(last_cut));
        plain.replace(Some(&old), None);
        assert_eq!(
            plain.go_back_to(Some(last_cut)),
            old.go_back_to(Some(last_cut))
        );
        assert_eq!(plain.offset, old.offset);
    }
}
