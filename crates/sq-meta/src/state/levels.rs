//! The feature levels that wait for the operator, and the releases that they belong to.

/// The level that an upgrade reaches without being finalized. No broker serves below it.
pub const AUTOMATIC_LEVEL: u32 = 13;

/// The last release, which can take a broker back until an upgrade is finalized.
pub const RELEASED_VERSION: &str = "0.1.4";

/// Its highest level.
pub const RELEASED_LEVEL: u32 = 16;

/// A format, metadata operation or peer call above [`AUTOMATIC_LEVEL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// A manifest in the bucket has the feature level as its version.
    LevelInBackups,
    /// The peer calls of a handover, and those of a broker that waits for partitions to leave it.
    Handover,
    /// [`UndoChange::Note`](super::undo_change::UndoChange::Note) and snapshot version 14.
    UndoNotes,
    /// The topic setting `write.caching`, its peer calls, its mark in a log's directory, and its kind of gap.
    WriteCaching,
    /// [`Operation::RecordLoss`](super::operation::Operation::RecordLoss) and snapshot version 15.
    RecordedLosses,
    /// [`Operation::Cut`](super::operation::Operation::Cut), snapshot version 18, their peer call, and the cut's number in commits.
    TransactionCuts,
    /// [`UndoChange::MarkAbsence`](super::undo_change::UndoChange::MarkAbsence), snapshot version 17, and the returns of topics
    /// in the group state log.
    StoredSwaps,
    /// [`UndoChange::HideTimed`](super::undo_change::UndoChange::HideTimed), and its table in snapshots.
    DeletionTimes,
    /// The ring that holds cached writes in the data directory. Without it, they are synced.
    CacheRing,
    /// The `policy.*` settings as overrides, a topic's [owner](super::owners::OWNER_KEY), and
    /// [`Guard::Partitions`](super::change::Guard::Partitions).
    TopicPolicies,
    /// [`SwitchChange`](super::mirror_switch::SwitchChange), fenced promotions, the failure of a topic that is deleted at the
    /// source, and snapshot version 19.
    MirrorSwitches,
    /// The peer call that passes a client's request from an old coordinator to the new one.
    ForwardedRequests,
}

impl Feature {
    /// Every feature, in the order of their levels.
    pub const ALL: &[Self] = &[
        Self::LevelInBackups,
        Self::Handover,
        Self::UndoNotes,
        Self::WriteCaching,
        Self::RecordedLosses,
        Self::TransactionCuts,
        Self::StoredSwaps,
        Self::DeletionTimes,
        Self::CacheRing,
        Self::TopicPolicies,
        Self::MirrorSwitches,
        Self::ForwardedRequests,
    ];

    /// The level from which it may be used.
    pub const fn level(self) -> u32 {
        match self {
            Self::LevelInBackups | Self::Handover => 14,
            Self::UndoNotes => 15,
            Self::WriteCaching => 16,
            Self::RecordedLosses
            | Self::TransactionCuts
            | Self::StoredSwaps
            | Self::DeletionTimes
            | Self::CacheRing
            | Self::TopicPolicies
            | Self::MirrorSwitches
            | Self::ForwardedRequests => 17,
        }
    }

    /// What it gives an operator.
    pub const fn description(self) -> &'static str {
        match self {
            Self::LevelInBackups => "backups that record their feature level",
            Self::Handover => "leader moves and restarts that are prepared ahead",
            Self::UndoNotes => {
                "a wait before a topic's first compaction, and the user's name in the undo list"
            }
            Self::WriteCaching => "topics with write.caching=true",
            Self::RecordedLosses => {
                "a list of the offsets that may be lost, in the cluster's status"
            }
            Self::TransactionCuts => "backups that hold each transaction whole or not at all",
            Self::StoredSwaps => "swaps of a deleted topic with a new one of its name",
            Self::DeletionTimes => "an undo of the records that were deleted since a time",
            Self::CacheRing => {
                "acknowledgements before the sync, for topics with write.caching=true"
            }
            Self::TopicPolicies => {
                "topic policies that change without a restart, and a cap on each user's partitions"
            }
            Self::MirrorSwitches => {
                "switches between a primary and its standby, and mirrors that follow users, ACLs and quotas"
            }
            Self::ForwardedRequests => {
                "offset commits and transactions that go on while their coordinator moves"
            }
        }
    }
}
