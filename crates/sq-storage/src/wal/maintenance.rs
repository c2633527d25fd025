//! Background maintenance: renames, trims, indexes and manifest updates.
//!
//! Durability does not depend on these jobs, so the writer queues them on a [`Backlog`]. They run one at
//! a time, in order. Each is idempotent, and a crash between any two recovers to the same log.

pub(super) mod manifest;
mod recovery_points;
pub(super) mod removal;
pub(super) mod scrub;

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, FileHandle, FileSystem};
use tokio::sync::{MutexGuard, Notify};
use tokio::time::Instant;

use self::manifest::Manifest;
use self::removal::{is_shared, remove_file_unthrottled};
use super::cache::SegmentCache;
use super::format::companion::Companion;
use super::format::scan::end_of_file;
use super::format::snapshot::StateSnapshot;
use super::format::{index, snapshot};
use super::manifest::{MANIFEST_NAME, ManifestEntry};
use super::prealloc::space::Space;
use super::prealloc::zero_fill::ZeroFiller;
use super::state::{Segment, dir};
use crate::error::{Error, Result};
use crate::scheduler::IoClass;

/// Above this many queued jobs, the writer runs them itself in any mode.
pub(super) const MAX_BACKLOG: usize = 128;

/// The attempts that an optional job gets before it is skipped.
const MAX_ATTEMPTS: u32 = 3;

/// How many skipped jobs are kept. Each is retried once when the next job is queued.
const MAX_POSTPONED: usize = 64;

/// A partition's background job. To add one, add a variant, handle it in [`MaintenanceJob::run`], and queue it from the
/// writer.
///
/// A job may be rerun after a failure or cancellation, even while I/O from the cancelled run is still in flight. It
/// opens files by path, through the file system of the task that runs it.
#[derive(Clone, Debug)]
pub(super) enum MaintenanceJob {
    /// Durably rename a prepared file that became a segment.
    Name(Arc<Segment>),
    /// Remove an abandoned prepared file.
    Discard(PathBuf),
    /// Remove a failed preparation's file, unless its id was reused.
    Sweep(u64, PathBuf),
    /// Close a finished segment's file and truncate it to `length` bytes.
    Trim {
        segment: Arc<Segment>,
        /// The length of the header and frames, including a final sync marker. If `None`, the file is scanned.
        length: Option<u64>,
        /// The writer's handle. It is closed here so that the next segment's first append does not wait for that.
        written_through: WrittenThrough,
    },
    /// Write a finished segment's index and release it from memory.
    WriteIndex(Arc<Segment>, SegmentCache),
    /// Durably write a finished segment's state snapshot.
    WriteSidecar(Arc<Segment>, StateSnapshot),
    /// Write the active segment's pending recovery point.
    WritePoint(Arc<Segment>),
    /// Record a new segment in the manifest.
    ListCreated(Arc<Segment>),
    /// Record the durable log end at a clean close, so later loss is reported as damage.
    ListClosed(Arc<Segment>),
    /// Record a sealed segment in the manifest.
    ListSealed(Arc<Segment>),
}

/// A shared handle that the first user takes and closes.
pub(super) type WrittenThrough = Arc<Mutex<Option<Box<dyn FileHandle>>>>;

impl MaintenanceJob {
    async fn run<F: FileSystem>(&self, fs: &F) -> Result<()> {
        match self {
            Self::Name(segment) => name(fs, segment).await,
            Self::Discard(path) => {
                let removed = remove_file_unthrottled(fs, path).await;
                removed.map_err(Error::io("remove", path))
            }
            Self::Trim {
                segment,
                length,
                written_through,
            } => {
                let file = written_through.lock().take();
                drop(file);
                trim(fs, segment, *length).await
            }
            Self::WriteIndex(segment, cache) => {
                write_index(fs, segment, cache).await;
                Ok(())
            }
            Self::WriteSidecar(segment, sidecar) => {
                let written = snapshot::write(fs, dir(segment), &segment.name, segment.id, sidecar);
                let path = Companion::StateSnapshot.path(dir(segment), &segment.name);
                written.await.map_err(Error::io("write", path))
            }
            Self::WritePoint(segment) => {
                recovery_points::write(fs, segment).await;
                Ok(())
            }
            // `Backlog::run` handles these itself, and batches the manifest lines.
            Self::Sweep(..) | Self::ListCreated(_) | Self::ListClosed(_) | Self::ListSealed(_) => {
                Ok(())
            }
        }
    }

