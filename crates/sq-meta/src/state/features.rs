//! The feature level, and the state that level 1 adds.

use std::collections::{BTreeMap, BTreeSet};

use super::failover::MAX_EPOCH;
use super::{MetaState, Topic};
use crate::ids::BrokerId;
use crate::state::change::{Guard, Protection};
use crate::state::outcome::Rejection;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Features {
    pub(crate) level: u32,
    /// The leader epoch of a new partition. Clients ignore an epoch below one that they have seen
    /// under the same topic name, so it is above that of every deleted partition.
    pub(crate) first_epoch: u32,
    /// What a starting broker must have. It follows the weakest member upward only.
    pub(crate) required_protection: Protection,
    /// Members that are not listed have none.
    pub(crate) protections: BTreeMap<BrokerId, Protection>,
}

impl MetaState {
    /// The feature level that all members support. Always 0 for a standalone broker.
    pub fn feature_level(&self) -> u32 {
        self.features.level
    }

    /// The protection without which a member may not start.
    pub fn required_protection(&self) -> Protection {
        self.features.required_protection
    }

    /// The protection that a member last reported.
    pub fn protection(&self, broker: BrokerId) -> Protection {
        let reported = self.features.protections.get(&broker);
        reported.copied().unwrap_or_default()
    }

    pub(super) fn raise_feature_level(
        &mut self,
        level: u32,
        supported_by: &BTreeSet<BrokerId>,
    ) -> Result<(), Rejection> {
        if level <= self.features.level {
            return Ok(());
        }
        let is_covered = |id: &BrokerId| self.is_removed(*id) || supported_by.contains(id);
        if !self.members.keys().all(is_covered) {
            return Err(Rejection::Conflict);
        }
        self.features.level = level;
        if self.drops_empty_segments() {
            self.drop_empty_segments();
        }
        self.revise_all();
        Ok(())
    }

    pub(super) fn check_guard(&self, guard: &Guard) -> Result<(), Rejection> {
        let holds = match guard {
            Guard::TopicConfigs { topic, expected } => {
                let topic = self.topic(*topic).ok_or(Rejection::UnknownTopic(*topic))?;
                topic.configs == *expected
            }
            Guard::Partitions { owner, at_most } => {
                self.partitions_of(owner.as_deref()) <= *at_most
            }
        };
        holds.then_some(()).ok_or(Rejection::Conflict)
    }

    /// Returns whether it changed.
    pub(super) fn raise_first_epoch(&mut self, epoch: u32) -> bool {
        let before = self.features.first_epoch;
        self.features.first_epoch = before.max(epoch.min(MAX_EPOCH));
        self.features.first_epoch != before
    }

    /// Entries of level 0 must replay to the state that they gave then.
    pub(super) fn retire_epochs(&mut self, deleted: &Topic) {
        if self.features.level >= 1 {
            for partition in &deleted.partitions {
                self.raise_first_epoch(partition.epoch.saturating_add(1));
            }
        }
    }

    pub(super) fn report_protection(
        &mut self,
        broker: BrokerId,
        protection: Protection,
        force: bool,
    ) -> Result<(), Rejection> {
        self.current_member(broker)?;
        let before = self.features.clone();
        if protection < before.required_protection && !force {
            return Err(Rejection::Conflict);
        }
        self.features.protections.insert(broker, protection);
        self.features.required_protection = before.required_protection.min(protection);
        self.raise_required_protection();
        self.revision += u64::from(self.features != before);
        Ok(())
    }

    /// Requires what every registered member has.
    pub(super) fn raise_required_protection(&mut self) {
        let brokers = self.broker_ids().into_iter();
        let weakest = brokers.map(|id| self.protection(id)).min();
        let required = &mut self.features.required_protection;
        *required = weakest.unwrap_or_default().max(*required);
    }
}
