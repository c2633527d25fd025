//! Installs copies of replicas. Many run at once, and share the syncs of the directories above them.
//!
//! 1. Write and sync the copy in `@incoming`, which a restart discards.
//! 2. If there is an old replica, move the copy durably to `@complete`, and delete the old one. A
//!    restart goes on from there.
//! 3. Move the copy durably into place.
//!
//! Invariant: a crash leaves the old replica or the whole copy.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sq_sim::FileSystem;
use sq_sim::task::boxed;
use sq_storage::wal::encode_sealed_log;
use sq_storage::{Batch, TailCache, TopicName};
use tokio::sync::{Mutex, RwLock, RwLockReadGuard, Semaphore};

use super::disk::append_all;
use super::file::{Replica, missing};
use super::{Store, envelope};
use crate::model::entry::Entry;
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

const INCOMING: &str = "@incoming";
const COMPLETE: &str = "@complete";
/// Up to this size, a copy is written in one piece and without an index.
const SMALL_BYTES: usize = 1 << 20;
/// Each takes a thread of the blocking pool, which appends need too.
const CONCURRENT_WRITES: usize = 32;
/// Beside appends each counts as this many, because their syncs would fill the disk's queue.
const PERMITS_BESIDE_APPENDS: u32 = 8;

#[derive(Debug)]
pub(super) struct Installs {
    /// Held shared by each install, and exclusively to remove their directories.
    running: RwLock<()>,
    writes: Semaphore,
    syncs_begun: AtomicU64,
    /// The number of the last sync that succeeded.
    synced: Mutex<u64>,
}

impl Installs {
    pub(super) fn new() -> Self {
        Self {
            running: RwLock::default(),
            writes: Semaphore::new(CONCURRENT_WRITES),
            syncs_begun: AtomicU64::new(0),
            synced: Mutex::default(),
        }
    }
}

/// Puts a staged replica's files in place.
pub(super) struct Install<'a> {
    store: &'a Store,
    _running: RwLockReadGuard<'a, ()>,
}

impl Install<'_> {
    /// Durably writes a whole replica. Returns `false` if it has a directory already.
    pub(super) async fn put(
        &self,
        key: SegmentKey,
        batches: Vec<Batch>,
    ) -> Result<bool, ReplicaError> {
        let (disk, name) = (&self.store.disk, key.to_string());
        if batches.is_empty() || !disk.list(&disk.path(&name)).await?.is_empty() {
            return Ok(false);
        }
        // Not the name of a repair's copy, which may be written at the same time.
        let root = disk.path(INCOMING).join(format!("{name}@staged"));
        disk.remove_tree(&root, usize::MAX).await?;
        self.store.write_small_copy(key, &root, batches).await?;
        disk.fs.rename(&root, &disk.path(&name)).await?;
        self.store.sync_renames().await?;
        Ok(true)
    }
}

/// Encodes the entries that begin the offsets that are `left`, and takes theirs off.
fn take_batches(
    key: SegmentKey,
    entries: Vec<Entry>,
    left: &mut Range<u64>,
) -> Result<Vec<Batch>, ReplicaError> {
    let mut batches = Vec::new();
    for entry in entries {
        if entry.offset == left.start && entry.end() <= left.end {
            left.start = entry.end();
            batches.push(envelope::encode(entry, left.start));
        }
    }
    if batches.is_empty() {
        return Err(missing(key));
    }
    Ok(batches)
}

impl Store {
    /// Writes a complete replica from committed entries and puts it in place of any old one.
    /// `source` returns the entries that start at an offset. Calls for one key must not overlap.
    pub(crate) async fn install<S>(
        &self,
        key: SegmentKey,
        offsets: Range<u64>,
        source: impl Fn(u64) -> S,
    ) -> Result<(), ReplicaError>
    where
        S: Future<Output = Result<Vec<Entry>, ReplicaError>>,
    {
        let running = self.installs.running.read().await;
        let mut installed = self.write_copy(key, offsets, source).await;
        if installed.is_ok() {
            installed = boxed(self.adopt_copy(key)).await.map_err(Into::into);
        }
        if installed.is_err() {
            let _ = self.discard_copy(key).await;
        }
        drop(running);
        // The next install or start repeats it.
        let _ = boxed(self.tidy_installs()).await;
        installed
    }