    /// The manifest line that this job writes, if any.
    fn line(&self) -> Option<ManifestEntry> {
        match self {
            Self::ListCreated(segment) => Some(segment.entry(None)),
            Self::ListClosed(segment) => Some(segment.closed_entry()),
            Self::ListSealed(segment) => Some(segment.entry(Some(segment.seal()))),
            Self::Name(_)
            | Self::Discard(_)
            | Self::Sweep(..)
            | Self::Trim { .. }
            | Self::WriteIndex(..)
            | Self::WriteSidecar(..)
            | Self::WritePoint(_) => None,
        }
    }

    /// The recovery point file that this job makes obsolete.
    fn outdated_point(&self) -> Option<PathBuf> {
        match self {
            Self::ListSealed(segment) if segment.points.may_be_there() => {
                Some(Companion::RecoveryPoint.path(dir(segment), &segment.name))
            }
            _ => None,
        }
    }

    /// Whether the job is optional, so that repeated failures do not block later jobs.
    fn is_tidying(&self) -> bool {
        match self {
            Self::Discard(_)
            | Self::Sweep(..)
            | Self::Trim { .. }
            | Self::WriteIndex(..)
            | Self::WriteSidecar(..)
            | Self::WritePoint(_) => true,
            Self::Name(_) | Self::ListCreated(_) | Self::ListClosed(_) | Self::ListSealed(_) => {
                false
            }
        }
    }

    /// Whether the job frees disk space, and so is still useful later.
    fn frees_room(&self) -> bool {
        matches!(self, Self::Discard(_) | Self::Sweep(..) | Self::Trim { .. })
    }
}

/// A queued job.
#[derive(Debug)]
struct Task {
    job: MaintenanceJob,
    /// The number of failures so far.
    attempts: u32,
}

/// Renames a prepared file. The new name is free: it was chosen at the switch.
async fn name<F: FileSystem>(fs: &F, segment: &Segment) -> Result<()> {
    let path = &segment.path;
    if let Some(from) = segment.prepared() {
        match fs.rename(&from, path).await {
            Ok(()) => {}
            // A cancelled attempt already renamed it.
            Err(e) if e.kind() == io::ErrorKind::NotFound && exists(fs, path).await => {}
            Err(e) => return Err(Error::io("rename", from)(e)),
        }
        segment.named();
    }
    // Always sync: an earlier attempt may have failed at this step.
    let dir = path.parent().unwrap_or(path);
    let synced = fs.sync_dir(dir).await;
    synced.map_err(Error::io("sync", dir))
}

async fn exists<F: FileSystem>(fs: &F, path: &Path) -> bool {
    fs.open_read_only(path).await.is_ok()
}

async fn trim<F: FileSystem>(fs: &F, segment: &Segment, length: Option<u64>) -> Result<()> {
    let path = &segment.path;
    let operation = segment.reuse.begin();
    let file = match fs.open(path).await {
        // The segment was deleted while the job was postponed.
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(Error::io("open", path))?,
    };
    if is_shared(fs, path).await {
        return Ok(());
    }
    let length = match length {
        None => end_of_file(&*file, segment.id, segment.extent()).await,
        known => Ok(known),
    };
    if let Some(length) = length.map_err(Error::io("read", path))? {
        file.set_len(length).await.map_err(Error::io("cut", path))?;
        // Otherwise a power loss would restore the unused preallocated space.
        let synced = file.sync_data().await;
        synced.map_err(Error::io("sync", path))?;
    }
    operation.done();
    Ok(())
}

