//! The state that all handles of a segment file share, and the table that finds it by path.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sq_sim::FileHandle;
use tokio::sync::OwnedMutexGuard;

use super::adopted::Cached;
use super::linger::History;
use super::pending::Pending;

#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) id: u64,
    /// Orders changes. A journal entry holds it until its commit, even if its caller is cancelled.
    pub(super) gate: Arc<tokio::sync::Mutex<()>>,
    /// Held while pending bytes are written or synced. It has the end of a write that no sync has followed yet.
    pub(super) flushing: tokio::sync::Mutex<Option<u64>>,
    pub(super) state: Mutex<FileState>,
}

pub(super) type Gate = OwnedMutexGuard<()>;

#[derive(Debug, Default)]
pub(super) struct FileState {
    pub(super) name: Name,
    pub(super) lease: Option<Lease>,
    /// The end of the last append, without its padding.
    pub(super) end: Option<u64>,
    /// Disk space is reserved up to here.
    pub(super) allocated: u64,
    /// Counts the starts and ends of direct changes.
    pub(super) changes: u64,
    /// The value of `changes` that the last sync covered.
    pub(super) synced: u64,
    /// Set while its log caches writes. They must not wait for a commit.
    pub(super) cached: Option<Box<Cached>>,
    pub(super) history: History,
}

/// Whether replay would find a file by its name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Name {
    Durable(Arc<str>),
    /// Waits for a directory sync. The number tells successive names apart.
    Unsynced(u64),
    /// The file is excluded, or a rename or unlink may have taken effect.
    #[default]
    Unusable,
}

/// Exists while the journal's replay might write to the file, or the file may lack cached writes.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) name: Arc<str>,
    /// The appender's own handle, which may cache the last page. `None` in a read-only view.
    pub(super) handle: Option<Arc<dyn FileHandle>>,
    pub(super) pending: Pending,
    /// The journal offset of the last entry, including a failed one.
    pub(super) last_entry: u64,
    /// Consecutive appends that would be better written directly.
    pub(super) direct_votes: u32,
    /// A flush ahead of the checkpoint is queued or running.
    pub(super) has_early_flush: bool,
    /// Its entries are in the [cache](super::cache) instead of the journal's log.
    pub(super) is_cached: bool,
}

impl Lease {
    pub(super) fn new(
        name: Arc<str>,
        handle: Option<Arc<dyn FileHandle>>,
        pending: Pending,
    ) -> Self {
        Self {
            name,
            handle,
            pending,
            last_entry: 0,
            direct_votes: 0,
            has_early_flush: false,
            is_cached: false,
        }
    }
}

impl File {
    pub(super) async fn enter(&self) -> Gate {
        // Trying first avoids tokio's cooperative yield.
        match Arc::clone(&self.gate).try_lock_owned() {
            Ok(gate) => gate,
            Err(_) => Arc::clone(&self.gate).lock_owned().await,
        }
    }

    pub(super) fn with_lease<T>(&self, read: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        self.state.lock().lease.as_mut().map(read)
    }

    pub(super) fn is_leased(&self) -> bool {
        self.state.lock().lease.is_some()
    }

    /// The handle and the end of the write that makes the bytes before `end` durable. `None` if they are.
    fn unsynced(&self, end: u64) -> Option<(Arc<dyn FileHandle>, u64)> {
        self.with_lease(|lease| {
            let end = lease.pending.boundary(end);
            let is_needed = lease.pending.unsynced().start < end;
            Some((lease.handle.clone().filter(|_| is_needed)?, end))
        })?
    }

    async fn write(
        &self,
        handle: &dyn FileHandle,
        range: Range<u64>,
        mut report: impl FnMut(u64),
    ) -> io::Result<()> {
        let writes = self.with_lease(|lease| lease.pending.writes(range));
        for (range, data) in writes.unwrap_or_default() {
            handle.write_direct_at(range.start, &data).await?;
            report(range.end - range.start);
        }
        Ok(())
    }

    /// Does the writes of [`flush_until`](Self::flush_until) in advance, and reports their lengths.
    pub(super) async fn write_until(&self, end: u64, report: impl FnMut(u64)) -> io::Result<()> {
        let mut written = self.flushing.lock().await;
        *written = None;
        if let Some((handle, end)) = self.unsynced(end) {
            self.write(&*handle, 0..end, report).await?;
            *written = Some(end);
        }
        Ok(())
    }

