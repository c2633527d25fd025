//! Metadata commands and their results.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use sq_storage::TopicName;

use crate::ids::{
    BrokerId, InvalidReplicaSet, MAX_BROKER_ID, PartitionId, ReplicaSet, SegmentId, TopicId,
};
use crate::state::{ActiveSegment, Broker, MAX_PARTITIONS_PER_TOPIC, SealedSegment, Segment};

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

/// A deterministic change to the metadata. See also [`Operation`](crate::Operation).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Registers a broker or updates its address. Idempotent.
    RegisterBroker(Broker),
    /// Adds a topic. A repeat with the same id and name changes nothing.
    CreateTopic(NewTopic),
    /// Deletes a topic. Its name is reserved until every broker sends
    /// [`ForgetDeleted`](Self::ForgetDeleted). Idempotent.
    DeleteTopic {
        /// The topic.
        topic: TopicId,
    },
    /// Confirms that a broker has removed a deleted topic's files. Idempotent.
    ForgetDeleted {
        /// The topic.
        topic: TopicId,
        /// The broker.
        broker: BrokerId,
    },
    /// Allocates unused producer ids. A retry allocates new ones.
    AllocateProducerIds {
        /// How many.
        count: u32,
    },
    /// Raises the next producer id. A lower value is a no-op.
    SkipProducerIds {
        /// The lowest id that may still be allocated.
        below: i64,
    },
    /// Adds a successor to the active segment, or returns the existing one.
    PrepareSegment {
        /// The partition.
        partition: PartitionId,
        /// The leader's epoch.
        epoch: u32,
        /// The active segment.
        predecessor: SegmentId,
        /// The expected [`Partition::attempt`](crate::Partition::attempt), so that a late retry cannot
        /// revive an abandoned successor.
        attempt: u32,
        /// The proposed successor.
        successor: NewSegment,
    },
    /// Ends the active segment and makes its prepared successor the active one. A repeat with the
    /// same end changes nothing.
    SealSegment {
        /// The partition.
        partition: PartitionId,
        /// The leader's epoch.
        epoch: u32,
        /// The active segment.
        segment: SegmentId,
        /// The end offset (exclusive), to which it is committed.
        end: u64,
        /// Its prepared successor.
        successor: SegmentId,
    },
    /// Abandons a prepared successor.
    AbandonSegment {
        /// The partition.
        partition: PartitionId,
        /// The leader's epoch.
        epoch: u32,
        /// The successor.
        segment: SegmentId,
    },
    /// Starts the next epoch without a leader. Not idempotent; prefer
    /// [`Operation::BeginFailover`](crate::Operation::BeginFailover).
    BeginFailover {
        /// The partition.
        partition: PartitionId,
    },
    /// Elects a leader, once the tail is durable on all replicas of the new segment.
    ElectLeader {
        /// The partition.
        partition: PartitionId,
        /// The epoch from `BeginFailover`.
        epoch: u32,
        /// The leader.
        leader: BrokerId,
        /// The final end offsets of the open segments.
        ends: Ends,
        /// The new active segment, which begins at `ends`.
        segment: NewSegment,
    },
    /// Raises the log start offset and drops sealed segments that end at or below it.
    AdvanceLogStart {
        /// The partition.
        partition: PartitionId,
        /// The leader's epoch.
        epoch: u32,
        /// The first offset that can be read. One that is below the current log start changes nothing.
        log_start: u64,
    },
}

impl Command {
    /// Changes nothing, since no producer id is below zero.
    pub const NO_OP: Self = Self::SkipProducerIds { below: 0 };
}

/// The result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The broker is registered.
    BrokerRegistered,
    /// The topic exists.
    TopicCreated {
        /// Whether this was a retry.
        repeated: bool,
    },
    /// The topic is deleted.
    TopicDeleted {
        /// The brokers that may still hold files of it.
        holders: BTreeSet<BrokerId>,
    },
    /// The broker confirmed removal of a deleted topic's files.
    DeletedForgotten {
        /// The topic's name is free again.
        name_is_free: bool,
    },
    /// The allocated producer ids.
    ProducerIds(Range<i64>),
    /// Lower producer ids will not be allocated.
    ProducerIdsSkipped,
    /// The active segment has this successor.
    Prepared {
        /// The successor. Differs from the requested one if another was already prepared.
        successor: Segment,
        /// Whether it was already prepared.
        repeated: bool,
    },
    /// The segment is sealed and its successor is active.
    Sealed {
        /// Whether this was a retry.
        repeated: bool,
    },
    /// The successor is abandoned.
    Abandoned,
    /// A failover has started. The open segments are frozen until `ElectLeader`.
    FailoverBegun {
        /// The epoch to fence and to elect at.
        epoch: u32,
        /// The active segment.
        active: ActiveSegment,
        /// Its prepared successor.
        successor: Option<Segment>,
    },
    /// The leader is elected.
    Elected {
        /// Where its segment begins.
        base: u64,
    },
    /// The log start offset was updated.
    LogStart {
        /// The current log start offset.
        log_start: u64,
        /// The segments removed from the chain.
        dropped: Vec<SealedSegment>,
    },
}

