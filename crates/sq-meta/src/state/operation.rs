//! The operations that change the metadata.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::archive::ArchiveChange;
use super::change::{Guard, Protection};
use super::claims::Claim;
use super::command::{Ends, NewPartition, NewSegment, NewTopic};
use super::mirror::MirrorChange;
use super::overrides::OverrideChange;
use super::placement::Assignment;
use super::reassignment::AssignmentChange;
use super::tier::{Backups, TierChange};
use super::undo_change::UndoChange;
use super::{AccessChange, Broker, MemberState};
use crate::ids::{BrokerId, PartitionId, ReplicaSet, SegmentId, TopicId};

/// The maximum nesting depth of [`Operation::Batch`].
pub const MAX_BATCH_DEPTH: usize = 8;

/// A change to the metadata. It is idempotent, unless its description says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    // Brokers and members.
    /// Registers a broker or updates its address. Idempotent.
    RegisterBroker(Broker),
    /// Assigns an unused broker id to a data directory. Returns `Outcome::MemberAdded`, with the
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
    /// Replaces a member's named client listeners.
    SetListeners {
        /// The member.
        broker: BrokerId,
        /// The advertised `host:port` of each listener, by name.
        listeners: BTreeMap<String, String>,
    },
    /// Records how a member protects its clients. A conflict if the cluster requires more.
    ReportProtection {
        /// The member.
        broker: BrokerId,
        /// Its protection.
        protection: Protection,
        /// Lowers the requirement instead of being rejected.
        force: bool,
    },
    /// Adds a progress mark to the [`Lineage`](super::lineage::Lineage).
    MarkProgress {
        /// The member.
        broker: BrokerId,
        /// How many of its marks it has stored. A no-op unless those are all.
        stored: u64,
    },
    /// Raises the feature level. A lower or equal one is a no-op.
    RaiseFeatureLevel {
        /// The new level.
        level: u32,
        /// The members known to support it. A conflict if another has joined.
        supported_by: BTreeSet<BrokerId>,
    },

    // Topics.
    /// Adds a topic. A repeat with the same id and name changes nothing.
    CreateTopic(NewTopic),
    /// Appends partitions to a topic.
    AddPartitions {
        topic: TopicId,
        /// The index of the first new partition. Must equal the current partition count.
        first_index: u32,
        /// The new partitions.
        partitions: Vec<NewPartition>,
    },
    /// Replaces all config overrides of a topic.
    SetTopicConfigs {
        topic: TopicId,
        /// The complete new set of overrides.
        configs: BTreeMap<String, String>,
    },
    /// Deletes a topic. Its name is reserved until every broker sends
    /// [`ForgetDeleted`](Self::ForgetDeleted). Idempotent.
    DeleteTopic { topic: TopicId },
    /// Confirms that a broker has removed a deleted topic's files. Idempotent.
    ForgetDeleted { topic: TopicId, broker: BrokerId },
    /// Changes what the undo window holds.
    Undo(Box<UndoChange>),
    /// Changes the mirror of this name.
    Mirror(String, Box<MirrorChange>),

    // Segment chains.
    /// Adds a successor to the active segment, or returns the existing one.
    PrepareSegment {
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
        partition: PartitionId,
        /// The leader's epoch.
        epoch: u32,
        /// The successor.
        segment: SegmentId,
    },
    /// Raises the log start offset and drops sealed segments that end at or below it.
    AdvanceLogStart {
        partition: PartitionId,
        /// The leader's epoch.
        epoch: u32,
        /// The first offset that can be read. One that is below the current log start changes nothing.
        log_start: u64,
    },
    /// Raises the log start offset, possibly past the active segment's base, and drops sealed
    /// segments that end at or below it. Repeating it drops those sealed since.
    /// Returns `Outcome::LogStart`.
    SetLogStart {
        partition: PartitionId,
        /// The elected leader's epoch.
        epoch: u32,
        /// The first readable offset.
        log_start: u64,
    },
    /// Replaces the replica set of a sealed segment by compare-and-set.
    SetReplicas {
        partition: PartitionId,
        /// The sealed segment.
        segment: SegmentId,
        /// The current replicas.
        expected: ReplicaSet,
        /// The new replicas.
        replicas: ReplicaSet,
    },
    /// Changes a partition's archive.
    Archive {
        partition: PartitionId,
        /// The elected leader's epoch.
        epoch: u32,
        /// The change.
        change: ArchiveChange,
    },
    /// Records offsets that a partition skips. Needs [`Feature::RecordedLosses`](super::levels::Feature::RecordedLosses).
    RecordLoss(PartitionId, super::losses::Loss),

    // Leaders.
    /// Starts the next epoch with `candidate` as its unelected leader. Returns
    /// `Outcome::FailoverBegun`, also on a retry until the election commits.
    BeginFailover {
        partition: PartitionId,
        /// The epoch to end. A late retry cannot depose a newer leader.
        expected_epoch: u32,
        /// The broker that runs the failover.
        candidate: BrokerId,
    },
    /// Like `BeginFailover`, from any epoch. Only old logs have it.
    BeginUncheckedFailover { partition: PartitionId },
    /// Elects a leader, once the tail is durable on all replicas of the new segment.
    ElectLeader {
        partition: PartitionId,
        /// The epoch from `BeginFailover`.
        epoch: u32,
        leader: BrokerId,
        /// The final end offsets of the open segments.
        ends: Ends,
        /// The new active segment, which begins at `ends`.
        segment: NewSegment,
    },
    /// Raises the epoch without a failover. An elected leader keeps its open segments, which move
    /// to the new epoch. A lower or equal epoch is a no-op.
    RaiseEpoch {
        partition: PartitionId,
        /// The new epoch.
        epoch: u32,
    },
    /// Makes partitions created from now on start at this leader epoch or a higher one.
    RaiseFirstEpoch(u32),

    // Placement.
    /// Applies the operation, and keeps the leader and replicas of each partition that it creates
    /// as that partition's [`Assignment`].
    Assigned(Box<Operation>),
    /// Like [`Assigned`](Self::Assigned), but keeps these assignments.
    AssignedInOrder(Vec<Assignment>, Box<Operation>),
    /// Changes the assignments of a topic.
    Reassign(TopicId, Box<AssignmentChange>),
    /// Pauses or resumes balancing.
    PauseBalancing(bool),

    // The bucket.
    /// Changes a partition's tier.
    Tier {
        partition: PartitionId,
        /// The elected leader's epoch.
        epoch: u32,
        /// The change.
        change: TierChange,
    },
    /// Records the use of the bucket. The manifest number never falls.
    Backups(Backups),
    /// Announces a claim before it is written to the bucket.
    AttemptClaim(Claim),
    /// Makes an announced claim the current one.
    ConfirmClaim(Claim),
    /// Changes the cuts of the backup. Needs [`Feature::TransactionCuts`](super::levels::Feature::TransactionCuts).
    Cut(super::cuts::CutChange),

    // Settings, access and producer ids.
    /// Replaces the recorded values of the settings that decide deletions.
    RecordDefaults(BTreeMap<String, String>),
    /// Sets each of these keys in that record to the value that keeps the most among the members'
    /// last reports.
    ReportDefaults {
        broker: BrokerId,
        /// The values that it started with.
        values: BTreeMap<String, String>,
    },
    /// Changes dynamic settings or quotas.
    Override(Box<OverrideChange>),
    /// Changes credentials and ACLs atomically.
    ChangeAccess(Vec<AccessChange>),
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

    // Operations around others.
    /// Applies operations in order. Each succeeds or fails independently. Returns
    /// `Outcome::Batch`.
    Batch(Vec<Operation>),
    /// Applies the operation if the guard holds, and is a conflict otherwise.
    Guarded(Guard, Box<Operation>),
}

impl Operation {
    /// Changes nothing, since no producer id is below zero.
    pub const NO_OP: Self = Self::SkipProducerIds { below: 0 };

    /// Whether batches are nested at most `depth` levels deep.
    pub fn fits_depth(&self, depth: usize) -> bool {
        match self {
            Self::Batch(all) => depth > 0 && all.iter().all(|one| one.fits_depth(depth - 1)),
            Self::Guarded(_, one) | Self::Assigned(one) | Self::AssignedInOrder(_, one) => {
                depth > 0 && one.fits_depth(depth - 1)
            }
            _ => true,
        }
    }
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

impl std::fmt::Display for Proposal {
    /// For openraft's log, which must not show an operation's secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "proposal {:?}", self.id)
    }
}

impl<T: Into<Operation>> From<T> for Proposal {
    fn from(operation: T) -> Self {
        Self {
            id: None,
            operation: operation.into(),
        }
    }
}
