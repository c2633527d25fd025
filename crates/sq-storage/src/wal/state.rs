//! State shared between a partition's writer and readers.

pub(super) mod recovery_points;
pub(super) mod reuse;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use sq_sim::{FileHandle, FileSystem, Instant};
use tokio::sync::watch;

use self::recovery_points::RecoveryPoints;
use self::reuse::ReuseFlag;
use super::cache::tail::{Tail, TailCache};
use super::cache::{SealedIndex, SegmentCache, Slot};
use super::format::index::{Index, Subject};
use super::manifest::{ManifestEntry, Seal, SegmentTimes};
use super::segment::{Extent, SegmentName};
use crate::frame::FrameHeader;

/// One segment as readers see it.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(super) id: u64,
    pub(super) ordinal: u32,
    pub(super) name: SegmentName,
    /// The file's final path.
    pub(super) path: PathBuf,
    /// The file's path until it is renamed.
    prepared: Mutex<Option<PathBuf>>,
    extent: Mutex<Extent>,
    /// The time of the last append, if this process made it.
    appended_at: Mutex<Option<Instant>>,
    /// Set once retention has logged an implausible timestamp.
    pub(super) timestamp_warning: OnceLock<()>,
    /// The timestamps of a finished segment.
    times: OnceLock<SegmentTimes>,
    /// The in-memory index, kept until the index file is written.
    live_index: Mutex<Option<Index>>,
    /// The index file's checksum, or 0 if unknown.
    index_checksum: AtomicU32,
    /// The recovery point state while the segment is active.
    pub(super) points: RecoveryPoints,
    /// The segment's slot in the readers' cache.
    pub(super) slot: Slot,
    /// Whether the file is safe to recycle.
    pub(super) reuse: Arc<ReuseFlag>,
    /// For a recycled file, the bytes that earlier segments wrote.
    pub(super) recycled: Option<u64>,
}

impl Segment {
    pub(super) fn new(
        id: u64,
        ordinal: u32,
        name: SegmentName,
        path: PathBuf,
        extent: Extent,
    ) -> Self {
        Self {
            id,
            ordinal,
            name,
            path,
            prepared: Mutex::new(None),
            extent: Mutex::new(extent),
            appended_at: Mutex::new(None),
            timestamp_warning: OnceLock::new(),
            times: OnceLock::new(),
            live_index: Mutex::default(),
            index_checksum: AtomicU32::new(0),
            points: RecoveryPoints::default(),
            slot: Slot::default(),
            reuse: Arc::default(),
            recycled: None,
        }
    }

    /// Marks the file as recycled, with `written` bytes of stale data.
    pub(super) fn recycled(self, written: Option<u64>) -> Self {
        Self {
            recycled: written,
            ..self
        }
    }

    /// Sets the file's path until it is renamed.
    pub(super) fn prepared_at(self, path: Option<PathBuf>) -> Self {
        Self {
            prepared: Mutex::new(path),
            ..self
        }
    }

    /// The file's path, if it is not renamed yet.
    pub(super) fn prepared(&self) -> Option<PathBuf> {
        self.prepared.lock().clone()
    }

    /// Records that the file was renamed.
    pub(super) fn named(&self) {
        *self.prepared.lock() = None;
    }

    /// Opens the file for reading, under its prepared or final name.
    pub(super) async fn open_read_only<F: FileSystem>(
        &self,
        fs: &F,
    ) -> io::Result<Box<dyn FileHandle>> {
        match fs.open_read_only(&self.current_path()).await {
            // It may have been renamed concurrently.
            Err(e) if e.kind() == io::ErrorKind::NotFound => fs.open_read_only(&self.path).await,
            opened => opened,
        }
    }

    /// Opens the file for writing, under its prepared or final name.
    pub(super) async fn open<F: FileSystem>(&self, fs: &F) -> io::Result<Box<dyn FileHandle>> {
        match fs.open(&self.current_path()).await {
            Err(e) if e.kind() == io::ErrorKind::NotFound => fs.open(&self.path).await,
            opened => opened,
        }
    }

