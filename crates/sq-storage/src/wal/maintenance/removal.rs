//! Rate-limited deletion of segment files.
//!
//! Unlinking a large file stalls every sync on the file system while its blocks are freed (47 ms for 1
//! GiB). Files are therefore truncated in small steps first, unless they are [recycled](recycle) or have
//! another link.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, FileHandle, FileSystem, Instant};

use crate::error::{Error, Result};
use crate::wal::format::companion::Companion;
use crate::wal::format::snapshot;
use crate::wal::manifest::{ManifestContent, ManifestEntry};
use crate::wal::prealloc::recycle::{self, Offer, RecyclePool, Spare};
use crate::wal::segment::SegmentName;
use crate::wal::state::Segment;

/// The bytes freed per step.
const STEP_BYTES: u64 = 1 << 20;

/// The pause between steps when only one file is queued. A sync that overlaps a step takes several times as long; at
/// this pace, one in 200 syncs of 200 µs does.
const PAUSE: Duration = Duration::from_millis(40);

/// The pause when the disk is full or many files are queued.
const LEAST_PAUSE: Duration = Duration::from_millis(1);

/// The pause shrinks as the number of queued files grows.
fn pause(files: usize) -> Duration {
    let files = u32::try_from(files.max(1)).unwrap_or(u32::MAX);
    (PAUSE / files).max(LEAST_PAUSE)
}

/// Truncates a file in steps of 1 MiB, then unlinks it. A file with another link is only unlinked, and a
/// missing file is not an error.
///
/// `waiting` returns the number of files left to delete, including this one. The pause between steps is
/// 40 ms divided by that number, and at least 1 ms. Return `usize::MAX` on a full disk.
///
/// The caller syncs the directory. Cancelling leaves a shorter file, and open handles see it shrink.
///
/// # Errors
/// The file could not be unlinked.
pub async fn remove_file_in_steps<F: FileSystem + ?Sized>(
    fs: &F,
    clock: &dyn Clock,
    path: &Path,
    waiting: impl Fn() -> usize,
) -> io::Result<()> {
    free(fs, clock, path, || Some(pause(waiting()))).await;
    unlink(fs, path).await
}

/// Removes a file in steps without pausing. A concurrent sync waits for one step, not for the whole file.
pub(crate) async fn remove_file_unthrottled<F: FileSystem>(fs: &F, path: &Path) -> io::Result<()> {
    if let Ok(file) = fs.open(path).await {
        let mut left = file.len().await.unwrap_or(0);
        while let Some(next) = cut(fs, path, &*file, left).await {
            left = next;
        }
    }
    unlink(fs, path).await
}

/// Truncates a file in steps until `pause` returns `None`. Stops if the file cannot be truncated.
async fn free<F: FileSystem + ?Sized>(
    fs: &F,
    clock: &dyn Clock,
    path: &Path,
    pause: impl Fn() -> Option<Duration>,
) {
    let Ok(file) = fs.open(path).await else {
        return;
    };
    let mut left = file.len().await.unwrap_or(0);
    while let Some(pause) = pause()
        && let Some(next) = cut(fs, path, &*file, left).await
    {
        left = next;
        clock.sleep(pause).await;
    }
}

/// Truncates a file of `left` bytes by one step and returns the new length. `None` if the rest is small enough to
/// unlink, or the file cannot be truncated.
async fn cut<F: FileSystem + ?Sized>(
    fs: &F,
    path: &Path,
    file: &dyn FileHandle,
    left: u64,
) -> Option<u64> {
    let next = left.saturating_sub(1) / STEP_BYTES * STEP_BYTES;
    (next > 0 && !is_shared(fs, path).await && file.set_len(next).await.is_ok()).then_some(next)
}

/// Whether a file may have another name, such as a backup's hard link. Such a file is never
/// truncated or recycled.
pub(crate) async fn is_shared<F: FileSystem + ?Sized>(fs: &F, path: &Path) -> bool {
    fs.path_info(path).await.map_or(true, |info| info.is_shared)
}

