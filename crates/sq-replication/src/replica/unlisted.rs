//! Keeps replicas from garbage collection that the metadata may never have known, after a quorum
//! recovery or the loss of its last changes. They may hold acknowledged records.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use sq_meta::{BrokerId, MetaState, PartitionId, SegmentId};
use sq_sim::{DirEntry, FileSystem, create_dir_durably};

use crate::model::leadership::partitions;
use crate::model::segment::SegmentKey;

const UNLISTED: &str = "@unlisted";

/// What becomes of the archive segments that were being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pending {
    /// They count as listed.
    Keep,
    /// They are set aside too.
    Move,
}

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
    let unlisted = keys_in(fs, dir).await?.into_iter().filter(is_unlisted);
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
    let name = format!("{UNLISTED}-{}", recovery.number);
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

/// Moves the replicas in `dir` that `state` does not place on `broker` to `@unlisted`, except those
/// of topics that it knows as deleted. The store must not be open.
///
/// # Errors
/// Any I/O error. The call is safe to repeat.
pub async fn set_aside_unassigned(
    fs: &dyn FileSystem,
    dir: &Path,
    state: &MetaState,
    broker: BrokerId,
    pending: Pending,
) -> io::Result<()> {
    let mut keys = keys_in(fs, dir).await?;
    let deleted: BTreeSet<_> = state.deleted().map(|(id, _)| id).collect();
    keys.retain(|key| !deleted.contains(&key.partition().topic));
    for (id, chain) in partitions(state) {
        let written = state.archive(id).and_then(|a| a.pending.as_ref());
        let segments = (chain.chain().map(|link| link.segment))
            .chain(state.archived(id).map(|sealed| &sealed.segment))
            .chain(written.filter(|_| pending == Pending::Keep));
        for segment in segments.filter(|segment| segment.replicas.contains(broker)) {
            keys.remove(&SegmentKey::of(id, segment));
        }
    }
    if keys.is_empty() {
        return Ok(());
    }
    let target = dir.join(UNLISTED);
    create_dir_durably(fs, &target).await?;
    for key in &keys {
        // An operator may have copied the replica back from there.
        let mut name = key.to_string();
        while !list(fs, &target.join(&name)).await?.is_empty() {
            name.push('+');
        }
        let from = dir.join(key.to_string());
        fs.rename(&from, &target.join(name)).await?;
    }
    fs.sync_dir(&target).await?;
    fs.sync_dir(dir).await?;
    tracing::error!(
        replicas = keys.len(),
        path = %target.display(),
        "set aside replicas that the metadata does not list; they may hold acknowledged records"
    );
    Ok(())
}

/// The number of replicas that are set aside in `dir`, in a cluster with this many recoveries.
///
/// # Errors
/// A directory cannot be listed.
pub async fn count_set_aside(
    fs: &dyn FileSystem,
    dir: &Path,
    recoveries: u32,
) -> io::Result<usize> {
    // By name, because `dir` may hold a million replicas.
    let mut count = list(fs, &dir.join(UNLISTED)).await?.len();
    for number in 1..=recoveries {
        let recovery = dir.join(format!("{UNLISTED}-{number}"));
        count += list(fs, &recovery).await?.len();
    }
    Ok(count)
}

async fn keys_in(fs: &dyn FileSystem, dir: &Path) -> io::Result<BTreeSet<SegmentKey>> {
    let entries = list(fs, dir).await?;
    let names = entries.iter().filter_map(|entry| entry.name.to_str());
    Ok(names.filter_map(SegmentKey::parse).collect())
}

/// A missing directory has no entries.
async fn list(fs: &dyn FileSystem, dir: &Path) -> io::Result<Vec<DirEntry>> {
    match fs.list_dir(dir).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries,
    }
}
