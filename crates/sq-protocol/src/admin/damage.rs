//! The `ClusterAdmin` commands behind the remedies for damaged records. They go to the partition's leader.

use std::ops::Range;

use serde::{Deserialize, Serialize};

crate::admin::command::commands! {
    pub enum DamageCommand, pub mod damage_command {
        /// Starts a job, or asks for its progress.
        Skip(request: crate::admin::damage::SkipDamage) => DamageReport, AlterCluster, Small;
        /// Like `DeleteRecords`, also for a compacted topic. Returns the new start offset.
        Trim { topic: String, partition: i32, offset: u64 } => u64, AlterCluster, Small;
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkipDamage {
    /// The same while a command repeats its request, and higher for a later command.
    pub id: u64,
    pub topic: String,
    pub partition: i32,
    /// Where to look for damage. 0 stands for the log's start and `u64::MAX` for its end.
    pub offsets: Range<u64>,
    pub dry_run: bool,
    /// Also gives up intact batches in doubt. Without it, a job that finds one changes nothing.
    pub drops_in_doubt: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageReport {
    pub checked: Range<u64>,
    /// The end of the requested offsets that exist. A check stops before an open transaction.
    pub end: u64,
    /// Empty until the job is done.
    pub damaged: Vec<Range<u64>>,
    /// Intact batches whose transaction has an unknown outcome. Empty until the job is done.
    pub in_doubt: Vec<Range<u64>>,
    /// Whether the job has given up the offsets of both lists.
    pub is_given_up: bool,
    pub is_done: bool,
}