async fn unlink<F: FileSystem + ?Sized>(fs: &F, path: &Path) -> io::Result<()> {
    match fs.remove_file(path).await {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// The files of a partition's removed segments, queued for deletion.
#[derive(Debug)]
pub(crate) struct DeleteQueue {
    state: Mutex<QueueState>,
    /// Held while files are deleted.
    turn: tokio::sync::Mutex<()>,
    pub(crate) pool: RecyclePool,
}

#[derive(Debug, Default)]
struct QueueState {
    /// Files that the manifest durably lists as removed.
    waiting: VecDeque<PendingDelete>,
    /// Segments whose files are durably deleted. The manifest may drop them.
    gone: HashSet<u64>,
    /// Names that the log has used. This process never reuses them, since I/O on the old file may still be in flight.
    names: HashSet<SegmentName>,
    /// Ids that are or were in the manifest, which cannot tell two segments with the same id apart.
    ids: HashSet<u64>,
    /// Ids that the manifest is about to list as removed.
    leaving: HashSet<u64>,
    /// The disk is full, so use the shortest pause.
    is_urgent: bool,
    has_ended: bool,
}

/// A file to delete, and its segment id if known.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingDelete {
    path: PathBuf,
    id: Option<u64>,
    /// Keep the segment's snapshot if it ends at this offset.
    keeps: Option<u64>,
}

impl DeleteQueue {
    /// Creates the queue from the removed segments and obsolete files that recovery found.
    pub(crate) fn found(
        removed: &[ManifestEntry],
        files: &[(PathBuf, Option<u64>)],
        pool: RecyclePool,
    ) -> Arc<Self> {
        let deletes = Self {
            state: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            pool,
        };
        {
            let mut state = deletes.state.lock();
            state.names = removed.iter().map(|e| e.name).collect();
            state.ids = removed.iter().map(|e| e.id).collect();
            let pending = |(path, id): &(PathBuf, Option<u64>)| PendingDelete {
                path: path.clone(),
                id: *id,
                // Recovery has already kept the snapshot.
                keeps: None,
            };
            state.waiting = files.iter().map(pending).collect();
            let there: HashSet<_> = files.iter().filter_map(|(_, id)| *id).collect();
            let gone = removed
                .iter()
                .map(|e| e.id)
                .filter(|id| !there.contains(id));
            state.gone = gone.collect();
        }
        Arc::new(deletes)
    }

    /// Whether the log has used this name.
    pub(crate) fn knows(&self, name: SegmentName) -> bool {
        self.state.lock().names.contains(&name)
    }

    /// Whether this id belonged to a segment whose file may still exist.
    pub(crate) fn knows_id(&self, id: u64) -> bool {
        self.state.lock().ids.contains(&id)
    }

    /// Whether the manifest lists this id as removed, or is about to.
    pub(crate) fn has_removed(&self, id: u64) -> bool {
        let state = self.state.lock();
        let is_waiting = || state.waiting.iter().any(|c| c.id == Some(id));
        state.gone.contains(&id) || state.leaving.contains(&id) || is_waiting()
    }

    /// Keeps later segments from taking this name.
    pub(crate) fn reserve_name(&self, name: SegmentName) {
        self.state.lock().names.insert(name);
    }

    /// Prevents reuse of these names and ids.
    pub(crate) fn reserve(&self, removed: &[ManifestEntry]) {
        let mut state = self.state.lock();
        state.names.extend(removed.iter().map(|e| e.name));
        state.ids.extend(removed.iter().map(|e| e.id));
    }

    /// Marks segments that the manifest is about to list as removed, and reserves their names and ids.
    pub(crate) fn mark_removed(&self, removed: &[ManifestEntry]) {
        self.reserve(removed);
        let ids = removed.iter().map(|e| e.id);
        self.state.lock().leaving.extend(ids);
    }

    /// Prevents reuse of these ids.
    pub(crate) fn reserve_ids(&self, ids: impl Iterator<Item = u64>) {
        self.state.lock().ids.extend(ids);
    }

    /// Drops the entries whose files are deleted.
    pub(crate) fn retain_undeleted(&self, removed: &mut Vec<ManifestEntry>) {
        let state = self.state.lock();
        removed.retain(|e| !state.gone.contains(&e.id));
    }

    /// Queues the files of removed segments. `manifest` must be durable.
    pub(crate) fn schedule_deletes(&self, dir: &Path, manifest: &ManifestContent) {
        let (removed, last) = (&manifest.removed, manifest.last_purged());
        let mut state = self.state.lock();
        let waiting: HashSet<_> = state.waiting.iter().filter_map(|c| c.id).collect();
        for entry in removed {
            if !waiting.contains(&entry.id) && !state.gone.contains(&entry.id) {
                let keeps = last.filter(|(e, _)| e.id == entry.id).map(|(_, end)| end);
                if keeps.is_some() {
                    // An older segment that is deleted later must not overwrite this one's snapshot.
                    state.waiting.iter_mut().for_each(|c| c.keeps = None);
                }
                state.waiting.push_back(PendingDelete {
                    path: dir.join(entry.name.file_name()),
                    id: Some(entry.id),
                    keeps,
                });
            }
        }
        state.leaving.clear();
        // Forget the segments that the manifest has dropped.
        let listed: HashSet<_> = removed.iter().map(|e| e.id).collect();
        state.gone.retain(|id| listed.contains(id));
    }

    /// Stops deleting. The next recovery finds the remaining files.
    pub(crate) fn end(&self) {
        self.state.lock().has_ended = true;
        while let Some(spare) = self.pool.take() {
            drop(spare);
        }
    }

    /// Calls [`end`](Self::end) and waits for running work.
    pub(crate) async fn end_and_settle(&self) {
        self.end();
        let _ = self.turn.lock().await;
    }

    /// The pause between steps once `removed` of the queued files are deleted; `None` to stop.
    fn pause(&self, removed: usize) -> Option<Duration> {
        let state = self.state.lock();
        let left = state.waiting.len().saturating_sub(removed);
        let pause = if state.is_urgent {
            LEAST_PAUSE
        } else {
            pause(left)
        };
        (!state.has_ended).then_some(pause)
    }

    fn has_ended(&self) -> bool {
        self.state.lock().has_ended
    }

    fn is_pending(&self, now: Instant) -> bool {
        let state = self.state.lock();
        !state.has_ended && (!state.waiting.is_empty() || self.pool.is_overdue(now))
    }

    /// Offers a segment that is about to be purged for recycling.
    pub(crate) fn offer(&self, segment: &Arc<Segment>) {
        self.pool.offer(segment);
    }

    /// Records a preparation, which predicts another one soon.
    pub(crate) fn want_spare(&self, now: Instant) {
        self.pool.want(now);
    }

    pub(crate) fn take_spare(&self) -> Option<TakenSpare<'_>> {
        let spare = self.pool.take()?;
        Some(TakenSpare {
            deletes: self,
            path: Some(spare.path.clone()),
            spare,
        })
    }

    /// Handles a full disk: discards all spares and speeds up deletion.
    pub(crate) fn give_up_spares(&self) {
        self.state.lock().is_urgent = true;
        self.pool.give_up();
        while let Some(spare) = self.take_spare() {
            drop(spare);
        }
    }

    fn queued_spares(&self) -> Vec<PathBuf> {
        let state = self.state.lock();
        let paths = state.waiting.iter().map(|pending| &pending.path);
        paths
            .filter(|path| path.file_name().is_some_and(recycle::is_spare))
            .cloned()
            .collect()
    }

    /// Estimates the size of the spares, including those that await deletion.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let count = self.pool.count() + self.queued_spares().len();
        (count as u64).saturating_mul(self.pool.segment_bytes.load(Ordering::Relaxed))
    }

    /// Unlinks all spares at once, and returns their size. They stay queued, so a failure is retried.
    pub(crate) async fn unlink_spares<F: FileSystem>(&self, fs: &F) -> u64 {
        if self.spare_bytes() > 0 {
            self.give_up_spares();
        }
        let mut bytes = 0;
        for path in self.queued_spares() {
            let unlinked = async {
                let len = fs.open_read_only(&path).await?.len().await?;
                fs.remove_file(&path).await.map(|()| len)
            };
            bytes += unlinked.await.unwrap_or(0);
        }
        bytes
    }

    /// Discards expired spares, or all of them on a full disk.
    fn give_up_overdue(&self, now: Instant) {
        while self.pool.is_overdue(now) {
            drop(self.take_spare());
        }
    }

    /// Queues a file that belongs to no segment.
    fn discard(&self, path: PathBuf) {
        let (id, keeps) = (None, None);
        let pending = PendingDelete { path, id, keeps };
        self.state.lock().waiting.push_back(pending);
    }

    fn nth(&self, n: usize) -> Option<PendingDelete> {
        let state = self.state.lock();
        let waiting = (!state.has_ended).then_some(&state.waiting)?;
        waiting.get(n).cloned()
    }

    /// Records that files are durably deleted.
    fn settle(&self, removed: &[PendingDelete]) {
        let settled: HashSet<_> = removed.iter().map(|c| (&c.path, c.id)).collect();
        let mut state = self.state.lock();
        state
            .waiting
            .retain(|c| !settled.contains(&(&c.path, c.id)));
        state.is_urgent &= !state.waiting.is_empty();
        state.gone.extend(removed.iter().filter_map(|c| c.id));
    }

    /// Whether to recycle a file, counting `more` spares that are not in the pool yet.
    fn claim(&self, pending: &PendingDelete, more: usize, now: Instant) -> Option<Offer> {
        self.pool.claim(pending.id?, more, now)
    }

    /// Renames a removed segment's file to a spare, if it qualifies.
    ///
    /// The new name stays queued for deletion until the spare joins the pool, so a failure or cancellation leaks
    /// nothing.
    async fn keep<F: FileSystem>(
        &self,
        fs: &F,
        pending: &PendingDelete,
        offer: &Offer,
        now: Instant,
    ) -> Option<Spare> {
        let (id, path) = (pending.id?, &pending.path);
        let spare_path = path.with_file_name(recycle::file_name(id));
        let len = fs.open_read_only(path).await.ok()?.len().await.ok()?;
        let spare = self.pool.accept(offer, len, &spare_path, now)?;
        if is_shared(fs, path).await || self.has_ended() {
            return None;
        }
        self.discard(spare_path);
        fs.rename(path, &spare.path).await.ok()?;
        pending.remove_beside(fs).await.ok()?;
        Some(spare)
    }

    /// Makes a spare available. Its new name must be durable.
    fn add_to_pool(&self, spare: Spare) {
        let mut state = self.state.lock();
        if !state.has_ended {
            state.waiting.retain(|c| c.path != spare.path);
            self.pool.put(spare);
        }
    }

    async fn run<F: FileSystem>(&self, fs: &F, clock: &dyn Clock, dir: &Path) -> Result<()> {
        let _turn = self.turn.lock().await;
        let now = clock.now();
        self.give_up_overdue(now);
        let mut removed = Vec::new();
        let mut failed = None;
        let mut kept: Vec<Spare> = Vec::new();
        let mut n = 0;
        while let Some(pending) = self.nth(n) {
            n += 1;
            let path = &pending.path;
            if kept.iter().any(|spare| spare.path == *path) {
                continue;
            }
            if let Some(offer) = self.claim(&pending, kept.len(), now)
                && let Some(spare) = self.keep(fs, &pending, &offer, now).await
            {
                kept.push(spare);
                removed.push(pending);
                continue;
            }
            free(fs, clock, path, || self.pause(removed.len())).await;
            if self.has_ended() {
                break;
            }
            match pending.remove(fs).await {
                Ok(()) => removed.push(pending),
                Err(e) => failed = failed.or(Some(Error::io("remove", path)(e))),
            }
        }
        if !removed.is_empty() {
            fs.sync_dir(dir).await.map_err(Error::io("sync", dir))?;
            self.settle(&removed);
        }
        for spare in kept {
            self.add_to_pool(spare);
        }
        failed.map_or(Ok(()), Err)
    }
}