    /// The file's path. It may be stale during a rename.
    pub(super) fn current_path(&self) -> PathBuf {
        self.prepared().unwrap_or_else(|| self.path.clone())
    }

    pub(super) fn with_index(self, index: Index) -> Self {
        Self {
            live_index: Mutex::new(Some(index)),
            ..self
        }
    }

    /// Sets the recovery point state that recovery found.
    pub(super) fn with_points(self, points: RecoveryPoints) -> Self {
        Self { points, ..self }
    }

    /// The segment's timestamps, from its seal or else its in-memory index.
    pub(super) fn times(&self) -> Option<SegmentTimes> {
        let sealed = self.times.get().copied();
        sealed.or_else(|| self.in_live_index(Index::times).flatten())
    }

    /// Calls `look` on the in-memory index, if there is one.
    pub(super) fn in_live_index<T>(&self, look: impl FnOnce(&Index) -> T) -> Option<T> {
        self.live_index.lock().as_ref().map(look)
    }

    /// Indexes appended frames, given as position and header.
    pub(super) fn note(&self, frames: &[(u64, FrameHeader)]) {
        if let Some(index) = &mut *self.live_index.lock() {
            for (position, header) in frames {
                index.note(*position, header, false);
            }
        }
    }

    /// Replaces the index entries before `position` with rebuilt ones.
    pub(super) fn mend_index(&self, position: u64, front: Index) {
        if let Some(index) = &mut *self.live_index.lock() {
            index.mend(position, front);
            self.points.confirmed();
        }
    }

    /// Drops the data after `extent`, which may not be durable and is rewritten to another segment.
    pub(super) fn cut_back(&self, extent: Extent) {
        self.extend(extent);
        // The index includes timestamps of the dropped frames. It is rebuilt on demand.
        *self.live_index.lock() = None;
    }

    /// Moves a finished segment's index to the readers' cache.
    pub(super) fn move_index_to_cache(&self, cache: &SegmentCache) {
        self.set_times(self.times());
        if let Some(index) = self.live_index.lock().take() {
            let is_certain = self.points.unverified_below() == 0;
            cache.keep_index(&self.slot, Arc::new(SealedIndex { index, is_certain }));
        }
    }

    /// The segment and extent that its index covers.
    pub(super) fn subject(&self) -> Subject {
        Subject {
            id: self.id,
            base_offset: self.name.base_offset,
            extent: self.extent(),
        }
    }

    /// The index file's checksum, or 0 if unknown.
    pub(super) fn index_checksum(&self) -> u32 {
        self.index_checksum.load(Ordering::Acquire)
    }

    pub(super) fn set_index_checksum(&self, checksum: u32) {
        self.index_checksum.store(checksum, Ordering::Release);
    }

    /// Sets the timestamps of a finished segment.
    pub(super) fn set_times(&self, times: Option<SegmentTimes>) {
        if let Some(times) = times {
            // A segment is sealed once, so the first value wins.
            let _ = self.times.set(times);
        }
    }

    /// The manifest's seal for a finished segment.
    pub(super) fn seal(&self) -> Seal {
        self.set_times(self.times());
        Seal {
            times: self.times(),
            index_checksum: self.index_checksum(),
            ..Seal::from(self.extent())
        }
    }

    /// Its line in the manifest.
    pub(super) fn entry(&self, seal: Option<Seal>) -> ManifestEntry {
        ManifestEntry {
            id: self.id,
            ordinal: self.ordinal,
            name: self.name,
            seal,
            closed_at: None,
        }
    }

    /// The active segment's manifest line at a clean close. All its records must be durable.
    pub(super) fn closed_entry(&self) -> ManifestEntry {
        let end = self.extent().end_offset;
        ManifestEntry {
            closed_at: Some(end).filter(|end| *end > self.name.base_offset),
            ..self.entry(None)
        }
    }

    /// A copy of the segment, truncated to `extent`.
    pub(super) fn cut(&self, extent: Extent) -> Self {
        let (name, path) = (self.name, self.path.clone());
        let cut = Self::new(self.id, self.ordinal, name, path, extent);
        // The truncated frames stay in the file.
        cut.reuse.taint();
        // The remaining records may be older than these times, which only delays retention.
        cut.set_times(self.times());
        *cut.appended_at.lock() = self.appended_at();
        cut
    }

