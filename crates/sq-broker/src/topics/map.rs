//! The served topics, by name and by id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sq_partition::metadata::TopicId;
use sq_storage::TopicName;

use super::{GROUPS_KIND, OFFSETS_VIEW, Topic};

/// A snapshot of the topics.
#[derive(Clone, Debug, Default)]
pub struct TopicMap {
    pub(super) by_name: BTreeMap<TopicName, Arc<Topic>>,
    pub(super) by_id: BTreeMap<TopicId, Arc<Topic>>,
    internal: BTreeMap<String, TopicId>,
    pub(super) partitions: u64,
    /// Standalone topics that are closed until their directory has moved to or from its held name.
    pub(super) moving: BTreeSet<TopicId>,
    /// The visible topics that have returned from a deletion, each with its [`last_return`](Topic::last_return).
    pub(crate) returned: BTreeMap<TopicId, u64>,
    /// The highest of those numbers so far.
    pub(crate) last_return: u64,
    /// See [`WriteGuard`](super::writes::WriteGuard).
    pub(super) generation: std::sync::Weak<()>,
}

impl TopicMap {
    /// Looks up a topic by an unvalidated name.
    pub fn by_name(&self, name: &str) -> Option<&Arc<Topic>> {
        self.by_name.get(name).filter(|topic| topic.is_visible())
    }

    /// The topic with this id.
    pub fn by_id(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.by_id.get(&id).filter(|topic| topic.is_visible())
    }

    /// Like [`by_name`](Self::by_name), but also finds the [offsets view](Topic::is_offsets_view), unless
    /// a user's topic has its name. Never write to the view, or serve it untranslated. A source rule lists the callers.
    pub(crate) fn readable(&self, name: &str) -> Option<&Arc<Topic>> {
        let view = || self.internal(GROUPS_KIND).filter(|_| name == OFFSETS_VIEW);
        self.by_name(name).or_else(view)
    }

    pub(crate) fn readable_by_id(&self, id: TopicId) -> Option<&Arc<Topic>> {
        let view = || self.readable(OFFSETS_VIEW).filter(|t| t.record.id == id);
        self.by_id(id).or_else(view)
    }

    /// Like [`by_id`](Self::by_id), but also finds a held topic, which no client may reach.
    pub(crate) fn stored(&self, id: TopicId) -> Option<&Arc<Topic>> {
        self.by_id
            .get(&id)
            .filter(|topic| topic.internal_kind().is_none())
    }

    /// Whether a topic that clients do not see may return.
    pub(crate) fn is_held(&self, id: TopicId) -> bool {
        self.is_moving(id) || self.stored(id).is_some_and(|topic| topic.is_held())
    }

    pub(crate) fn is_moving(&self, id: TopicId) -> bool {
        self.moving.contains(&id)
    }

    /// The topics that are not held, including internal ones.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.all().filter(|topic| !topic.is_held())
    }

    /// All topics, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.all().filter(|topic| topic.is_visible())
    }

    /// All topics including internal and held ones, which the other lookups hide from clients.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.by_name.values()
    }

    /// The internal topic of this kind.
    pub(crate) fn internal(&self, kind: &str) -> Option<&Arc<Topic>> {
        self.by_id.get(self.internal.get(kind)?)
    }

    /// The number of partitions, without those of internal and held topics.
    pub(crate) fn partitions(&self) -> u64 {
        self.partitions
    }

    /// Adds or replaces a topic.
    pub(super) fn add(&mut self, topic: Arc<Topic>) {
        self.remove(topic.record.id);
        match topic.internal_kind() {
            Some(kind) => drop(self.internal.insert(kind.to_owned(), topic.record.id)),
            None if topic.is_held() => {}
            None => self.partitions += topic.partitions.len() as u64,
        }
        if topic.is_visible() && topic.last_return() > 0 {
            self.returned.insert(topic.record.id, topic.last_return());
            self.last_return = self.last_return.max(topic.last_return());
        }
        self.by_id.insert(topic.record.id, Arc::clone(&topic));
        self.by_name.insert(topic.record.name.clone(), topic);
    }

    pub(super) fn remove(&mut self, id: TopicId) {
        self.partitions -= self.by_id(id).map_or(0, |t| t.partitions.len() as u64);
        self.moving.remove(&id);
        self.returned.remove(&id);
        // Another topic may have taken the name already.
        if let Some(old) = self.by_id.remove(&id)
            && self
                .by_name
                .get(&old.record.name)
                .is_some_and(|t| t.record.id == id)
        {
            self.by_name.remove(&old.record.name);
        }
    }
}
