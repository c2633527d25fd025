//! What mirrors between two sq clusters add: the switch of their roles, and the following of users, ACLs and quotas.
//!
//! The old primary gets a *reverse mirror*, which is paused until the switch is over. Each of its topics passes these steps:
//!
//! 1. `Fencing`: it refuses producers.
//! 2. `Fenced`: nothing can be appended any more, and its ends are recorded. The standby may now be promoted.
//! 3. `Copying`, if it ends where the promoted topic forked. Otherwise it is renamed, and the mirror copies the name anew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sq_storage::TopicName;
use uuid::Uuid;

use super::MetaState;
use super::mirror::{FailureKind, Mirror, MirrorChange, MirrorConfig, MirrorPhase, require};
use crate::ids::{PartitionId, TopicId};
use crate::state::outcome::Rejection;

/// A topic of the old primary that was renamed, because it has records that the new one lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diverged {
    /// The name that it had.
    pub name: TopicName,
    /// The offset from which each partition differs, if it does.
    pub forks: BTreeMap<u32, u64>,
}

/// A change to a mirror that needs [`Feature::MirrorSwitches`](super::levels::Feature::MirrorSwitches).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwitchChange {
    /// Creates the reverse of the source's mirror of this name, unless it exists. Fences these topics.
    Fence(MirrorConfig, String, BTreeSet<TopicId>),
    /// Records the final ends of a topic that is being fenced.
    Settled(TopicId, BTreeMap<u32, u64>),
    /// Gives a fenced topic back to its producers.
    Release(TopicId),
    /// Lets the mirror copy to a fenced topic, given its id at the source.
    Rejoin(TopicId, Uuid),
    /// Renames a fenced topic, given its forks.
    Diverge(TopicId, TopicName, BTreeMap<u32, u64>),
    /// A leader reports, in an epoch, that the copy may differ from the source from this offset on.
    Fork(PartitionId, u32, u64),
    /// Starts or stops following users, ACLs and quotas.
    FollowAccess(bool),
    /// Adds the first keys to [`Mirror::followed_access`], and removes the second.
    Followed(BTreeSet<u64>, BTreeSet<u64>),
}

impl From<SwitchChange> for MirrorChange {
    fn from(change: SwitchChange) -> Self {
        Self::Switch(change)
    }
}

impl Mirror {
    /// Whether it has anything that a release before the feature cannot store.
    pub(crate) fn needs_switch_table(&self) -> bool {
        self.reverses.is_some()
            || self.followed_access.is_some()
            || !self.diverged.is_empty()
            || self.promotion.as_ref().is_some_and(|p| p.request.is_fenced)
            || self.topics.values().any(|topic| {
                let mut kinds = topic.failures.values().map(|failure| failure.kind);
                topic.phase.is_fenced()
                    || !topic.forks.is_empty()
                    || kinds.any(|kind| kind == FailureKind::SourceDeleted)
            })
    }
}

impl MetaState {
    /// Whether the topic belongs to a reverse mirror. Its groups then commit only on the other cluster.
    pub fn is_standby(&self, topic: &super::Topic) -> bool {
        let mirror = self.mirror_of(topic).and_then(|m| self.mirrors.get(m));
        mirror.is_some_and(|mirror| mirror.reverses.is_some())
    }

