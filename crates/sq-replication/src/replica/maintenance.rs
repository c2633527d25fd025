//! Seals, measures, scrubs and removes whole replicas.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use sq_meta::{PartitionId, SegmentId};
use sq_sim::{DirEntry, FileSystem};
use sq_storage::Scrub;
use sq_storage::scheduler::IoClass;
use sq_storage::wal::segment::SEGMENT_HEADER_LEN;
use sq_storage::wal::{CACHED_MARK, PAUSES_AT_STOP};

use super::Store;
use super::pace::Pressure;
use super::staging::{Obsolete, Staged};
use super::unstage::CONCURRENT_IF_URGENT;
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

/// Replicas that are measured, or get a sync marker, at once.
const CONCURRENT_VISITS: usize = 16;
const CONCURRENT_SEALS: usize = 16;
/// Replicas up to this size are sealed at a pace.
const SMALL_BYTES: u64 = 1 << 20;
/// Paced seals pause after this long, so that staged replicas are sealed before they get their files.
const SEALING_ROUND: Duration = Duration::from_secs(1);
/// A stopping broker begins no seal after this long.
const SEALING_AT_STOP: Duration = Duration::from_secs(4);

fn segment_bytes(files: &[DirEntry]) -> u64 {
    let is_segment = |file: &&DirEntry| file.name.as_encoded_bytes().ends_with(b".wal");
    files.iter().filter(is_segment).map(|file| file.len).sum()
}

impl Store {
    /// Every replica that exists here or is recorded in the catalog.
    pub(crate) fn keys(&self) -> Vec<SegmentKey> {
        self.replicas.read().keys().copied().collect()
    }

    /// The [`keys`](Self::keys) of one partition.
    pub(crate) fn keys_of(&self, id: PartitionId) -> Vec<SegmentKey> {
        let replicas = self.replicas.read();
        let keys = replicas.range(SegmentKey::new(id, 0, SegmentId(0))..);
        let keys = keys.map(|(key, _)| *key);
        keys.take_while(|key| key.partition() == id).collect()
    }

    /// The partitions with a replica or a state snapshot here.
    pub(crate) fn partitions(&self) -> BTreeSet<PartitionId> {
        let mut all: BTreeSet<_> = self.keys().into_iter().map(SegmentKey::partition).collect();
        all.extend(self.catalog.contents.lock().snapshots.keys());
        all
    }

    /// Finishes an interrupted install, measures the replicas, and marks those whose files were lost
    /// while the broker was down.
    pub(crate) async fn find_missing(&self) -> io::Result<()> {
        let searched = self.search_files().await;
        self.totals.is_searched.store(true, Ordering::Release);
        searched
    }

    async fn search_files(&self) -> io::Result<()> {
        self.tidy_installs().await?;
        let measure = |key| async move {
            if let Some(replica) = self.get(key).filter(|replica| replica.recovered) {
                let staged = replica.staged(self, |s| (s.file_bytes(), s.is_damaged));
                let (bytes, is_damaged) = match staged {
                    Some(staged) => staged,
                    None => self.inspect_files(key).await?,
                };
                replica.size.set(bytes);
                if is_damaged || bytes < SEGMENT_HEADER_LEN as u64 {
                    replica.set_damaged(&self.disk);
                }
            }
            Ok(())
        };
        let keys = stream::iter(self.keys()).map(Ok);
        keys.try_for_each_concurrent(CONCURRENT_VISITS, measure)
            .await
    }

    /// Notes a mark of write caching. Returns the replica's size, and whether it is incomplete.
    async fn inspect_files(&self, key: SegmentKey) -> io::Result<(u64, bool)> {
        let files = self.files(key).await?;
        if files.iter().any(|file| file.name == CACHED_MARK)
            && self.disk.is_marked_cached(key).await?
        {
            self.note_cached(key);
        }
        let is_incomplete = self.disk.is_marked_incomplete(key).await?;
        Ok((segment_bytes(&files), is_incomplete))
    }

    /// Whether the replica is known to be damaged; `None` if there is no replica.
    pub(crate) fn is_damaged(&self, key: SegmentKey) -> Option<bool> {
        self.get(key).map(|replica| replica.is_damaged())
    }

    /// The counted size of a replica, unless it is missing or known to be damaged.
    pub(crate) fn intact_size(&self, key: SegmentKey) -> Option<u64> {
        let intact = self.get(key).filter(|replica| !replica.is_damaged());
        intact.map(|replica| replica.size.get())
    }

    /// Whether a replica here has taken an append lately.
    pub(crate) fn has_appends(&self) -> bool {
        self.disk.pace.has_appends()
    }

    /// The total and the free bytes of the volume, if they are known.
    pub(crate) async fn space(&self) -> Option<(u64, u64)> {
        let space = self.disk.fs.disk_space(&self.disk.config.data_dir);
        space.await.ok().flatten()
    }