    pub(super) async fn begin_install(&self) -> Install<'_> {
        Install {
            store: self,
            _running: self.installs.running.read().await,
        }
    }

    fn copy_path(&self, dir: &str, key: SegmentKey) -> PathBuf {
        self.disk.path(dir).join(key.to_string())
    }

    async fn discard_copy(&self, key: SegmentKey) -> io::Result<()> {
        self.disk
            .remove_tree(&self.copy_path(INCOMING, key), usize::MAX)
            .await
    }

    async fn write_copy<S>(
        &self,
        key: SegmentKey,
        mut left: Range<u64>,
        source: impl Fn(u64) -> S,
    ) -> Result<(), ReplicaError>
    where
        S: Future<Output = Result<Vec<Entry>, ReplicaError>>,
    {
        self.discard_copy(key).await?;
        let mut batches = take_batches(key, source(left.start).await?, &mut left)?;
        let bytes: usize = batches.iter().map(Batch::frame_len).sum();
        // Only a writer keeps out of a reserve that has been released.
        if left.is_empty() && bytes <= SMALL_BYTES && !self.disk.is_full() {
            let root = self.copy_path(INCOMING, key);
            return self.write_small_copy(key, &root, batches).await;
        }
        let name = key.to_string();
        let wal = self.disk.open(&name, |config| {
            config.data_dir = self.disk.path(INCOMING);
            config.tail_cache = TailCache::off();
            config.zero_ahead_bytes = 0;
        });
        let mut wal = wal.await?;
        loop {
            append_all(&mut wal, &std::mem::take(&mut batches)).await?;
            if left.is_empty() {
                break;
            }
            batches = take_batches(key, source(left.start).await?, &mut left)?;
        }
        wal.close_active_segment().await?;
        Ok(wal.close().await?)
    }

    async fn write_small_copy(
        &self,
        key: SegmentKey,
        root: &Path,
        batches: Vec<Batch>,
    ) -> Result<(), ReplicaError> {
        let disk = &self.disk;
        let topic = TopicName::new(&key.to_string()).map_err(ReplicaError::unavailable)?;
        let files = encode_sealed_log(&disk.config, &topic, batches, disk.clock.wall_ms())?;
        let (dir, mut written) = (root.join("0"), Vec::new());
        let permits = if disk.pace.has_appends() {
            PERMITS_BESIDE_APPENDS
        } else {
            1
        };
        let _permit = self.installs.writes.acquire_many(permits).await;
        disk.fs.create_dir_all(&dir).await?;
        for (name, content) in files {
            let file = disk.fs.create_new(&dir.join(name)).await?;
            file.write_at(0, &[content]).await?;
            written.push(file);
        }
        for file in written {
            file.sync_all().await?;
        }
        disk.fs.sync_dir(&dir).await?;
        Ok(disk.fs.sync_dir(root).await?)
    }

    async fn adopt_copy(&self, key: SegmentKey) -> io::Result<()> {
        let (fs, complete) = (&self.disk.fs, self.copy_path(COMPLETE, key));
        // An earlier attempt may have deleted the old replica already.
        if !self.disk.list(&complete).await?.is_empty() {
            self.swap_in(key).await?;
        }
        if self.get(key).is_none() {
            return self.move_in(INCOMING, key).await;
        }
        fs.create_dir_all(&self.disk.path(COMPLETE)).await?;
        fs.rename(&self.copy_path(INCOMING, key), &complete).await?;
        self.swap_in(key).await
    }

    /// Replaces a replica with its complete copy. Safe to repeat after any failure.
    async fn swap_in(&self, key: SegmentKey) -> io::Result<()> {
        // The old replica may go only once a restart would find the copy.
        self.sync_renames().await?;
        self.remove(key, usize::MAX).await?;
        self.move_in(COMPLETE, key).await
    }

    async fn move_in(&self, from: &str, key: SegmentKey) -> io::Result<()> {
        let path = self.disk.path(&key.to_string());
        let moved = self.disk.fs.rename(&self.copy_path(from, key), &path).await;
        let replica = Arc::new(Replica::new(key, true, self.fence(key), &self.totals));
        // Even after an error there may be a directory, which the next attempt must replace.
        if moved.is_err() {
            replica.set_damaged(&self.disk);
        }
        self.replicas.write().insert(key, Arc::clone(&replica));
        self.work().add(key.partition());
        moved?;
        self.sync_renames().await?;
        replica.size.set(self.size_on_disk(key).await?);
        Ok(())
    }

    /// Makes the earlier moves of copies durable. Concurrent calls share one round of syncs.
    async fn sync_renames(&self) -> io::Result<()> {
        let (disk, begun) = (&self.disk, &self.installs.syncs_begun);
        let too_early = begun.load(Ordering::SeqCst);
        let mut synced = self.installs.synced.lock().await;
        if *synced > too_early {
            return Ok(());
        }
        let number = begun.fetch_add(1, Ordering::SeqCst) + 1;
        disk.fs.sync_dir(&disk.config.data_dir).await?;
        for dir in [COMPLETE, INCOMING] {
            match disk.fs.sync_dir(&disk.path(dir)).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                done => done?,
            }
        }
        *synced = number;
        Ok(())
    }

    /// Puts the complete copies in place of their old replicas. No install may be running.
    pub(super) async fn finish_install(&self) -> io::Result<()> {
        let complete = self.disk.path(COMPLETE);
        for entry in self.disk.list(&complete).await? {
            if let Some(key) = entry.name.to_str().and_then(SegmentKey::parse) {
                self.swap_in(key).await?;
            }
        }
        self.disk.remove_tree(&complete, usize::MAX).await
    }

    /// Finishes or discards what interrupted installs have left, unless one is running.
    pub(crate) async fn tidy_installs(&self) -> io::Result<()> {
        let Ok(_idle) = self.installs.running.try_write() else {
            return Ok(());
        };
        self.finish_install().await?;
        self.disk
            .remove_tree(&self.disk.path(INCOMING), usize::MAX)
            .await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use sq_meta::{MetaState, PartitionId, SegmentId, TopicId};
    use sq_sim::{InMemoryFileSystem, Stop, SystemClock};
    use sq_storage::journal::unjournaled;
    use sq_storage::{Scrub, WalConfig};

    use super::*;

    async fn open(fs: &InMemoryFileSystem) -> Store {
        let (fs, config) = (Arc::new(fs.for_this_process()), WalConfig::new("/data"));
        let store = Store::open(
            unjournaled(fs),
            Arc::new(SystemClock),
            config,
            &MetaState::default(),
            None,
        )
        .await
        .unwrap();
        store.find_missing().await.unwrap();
        store
    }

    fn key(partition: u32) -> SegmentKey {
        let topic = TopicId::from_random(1);
        SegmentKey::new(PartitionId { topic, partition }, 0, SegmentId(1))
    }

    /// Odd partitions arrive in two reads, and so go through a writer.
    async fn install(store: &Store, partition: u32, end: u64) -> bool {
        let entry = |offset: u64| {
            let mut entry = Entry::new(vec![7; 50].into(), 1, offset.cast_signed());
            entry.offset = offset;
            entry
        };
        let step = if partition % 2 == 1 { 2 } else { 4 };
        let source = |from| async move { Ok((from..from + step).map(entry).collect()) };
        store.install(key(partition), 0..end, source).await.is_ok()
    }

    async fn records(store: &Store, partition: u32) -> usize {
        let Some(replica) = store.get(key(partition)) else {
            return 0;
        };
        let reader = replica.reader(&store.disk).await.unwrap();
        let scrub = Scrub::new(Arc::new(SystemClock), std::num::NonZeroU64::MAX);
        assert_eq!(scrub.check(reader, drop).await.findings, 0);
        assert_eq!(
            reader
                .find_by_timestamp(1)
                .await
                .unwrap()
                .unwrap()
                .base_offset,
            1
        );
        reader.read(0, 1 << 20).await.unwrap().len()
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_among_concurrent_installs_keeps_each_old_replica_or_its_whole_copy() {
        for stop in Stop::ALL {
            for step in sq_sim::test_sample(11, 0..) {
                let fs = InMemoryFileSystem::with_clock(step, Arc::new(SystemClock));
                let store = open(&fs).await;
                assert!(install(&store, 0, 2).await && install(&store, 1, 2).await);
                fs.inject(sq_sim::Fault::delay(std::time::Duration::from_millis(1)));
                fs.crash_after(step);
                let installed = join_all((0..5).map(|n| install(&store, n, 4))).await;
                let is_last = !fs.is_crashed();
                drop(store);
                stop.strike(&fs);
                fs.clear_faults();
                let store = open(&fs).await;
                for (n, is_installed) in (0..).zip(installed) {
                    let (found, old) = (records(&store, n).await, if n < 2 { 2 } else { 0 });
                    assert!(
                        found == 4 || found == old && !is_installed && !is_last,
                        "{stop:?} at {step}: {n} has {found}"
                    );
                }
                assert!(fs.list_dir(&store.disk.path(INCOMING)).await.is_err());
                if is_last {
                    break;
                }
            }
        }
    }
}
