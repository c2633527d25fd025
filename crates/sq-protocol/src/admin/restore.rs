//! The `ClusterAdmin` commands behind `sq restore --topic` and `sq restore --list`.
//!
//! The **client** sends `Start` to the **controller**, and then `Poll` until the restore has ended.
//! The controller gives up a restore that nobody polls.

use std::fmt;

use serde::{Deserialize, Serialize};

crate::admin::command::commands! {
    pub enum RestoreCommand, pub mod restore_command {
        List(query: crate::admin::restore::PointQuery) => PointPage, AlterCluster, LargeInParts;
        /// Starts a restore, or joins the same one if it is running. Returns its id.
        Start(request: crate::admin::restore::TopicRestore) => u64, AlterCluster, Small;
        Poll { id: u64 } => Progress, AlterCluster, Small;
    }
}

/// Selects manifests. Each field that is set narrows the selection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointFilter {
    pub topic: Option<String>,
    /// Unix milliseconds, exclusive.
    pub before_ms: Option<u64>,
    pub manifest: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PointQuery {
    pub filter: PointFilter,
    /// Only manifests with a lower number.
    pub below: u64,
    pub limit: usize,
}

/// Some restore points, newest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PointPage {
    pub points: Vec<Point>,
    /// The manifests that were found to be damaged.
    pub damaged: Vec<u64>,
    /// The `below` of the next page, if there is one.
    pub next: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Point {
    pub manifest: u64,
    pub time_ms: u64,
    /// Empty unless the filter names a topic or a manifest.
    pub partitions: Vec<PartitionOffsets>,
}

/// The records of a partition that a manifest lists.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartitionOffsets {
    pub topic: String,
    pub partition: u32,
    pub start_offset: u64,
    pub end_offset: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicRestore {
    /// It must name a topic. The newest manifest that matches is restored.
    pub source: PointFilter,
    pub name: String,
    pub allows_missing: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Progress {
    /// The numbers count manifests.
    Searching {
        done: u64,
        total: u64,
    },
    /// The numbers count bytes.
    Copying {
        done: u64,
        total: u64,
    },
    Committing,
    Done(RestoredTopic),
    Failed(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoredTopic {
    pub topic: String,
    pub source_topic: String,
    pub manifest: u64,
    pub manifest_time_ms: u64,
    #[serde(default)]
    pub transactions: Transactions,
    /// Newer manifests that were passed over.
    pub damaged_manifests: Vec<u64>,
    pub partitions: Vec<PartitionOffsets>,
    pub lost: Vec<Loss>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub denials: Option<crate::admin::undo::CopiedDenials>,
}

/// The transactions that a restore brings back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transactions {
    /// Whatever each partition had uploaded. The manifest was written before the upgrade was finalized, or just after.
    #[default]
    MayBePartial,
    /// The cluster has never had a transactional producer.
    Unused,
    /// Each whole or not at all, and all that were committed before this Unix time.
    CommittedBeforeMs(u64),
}

/// Offsets that a damaged or missing object held.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Loss {
    pub topic: String,
    pub partition: u32,
    /// This and the end, which is exclusive, are `None` for an object with group offsets.
    pub start_offset: Option<u64>,
    pub end_offset: Option<u64>,
    pub object: String,
    /// Completes the sentence "The object …".
    pub reason: String,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}, ", self.topic, self.partition)?;
        match self.start_offset.zip(self.end_offset) {
            Some((start, end)) => write!(f, "offsets {start} to {}", end.saturating_sub(1))?,
            None => f.write_str("committed offsets of groups")?,
        }
        write!(f, ": {} {}", self.object, self.reason)
    }
}
