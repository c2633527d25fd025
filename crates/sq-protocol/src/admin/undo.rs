//! The `ClusterAdmin` commands behind `sq topic undo` and `sq topic purge`.

use serde::{Deserialize, Serialize};

crate::admin::command::commands! {
    pub enum UndoCommand, pub mod undo_command {
        /// Lists each deleted topic and each cause of hidden records, of one name or all.
        List {
            topic: Option<String>,
            /// Whether to wait briefly for the sizes of a topic that was just deleted.
            waits: bool,
        } => Vec<Held>, Nothing, Small;
        /// Returns the size of the topic's largest partition with held records that this broker leads.
        Measure { topic: String } => u64, AlterCluster, Small;
        Restore(request: crate::admin::undo::UndoRequest) => Undone, AlterCluster, Small;
        /// Brings back a group's offsets from before `change`, from before `since_ms`, or else from before the last deletion or reset.
        Group {
            group: String,
            #[serde(default)]
            change: Option<u64>,
            since_ms: Option<u64>,
            /// Whether the resets from `since_ms` on stay.
            #[serde(default)]
            only_deletions: bool,
            dry_run: bool,
        } => Vec<UndoneOffset>, AlterCluster, Small;
        /// Lists the changes to a group's offsets that can be taken back, oldest first.
        GroupChanges { group: String } => Vec<GroupChange>, AlterCluster, Large;
        /// Tells whether a deletion in a topic, or else of a group's offsets, could be undone.
        Protection { topic: Option<String> } => Protection, topic.as_deref().map_or(Nothing, DescribeTopic), Small;
        /// Lists this broker's groups whose offsets were deleted from `since_ms` on.
        DeletedGroups { since_ms: u64 } => Vec<String>, AlterCluster, Small;
        /// Releases what is held under a name.
        Purge { topic: String, id: Option<String>, dry_run: bool } => Purged, AlterCluster, Small;
        /// Makes this broker erase its copies of deleted records, and lists each kind that it still has.
        Erase {
            /// Topic ids.
            topics: Vec<String>,
            /// Also every topic that the metadata has deleted.
            all_deleted: bool,
            /// Once no broker has files left: also empties the logs that all partitions share.
            is_last: bool,
            /// Only one broker needs to.
            checks_bucket: bool,
        } => Vec<Leftover>, AlterCluster, Small;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    pub topic: String,
    pub id: String,
    /// Whether the whole topic was deleted.
    pub is_deleted: bool,
    pub cause: String,
    /// The wall clock time of the last deletion.
    pub time_ms: u64,
    pub partitions: usize,
    pub offsets: u64,
    /// The size of one copy.
    pub bytes: u64,
    /// The least running time until the window of the oldest record ends.
    pub remaining_ms: u64,
    /// Whether a disk is so full that the hold may end at any moment.
    #[serde(default)]
    pub is_at_risk: bool,
    /// Whether it is only expiry at the usual pace, or a mirror's.
    #[serde(default)]
    pub is_routine: bool,
    /// The principal of the last deletion or trim, if it is known.
    #[serde(default)]
    pub by: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UndoRequest {
    pub topic: String,
    /// Chooses among the topics that have or had this name.
    pub id: Option<String>,
    /// The name for a deleted topic, if not its former one.
    pub name: Option<String>,
    /// Empty for all.
    pub partitions: Vec<u32>,
    /// The records below it stay hidden.
    pub from_offset: Option<u64>,
    /// The largest answer to `Measure`, if every broker gave one.
    pub largest_bytes: Option<u64>,
    /// Whether a topic that has the name gets another. An older broker ignores it, and refuses.
    #[serde(default)]
    pub swaps: bool,
    /// That other name, if the broker is not to choose it.
    #[serde(default)]
    pub newcomer: Option<String>,
    /// The records that were deleted earlier stay hidden.
    #[serde(default)]
    pub since_ms: Option<u64>,
    pub dry_run: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Undone {
    /// The name that the topic has afterwards.
    pub topic: String,
    pub id: String,
    pub was_deleted: bool,
    pub partitions: Vec<UndonePartition>,
    /// The limits that become unlimited, because they would expire the records again.
    pub lifted: Vec<Lifted>,
    /// The partitions with a segment whose replicas were all decommissioned.
    pub lost: Vec<u32>,
    /// What else is held under the requested name.
    pub others: Vec<Held>,
    /// After a swap, the name of the topic that had the requested one.
    #[serde(default)]
    pub newcomer: Option<String>,
    #[serde(default)]
    pub denials: Vec<CopiedDenials>,
    /// By partition, the offsets that stay hidden because some of them may have been deleted before `since_ms`.
    #[serde(default)]
    pub in_doubt: Vec<(u32, std::ops::Range<u64>)>,
}

/// The ACLs that deny access to a topic, and that its records keep under another name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedDenials {
    pub from: String,
    pub to: String,
    pub count: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoneOffset {
    /// `None` while the topic is deleted.
    pub topic: Option<String>,
    pub partition: i32,
    pub current: Option<i64>,
    pub earlier: Option<i64>,
    /// When the earlier offset was replaced.
    pub time_ms: u64,
}

/// The tagged field of `OffsetCommit` in which sq's commands say why they commit. Other servers ignore it.
pub const PURPOSE_TAG: i32 = 29_553;
/// Its values.
pub const PURPOSE_RESET: &[u8] = &[1];
pub const PURPOSE_READ: &[u8] = &[2];

/// What has replaced a group's offsets, from the least to the most likely mistake. A member's commit is none of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// `sq consume` has begun to commit.
    Read,
    /// A commit has gone on from its connection's last one.
    Step,
    /// Any other commit, to no lower offsets.
    Advance,
    /// Any other commit, to a lower offset.
    Rewind,
    /// A commit has replaced a member's.
    Takeover,
    /// A tool that is known as one has set them.
    Reset,
    Deletion,
    Undo,
}

impl Cause {
    /// Whether it is a reset, a deletion or an undo. A takeover nearly always is a reset.
    pub fn is_certain(self) -> bool {
        self >= Self::Takeover
    }
}

/// One request that has replaced offsets of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupChange {
    pub id: u64,
    pub cause: Cause,
    pub time_ms: u64,
    pub offsets: Vec<ChangedOffset>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedOffset {
    /// `None` while the topic is deleted.
    pub topic: Option<String>,
    pub partition: i32,
    pub old: Option<i64>,
    pub new: Option<i64>,
}

/// What an undo could do about a deletion that is made now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// Why the deletion would be final, at once or within seconds.
    pub lacking: Option<String>,
    /// Whether the topic's first compaction waits for the undo window, or would if it became compacted.
    pub delays_compaction: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndonePartition {
    pub partition: u32,
    /// The start offset afterwards. `None` for a deleted topic, which returns as it was.
    pub start: Option<u64>,
    /// `None` if the partition's leader has not reported it.
    pub offsets: Option<u64>,
    pub bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lifted {
    pub setting: String,
    pub old_value: u64,
    /// Otherwise it was the broker's default.
    pub was_set: bool,
    /// The most that the topic policy allows. Without it, there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_value: Option<u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Purged {
    pub held: Vec<Held>,
    /// The ids of the topics whose files must be checked.
    pub topics: Vec<String>,
    /// The brokers that may have such files.
    pub brokers: Vec<i32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// What remains, and how to get rid of it.
    pub reason: String,
    /// For files that the broker is deleting, a figure that changes with its progress.
    pub progress: Option<u64>,
}
