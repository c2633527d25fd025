//! Cuts, which divide the transactions into those that a restore brings back and those that it leaves out.
//!
//! A cut is announced, begins, and is complete once the bucket has every transaction that was decided before it began.
//! Each commit stores the number of the last cut that had begun.
//!
//! Invariants:
//! - Numbers rise, and at most one cut is under way.
//! - Every transaction with a record below a cut's `ends` was decided before the cut began.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::MetaState;
use super::tier::Tier;
use crate::ids::{PartitionId, TopicId};

/// A cut that has begun.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// Above 0.
    pub number: u64,
    /// It includes every transaction that was committed before this Unix time.
    pub time_ms: u64,
    /// The last manifest that had a number when it began.
    pub manifest: u64,
    /// How far each partition was uploaded when it began.
    pub(crate) ends: BTreeMap<PartitionId, u64>,
}

/// The last complete cut, and the next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cuts {
    /// The one that a restore uses.
    pub complete: Option<Arc<Cut>>,
    /// The one that is under way.
    pub next: Option<NextCut>,
}

/// A cut that is not complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextCut {
    /// It may begin at any moment, with this number.
    Announced(u64),
    /// It waits for markers and uploads.
    Begun(Arc<Cut>),
}

/// A change to the cuts. One that does not follow from their state is a no-op, so each is safe to repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutChange {
    /// Announces the cut with this number.
    Announce(u64),
    /// Begins the announced cut.
    Begin {
        /// Its number.
        number: u64,
        /// A Unix time before the proposal.
        time_ms: u64,
    },
    /// Completes the cut with this number.
    Complete(u64),
    /// Adds the objects of a restored topic to the cuts. Compaction may have removed their markers.
    Include(TopicId),
}

impl Cut {
    /// The offset below which a partition has only transactions that the cut includes.
    pub fn end(&self, id: PartitionId) -> u64 {
        self.ends.get(&id).copied().unwrap_or(0)
    }
}

impl Cuts {
    /// The cut that has begun and is not complete.
    pub fn begun(&self) -> Option<&Arc<Cut>> {
        match &self.next {
            Some(NextCut::Begun(cut)) => Some(cut),
            _ => None,
        }
    }

    /// The number of the last cut that has begun, or 0.
    pub fn last_number(&self) -> u64 {
        let last = self.begun().or(self.complete.as_ref());
        last.map_or(0, |cut| cut.number)
    }
}

fn uploaded_end(tier: &Tier) -> u64 {
    tier.state.as_ref().map_or(tier.end(), |state| state.source)
}

impl MetaState {
    /// The cuts of the backup.
    pub fn cuts(&self) -> &Cuts {
        &self.cuts
    }

    /// Whether anything was uploaded since `cut` began.
    pub fn has_uploads_after(&self, cut: &Cut) -> bool {
        let mut tiers = self.tiers.iter();
        tiers.any(|(id, tier)| uploaded_end(tier) > cut.end(*id))
    }

    pub(super) fn change_cuts(&mut self, change: CutChange) {
        let ends = self.tiers.iter().map(|(id, t)| (*id, uploaded_end(t)));
        let cuts = &mut self.cuts;
        match (change, &cuts.next) {
            (CutChange::Announce(number), None) if number > cuts.last_number() => {
                cuts.next = Some(NextCut::Announced(number));
            }
            (CutChange::Begin { number, time_ms }, Some(NextCut::Announced(announced)))
                if number == *announced =>
            {
                cuts.next = Some(NextCut::Begun(Arc::new(Cut {
                    number,
                    time_ms,
                    manifest: self.backups.manifest,
                    ends: ends.collect(),
                })));
            }
            (CutChange::Complete(number), Some(NextCut::Begun(cut))) if number == cut.number => {
                (cuts.complete, cuts.next) = (Some(Arc::clone(cut)), None);
            }
            (CutChange::Include(topic), _) => {
                let begun = match &mut cuts.next {
                    Some(NextCut::Begun(cut)) => Some(cut),
                    _ => None,
                };
                let own = ends.filter(|(id, _)| id.topic == topic);
                let all = cuts.complete.iter_mut().chain(begun);
                let lacking = all.filter(|cut| own.clone().any(|(id, end)| cut.end(id) < end));
                let lacking: Vec<_> = lacking.collect();
                if lacking.is_empty() {
                    return;
                }
                for cut in lacking {
                    Arc::make_mut(cut).ends.extend(own.clone());
                }
            }
            _ => return,
        }
        self.revision += 1;
    }
}
