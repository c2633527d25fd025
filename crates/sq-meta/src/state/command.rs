//! What operations say about new topics and segments.

use std::collections::BTreeMap;

use sq_storage::TopicName;

use crate::ids::{BrokerId, ReplicaSet, SegmentId, TopicId};

/// A proposed segment. The proposer chooses its id and replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewSegment {
    /// Random, never used before.
    pub id: SegmentId,
    /// Its replicas, including the partition's leader.
    pub replicas: ReplicaSet,
}

/// A partition of a new topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewPartition {
    /// Its first leader.
    pub leader: BrokerId,
    /// The first offset that can be read.
    pub log_start: u64,
    /// Existing sealed segments to import, oldest first.
    pub sealed: Vec<SealedBefore>,
    /// The segment to write to.
    pub active: NewSegment,
    /// The active segment's base offset.
    pub active_base: u64,
}

impl NewPartition {
    /// Creates an empty partition.
    pub fn empty(leader: BrokerId, first: NewSegment) -> Self {
        Self {
            leader,
            log_start: 0,
            sealed: Vec::new(),
            active: first,
            active_base: 0,
        }
    }
}

/// A sealed segment imported from an existing log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedBefore {
    /// The segment.
    pub segment: NewSegment,
    /// Its first offset.
    pub base: u64,
    /// The end offset (exclusive).
    pub end: u64,
}

/// A topic to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewTopic {
    /// Its durable id.
    pub id: TopicId,
    /// Its name.
    pub name: TopicName,
    /// Config overrides.
    pub configs: BTreeMap<String, String>,
    /// Its partitions, from 0 on.
    pub partitions: Vec<NewPartition>,
}

/// The end offsets that a failover gives the open segments. See [`crate::failover::decide`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ends {
    /// The active segment's end offset (exclusive).
    pub active_end: u64,
    /// The retained range of the prepared successor, if any.
    pub successor: Option<Kept>,
}

impl Ends {
    /// The base offset of the next segment.
    pub fn end(self) -> u64 {
        self.successor.map_or(self.active_end, |kept| kept.end)
    }
}

/// The offsets that a failover keeps of a prepared successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kept {
    /// Its first offset: where the active segment ends.
    pub base: u64,
    /// The end offset (exclusive).
    pub end: u64,
}