    /// Makes the journaled bytes before `end` durable in the file. Appends continue meanwhile.
    pub(super) async fn flush_until(&self, end: u64) -> io::Result<()> {
        self.flush_or_else(end, |_| {}).await
    }

    /// Like [`flush_until`](Self::flush_until). After a failure, it runs `on_failure` before any other attempt.
    pub(super) async fn flush_or_else(
        &self,
        end: u64,
        on_failure: fn(&mut FileState),
    ) -> io::Result<()> {
        let mut flushing = self.flushing.lock().await;
        // Only the first sync after a write reports its failure, so any later attempt writes again.
        let written = flushing.take().unwrap_or(0);
        let Some((handle, end)) = self.unsynced(end.max(written)) else {
            return Ok(());
        };
        let flushed = async {
            self.wait_for_predecessor().await?;
            if written < end {
                self.write(&*handle, written..end, drop).await?;
            }
            handle.sync_data().await
        };
        let flushed = flushed.await;
        let state = &mut *self.state.lock();
        if let Some(cached) = &mut state.cached {
            cached.has_failed = flushed.is_err();
        }
        match (&flushed, &mut state.lease) {
            (Ok(()), Some(lease)) => lease.pending.mark_synced(end),
            (Ok(()), None) => {}
            (Err(_), _) => on_failure(state),
        }
        flushed
    }
}

/// A name that becomes durable with the next sync of its directory.
#[derive(Debug)]
pub(super) struct NewName {
    file: Weak<File>,
    number: u64,
    name: Arc<str>,
}

impl NewName {
    pub(super) fn mark_durable(self) {
        if let Some(file) = self.file.upgrade() {
            let name = &mut file.state.lock().name;
            if *name == Name::Unsynced(self.number) {
                *name = Name::Durable(self.name);
            }
        }
    }
}

/// The segment files that are open or leased.
#[derive(Debug, Default)]
pub(super) struct FileTable {
    by_path: BTreeMap<PathBuf, Weak<File>>,
    /// By directory.
    new_names: BTreeMap<PathBuf, Vec<NewName>>,
    last_id: u64,
    prune_at: usize,
}

impl FileTable {
    pub(super) fn get(&self, path: &Path) -> Option<Arc<File>> {
        self.by_path.get(path)?.upgrade()
    }

    /// An existing name counts as durable: a log's recovery syncs its directory before any append.
    pub(super) fn get_or_add(&mut self, path: &Path, name: Option<Arc<str>>) -> Arc<File> {
        self.get(path).unwrap_or_else(|| {
            self.last_id += 1;
            let file = Arc::new(File {
                id: self.last_id,
                ..File::default()
            });
            file.state.lock().name = name.map_or(Name::Unusable, Name::Durable);
            self.insert(path, &file);
            file
        })
    }

    pub(super) fn insert(&mut self, path: &Path, file: &Arc<File>) {
        if self.by_path.len() >= self.prune_at {
            self.by_path.retain(|_, file| file.strong_count() > 0);
            self.prune_at = 2 * self.by_path.len() + 64;
        }
        self.by_path.insert(path.to_owned(), Arc::downgrade(file));
    }

    /// The file at `path`, or the files in the tree under it.
    pub(super) fn under(&self, path: &Path) -> Vec<(PathBuf, Arc<File>)> {
        self.by_path
            .range(path.to_owned()..)
            .take_while(|(known, _)| known.starts_with(path))
            .filter_map(|(known, file)| Some((known.clone(), file.upgrade()?)))
            .collect()
    }

    /// Forgets that `file` is at `path`, unless another has taken its place.
    pub(super) fn remove(&mut self, path: &Path, file: &File) {
        if self.get(path).is_some_and(|known| known.id == file.id) {
            self.by_path.remove(path);
        }
    }

    /// Records that `file` was created at, or renamed to, `path`.
    pub(super) fn add_name(&mut self, path: &Path, file: &Arc<File>, name: Option<Arc<str>>) {
        if let (Some(dir), Some(name)) = (path.parent(), name) {
            self.last_id += 1;
            file.state.lock().name = Name::Unsynced(self.last_id);
            let new = NewName {
                file: Arc::downgrade(file),
                number: self.last_id,
                name,
            };
            self.new_names.entry(dir.to_owned()).or_default().push(new);
        }
    }

    pub(super) fn take_new_names(&mut self, dir: &Path) -> Vec<NewName> {
        self.new_names.remove(dir).unwrap_or_default()
    }
}