/// A spare taken from the pool. It is queued for deletion if it is dropped unused.
pub(crate) struct TakenSpare<'a> {
    deletes: &'a DeleteQueue,
    /// `None` once it is used.
    path: Option<PathBuf>,
    spare: Spare,
}

impl TakenSpare<'_> {
    pub(crate) fn path(&self) -> &Path {
        &self.spare.path
    }

    /// Passes ownership of the file to the caller.
    pub(crate) fn used(mut self) {
        self.path = None;
    }
}

impl Drop for TakenSpare<'_> {
    fn drop(&mut self) {
        if let Some(path) = self.path.take() {
            self.deletes.discard(path);
        }
    }
}

impl PendingDelete {
    /// Deletes the segment file and its companions.
    async fn remove<F: FileSystem>(&self, fs: &F) -> io::Result<()> {
        unlink(fs, &self.path).await?;
        self.remove_beside(fs).await
    }

    /// Deletes the companion files, except a snapshot that must be kept.
    async fn remove_beside<F: FileSystem>(&self, fs: &F) -> io::Result<()> {
        let beside = |companion: Companion| self.path.with_extension(companion.extension());
        if let (Some(id), Some(end_offset)) = (self.id, self.keeps) {
            snapshot::keep(fs, &beside(Companion::StateSnapshot), id, end_offset).await?;
        }
        for companion in Companion::ALL {
            unlink(fs, &beside(companion)).await?;
        }
        Ok(())
    }
}