    pub(super) fn extent(&self) -> Extent {
        *self.extent.lock()
    }

    /// The time of the last append, if this process made it.
    pub(super) fn appended_at(&self) -> Option<Instant> {
        *self.appended_at.lock()
    }

    /// Records an append.
    pub(super) fn append(&self, extent: Extent, at: Instant) {
        *self.appended_at.lock() = Some(at);
        self.extend(extent);
    }

    pub(super) fn extend(&self, extent: Extent) {
        *self.extent.lock() = extent;
    }
}

/// The state of a partition's log that its writer publishes.
#[derive(Debug)]
pub(super) struct LogState {
    segments: RwLock<Arc<Vec<Arc<Segment>>>>,
    /// The ids of `segments`, collected on demand. Locked first when those change.
    ids: Mutex<Option<BTreeSet<u64>>>,
    start: AtomicU64,
    tail: Arc<Tail>,
    segment_cache: SegmentCache,
    end: watch::Sender<u64>,
    /// The highest end offset ever published. It changes under the lock of `end`.
    greatest_end: AtomicU64,
    /// Incremented before and after each truncation.
    cuts: AtomicU64,
    /// The writer is gone, so this state no longer follows the log.
    is_left: AtomicBool,
    /// The writer acknowledges appends from the page cache.
    pub(super) is_caching: AtomicBool,
}

impl LogState {
    pub(super) fn new(
        segments: Vec<Arc<Segment>>,
        start: u64,
        end: u64,
        tail_cache: TailCache,
        segment_cache: SegmentCache,
    ) -> Self {
        Self {
            is_caching: AtomicBool::new(false),
            tail: Tail::new(tail_cache),
            segment_cache,
            segments: RwLock::new(Arc::new(segments)),
            ids: Mutex::default(),
            start: AtomicU64::new(start),
            end: watch::Sender::new(end),
            greatest_end: AtomicU64::new(end),
            cuts: AtomicU64::new(0),
            is_left: AtomicBool::new(false),
        }
    }

    /// Applies a purge or truncation that leaves these segments and offsets.
    pub(super) fn remove(&self, segments: Vec<Arc<Segment>>, offsets: Range<u64>) {
        if offsets.end == self.end() {
            self.keep(segments, offsets);
        } else {
            self.disturb(|| self.keep(segments, offsets));
        }
    }

    fn keep(&self, segments: Vec<Arc<Segment>>, offsets: Range<u64>) {
        // Store the start first, so that a reader that misses a segment can tell that it was purged.
        self.start.store(offsets.start, Ordering::Release);
        self.change_segments(|all| *all = Arc::new(segments));
        self.tail.forget_before(offsets.start);
        self.tail.forget_from(offsets.end);
        self.end.send_if_modified(|end| {
            let moved = *end != offsets.end;
            *end = offsets.end;
            moved
        });
    }

    /// Changes a segment's content or the log end. Reads that overlap the change are retried.
    pub(super) fn disturb(&self, change: impl FnOnce()) {
        self.cuts.fetch_add(1, Ordering::AcqRel);
        change();
        self.cuts.fetch_add(1, Ordering::AcqRel);
    }

    /// Hides everything after `extent` of `segment` from file reads. The end offset stays.
    pub(super) fn end_with(&self, segment: &Segment, extent: Extent) {
        self.disturb(|| {
            let base = segment.name.base_offset;
            self.change_segments(|all| Arc::make_mut(all).retain(|s| s.name.base_offset <= base));
            segment.cut_back(extent);
        });
    }

