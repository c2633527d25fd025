//! The feature levels, and the operations that they add.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::archive::ArchiveChange;
use super::claims::Claim;
use super::mirror::MirrorChange;
use super::operation::Operation;
use super::overrides::OverrideChange;
use super::placement::Assignment;
use super::reassignment::AssignmentChange;
use super::tier::{Backups, TierChange};
use super::undo_change::UndoChange;
use crate::ids::{BrokerId, PartitionId, TopicId};

/// The highest feature level that this build supports.
///
/// | Level | Adds |
/// |---|---|
/// | 0 | Nothing: version 0.1.0 |
/// | 1 | [`Change`], snapshot version 4, and leader epochs that outlive their topic |
/// | 2 | [`Change::Archive`], snapshot version 5, compaction and transactions |
/// | 3 | Manual assignments, balancing, snapshot version 6, chains without empty segments, and the [`Lineage`](super::lineage::Lineage) |
/// | 4 | [`Change::Tier`], [`Change::Backups`] and snapshot version 7 |
/// | 5 | The bucket's [`Claims`](super::claims::Claims), [`Change::RecordDefaults`], [`Change::ReportDefaults`] and snapshot version 8 |
/// | 6 | [`Change::Mirror`], snapshot version 9, and compacted batches in a live log |
/// | 7 | [`Change::Override`], snapshot version 10, and the peer calls of reads within a rack |
/// | 8 | Share groups: their peer calls, and version 3 of the group state log's records |
/// | 9 | The peer service of mirrors |
/// | 10 | Batches of appends between brokers |
/// | 11 | [`Change::Undo`] and snapshot version 11 |
/// | 12 | What mirrors have followed and missed, dead-letter topics, and snapshot version 12 |
/// | 13 | [`Change::Reassign`], [`Change::AssignedInOrder`] and snapshot version 13 |
///
/// [`Feature`](super::levels::Feature) lists what the later levels add.
pub const FEATURE_LEVEL: u32 = 17;

/// The level that reassignments need.
pub const REASSIGNMENT_LEVEL: u32 = 13;
/// The level from which mirrors store what they have followed and missed.
pub const RECONCILE_LEVEL: u32 = 12;
/// The level that dead-letter topics need.
pub const DEAD_LETTER_LEVEL: u32 = 12;
/// The level that the undo window needs.
pub const UNDO_LEVEL: u32 = 11;
/// The level from which appends reach a follower in batches.
pub const BATCH_LEVEL: u32 = 10;
/// The level from which mirrors use a peer service of their own.
pub const MIRROR_SERVICE_LEVEL: u32 = 9;
/// The level that share groups need.
pub const SHARE_GROUP_LEVEL: u32 = 8;
/// The level that reads within a rack need.
pub const RACK_READ_LEVEL: u32 = 7;
/// The level that quotas and dynamic settings need.
pub const OVERRIDE_LEVEL: u32 = 7;
/// The level that mirrors need.
pub const MIRROR_LEVEL: u32 = 6;
/// The level that claims and recorded defaults need.
pub const EVIDENCE_LEVEL: u32 = 5;
/// The level that tiered storage needs.
pub const TIER_LEVEL: u32 = 4;

/// The level that archives, compaction and transactions need.
pub const ARCHIVE_LEVEL: u32 = 2;

/// The level that balancing and manual assignments need.
pub const PLACEMENT_LEVEL: u32 = 3;

/// The level that progress marks need, and that a quorum recovery sets.
pub const LINEAGE_LEVEL: u32 = 3;

