//! The changes to what the undo window holds.

use std::collections::BTreeMap;

use sq_storage::TopicName;

use super::holds::Hold;
use crate::ids::{PartitionId, TopicId};

/// The size and age of some records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The number of offsets.
    pub offsets: u64,
    /// The size of one copy.
    pub bytes: u64,
    /// The time from which retention counts the age of the first; 0 if unknown.
    pub oldest_ms: u64,
}

/// A change to what is known about a topic's deletions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// This principal has deleted the topic.
    DeletedBy(String),
    /// This principal has made the last trim.
    TrimmedBy(String),
    /// The topic became compacted at this wall clock time, and its earlier records wait for the window.
    DelayCompaction(u64),
    /// Ends the wait that began at this wall clock time.
    AllowCompaction(u64),
}

/// A change to what is held. Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndoChange {
    /// Hides the records from this offset, the first that is stored, to the hold's end.
    Hide(PartitionId, u64, Hold),
    /// The same for a single deletion, whose time is kept.
    HideTimed(PartitionId, u64, Hold),
    /// Gives up the hidden records below this offset.
    Release(PartitionId, u64),
    /// Records that the offsets below this one are deleted.
    Forget(PartitionId, u64),
    /// Hides a topic and frees its name.
    HoldTopic {
        /// The topic.
        topic: TopicId,
        /// The name to remember.
        name: TopicName,
        /// The wall clock time.
        time_ms: u64,
    },
    /// Records what a partition of a held topic has.
    Measure(PartitionId, Contents),
    /// Deletes a topic if it is held.
    ReleaseTopic {
        /// The topic.
        topic: TopicId,
        /// Otherwise a standalone broker still has its files under the former name.
        is_moved: bool,
    },
    /// Shows hidden records again.
    RestoreRecords {
        /// The topic.
        topic: TopicId,
        /// The new start offsets, by partition. Those of released records count as the lowest possible.
        starts: BTreeMap<u32, u64>,
        /// The topic's new config overrides.
        configs: BTreeMap<String, String>,
    },
    /// Shows a held topic again.
    RestoreTopic {
        /// The topic.
        topic: TopicId,
        /// Any free name.
        name: TopicName,
        /// Its new config overrides.
        configs: BTreeMap<String, String>,
    },
    /// Makes the restore of a held topic record its [return](super::returns::Returns). A standalone broker gives a leader
    /// epoch: the first one begins the absence, and the highest ends it.
    MarkAbsence(TopicId, Option<u32>),
    /// Moves the running time from the first value to the second, unless another tick came first.
    Tick(u64, u64),
    /// Does nothing for a topic that no longer exists.
    Note(TopicId, Note),
}
