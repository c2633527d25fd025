//! Keeps replicas from garbage collection that the metadata may never have known, after a quorum
//! recovery or the loss of its last changes. They may hold acknowledged records.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::{BrokerId, MetaState, PartitionId, Segment, SegmentId};
use sq_sim::{FileSystem, SystemClock, create_dir_durably};
use sq_storage::WalConfig;
use sq_storage::journal::JournaledFileSystem;

use super::disk::{Disk, list};
use super::staging::staged_keys;
use super::unstage::unstage_offline;
use crate::model::leadership::partitions;
use crate::model::messages::ReplicaError;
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
/// that the metadata does not place on `broker`.
///
/// # Errors
/// The directory cannot be listed.
#[boxed]
pub async fn unlisted_replicas(
    fs: &dyn FileSystem,
    dir: &Path,
    state: &MetaState,
    broker: BrokerId,
) -> io::Result<Vec<(String, PartitionId)>> {
    let mut keys = keys_in(fs, dir).await?;
    keys.extend(staged_keys(fs, dir).await?);
    keys.retain(|key| is_unlisted(state, *key, broker));
    let named = keys.iter().map(|key| (key.to_string(), key.partition()));
    Ok(named.collect())
}

/// Whether a replica is one that a start after the last quorum recovery sets aside.
pub(super) fn is_unlisted(state: &MetaState, key: SegmentKey, broker: BrokerId) -> bool {
    predates_recovery(state, key) && !is_placed(state, key, broker)
}

/// Whether a segment was written before the last quorum recovery.
pub(crate) fn predates_recovery(state: &MetaState, key: SegmentKey) -> bool {
    let recovery = state.lineage().recovery.as_ref();
    recovery.is_some_and(|recovery| key.epoch < recovery.first_epoch)
}

/// Whether a state snapshot that was stored with this segment may describe records that a quorum
/// recovery gave up. A failover would take its offset for committed.
pub(super) fn is_given_up(state: &MetaState, key: SegmentKey) -> bool {
    predates_recovery(state, key) && find(state, key).is_none()
}

fn find(state: &MetaState, key: SegmentKey) -> Option<&Segment> {
    let (partition, id) = (key.partition(), SegmentId(key.id));
    let live = state.partition(partition)?.find(id);
    live.map(|link| link.segment)
        .or_else(|| Some(&state.archive(partition)?.find(id)?.segment))
}

fn is_placed(state: &MetaState, key: SegmentKey, broker: BrokerId) -> bool {
    find(state, key).is_some_and(|segment| segment.replicas.contains(broker))
}

/// At the first start after recovery `n`, moves the unlisted replicas to `@unlisted-{n}`, and takes
/// back those that an earlier recovery set aside and this one lists.
pub(super) async fn set_aside(
    disk: &Disk,
    state: &MetaState,
    broker: Option<BrokerId>,
) -> Result<(), ReplicaError> {
    let (fs, dir) = (&*disk.fs, &*disk.config.data_dir);
    let Some(recovery) = &state.lineage().recovery else {
        return Ok(());
    };
    let name = format!("{UNLISTED}-{}", recovery.number);
    let (done, temporary) = (dir.join(&name), dir.join(name + "@tmp"));
    if fs.list_dir(&done).await.is_ok() {
        return Ok(());
    }
    let (mut unlisted, mut listed) = (Vec::new(), Vec::new());
    if let Some(broker) = broker {
        let is_chosen = |key| is_unlisted(state, key, broker);
        Box::pin(unstage_offline(disk, is_chosen)).await?;
        let keys = keys_in(fs, dir).await?.into_iter();
        unlisted.extend(
            keys.filter(|key| is_chosen(*key))
                .map(|key| key.to_string()),
        );
        for earlier in (1..recovery.number).flat_map(|n| set_aside_dirs(dir, n)) {
            let keys = keys_in(fs, &earlier).await?.into_iter();
            let placed = keys.filter(|key| is_placed(state, *key, broker));
            listed.extend(placed.map(|key| (earlier.clone(), key.to_string())));
        }
    }
    let moved = async {
        create_dir_durably(fs, &temporary).await?;
        for name in &unlisted {
            fs.rename(&dir.join(name), &temporary.join(name)).await?;
        }
        for (earlier, name) in &listed {
            take_back(fs, earlier, dir, &temporary, name).await?;
        }
        fs.sync_dir(&temporary).await?;
        fs.sync_dir(dir).await?;
        for earlier in listed.iter().map(|(dir, _)| dir).collect::<BTreeSet<_>>() {
            fs.sync_dir(earlier).await?;
        }
        fs.rename(&temporary, &done).await?;
        fs.sync_dir(dir).await
    };
    // Without replicas to move, a full disk must not stop the start.
    if let Err(error) = moved.await
        && !(unlisted.is_empty() && listed.is_empty())
    {
        return Err(error.into());
    }
    if !unlisted.is_empty() {
        tracing::warn!(
            replicas = unlisted.len(),
            path = %done.display(),
            "set aside replicas that the recovered metadata does not list; they may hold acknowledged records"
        );
    }
    if !listed.is_empty() {
        tracing::info!(
            replicas = listed.len(),
            "took back replicas that an earlier quorum recovery had set aside"
        );
    }
    Ok(())
}

