//! The results of an [`Operation`](super::operation::Operation). They never leave the broker that applied it.

use std::collections::BTreeSet;
use std::ops::Range;

use sq_storage::TopicName;

use crate::ids::{
    BrokerId, InvalidReplicaSet, MAX_BROKER_ID, PartitionId, ReplicaSet, SegmentId, TopicId,
};
use crate::state::{ActiveSegment, MAX_PARTITIONS_PER_TOPIC, SealedSegment, Segment};

/// What an operation did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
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
    /// The operation has no return value.
    Done,
    /// The id assigned by `AddMember`.
    MemberAdded(BrokerId),
    /// One result per operation of a batch, in order.
    Batch(Vec<Result<Outcome, Rejection>>),
}

/// Why an operation changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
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
        leader: BrokerId,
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
    /// `AddPartitions` lost a race with another change.
    #[error("the topic has {current} partitions, expected {expected}")]
    PartitionCount {
        /// The operation's `first_index`.
        expected: u32,
        /// The topic's partition count.
        current: u32,
    },
    /// The segment is still open or is not in the chain.
    #[error("segment {0} is not a sealed segment of the partition")]
    NotSealed(SegmentId),
    /// `SetReplicas` lost a race with another change.
    #[error("the replicas of segment {segment} have changed to {current:?}")]
    ReplicasChanged {
        segment: SegmentId,
        /// Its current replicas.
        current: ReplicaSet,
    },
    /// The broker is not in the member table.
    #[error("broker {0} is not a member of the cluster")]
    UnknownMember(BrokerId),
    /// The broker was decommissioned.
    #[error("broker {0} was decommissioned; it can rejoin only with an empty data directory")]
    MemberRemoved(BrokerId),
    /// The broker id is registered to another data directory.
    #[error("broker id {0} belongs to a different data directory")]
    DirectoryMismatch(BrokerId),
    /// The member cannot be removed yet.
    #[error("broker {broker} still holds {segments} segment replicas; drain it first")]
    MemberNotEmpty {
        /// The member.
        broker: BrokerId,
        /// The number of segments that list it as a replica.
        segments: u64,
    },
    /// The change would leave no active member.
    #[error("broker {0} is the last active broker of the cluster")]
    LastMember(BrokerId),
    /// The operation is too large or too deeply nested for one log entry.
    #[error("the operation is too large or too deeply nested for the metadata log")]
    TooLarge,
    #[error("the metadata was changed concurrently")]
    Conflict,
}