/// A cloneable handle that deletes purged and truncated segment files. It does nothing once the writer
/// is dropped; recovery finds the remaining files.
#[derive(Debug)]
pub struct Removal<F: FileSystem> {
    pub(crate) fs: Arc<F>,
    clock: Arc<dyn Clock>,
    dir: PathBuf,
    deletes: Arc<DeleteQueue>,
}

impl<F: FileSystem> Clone for Removal<F> {
    fn clone(&self) -> Self {
        Self {
            fs: Arc::clone(&self.fs),
            clock: Arc::clone(&self.clock),
            dir: self.dir.clone(),
            deletes: Arc::clone(&self.deletes),
        }
    }
}

impl<F: FileSystem> Removal<F> {
    pub(crate) fn new(
        fs: Arc<F>,
        clock: Arc<dyn Clock>,
        dir: PathBuf,
        deletes: Arc<DeleteQueue>,
    ) -> Self {
        Self {
            fs,
            clock,
            dir,
            deletes,
        }
    }

    /// Deletes the waiting files with the shortest pauses.
    pub(crate) fn hurry(&self) {
        self.deletes.state.lock().is_urgent = true;
    }

    /// Queues the files that are kept for recycling, and deletes with the shortest pauses.
    #[doc(hidden)]
    pub fn discard_spares(&self) {
        self.deletes.give_up_spares();
    }

    /// Whether any file awaits deletion, including an expired spare.
    pub fn is_pending(&self) -> bool {
        self.deletes.is_pending(self.clock.now())
    }

    /// Deletes the files gradually, oldest first, or keeps them as [`Spares`](crate::wal::Spares).
    /// Concurrent readers get either the original bytes or
    /// [`ReadError::OutOfRange`](crate::ReadError::OutOfRange). Concurrent calls are serialized, and
    /// cancelling is safe.
    ///
    /// # Errors
    /// The first file that could not be deleted. It stays queued and does not block the others.
    pub async fn run(&self) -> Result<()> {
        self.deletes.run(&*self.fs, &*self.clock, &self.dir).await
    }
}