/// Writes a segment's index. Failures are not retried, since readers rebuild a missing index.
pub(super) async fn write_index<F: FileSystem>(fs: &F, segment: &Segment, cache: &SegmentCache) {
    let subject = segment.subject();
    // `is_told`: the index came from a recovery point and is unverified. A reader may repair it before the write.
    let encoded = segment.in_live_index(|index| {
        (
            index.encode(&subject),
            segment.points.unverified_below() > 0,
        )
    });
    if let Some((file, is_told)) = encoded {
        let checksum = index::checksum(&file);
        let written = Companion::Index.write(fs, dir(segment), &segment.name, file, true);
        match written.await {
            Ok(()) if is_told => {}
            Ok(()) => segment.set_index_checksum(checksum),
            Err(error) => {
                tracing::warn!(%error, "failed to write the segment index; it is rebuilt on demand");
            }
        }
    }
    segment.move_index_to_cache(cache);
}

/// One partition's job queue, shared by the writer and the task that runs the jobs.
#[derive(Debug)]
pub(super) struct Backlog {
    pending: Mutex<Pending>,
    /// Held while jobs run.
    manifest: tokio::sync::Mutex<Manifest>,
    /// Held by a preparation that creates or removes its file, and while unused space is freed.
    turn: tokio::sync::Mutex<()>,
    news: Notify,
    ahead: ZeroFiller,
    space: Space,
}

#[derive(Debug, Default)]
struct Pending {
    tasks: VecDeque<Task>,
    /// Jobs that were skipped after repeated failures and are worth a retry.
    postponed: Vec<MaintenanceJob>,
    /// The writer is closing or gone. No new work starts.
    has_ended: bool,
    /// The writer was dropped without waiting for running work.
    is_abandoned: bool,
    /// The ids of preparations, including cancelled ones.
    claimed_ids: BTreeSet<u64>,
}

impl Backlog {
    pub(super) fn new(manifest: Manifest) -> Self {
        Self {
            pending: Mutex::default(),
            manifest: tokio::sync::Mutex::new(manifest),
            turn: tokio::sync::Mutex::default(),
            news: Notify::new(),
            ahead: ZeroFiller::default(),
            space: Space::default(),
        }
    }

    pub(super) fn push(&self, job: MaintenanceJob) {
        let mut pending = self.pending.lock();
        if !pending.has_ended {
            pending.tasks.push_back(Task { job, attempts: 0 });
            let attempts = MAX_ATTEMPTS - 1;
            let postponed = std::mem::take(&mut pending.postponed).into_iter();
            let again = postponed.map(|job| Task { job, attempts });
            pending.tasks.extend(again);
            self.news.notify_waiters();
        }
    }

    /// Claims an id for a preparation. Returns whether it was free.
    pub(super) fn claim(&self, id: u64) -> bool {
        self.pending.lock().claimed_ids.insert(id)
    }

    /// Releases the id of a preparation that has ended.
    pub(super) fn release(&self, id: u64) {
        self.pending.lock().claimed_ids.remove(&id);
    }