    pub(super) fn change_switch(
        &mut self,
        name: &str,
        change: &SwitchChange,
    ) -> Result<(), Rejection> {
        match change {
            SwitchChange::Fence(config, other, topics) => self.fence(name, config, other, topics),
            SwitchChange::Settled(id, ends) => {
                let (stored, listed) = self.mirrored(name, *id)?;
                require(listed.phase == MirrorPhase::Fencing)?;
                self.edit_mirrored(name, &stored, |topic| {
                    (topic.phase, topic.ends) = (MirrorPhase::Fenced, ends.clone());
                });
                Ok(())
            }
            SwitchChange::Release(id) => {
                let (stored, listed) = self.mirrored(name, *id)?;
                require(listed.phase.is_fenced())?;
                self.edit_mirror(name, |mirror| drop(mirror.topics.remove(&stored.name)));
                self.revise_topic(*id, stored.partitions.len());
                Ok(())
            }
            SwitchChange::Rejoin(id, source_id) => {
                let (stored, listed) = self.mirrored(name, *id)?;
                require(listed.phase == MirrorPhase::Fenced)?;
                self.edit_mirrored(name, &stored, |topic| {
                    (topic.phase, topic.ends) = (MirrorPhase::Copying, BTreeMap::new());
                    topic.source_id = *source_id;
                });
                Ok(())
            }
            SwitchChange::Diverge(id, new_name, forks) => self.diverge(name, *id, new_name, forks),
            SwitchChange::Fork(id, epoch, offset) => {
                self.led(*id, *epoch)?;
                let (stored, listed) = self.mirrored(name, id.topic)?;
                require(listed.phase == MirrorPhase::Copying)?;
                self.edit_mirrored(name, &stored, |topic| {
                    let fork = topic.forks.entry(id.partition).or_insert(*offset);
                    *fork = (*fork).min(*offset);
                });
                Ok(())
            }
            SwitchChange::FollowAccess(follows) => {
                self.mirror(name)?;
                self.edit_mirror(name, |mirror| {
                    let followed = mirror.followed_access.take().unwrap_or_default();
                    mirror.followed_access = follows.then_some(followed);
                });
                Ok(())
            }
            SwitchChange::Followed(added, removed) => {
                require(self.mirror(name)?.followed_access.is_some())?;
                self.edit_mirror(name, |mirror| {
                    let followed = Arc::make_mut(mirror.followed_access.get_or_insert_default());
                    followed.extend(added);
                    followed.retain(|key| !removed.contains(key));
                });
                Ok(())
            }
        }
    }

    fn fence(
        &mut self,
        name: &str,
        config: &MirrorConfig,
        other: &str,
        topics: &BTreeSet<TopicId>,
    ) -> Result<(), Rejection> {
        require(self.mirrors.get(name).is_none_or(|mirror| {
            mirror.reverses.as_deref() == Some(other)
                && mirror.config.source_cluster_id == config.source_cluster_id
                && !mirror.is_promoted
        }))?;
        let mut unlisted = Vec::new();
        for id in topics {
            let stored = self.topic(*id).ok_or(Rejection::UnknownTopic(*id))?;
            match self.mirror_of(stored) {
                Some(mirror) => require(mirror == name)?,
                None => unlisted.push(Arc::clone(stored)),
            }
            require(!stored.name.is_held())?;
        }
        let mirror = Mirror {
            id: self.revision + 1,
            config: config.clone(),
            is_paused: true,
            reverses: Some(other.to_owned()),
            ..Mirror::default()
        };
        let entry = self.mirrors.entry(name.to_owned());
        entry.or_insert_with(|| Arc::new(mirror));
        for stored in unlisted {
            let ids = (stored.id, Uuid::nil());
            self.list(name, stored.name.clone(), ids, MirrorPhase::Fencing);
            self.revise_topic(stored.id, stored.partitions.len());
        }
        Ok(())
    }

    /// The topic is held only within this change, so nothing can release it.
    fn diverge(
        &mut self,
        name: &str,
        id: TopicId,
        new_name: &TopicName,
        forks: &BTreeMap<u32, u64>,
    ) -> Result<(), Rejection> {
        // A commit may be retried.
        let is_renamed = self.topic(id).is_some_and(|topic| topic.name == *new_name);
        if is_renamed && self.mirror(name)?.diverged.contains_key(&id) {
            return Ok(());
        }
        let (stored, listed) = self.mirrored(name, id)?;
        require(listed.phase == MirrorPhase::Fenced && !new_name.is_held())?;
        let is_deleted = self.deleted.values().any(|topic| topic.name == *new_name);
        require(self.topic_named(new_name).is_none() && !is_deleted)?;
        self.hold_topic(id, &stored.name, 0)?;
        self.restore_topic(id, new_name, &stored.configs)?;
        let diverged = Diverged {
            name: stored.name.clone(),
            forks: forks.clone(),
        };
        self.edit_mirror(name, |mirror| {
            mirror.diverged.insert(id, Arc::new(diverged));
        });
        Ok(())
    }
}