    /// Changes on every truncation. A read that overlaps a change may mix old and new records.
    pub(super) fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::Acquire)
    }

    /// Records that the writer is gone.
    pub(super) fn leave(&self) {
        self.is_left.store(true, Ordering::Release);
    }

    pub(super) fn is_left(&self) -> bool {
        self.is_left.load(Ordering::Acquire)
    }

    /// The segments, oldest first.
    pub(super) fn segments(&self) -> Arc<Vec<Arc<Segment>>> {
        Arc::clone(&self.segments.read())
    }

    /// Whether the segment is still in the log.
    pub(super) fn holds(&self, id: u64) -> bool {
        let collect = || self.segments().iter().map(|s| s.id).collect();
        self.ids.lock().get_or_insert_with(collect).contains(&id)
    }

    fn change_segments(&self, change: impl FnOnce(&mut Arc<Vec<Arc<Segment>>>)) {
        let mut ids = self.ids.lock();
        *ids = None;
        change(&mut self.segments.write());
    }

    pub(super) fn push(&self, segment: Arc<Segment>) {
        let mut ids = self.ids.lock();
        if let Some(ids) = &mut *ids {
            ids.insert(segment.id);
        }
        let mut slot = self.segments.write();
        Arc::make_mut(&mut slot).push(segment);
    }

    pub(super) fn start(&self) -> u64 {
        self.start.load(Ordering::Acquire)
    }

    pub(super) fn end(&self) -> u64 {
        *self.end.borrow()
    }

    pub(super) fn greatest_end(&self) -> u64 {
        self.greatest_end.load(Ordering::Acquire)
    }

    /// The log's cached tail.
    pub(super) fn tail(&self) -> &Arc<Tail> {
        &self.tail
    }

    pub(super) fn segment_cache(&self) -> &SegmentCache {
        &self.segment_cache
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<u64> {
        self.end.subscribe()
    }

    /// Makes everything below `end` readable. It never moves the end backwards: only
    /// [`remove`](Self::remove) does.
    pub(super) fn publish(&self, end: u64) {
        self.end.send_if_modified(|current| {
            self.greatest_end.fetch_max(end, Ordering::AcqRel);
            let forward = end > *current;
            *current = end.max(*current);
            // Notifying costs even if nobody listens. A later receiver reads the new value under this lock.
            forward && self.end.receiver_count() > 0
        });
    }
}

/// The directory of a segment's files.
pub(crate) fn dir(segment: &Segment) -> &Path {
    segment.path.parent().unwrap_or(Path::new(""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_known_ids_follow_rolls_purges_and_truncations() {
        let segment = |id| {
            let name = SegmentName {
                base_offset: id,
                id: None,
            };
            let extent = Extent {
                end_offset: id + 1,
                bytes: 0,
            };
            Arc::new(Segment::new(id, 0, name, PathBuf::new(), extent))
        };
        let (tail, cache) = (TailCache::off(), SegmentCache::default());
        let state = LogState::new(vec![segment(0), segment(1)], 0, 2, tail, cache);
        let held = || [0, 1, 2].map(|id| state.holds(id));
        assert_eq!(held(), [true, true, false]);
        state.push(segment(2));
        assert_eq!(held(), [true, true, true]);
        state.remove(vec![segment(1), segment(2)], 1..3);
        assert_eq!(held(), [false, true, true]);
        state.end_with(&segment(1), segment(1).extent());
        assert_eq!(held(), [false, true, false]);
    }

    #[test]
    fn the_committed_end_never_moves_backwards() {
        // Flushes may finish out of order. If the end moved back, a task waiting for the later one would hang.
        let (tail, cache) = (TailCache::off(), SegmentCache::default());
        let state = LogState::new(Vec::new(), 0, 10, tail, cache);
        let mut waiting = state.subscribe();
        for (flushed, end) in [(12, 12), (10, 12), (12, 12), (13, 13)] {
            state.publish(flushed);
            assert_eq!(state.end(), end);
        }
        assert!(waiting.has_changed().unwrap());
        assert_eq!(*waiting.borrow_and_update(), 13);
    }

    #[test]
    fn a_late_receiver_sees_the_end_and_its_next_change() {
        let (tail, cache) = (TailCache::off(), SegmentCache::default());
        let state = LogState::new(Vec::new(), 0, 10, tail, cache);
        state.publish(11);
        let waiting = state.subscribe();
        assert_eq!(*waiting.borrow(), 11);
        assert!(!waiting.has_changed().unwrap());
        state.publish(12);
        assert!(waiting.has_changed().unwrap());
    }
}
