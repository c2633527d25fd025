//! Lists what the latest revisions changed, so that a reader need not keep or scan a whole state.
//!
//! Rules:
//! - Every change of the metadata must enter the feed, because background tasks visit only what is due.
//!   Checked by `a_roll_names_only_its_partition` and `a_reader_that_may_have_missed_a_change_is_told`.

use std::collections::{BTreeSet, VecDeque};

use super::MetaState;
use crate::ids::{PartitionId, TopicId};

/// The number of changes that are kept.
const CAPACITY: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Changed {
    /// With the number of its partitions.
    Topic(TopicId, usize),
    /// With the offset at which its changed tail begins.
    Partition(PartitionId, u64),
}

/// Not stored, and no part of a state's value.
#[derive(Clone, Debug, Default)]
pub(super) struct Feed {
    /// Every change after this revision is listed.
    since: u64,
    /// With the revision that each one made, in order.
    changes: VecDeque<(u64, Changed)>,
}

impl Feed {
    pub(super) fn starting_at(revision: u64) -> Self {
        Self {
            since: revision,
            changes: VecDeque::new(),
        }
    }
}

impl PartialEq for Feed {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Feed {}

/// What has changed between two revisions.
#[derive(Debug)]
pub struct Changes(BTreeSet<Changed>);

impl Changes {
    /// The topics that were created or deleted, or got new settings or partitions.
    pub fn topics(&self) -> BTreeSet<TopicId> {
        let topics = self.0.iter().filter_map(|changed| match changed {
            Changed::Topic(topic, _) => Some(*topic),
            Changed::Partition(..) => None,
        });
        topics.collect()
    }

    /// The partitions whose chain or archive has changed, and all those of the changed topics.
    /// They may repeat.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.tails().map(|(id, _)| id)
    }

    /// The [`partitions`](Self::partitions), each with an offset. Unless that is 0, no segment was
    /// dropped or moved, and the archive and the segments that begin below it are unchanged.
    pub fn tails(&self) -> impl Iterator<Item = (PartitionId, u64)> {
        let mut last = None;
        // A partition's lowest offset sorts first.
        let distinct = self.0.iter().filter(move |changed| match changed {
            Changed::Topic(..) => true,
            Changed::Partition(id, _) => last.replace(*id) != Some(*id),
        });
        distinct.flat_map(|changed| {
            let (topic, first, count, from) = match *changed {
                Changed::Topic(topic, count) => (topic, 0, count, 0),
                Changed::Partition(id, from) => (id.topic, id.partition, 1, from),
            };
            let indexes = (first..).take(count);
            indexes.map(move |partition| (PartitionId { topic, partition }, from))
        })
    }
}

impl MetaState {
    /// What has changed after `revision`. `None` if anything may have: the revision is too old, or
    /// a broker, a member or the feature level has changed.
    pub fn changes_since(&self, revision: u64) -> Option<Changes> {
        let newest_first = self.feed.changes.iter().rev();
        let newer = newest_first.take_while(|(made, _)| *made > revision);
        (self.feed.since..=self.revision)
            .contains(&revision)
            .then(|| Changes(newer.map(|(_, changed)| *changed).collect()))
    }

    /// Makes a revision that changed a topic with this many partitions.
    pub(super) fn revise_topic(&mut self, topic: TopicId, partitions: usize) {
        self.revise(Changed::Topic(topic, partitions));
    }

    /// Makes a revision that changed a partition.
    pub(super) fn revise_partition(&mut self, id: PartitionId) {
        self.revise_tail(id, 0);
    }

    /// Makes a revision that changed only a [tail](Changes::tails) of a partition.
    pub(super) fn revise_tail(&mut self, id: PartitionId, from: u64) {
        self.revise(Changed::Partition(id, from));
    }

    /// Makes a revision that may concern every topic.
    pub(super) fn revise_all(&mut self) {
        self.revision += 1;
        self.feed = Feed::starting_at(self.revision);
    }

    fn revise(&mut self, changed: Changed) {
        self.revision += 1;
        let feed = &mut self.feed;
        if feed.changes.len() == CAPACITY
            && let Some((forgotten, _)) = feed.changes.pop_front()
        {
            feed.since = forgotten;
        }
        feed.changes.push_back((self.revision, changed));
    }
}