    pub(crate) async fn size(&self, key: SegmentKey) -> u64 {
        match self
            .get(key)
            .and_then(|r| r.staged(self, Staged::file_bytes).or_else(|| r.bytes()))
        {
            Some(bytes) => bytes,
            None => self.size_on_disk(key).await.unwrap_or(0),
        }
    }

    /// The size of the `chosen` topics' replicas that `state` does not list, with one more for each.
    pub(crate) async fn weigh_unlisted(
        &self,
        state: &sq_meta::MetaState,
        chosen: impl Fn(sq_meta::TopicId) -> bool,
    ) -> u64 {
        let mut amount = 0;
        for key in self
            .keys()
            .into_iter()
            .filter(|key| chosen(key.partition().topic))
        {
            let (id, segment) = (key.partition(), SegmentId(key.id));
            let is_listed = state
                .partition(id)
                .is_some_and(|chain| chain.find(segment).is_some())
                || state.archive(id).is_some_and(|a| a.find(segment).is_some());
            if !is_listed {
                amount += self.size_on_disk(key).await.unwrap_or(0) + 1;
            }
        }
        amount
    }

    pub(super) async fn size_on_disk(&self, key: SegmentKey) -> io::Result<u64> {
        Ok(segment_bytes(&self.files(key).await?))
    }

    async fn files(&self, key: SegmentKey) -> io::Result<Vec<DirEntry>> {
        let dir = self.disk.path(&key.to_string()).join("0");
        self.disk.list(&dir).await
    }

    /// Writes a sync marker to each replica whose appends have paused, and later its recovery point. Call it once a second.
    pub(crate) async fn mark_idle(&self) -> Result<(), ReplicaError> {
        let (appended, mut outcome) = (self.work().appended.lock().clone(), Ok(()));
        let mark = |key| async move {
            match self.get(key) {
                Some(replica) => replica.mark_if_idle(&self.disk).await,
                None => Ok(()),
            }
        };
        let mut marks = stream::iter(appended)
            .map(mark)
            .buffer_unordered(CONCURRENT_VISITS);
        while let Some(marked) = marks.next().await {
            outcome = outcome.and(marked);
        }
        let mut resting = std::mem::take(&mut *self.work().resting.lock());
        resting.retain(|key| self.get(*key).is_some_and(|r| r.reach_idle_point()));
        self.work().resting.lock().append(&mut resting);
        outcome
    }

    /// Whether [`seal`](Self::seal) may have anything to do.
    pub(crate) fn is_open(&self, key: SegmentKey) -> bool {
        self.get(key).is_some_and(|replica| replica.is_open())
    }

    /// Ends appends, writes the indexes and releases the files. Takes each key only when its turn
    /// comes. A replica that fails is recovered after the next start.
    pub(crate) async fn seal(&self, keys: impl Iterator<Item = SegmentKey>) {
        let seal = |key| async move {
            if let Some(replica) = self.get(key)
                && let Err(error) = IoClass::Files.scope(replica.seal(&self.disk)).await
                // A cached one has logged its error, and is sealed after its rewrite.
                && !replica.is_cached()
            {
                tracing::warn!(segment = %key, %error, "cannot close replica; the next start will recover it");
            }
        };
        stream::iter(keys)
            .for_each_concurrent(CONCURRENT_SEALS, seal)
            .await;
    }

    /// Like [`seal`](Self::seal), but leaves the disk to appends and to a burst of new replicas. The keys that must
    /// wait stay in `backlog`.
    pub(crate) async fn seal_between_bursts(
        &self,
        keys: Vec<SegmentKey>,
        backlog: &mut BTreeSet<SegmentKey>,
    ) {
        // These need no I/O, and then get their files in one piece.
        let is_staged = |key: &SegmentKey| self.staging.with(*key, |_| ()).is_some();
        let (staged, stored): (Vec<_>, Vec<_>) = keys.into_iter().partition(is_staged);
        backlog.extend(stored);
        self.seal(staged.into_iter()).await;
        let (disk, pressure) = (&self.disk, Pressure::of_waiting(backlog.len()));
        let ends_at = disk.clock.now() + SEALING_ROUND;
        let goes_on = || {
            let is_paced = || pressure < Pressure::FULL && disk.pace.has_appends();
            disk.burst.remaining().is_zero() && (disk.clock.now() < ends_at || !is_paced())
        };
        let next = || goes_on().then(|| backlog.pop_first()).flatten();
        let seal = |key| {
            // The disk's bandwidth bounds the number of large ones.
            let is_large = self.intact_size(key) > Some(SMALL_BYTES);
            let pressure = if is_large { Pressure::FULL } else { pressure };
            disk.pace.run(pressure, self.seal([key].into_iter()))
        };
        stream::iter(std::iter::from_fn(next))
            .for_each_concurrent(CONCURRENT_SEALS, seal)
            .await;
    }