/// Where the replicas of recovery `number` are. The second is left if that start was interrupted.
fn set_aside_dirs(dir: &Path, number: u32) -> [PathBuf; 2] {
    ["", "@tmp"].map(|suffix| dir.join(format!("{UNLISTED}-{number}{suffix}")))
}

/// Moves a replica from `earlier` to `dir`. If a repair has copied its segment there meanwhile, the
/// larger of the two is served, because older metadata may have ended the segment too early.
async fn take_back(
    fs: &dyn FileSystem,
    earlier: &Path,
    dir: &Path,
    aside: &Path,
    name: &str,
) -> io::Result<()> {
    let (kept, served) = (earlier.join(name), dir.join(name));
    if fs.list_dir(&served).await.is_ok() {
        if log_bytes(fs, &served).await? >= log_bytes(fs, &kept).await? {
            return Ok(());
        }
        fs.rename(&served, &aside.join(format!("{name}+"))).await?;
    }
    fs.rename(&kept, &served).await
}

async fn log_bytes(fs: &dyn FileSystem, replica: &Path) -> io::Result<u64> {
    let entries = list(fs, &replica.join("0")).await?.into_iter();
    let files = entries.filter(|entry| entry.name.as_encoded_bytes().ends_with(b".wal"));
    Ok(files.map(|entry| entry.len).sum())
}

/// Moves the replicas in `dir` that `state` does not place on `broker` to `@unlisted`, except those
/// of topics that it knows as deleted. The store must not be open.
///
/// # Errors
/// Any I/O error. The call is safe to repeat.
#[boxed]
pub async fn set_aside_unassigned(
    fs: &Arc<JournaledFileSystem>,
    dir: &Path,
    state: &MetaState,
    broker: BrokerId,
    pending: Pending,
) -> io::Result<()> {
    let deleted: BTreeSet<_> = state.deleted().map(|(id, _)| id).collect();
    let mut assigned = BTreeSet::new();
    for (id, chain) in partitions(state) {
        let written = state.archive(id).and_then(|a| a.pending.as_ref());
        let segments = (chain.chain().map(|link| link.segment))
            .chain(state.archived(id).map(|sealed| &sealed.segment))
            .chain(written.filter(|_| pending == Pending::Keep));
        for segment in segments.filter(|segment| segment.replicas.contains(broker)) {
            assigned.insert(SegmentKey::of(id, segment));
        }
    }
    let is_chosen =
        |key: SegmentKey| !deleted.contains(&key.partition().topic) && !assigned.contains(&key);
    let disk = Disk::new(Arc::clone(fs), Arc::new(SystemClock), WalConfig::new(dir));
    let unstaged = Box::pin(unstage_offline(&disk, is_chosen)).await;
    unstaged.map_err(io::Error::other)?;
    let fs = &**fs;
    let mut keys = keys_in(fs, dir).await?;
    keys.retain(|key| is_chosen(*key));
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
#[boxed]
pub async fn count_set_aside(
    fs: &dyn FileSystem,
    dir: &Path,
    recoveries: u32,
) -> io::Result<usize> {
    // By name, because `dir` may hold a million replicas.
    let mut count = list(fs, &dir.join(UNLISTED)).await?.len();
    for recovery in (1..=recoveries).flat_map(|number| set_aside_dirs(dir, number)) {
        count += list(fs, &recovery).await?.len();
    }
    Ok(count)
}

async fn keys_in(fs: &dyn FileSystem, dir: &Path) -> io::Result<BTreeSet<SegmentKey>> {
    let entries = list(fs, dir).await?;
    let names = entries.iter().filter_map(|entry| entry.name.to_str());
    Ok(names.filter_map(SegmentKey::parse).collect())
}
