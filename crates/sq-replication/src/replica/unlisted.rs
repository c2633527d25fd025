//! Keeps replicas from garbage collection that a quorum recovery left out of the metadata. The lost
//! quorum may have acknowledged their records.

use std::io;
use std::path::Path;

use sq_meta::{MetaState, PartitionId, SegmentId};
use sq_sim::{FileSystem, create_dir_durably};

use crate::model::segment::SegmentKey;

/// The name and partition of each replica in `dir` that was written before the last recovery, and
/// whose segment is not in the metadata.
///
/// # Errors
/// The directory cannot be listed.
pub async fn unlisted_replicas(
    fs: &dyn FileSystem,
    dir: &Path,
    state: &MetaState,
) -> io::Result<Vec<(String, PartitionId)>> {
    let first_epoch = state.lineage().recovery.as_ref().map(|r| r.first_epoch);
    let is_unlisted = |key: &SegmentKey| {
        let (partition, id) = (key.partition(), SegmentId(key.id));
        Some(key.epoch) < first_epoch
            && state
                .partition(partition)
                .is_none_or(|chain| chain.find(id).is_none())
            && state.archived(partition).all(|s| s.segment.id != id)
    };
    let entries = match fs.list_dir(dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries?,
    };
    let keys = entries
        .iter()
        .filter_map(|entry| SegmentKey::parse(entry.name.to_str()?));
    let unlisted = keys.filter(is_unlisted);
    Ok(unlisted
        .map(|key| (key.to_string(), key.partition()))
        .collect())
}

/// At the first start after recovery `n`, moves the unlisted replicas to `@unlisted-{n}`.
pub(super) async fn set_aside(
    fs: &dyn FileSystem,
    dir: &Path,
    state: &MetaState,
) -> io::Result<()> {
    let Some(recovery) = &state.lineage().recovery else {
        return Ok(());
    };
    let name = format!("@unlisted-{}", recovery.number);
    let (done, temporary) = (dir.join(&name), dir.join(name + "@tmp"));
    if fs.list_dir(&done).await.is_ok() {
        return Ok(());
    }
    let unlisted = unlisted_replicas(fs, dir, state).await?;
    let moved = async {
        create_dir_durably(fs, &temporary).await?;
        for (name, _) in &unlisted {
            fs.rename(&dir.join(name), &temporary.join(name)).await?;
        }
        fs.sync_dir(&temporary).await?;
        fs.sync_dir(dir).await?;
        fs.rename(&temporary, &done).await?;
        fs.sync_dir(dir).await
    };
    match moved.await {
        // Nothing is at risk, so a full disk must not stop the start.
        _ if unlisted.is_empty() => {}
        Ok(()) => tracing::warn!(
            replicas = unlisted.len(),
            path = %done.display(),
            "set aside replicas that the recovered metadata does not list; they may hold acknowledged records"
        ),
        Err(error) => return Err(error),
    }
    Ok(())
}