    /// The lock for creating or removing a prepared file. `None` once the writer is gone, since the next writer may be
    /// appending to a file of the same name.
    pub(super) async fn turn(&self) -> Option<MutexGuard<'_, ()>> {
        let turn = self.turn.lock().await;
        let has_ended = self.pending.lock().has_ended;
        (!has_ended).then_some(turn)
    }

    pub(super) fn len(&self) -> usize {
        self.pending.lock().tasks.len()
    }

    /// Drops all queued work. Running work continues.
    pub(super) fn end(&self) {
        let mut pending = self.pending.lock();
        pending.has_ended = true;
        pending.tasks.clear();
        pending.postponed.clear();
        self.ahead.end();
        self.news.notify_waiters();
    }

    /// Like [`end`](Self::end), for a dropped writer. Also cancels running work.
    pub(super) fn abandon(&self) {
        self.end();
        self.pending.lock().is_abandoned = true;
    }

    /// Runs `work` until the writer is dropped. After that, it could modify the next writer's files.
    pub(super) async fn unless_abandoned<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        std::future::poll_fn(|context| {
            if self.pending.lock().is_abandoned {
                return Poll::Ready(None);
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    pub(super) fn space(&self) -> &Space {
        &self.space
    }

    /// The active segment's zero filler.
    pub(super) fn ahead(&self) -> &ZeroFiller {
        &self.ahead
    }

    /// Whether the job that failed is optional, so that retrying eventually reaches the jobs after it.
    pub(super) fn may_go_on(&self) -> bool {
        let pending = self.pending.lock();
        let first = pending.tasks.front();
        first.is_some_and(|task| task.job.is_tidying())
    }

    /// Reserves the active segment up to byte `end` for a write. On `false`, the segment must be closed.
    pub(super) async fn make_way(&self, end: u64) -> bool {
        let (is_free, is_news) = self.ahead.make_way(end).await;
        if is_news {
            self.news.notify_waiters();
        }
        is_free
    }

    /// The time until work is due, if there is any.
    fn due_in(&self, now: Instant) -> Option<Duration> {
        if self.len() > 0 {
            return Some(Duration::ZERO);
        }
        self.ahead.due_in(now)
    }

    /// Calls [`end`](Self::end) and waits for running work.
    pub(super) async fn end_and_settle(&self) {
        self.end();
        self.ahead.settle().await;
        let _ = self.turn.lock().await;
        let _ = self.manifest.lock().await;
    }

    /// Locks the manifest, waiting for running jobs.
    pub(super) async fn manifest(&self) -> MutexGuard<'_, Manifest> {
        self.manifest.lock().await
    }

    /// Runs queued jobs in order until one fails. The next call retries that job.
    /// Boxed, so that its callers share one copy of the code.
    pub(super) fn run<'a, F: FileSystem>(
        &'a self,
        fs: &'a Arc<F>,
    ) -> Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>> {
        Box::pin(self.run_queued(fs))
    }

    async fn run_queued<F: FileSystem>(&self, fs: &Arc<F>) -> Result<()> {
        let mut manifest = self.manifest.lock().await;
        loop {
            let Some(next) = self.next() else {
                return Ok(());
            };
            let count = next.len();
            let done = match next {
                Next::Lines { lines, outdated } => {
                    let recorded = record(fs, &mut manifest, &lines).await;
                    if recorded.is_ok() {
                        remove_all(&**fs, &outdated).await;
                    }
                    recorded
                }
                Next::MaintenanceJob(MaintenanceJob::Sweep(id, path)) => {
                    self.sweep(&**fs, id, &path).await
                }
                Next::MaintenanceJob(job) => job.run(&**fs).await,
            };
            self.settle(count, done)?;
        }
    }

    async fn sweep<F: FileSystem>(&self, fs: &F, id: u64, path: &Path) -> Result<()> {
        let turn = self.turn().await;
        let is_wanted = self.pending.lock().claimed_ids.contains(&id);
        if turn.is_none() || is_wanted {
            return Ok(());
        }
        let removed = remove_file_unthrottled(fs, path).await;
        removed.map_err(Error::io("remove", path))
    }

    /// The first job, or a batch of consecutive manifest jobs.
    fn next(&self) -> Option<Next> {
        let pending = self.pending.lock();
        let mut jobs = pending.tasks.iter().map(|task| &task.job);
        let lines: Vec<_> = jobs.clone().map_while(MaintenanceJob::line).collect();
        if !lines.is_empty() {
            let jobs = jobs.take(lines.len());
            let outdated = jobs.filter_map(MaintenanceJob::outdated_point).collect();
            return Some(Next::Lines { lines, outdated });
        }
        jobs.next().cloned().map(Next::MaintenanceJob)
    }

    /// Dequeues finished jobs, or counts a failure.
    fn settle(&self, count: usize, done: Result<()>) -> Result<()> {
        let mut pending = self.pending.lock();
        if let Err(error) = done {
            let Some(first) = pending.tasks.front_mut() else {
                return Err(error);
            };
            first.attempts += 1;
            let Task { job, attempts } = first;
            tracing::warn!(%error, attempts, "maintenance failed");
            if *attempts < MAX_ATTEMPTS || !job.is_tidying() {
                return Err(error);
            }
            let job = job.clone();
            if job.frees_room() && pending.postponed.len() < MAX_POSTPONED {
                pending.postponed.push(job);
            }
        }
        // Fewer are left if the backlog ended meanwhile.
        let count = count.min(pending.tasks.len());
        pending.tasks.drain(..count);
        Ok(())
    }
}