/// The reason a command was refused. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The name is taken.
    #[error("topic {name} already exists")]
    TopicExists {
        /// The name.
        name: TopicName,
        /// The existing topic's id.
        id: TopicId,
    },
    /// A topic of that name was deleted and some broker still holds files of it.
    #[error("topic {0} is still being deleted")]
    BeingDeleted(TopicName),
    /// The id is, or was, another topic's.
    #[error("topic id {0} is taken")]
    TopicIdTaken(TopicId),
    /// The topic does not exist.
    #[error("no topic has the id {0}")]
    UnknownTopic(TopicId),
    /// The topic has no partition of that number.
    #[error("there is no partition {0}")]
    UnknownPartition(PartitionId),
    /// The partition count is out of range.
    #[error("a topic has 1 to {MAX_PARTITIONS_PER_TOPIC} partitions, not {0}")]
    Partitions(usize),
    /// A setting's name or value is too long.
    #[error("the setting {name} is too long")]
    SettingTooLong {
        /// Its name, truncated.
        name: String,
    },
    /// The broker id is out of range.
    #[error("broker id {0} exceeds the maximum of {MAX_BROKER_ID}")]
    BrokerId(u32),
    /// A broker's host or rack is empty or too long.
    #[error("the {0} of a broker must have 1 to 255 bytes")]
    BrokerAddress(&'static str),
    /// The broker never registered.
    #[error("broker {0} is not registered")]
    UnknownBroker(BrokerId),
    /// The replica set is invalid.
    #[error(transparent)]
    Replicas(#[from] InvalidReplicaSet),
    /// The leader must be a replica of its open segments.
    #[error("leader {leader} is not a replica of segment {segment}")]
    LeaderNotReplica {
        /// The leader.
        leader: BrokerId,
        /// The segment.
        segment: SegmentId,
    },
    /// The producer id space is exhausted.
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,
    /// The command's epoch is not the current one.
    #[error("the epoch is {current}, not {given}")]
    Epoch {
        /// The requested value.
        given: u32,
        /// The current value.
        current: u32,
    },
    /// A failover is in progress.
    #[error("epoch {0} has no elected leader yet")]
    NotElected(u32),
    /// The epoch already has a leader.
    #[error("{leader} is elected in epoch {epoch}, with segment {segment}")]
    AlreadyElected {
        /// The epoch.
        epoch: u32,
        /// Its leader.
        leader: BrokerId,
        /// The active segment.
        segment: SegmentId,
    },
    /// There are no epochs left: Kafka carries them as signed 32-bit numbers.
    #[error("leader epochs are exhausted at {0}")]
    EpochsExhausted(u32),
    /// The segment is not the active one.
    #[error("segment {segment} is not active, {active} is")]
    NotActive {
        /// The requested value.
        segment: SegmentId,
        /// The active one.
        active: SegmentId,
    },
    /// The segment was sealed with a different end or successor.
    #[error("segment {segment} is already sealed at {end}, which conflicts with the request")]
    SealedOtherwise {
        /// The segment.
        segment: SegmentId,
        /// The end offset (exclusive).
        end: u64,
    },
    /// The segment is not the prepared successor.
    #[error("segment {0} is not prepared")]
    NotPrepared(SegmentId),
    /// The prepare attempt is stale.
    #[error("stale prepare attempt {given}; the current attempt is {current}")]
    Attempt {
        /// The requested value.
        given: u32,
        /// The current value.
        current: u32,
    },
    /// A segment of that id is in the chain.
    #[error("segment id {0} is taken")]
    SegmentIdTaken(SegmentId),
    /// Offsets that do not continue the chain.
    #[error("offsets {base}..{end} do not continue the segment chain")]
    Offsets {
        /// The base offset.
        base: u64,
        /// The end offset (exclusive).
        end: u64,
    },
    /// The log start offset is past the active segment's base.
    #[error(
        "log start offset {log_start} is out of range; the active segment starts at {active_base}"
    )]
    LogStart {
        /// The requested value.
        log_start: u64,
        /// The highest allowed value.
        active_base: u64,
    },
}
