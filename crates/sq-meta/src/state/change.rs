//! The feature levels, guards and protections.

use std::collections::BTreeMap;
use std::fmt;

use super::overrides::OverrideChange;
use super::undo_change::UndoChange;
use crate::ids::TopicId;
use crate::state::operation::Operation;

/// The highest feature level that this build supports.
///
/// | Level | Adds |
/// |---|---|
/// | 0 | Nothing: version 0.1.0 |
/// | 1 | Guarded operations, protections, snapshot version 4, and leader epochs that outlive their topic |
/// | 2 | [`Operation::Archive`], snapshot version 5, compaction and transactions |
/// | 3 | Manual assignments, balancing, snapshot version 6, chains without empty segments, and the [`Lineage`](super::lineage::Lineage) |
/// | 4 | [`Operation::Tier`], [`Operation::Backups`] and snapshot version 7 |
/// | 5 | The bucket's [`Claims`](super::claims::Claims), [`Operation::RecordDefaults`], [`Operation::ReportDefaults`] and snapshot version 8 |
/// | 6 | [`Operation::Mirror`], snapshot version 9, and compacted batches in a live log |
/// | 7 | [`Operation::Override`], snapshot version 10, and the peer calls of reads within a rack |
/// | 8 | Share groups: their peer calls, and version 3 of the group state log's records |
/// | 9 | The peer service of mirrors |
/// | 10 | Batches of appends between brokers |
/// | 11 | [`Operation::Undo`] and snapshot version 11 |
/// | 12 | What mirrors have followed and missed, dead-letter topics, and snapshot version 12 |
/// | 13 | [`Operation::Reassign`], [`Operation::AssignedInOrder`] and snapshot version 13 |
///
/// [`Feature`](super::levels::Feature) lists what the later levels add.
pub const FEATURE_LEVEL: u32 = 17;

/// The level from which chains have no empty segments. A quorum recovery sets at least this one.
pub(crate) const PLACEMENT_LEVEL: u32 = 3;

impl From<UndoChange> for Operation {
    fn from(change: UndoChange) -> Self {
        Operation::Undo(Box::new(change))
    }
}

impl From<OverrideChange> for Operation {
    fn from(change: OverrideChange) -> Self {
        Operation::Override(Box::new(change))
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
    /// The topics that are not held have at most this many partitions. Needs
    /// [`Feature::TopicPolicies`](super::levels::Feature::TopicPolicies).
    Partitions {
        /// Only the topics of this owner count, if one is given.
        owner: Option<String>,
        /// The limit before the operation.
        at_most: u64,
    },
}

impl Guard {
    /// An operation that is rejected with [`Conflict`](crate::Rejection::Conflict) unless this
    /// holds. A retry of one that was applied may be a conflict too.
    pub fn around(self, operation: Operation) -> Operation {
        Operation::Guarded(self, Box::new(operation))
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
