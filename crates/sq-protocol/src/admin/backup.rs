//! The answers to the `ClusterAdmin` commands behind `sq backup`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// How far a broker's uploads are.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Uploads {
    /// Every topic that is uploaded, with its number of partitions. One holds the group offsets.
    pub topics: Vec<(String, u32)>,
    pub led: Vec<UploadStatus>,
    /// The bytes that the broker has read back since its start.
    pub verified_bytes: u64,
    /// The same `topics` and `led` for the deleted topics that can still be brought back.
    #[serde(default)]
    pub deleted: Option<Box<Self>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct UploadStatus {
    pub topic: String,
    pub partition: u32,
    /// The high watermark when this broker first saw the request.
    pub acknowledged: u64,
    pub stable: u64,
    /// 0 until the objects are known to be in the bucket.
    pub uploaded: u64,
    pub error: Option<String>,
    /// Whether the objects are still being listed or read back.
    #[serde(default)]
    pub is_checking: bool,
    /// The missing or corrupt objects that cannot be uploaded again, or the first of them.
    #[serde(default)]
    pub lost: Vec<String>,
}

/// What a broker finds in its bucket.
#[derive(Debug, Serialize, Deserialize)]
pub struct BucketStatus {
    /// The URL, and the endpoint if there is one.
    pub location: String,
    pub standing: Standing,
}

/// Whether a cluster may use a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    #[default]
    Own,
    /// It may write, but another copy of the cluster may need what it would delete.
    Contested,
    /// Another copy of the cluster has written since this one did.
    Superseded,
    /// The bucket lacks what the cluster last wrote.
    Foreign,
}

impl Standing {
    pub fn may_write(self) -> bool {
        matches!(self, Self::Own | Self::Contested)
    }

    pub fn cause(self) -> &'static str {
        match self {
            Self::Own => "this is the bucket that the cluster has been using",
            Self::Contested => {
                "a data directory of this cluster was copied or moved, so nothing is deleted from the bucket"
            }
            Self::Superseded => {
                "the bucket has a later backup than this cluster knows of, so another copy of the cluster has used it"
            }
            Self::Foreign => {
                "this is not the bucket that the cluster has been using, or it was emptied or is an older copy"
            }
        }
    }

    /// What to do if every broker finds this in the same bucket.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Own => "nothing needs to be done",
            Self::Superseded => {
                "if the brokers run on an old copy of their data, stop them and use `sq restore`; otherwise, once the \
                 other copy is gone for good, run `sq backup --take-over`"
            }
            Self::Contested => "once the other copy is gone for good, run `sq backup --take-over`",
            Self::Foreign => {
                "correct remote.url, or if the old bucket is gone for good, run `sq backup --take-over`"
            }
        }
    }
}

/// What brokers have found by comparing the bucket with their records.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TakeOverCheck {
    /// A digest of the unlisted objects whose records they have.
    pub compared: u64,
    /// What a take-over would lose.
    pub losses: BTreeSet<String>,
}

impl TakeOverCheck {
    /// Adds another broker's findings.
    pub fn merge(&mut self, other: Self) {
        self.compared = self.compared.wrapping_add(other.compared);
        self.losses.extend(other.losses);
    }

    /// Fails, with the remedies, if a take-over would lose records.
    pub fn require_no_loss(&self) -> anyhow::Result<()> {
        const MAX_LINES: usize = 20;
        let mut lines: Vec<_> = self.losses.iter().take(MAX_LINES).cloned().collect();
        if self.losses.len() > MAX_LINES {
            lines.push(format!("and {} more", self.losses.len() - MAX_LINES));
        }
        anyhow::ensure!(
            lines.is_empty(),
            "a take-over would lose records:\n  {}\n\
             If the bucket has a later backup, stop the brokers and run `sq restore` into an empty data directory, with \
             --before to undo a mistake. Keep the old directories, which may have records that were never uploaded. To give \
             up the records above instead, run `sq backup --take-over --accept-data-loss`",
            lines.join("\n  ")
        );
        Ok(())
    }
}

/// The grounds for a take-over.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum TakeOver {
    /// With [`TakeOverCheck::compared`] of all brokers.
    Compared(u64),
    AcceptDataLoss,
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