enum Next {
    Lines {
        lines: Vec<ManifestEntry>,
        /// Files to delete once the lines are written.
        outdated: Vec<PathBuf>,
    },
    MaintenanceJob(MaintenanceJob),
}

impl Next {
    /// The number of jobs it covers.
    fn len(&self) -> usize {
        match self {
            Self::Lines { lines, .. } => lines.len(),
            Self::MaintenanceJob(_) => 1,
        }
    }
}

/// Best effort: recovery removes leftovers.
async fn remove_all<F: FileSystem>(fs: &F, paths: &[PathBuf]) {
    for path in paths {
        let _ = fs.remove_file(path).await;
    }
}

async fn record<F: FileSystem>(
    fs: &Arc<F>,
    manifest: &mut Manifest,
    lines: &[ManifestEntry],
) -> Result<()> {
    let recorded = manifest.record(fs, lines).await;
    recorded.map_err(Error::io("write", manifest.dir().join(MANIFEST_NAME)))
}

/// A cloneable handle that runs a writer's background jobs. It does nothing once the writer is dropped.
///
/// Under [`MaintenanceMode::Handed`](super::MaintenanceMode::Handed), call [`run`](Self::run) whenever
/// [`wait`](Self::wait) returns or [`is_pending`](Self::is_pending) is true.
#[derive(Debug)]
pub struct Maintenance<F: FileSystem> {
    pub(crate) fs: Arc<F>,
    backlog: Arc<Backlog>,
    clock: Arc<dyn Clock>,
}

impl<F: FileSystem> Clone for Maintenance<F> {
    fn clone(&self) -> Self {
        Self {
            fs: Arc::clone(&self.fs),
            backlog: Arc::clone(&self.backlog),
            clock: Arc::clone(&self.clock),
        }
    }
}

impl<F: FileSystem> Maintenance<F> {
    pub(super) fn new(fs: Arc<F>, backlog: Arc<Backlog>, clock: Arc<dyn Clock>) -> Self {
        Self { fs, backlog, clock }
    }

    /// Whether any work is due now or later.
    pub fn is_pending(&self) -> bool {
        self.due_in().is_some()
    }

    /// The time until work is due, or `None` if there is none. Zero-filling is paced to favor appends.
    pub fn due_in(&self) -> Option<Duration> {
        self.backlog.due_in(self.clock.now())
    }

    /// Runs all due jobs. Concurrent calls are serialized, and cancelling is safe.
    ///
    /// # Errors
    /// The first job that failed. It and later jobs stay queued, so retry after a delay. Acknowledged
    /// records are not affected.
    pub async fn run(&self) -> Result<()> {
        let run = async {
            loop {
                let done = self.backlog.run(&self.fs).await;
                let ahead = &self.backlog.ahead;
                if !ahead.zero(&*self.fs, &*self.clock, false).await {
                    return done;
                }
            }
        };
        let run = IoClass::Files.scope(run);
        self.backlog.unless_abandoned(run).await.unwrap_or(Ok(()))
    }

    /// Runs the queued jobs, and makes the changes that the writer has staged durable. The writer must outlive it.
    pub(crate) async fn commit_manifest(&self) -> Result<()> {
        self.backlog.run(&self.fs).await?;
        let mut manifest = self.backlog.manifest().await;
        let committed = manifest.commit(&self.fs).await;
        committed.map_err(Error::io("write", manifest.dir().join(MANIFEST_NAME)))
    }

    /// Waits until work is due. Returns `false` once the writer is gone.
    pub async fn wait(&self) -> bool {
        loop {
            let news = self.backlog.news.notified();
            if self.backlog.pending.lock().has_ended {
                return false;
            }
            if self.backlog.len() > 0 {
                return true;
            }
            match self.backlog.ahead.wait_for(self.clock.now()) {
                Some(Duration::ZERO) => return true,
                None => news.await,
                Some(pause) => tokio::select! {
                    biased;
                    () = news => {}
                    () = self.clock.sleep(pause) => {}
                },
            }
        }
    }
}
