//! Metadata operations: every [`Command`], plus topic changes, replication and membership.

use std::collections::BTreeMap;

use uuid::Uuid;

use crate::ids::{BrokerId, PartitionId, ReplicaSet, SegmentId, TopicId};
use crate::state::change::Change;
use crate::state::command::{Applied, Command, NewPartition, Refusal};
use crate::state::{AccessChange, Broker, MemberState};

/// The maximum nesting depth of [`Operation::Batch`].
pub const MAX_BATCH_DEPTH: usize = 8;

/// A change to the metadata. All variants are safe to retry, except as noted on [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Applies a command. Returns [`Outcome::Applied`].
    Command(Command),
    /// Appends partitions to a topic.
    AddPartitions {
        /// The topic.
        topic: TopicId,
        /// The index of the first new partition. Must equal the current partition count.
        first_index: u32,
        /// The new partitions.
        partitions: Vec<NewPartition>,
    },
    /// Replaces all config overrides of a topic.
    SetTopicConfigs {
        /// The topic.
        topic: TopicId,
        /// The complete new set of overrides.
        configs: BTreeMap<String, String>,
    },
    /// Starts the next epoch with `candidate` as its unelected leader. Returns
    /// [`Applied::FailoverBegun`], also on a retry until the election commits.
    BeginFailover {
        /// The partition.
        partition: PartitionId,
        /// The epoch to end. A late retry cannot depose a newer leader.
        expected_epoch: u32,
        /// The broker that runs the failover.
        candidate: BrokerId,
    },
    /// Raises the epoch without a failover. An elected leader keeps its open segments, which move
    /// to the new epoch. A lower or equal epoch is a no-op.
    RaiseEpoch {
        /// The partition.
        partition: PartitionId,
        /// The new epoch.
        epoch: u32,
    },
    /// Raises the log start offset, possibly past the active segment's base, and drops sealed
    /// segments that end at or below it. Repeating it drops those sealed since.
    /// Returns [`Applied::LogStart`].
    SetLogStart {
        /// The partition.
        partition: PartitionId,
        /// The elected leader's epoch.
        epoch: u32,
        /// The first readable offset.
        log_start: u64,
    },
    /// Replaces the replica set of a sealed segment by compare-and-set.
    SetReplicas {
        /// The partition.
        partition: PartitionId,
        /// The sealed segment.
        segment: SegmentId,
        /// The current replicas.
        expected: ReplicaSet,
        /// The new replicas.
        replicas: ReplicaSet,
    },
    /// Assigns an unused broker id to a data directory. Returns [`Outcome::MemberAdded`], with the
    /// same id on a retry.
    AddMember {
        /// The data directory's UUID.
        directory: Uuid,
        /// `host:port` of the broker's peer listener.
        peer_address: String,
    },
    /// Registers a new incarnation of a member. The first registration creates the member table;
    /// later brokers need [`AddMember`](Self::AddMember) first.
    RegisterMember {
        /// The broker and its client address.
        broker: Broker,
        /// The data directory's UUID. Must match the member's.
        directory: Uuid,
        /// `host:port` of the broker's peer listener.
        peer_address: String,
    },
    /// Changes a member's state. [`MemberState::Removed`] is final.
    SetMemberState {
        /// The member.
        broker: BrokerId,
        /// The new state.
        state: MemberState,
        /// Allows removing a member that still holds replicas.
        force: bool,
    },
    /// Applies operations in order. Each succeeds or fails independently. Returns
    /// [`Outcome::Batch`].
    Batch(Vec<Operation>),
    /// Changes credentials and ACLs atomically.
    ChangeAccess(Vec<AccessChange>),
    /// Replaces a member's named client listeners.
    SetListeners {
        /// The member.
        broker: BrokerId,
        /// The advertised `host:port` of each listener, by name.
        listeners: BTreeMap<String, String>,
    },
    Internal(Change),
}

impl From<Command> for Operation {
    fn from(command: Command) -> Self {
        Self::Command(command)
    }
}

impl Operation {
    /// Whether batches are nested at most `depth` levels deep.
    pub fn fits_depth(&self, depth: usize) -> bool {
        match self {
            Self::Batch(all) => depth > 0 && all.iter().all(|one| one.fits_depth(depth - 1)),
            Self::Internal(
                Change::Guarded(_, one) | Change::Assigned(one) | Change::AssignedInOrder(_, one),
            ) => depth > 0 && one.fits_depth(depth - 1),
            _ => true,
        }
    }
}

/// The result of a successful [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The result of a command, `BeginFailover` or `SetLogStart`.
    Applied(Applied),
    /// The operation has no return value.
    Done,
    /// The id assigned by `AddMember`.
    MemberAdded(BrokerId),
    /// One result per operation of a batch, in order.
    Batch(Vec<Result<Outcome, Rejection>>),
}

/// The reason an [`Operation`] was rejected. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// A reason shared with commands.
    #[error(transparent)]
    Refused(#[from] Refusal),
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
        /// The segment.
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

/// Identifies a forwarded proposal, so that it is applied at most once however often it is sent.
///
/// A proposal is skipped if the same session has already applied an equal or higher sequence
/// number, so a session must have only one proposal in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId {
    /// The proposing broker.
    pub broker: BrokerId,
    /// The proposer's incarnation.
    pub session: u64,
    /// Increases with each proposal of the session.
    pub sequence: u64,
}

/// The payload of a Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Proposal {
    pub(crate) id: Option<ProposalId>,
    pub(crate) operation: Operation,
}

impl<T: Into<Operation>> From<T> for Proposal {
    fn from(operation: T) -> Self {
        Self {
            id: None,
            operation: operation.into(),
        }
    }
}
