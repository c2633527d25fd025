//! What tells a member's current directory from an old copy of it, or from one that was given up.

use std::collections::{BTreeMap, BTreeSet};

use super::MetaState;
use crate::ids::BrokerId;

/// How far a recovery raises the revision. No cluster makes half as many changes.
pub(super) const SKIPPED_REVISIONS: u64 = 1 << 32;

/// The members' progress marks and the last quorum recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// How many marks each member has committed since the last recovery. Each recovery also keeps
    /// the revision that it started from here, under the last broker id that it skips.
    pub marks: BTreeMap<BrokerId, u64>,
    /// The last recovery.
    pub recovery: Option<Recovery>,
}

/// An offline recovery of the quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// 1 for a cluster's first.
    pub number: u32,
    /// The broker whose metadata was kept.
    pub source: BrokerId,
    /// Every leader epoch since is at least this.
    pub first_epoch: u32,
    /// Every broker that has joined since has at least this id.
    pub first_broker_id: BrokerId,
    /// The members that were kept.
    pub survivors: BTreeSet<BrokerId>,
}

impl Lineage {
    /// How many marks a member has committed since the last recovery.
    pub fn marks_of(&self, broker: BrokerId) -> u64 {
        self.marks.get(&broker).copied().unwrap_or(0)
    }

    /// How often the quorum was recovered.
    pub fn recoveries(&self) -> u32 {
        self.recovery.as_ref().map_or(0, |last| last.number)
    }

    /// Whether a recovery gave a broker up. That includes brokers that its source never heard of.
    pub fn is_lost(&self, broker: BrokerId) -> bool {
        let last = self.recovery.as_ref();
        last.is_some_and(|last| broker < last.first_broker_id && !last.survivors.contains(&broker))
    }
}

impl MetaState {
    /// The progress marks and the last quorum recovery.
    pub fn lineage(&self) -> &Lineage {
        &self.lineage
    }

    /// Whether a log that ends at `revision` has changes that a recovery of this state gave up.
    pub fn lacks_changes_of(&self, revision: u64) -> bool {
        self.recovered_revisions().any(|(_, source)| {
            (1..SKIPPED_REVISIONS / 2).contains(&revision.saturating_sub(source))
        })
    }

    /// The survivors of the last recovery that have neither started since nor been decommissioned.
    /// One that never registered holds nothing.
    pub fn awaited_survivors(&self) -> impl Iterator<Item = BrokerId> {
        let survivors = self.lineage.recovery.iter().flat_map(|r| &r.survivors);
        survivors.copied().filter(|id| {
            self.lineage.marks_of(*id) == 0 && !self.is_removed(*id) && self.broker(*id).is_some()
        })
    }

    /// The entries of the marks that hold the revisions from which recoveries started.
    pub(super) fn recovered_revisions(&self) -> impl Iterator<Item = (BrokerId, u64)> {
        let entries = self.lineage.marks.iter().map(|(id, value)| (*id, *value));
        entries.filter(|(id, _)| self.member(*id).is_none())
    }

    /// Keeps the revision, so that a mark wakes no watcher and causes no further mark.
    pub(super) fn mark_progress(&mut self, broker: BrokerId, stored: u64) {
        if self.lineage.marks_of(broker) == stored {
            self.lineage.marks.insert(broker, stored.saturating_add(1));
        }
    }
}
