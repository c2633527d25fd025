//! Lets a log open without lost segments whose records the bucket has.

use std::collections::BTreeSet;
use std::ffi::OsStr;

use sq_sim::FileSystem;
use sq_storage::WalConfig;
use sq_storage::wal::manifest::{ManifestEntry, read_manifest};

use crate::partition::archive::ArchiveView;
use crate::partition::{PartitionEnv, PartitionId};

/// Whether segment files are missing, and all are sealed and uploaded. It changes no file, so one
/// that returns is used again after a restart.
pub(super) async fn covers_missing_segments(
    env: &PartitionEnv,
    id: &PartitionId,
    config: &WalConfig,
) -> bool {
    let tier = ArchiveView::named(env, id).and_then(|view| view.tier());
    let Some(uploaded) = tier.and_then(|tier| tier.objects.last().map(|last| last.end)) else {
        return false;
    };
    let dir = config
        .data_dir
        .join(id.topic.as_str())
        .join(id.partition.to_string());
    let (Ok(manifest), Ok(files)) = (
        read_manifest(&*env.fs, &dir).await,
        env.fs.list_dir(&dir).await,
    ) else {
        return false;
    };
    let names: BTreeSet<_> = files.into_iter().map(|file| file.name).collect();
    let is_missing = |entry: &&ManifestEntry| {
        !entry.is_empty() && !names.contains(OsStr::new(&entry.name.file_name()))
    };
    let missing: Vec<_> = manifest.entries.iter().filter(is_missing).collect();
    let is_uploaded =
        |entry: &&ManifestEntry| entry.seal.is_some_and(|seal| seal.end_offset <= uploaded);
    let is_covered = manifest.is_intact() && !missing.is_empty() && missing.iter().all(is_uploaded);
    if is_covered {
        tracing::error!(%id, count = missing.len(), dir = %dir.display(),
            "segment files are missing; their records are read from the bucket");
    }
    is_covered
}
