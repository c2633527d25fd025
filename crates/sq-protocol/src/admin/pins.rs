//! What `ClusterAdmin` reports about partitions that are pinned to brokers.

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct PinnedTopic {
    pub topic: String,
    /// The pinned partitions, in order.
    pub partitions: Vec<u32>,
    /// Those that would be in more racks without their pins.
    pub in_too_few_racks: Vec<u32>,
    /// Those that are still moving, grouped by what blocks them.
    pub reassignments: Vec<ReassignmentStatus>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ReassignmentStatus {
    pub partitions: Vec<u32>,
    /// Their segments that are not yet on the target.
    pub segments_left: usize,
    pub blocked_by: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Unpinned {
    pub topic: String,
    /// The partitions that were pinned.
    pub partitions: Vec<u32>,
    /// Those of them that were still moving.
    pub ended_reassignments: Vec<u32>,
    pub balancing_paused: bool,
}