    /// Releases all files. A backlog of seals or of staged replicas is left to the next start,
    /// since its records are synced.
    pub(crate) async fn close(self: &Arc<Self>) {
        self.stop_caching().await;
        let until = self.disk.clock.now() + SEALING_AT_STOP;
        let mut open = self.keys();
        open.retain(|key| self.is_open(*key));
        // Those without a sync marker first: damage to their last entry would pass for a torn write.
        let unmarked = self.work().appended.lock().clone();
        open.sort_by_key(|key| !unmarked.contains(key));
        let keys = open.iter().copied();
        self.seal(keys.take_while(|_| self.disk.clock.now() < until))
            .await;
        let concurrency = || usize::from(self.disk.clock.now() < until) * CONCURRENT_IF_URGENT;
        let unstaged = self.unstage(concurrency).await;
        let cleaned = Box::pin(self.staging.clean_up(&self.disk, Obsolete::NoneIfEmpty)).await;
        if let Err(error) = unstaged.and(cleaned) {
            tracing::warn!(%error, "cannot empty the staging log; the next start will");
        }
        open.retain(|key| self.is_open(*key));
        let open: BTreeSet<_> = open.into_iter().chain(self.staging.keys()).collect();
        if !open.is_empty() {
            tracing::info!(
                replicas = open.len(),
                "left replicas to be recovered after the next start"
            );
        }
        for replica in open.into_iter().filter_map(|key| self.get(key)) {
            replica.abandon().await;
        }
    }

    /// A sync has no time limit, because a replica that keeps its mark reports a possible loss.
    async fn stop_caching(&self) {
        let mut pauses = PAUSES_AT_STOP.into_iter();
        loop {
            let stop = |key| async move {
                let error = self.get(key)?.end_caching(&self.disk).await.err()?;
                Some((key, error))
            };
            let stops = stream::iter(self.keys()).map(stop);
            let stops = stops.buffer_unordered(CONCURRENT_SEALS);
            let failed: Vec<_> = stops.filter_map(std::future::ready).collect().await;
            if let Some(pause) = pauses.next().filter(|_| !failed.is_empty()) {
                self.disk.clock.sleep(pause).await;
                continue;
            }
            for (segment, error) in failed {
                tracing::error!(%segment, %error, "cannot sync cached writes; the replica will be unverified after the next start");
            }
            return;
        }
    }

    /// Deletes a replica. `backlog` is the number of replicas waiting for deletion.
    pub(crate) async fn remove(&self, key: SegmentKey, backlog: usize) -> io::Result<()> {
        if let Some(replica) = self.get(key) {
            replica.set_damaged(&self.disk);
            replica.abandon().await;
        }
        self.work().appended.lock().remove(&key);
        self.disk.remove_replica(key, backlog).await?;
        self.staging.forget(key);
        let removed = self.replicas.write().remove(&key);
        let damaged = usize::from(removed.is_some_and(|replica| replica.forget_damage()));
        self.totals.damaged.fetch_sub(damaged, Ordering::Relaxed);
        self.catalog.contents.lock().remove(key);
        self.unmark(key);
        Ok(())
    }

    /// Drops the state snapshots of deleted partitions.
    pub(crate) fn forget(&self, partition: PartitionId) {
        self.catalog.contents.lock().snapshots.remove(&partition);
    }

    pub(crate) fn has_snapshot(&self, partition: PartitionId) -> bool {
        let contents = self.catalog.contents.lock();
        contents.snapshots.contains_key(&partition)
    }

    pub(crate) async fn compact_catalog(&self) -> Result<(), ReplicaError> {
        self.catalog.compact().await
    }

    /// Verifies a replica that must hold at least `records` records, and marks it if damaged.
    pub(crate) async fn scrub(&self, scrub: &Scrub, key: SegmentKey, records: u64) {
        let Some(replica) = self.get(key) else { return };
        let is_short = |s: &Staged| s.is_damaged || s.end() - s.append.base < records;
        let damaged = match replica.staged(self, is_short) {
            Some(is_short) => is_short,
            None => match replica.reader(&self.disk).await {
                Ok(reader) => {
                    reader.end_offset() < records || scrub.check(reader, drop).await.findings > 0
                }
                Err(_) if records == 0 => false,
                Err(ReplicaError::Damaged(_)) => true,
                // Other errors, such as a full disk, say nothing about the replica.
                Err(_) => {
                    let dir = self.disk.path(&key.to_string()).join("0");
                    Box::pin(scrub.finds_bad_sector(&*self.disk.fs, &dir)).await
                }
            },
        };
        // A rewrite hides the cached entries for a while. The next scrub checks them.
        if damaged && replica.has_failed() {
            return;
        }
        if damaged && replica.set_damaged(&self.disk) {
            tracing::error!(segment = %key, "scrub found damage; the replica will be repaired from a peer, if it has one");
        }
    }
}
