//! The topics that have returned or lost their name while this broker ran, for the clients that must notice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sq_partition::metadata::TopicId;
use sq_sim::Instant;

/// Kafka's default `metadata.max.age.ms`.
const METADATA_MAX_AGE: Duration = Duration::from_mins(5);

/// Each event has a number, which only rises.
#[derive(Clone, Debug, Default)]
pub(crate) struct Renames {
    last: u64,
    returned: BTreeMap<TopicId, u64>,
    displaced: BTreeMap<TopicId, u64>,
    /// The time of each topic's last event.
    times: BTreeMap<TopicId, Instant>,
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

    pub(crate) fn is_recent(&self, id: TopicId, now: Instant) -> bool {
        let at = self.times.get(&id);
        at.is_some_and(|at| now.saturating_duration_since(*at) < METADATA_MAX_AGE)
    }

    pub(super) fn bring_back(&mut self, id: TopicId, now: Instant) {
        self.last += 1;
        self.times.insert(id, now);
        self.returned.insert(id, self.last);
        self.succeeded.remove(&id);
    }

    /// Another topic takes the name of this one.
    pub(super) fn displace(&mut self, id: TopicId, now: Instant) {
        self.last += 1;
        self.times.insert(id, now);
        self.displaced.insert(id, self.last);
    }

    pub(super) fn forget(&mut self, id: TopicId) {
        self.returned.remove(&id);
        self.displaced.remove(&id);
        self.times.remove(&id);
        self.succeeded.remove(&id);
    }
}
