//! The answers to the `ClusterAdmin` commands behind `sq backup`.

use serde::{Deserialize, Serialize};

/// How far a broker's uploads are.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Uploads {
    /// Every topic that is uploaded, with its number of partitions. One holds the group offsets.
    pub topics: Vec<(String, u32)>,
    pub led: Vec<UploadStatus>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct UploadStatus {
    pub topic: String,
    pub partition: u32,
    /// The high watermark when this broker first saw the request.
    pub acknowledged: u64,
    pub stable: u64,
    pub uploaded: u64,
    pub error: Option<String>,
}

/// What a manifest covers.
#[derive(Debug, Serialize, Deserialize)]
pub struct Backup {
    pub url: Option<String>,
    pub cluster_id: String,
    pub manifest: u64,
    pub topics: Vec<BackedUpTopic>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BackedUpTopic {
    pub topic: String,
    pub tiered: bool,
    pub partitions: Vec<BackedUpPartition>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct BackedUpPartition {
    pub partition: u32,
    pub start_offset: u64,
    pub end_offset: u64,
    pub bytes: u64,
}
