//! The topics that have returned or lost their name while this broker ran, for the clients that must notice.

use std::collections::{BTreeMap, BTreeSet};

use sq_partition::metadata::TopicId;

/// Each event has a number, which only rises.
#[derive(Clone, Debug, Default)]
pub(crate) struct Renames {
    last: u64,
    returned: BTreeMap<TopicId, u64>,
    displaced: BTreeMap<TopicId, u64>,
    /// The held topics whose name another topic has had since.
    pub(super) succeeded: BTreeSet<TopicId>,
}

impl Renames {
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    pub(crate) fn returned_after(&self, seen: u64) -> impl Iterator<Item = TopicId> {
        let later = self.returned.iter().filter(move |(_, at)| **at > seen);
        later.map(|(id, _)| *id)
    }

    pub(crate) fn is_displaced_after(&self, id: TopicId, seen: u64) -> bool {
        self.displaced.get(&id).is_some_and(|at| *at > seen)
    }

    pub(super) fn bring_back(&mut self, id: TopicId) {
        self.last += 1;
        self.returned.insert(id, self.last);
        self.succeeded.remove(&id);
    }

    /// Another topic takes the name of this one.
    pub(super) fn displace(&mut self, id: TopicId) {
        self.last += 1;
        self.displaced.insert(id, self.last);
    }

    pub(super) fn forget(&mut self, id: TopicId) {
        self.returned.remove(&id);
        self.displaced.remove(&id);
        self.succeeded.remove(&id);
    }
}
