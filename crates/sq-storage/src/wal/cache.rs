//! Read caches: open files, indexes and recent appends.

mod lru;
mod readers;
pub(super) mod tail;
pub(super) mod write_buffer;

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use sq_sim::FileHandle;
use tokio::sync::OnceCell;

use self::lru::Lru;
use super::format::index::Index;

/// An LRU cache of open segment files and sealed segments' indexes. Clones share it.
#[derive(Clone)]
pub struct SegmentCache(Arc<Shared>);

// Its `parking_lot` locks lack these traits.
impl UnwindSafe for SegmentCache {}
impl RefUnwindSafe for SegmentCache {}

struct Shared {
    files: Mutex<Lru<Arc<OpenFile>>>,
    indexes: Mutex<Lru<IndexCell>>,
}

/// An index that is loaded once. Concurrent readers wait for the load.
pub(super) type IndexCell = Arc<OnceCell<Arc<SealedIndex>>>;

/// The index of a finished segment.
#[derive(Debug)]
pub(super) struct SealedIndex {
    pub(super) index: Index,
    /// Whether it is verified: built from the segment, or matching the manifest's checksum.
    pub(super) is_certain: bool,
}

/// A segment's file, opened for reading.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) file: Arc<dyn FileHandle>,
    /// The offsets and positions at which recent reads ended, so that sequential reads resume there.
    places: Mutex<Places>,
}

#[derive(Debug, Default)]
struct Places {
    known: [Option<(u64, u64)>; 8],
    next: usize,
}

impl OpenFile {
    /// The position of the frame that starts at `offset`, if a recent read ended there.
    pub(super) fn place(&self, offset: u64) -> Option<u64> {
        let places = self.places.lock();
        let mut known = places.known.iter().flatten();
        known.find(|(o, _)| *o == offset).map(|(_, p)| *p)
    }

    pub(super) fn ended_at(&self, offset: u64, position: u64) {
        let mut places = self.places.lock();
        let next = places.next;
        if let Some(slot) = places.known.get_mut(next) {
            *slot = Some((offset, position));
        }
        places.next = (next + 1) % places.known.len();
    }
}

impl SegmentCache {
    /// Creates a cache with these limits. Reads in progress may exceed them.
    pub fn new(max_open_files: usize, max_index_bytes: usize) -> Self {
        Self(Arc::new(Shared {
            files: Mutex::new(Lru::new(max_open_files)),
            indexes: Mutex::new(Lru::new(max_index_bytes)),
        }))
    }

    /// How many files it holds open.
    pub fn open_files(&self) -> usize {
        self.0.files.lock().weight()
    }

    /// The bytes of indexes that it holds.
    pub fn index_bytes(&self) -> usize {
        self.0.indexes.lock().weight()
    }

    pub(super) fn file(&self, slot: &Slot) -> Option<Arc<OpenFile>> {
        self.0.files.lock().get(slot.key)
    }

    pub(super) fn keep_file(&self, slot: &Slot, file: Arc<dyn FileHandle>) -> Arc<OpenFile> {
        slot.use_cache(self);
        let places = Mutex::default();
        let file = Arc::new(OpenFile { file, places });
        let gone = self.0.files.lock().put(slot.key, Arc::clone(&file), 1);
        drop(gone);
        file
    }

    /// The cell for a segment's index; empty if it is not loaded.
    pub(super) fn index(&self, slot: &Slot) -> IndexCell {
        slot.use_cache(self);
        let mut indexes = self.0.indexes.lock();
        if let Some(cell) = indexes.get(slot.key) {
            return cell;
        }
        let cell = IndexCell::default();
        // An empty cell has no weight, so it evicts nothing.
        let gone = indexes.put(slot.key, Arc::clone(&cell), 0);
        drop(indexes);
        drop(gone);
        cell
    }

    /// Caches an index, weighted by its size.
    pub(super) fn keep_index(&self, slot: &Slot, index: Arc<SealedIndex>) {
        let weight = index.index.memory_bytes();
        let cell = Arc::new(OnceCell::new_with(Some(index)));
        let gone = self.0.indexes.lock().put(slot.key, cell, weight);
        drop(gone);
    }

    pub(super) fn forget_index(&self, slot: &Slot) {
        let gone = self.0.indexes.lock().remove(slot.key);
        drop(gone);
    }
}

impl Default for SegmentCache {
    /// 512 files, and 16 MiB of indexes.
    fn default() -> Self {
        Self::new(512, 16 << 20)
    }
}

impl fmt::Debug for SegmentCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentCache")
            .field("open_files", &self.open_files())
            .field("index_bytes", &self.index_bytes())
            .finish_non_exhaustive()
    }
}

/// A segment's cache key. Dropping it evicts the entries, since a deleted file takes up space while it is open.
#[derive(Debug)]
pub(super) struct Slot {
    key: u64,
    cache: OnceLock<SegmentCache>,
}

impl Default for Slot {
    fn default() -> Self {
        static NEXT_KEY: AtomicU64 = AtomicU64::new(0);
        Self {
            key: NEXT_KEY.fetch_add(1, Ordering::Relaxed),
            cache: OnceLock::new(),
        }
    }
}

impl Slot {
    fn use_cache(&self, cache: &SegmentCache) {
        self.cache.get_or_init(|| cache.clone());
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(SegmentCache(shared)) = self.cache.get() {
            let file = shared.files.lock().remove(self.key);
            let index = shared.indexes.lock().remove(self.key);
            drop((file, index));
        }
    }
}