/// An operation that a broker at feature level 0 cannot decode. In a cluster, propose none but
/// [`RaiseFeatureLevel`](Self::RaiseFeatureLevel) below level 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Raises the feature level. A lower or equal one is a no-op.
    RaiseFeatureLevel {
        /// The new level.
        level: u32,
        /// The members known to support it. A conflict if another has joined.
        supported_by: BTreeSet<BrokerId>,
    },
    /// Applies the operation if the guard holds, and is a conflict otherwise.
    Guarded(Guard, Box<Operation>),
    /// Makes partitions created from now on start at this leader epoch or a higher one.
    RaiseFirstEpoch(u32),
    /// Records how a member protects its clients. A conflict if the cluster requires more.
    ReportProtection {
        /// The member.
        broker: BrokerId,
        /// Its protection.
        protection: Protection,
        /// Lowers the requirement instead of being rejected.
        force: bool,
    },
    /// Changes a partition's archive. Needs [`ARCHIVE_LEVEL`].
    Archive {
        /// The partition.
        partition: PartitionId,
        /// The elected leader's epoch.
        epoch: u32,
        /// The change.
        change: ArchiveChange,
    },
    /// Applies the operation, and keeps the leader and replicas of each partition that it creates
    /// as that partition's [`Assignment`]. Needs [`PLACEMENT_LEVEL`].
    Assigned(Box<Operation>),
    /// Changes a partition's tier. Needs [`TIER_LEVEL`].
    Tier {
        /// The partition.
        partition: PartitionId,
        /// The elected leader's epoch.
        epoch: u32,
        /// The change.
        change: TierChange,
    },
    /// Records the use of the bucket. The manifest number never falls. Needs [`TIER_LEVEL`].
    Backups(Backups),
    /// Announces a claim before it is written to the bucket. Needs [`EVIDENCE_LEVEL`].
    AttemptClaim(Claim),
    /// Makes an announced claim the current one. Needs [`EVIDENCE_LEVEL`].
    ConfirmClaim(Claim),
    /// Replaces the recorded values of the settings that decide deletions. Needs [`EVIDENCE_LEVEL`].
    RecordDefaults(BTreeMap<String, String>),
    /// Sets each of these keys in that record to the value that keeps the most among the members'
    /// last reports. Needs [`EVIDENCE_LEVEL`].
    ReportDefaults {
        /// The broker.
        broker: BrokerId,
        /// The values that it started with.
        values: BTreeMap<String, String>,
    },
    /// Records offsets that a partition skips. Needs [`Feature::RecordedLosses`](super::levels::Feature::RecordedLosses).
    RecordLoss(PartitionId, super::losses::Loss),
    /// Changes the cuts of the backup. Needs [`Feature::TransactionCuts`](super::levels::Feature::TransactionCuts).
    Cut(super::cuts::CutChange),
    /// Pauses or resumes balancing. Needs [`PLACEMENT_LEVEL`].
    PauseBalancing(bool),
    /// Adds a progress mark to the [`Lineage`](super::lineage::Lineage). Needs [`LINEAGE_LEVEL`].
    MarkProgress {
        /// The member.
        broker: BrokerId,
        /// How many of its marks it has stored. A no-op unless those are all.
        stored: u64,
    },
    /// Changes the mirror of this name. Needs [`MIRROR_LEVEL`].
    Mirror(String, Box<MirrorChange>),
    /// Changes dynamic settings or quotas. Needs [`OVERRIDE_LEVEL`].
    Override(Box<OverrideChange>),
    /// Changes what the undo window holds. Needs [`UNDO_LEVEL`].
    Undo(Box<UndoChange>),
    /// Changes the assignments of a topic. Needs [`REASSIGNMENT_LEVEL`].
    Reassign(TopicId, Box<AssignmentChange>),
    /// Like [`Assigned`](Self::Assigned), but keeps these assignments. Needs [`REASSIGNMENT_LEVEL`].
    AssignedInOrder(Vec<Assignment>, Box<Operation>),
}

impl From<UndoChange> for Operation {
    fn from(change: UndoChange) -> Self {
        Change::Undo(Box::new(change)).into()
    }
}

impl From<Change> for Operation {
    fn from(change: Change) -> Self {
        Self::Internal(change)
    }
}

impl From<OverrideChange> for Operation {
    fn from(change: OverrideChange) -> Self {
        Change::Override(Box::new(change)).into()
    }
}

/// The state that a proposer read. It makes a read-modify-write a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guard {
    /// A topic has exactly these config overrides.
    TopicConfigs {
        /// The topic.
        topic: TopicId,
        /// Its overrides.
        expected: BTreeMap<String, String>,
    },
}

impl Guard {
    /// An operation that is rejected with [`Conflict`](crate::Rejection::Conflict) unless this
    /// holds. A retry of one that was applied may be a conflict too.
    pub fn around(self, operation: Operation) -> Operation {
        Change::Guarded(self, Box::new(operation)).into()
    }
}

/// How a broker keeps anonymous clients out, weakest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// Some listener gives anyone full access.
    #[default]
    None = 0,
    /// Every listener authenticates its clients.
    Authentication = 1,
    /// ACLs are enforced.
    Authorization = 2,
}

impl Protection {
    /// The inverse of `as u8`.
    pub fn from_code(code: u32) -> Option<Self> {
        let all = [Self::None, Self::Authentication, Self::Authorization];
        all.into_iter().find(|one| *one as u32 == code)
    }
}

impl fmt::Display for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "no security",
            Self::Authentication => "authentication on every listener",
            Self::Authorization => "authorization",
        })
    }
}

/// How a broker protects its clients.
#[derive(Clone, Copy, Debug, Default)]
pub struct OwnProtection {
    /// What its settings provide.
    pub protection: Protection,
    /// Whether it may start with less than the cluster requires, which lowers the requirement.
    pub force: bool,
}
