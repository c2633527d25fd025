//! A cache that lets any number of file handles share a bounded number of descriptors.
//!
//! Lock order: a file's `state`, then `renames`, then `files`, then a file's `path`.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::{fmt, io};

use lru::LruCache;
use parking_lot::{Mutex, RwLock};
use rustix::fs::{Dev, OFlags, Stat, fstat, stat};
use rustix::io::Errno;

use super::calls;
use super::direct::{MAX_OPEN, Ring};

/// Bounds the descriptors held by the handles of one or more [`OsFileSystem`](super::OsFileSystem)s.
///
/// Above the bound, the least recently used file is synced and closed, and its next operation
/// reopens it. Handles survive renames and unlinks made through any file system that shares the cache.
/// Files in use and unlinked files stay open, so they can exceed the bound.
pub struct DescriptorCache {
    /// The bound on buffered descriptors. Files are not tracked without one.
    limit: Option<AtomicUsize>,
    direct_limit: usize,
    files: Mutex<Files>,
    /// Held shared from a rename until the tracked paths are updated.
    renames: RwLock<()>,
    pub(super) direct: Mutex<Ring>,
}

struct Files {
    next_id: u64,
    by_path: BTreeMap<(PathBuf, u64), Weak<CachedFile>>,
    open: LruCache<u64, Weak<CachedFile>>,
}

/// A file whose descriptor the cache may close between operations.
#[derive(Debug)]
pub(super) struct CachedFile {
    cache: &'static DescriptorCache,
    id: u64,
    mode: OFlags,
    inode: (Dev, u64),
    path: Mutex<PathBuf>,
    state: Mutex<FileState>,
}

#[derive(Debug, Default)]
struct FileState {
    fd: Option<Arc<OwnedFd>>,
    is_dirty: bool,
    /// A sync that failed during eviction. The owner's next sync reports it.
    sync_error: Option<io::Error>,
}

impl DescriptorCache {
    /// Creates a cache of at most `max_open` descriptors, including those for direct I/O.
    pub fn new(max_open: usize) -> Self {
        let direct = (max_open / 3).clamp(1, MAX_OPEN);
        Self::with_limits(Some(max_open.saturating_sub(direct).max(1)), direct)
    }

    /// Changes the bound. Surplus descriptors are closed when the next one is opened.
    #[doc(hidden)]
    pub fn set_max_open(&self, max_open: usize) {
        if let Some(limit) = &self.limit {
            limit.store(max_open.saturating_sub(self.direct_limit).max(1), Relaxed);
        }
    }

    pub(super) fn with_limits(limit: Option<usize>, direct: usize) -> Self {
        Self {
            limit: limit.map(AtomicUsize::new),
            direct_limit: direct,
            files: Mutex::new(Files {
                next_id: 0,
                by_path: BTreeMap::new(),
                open: LruCache::unbounded(),
            }),
            renames: RwLock::new(()),
            direct: Mutex::new(Ring::new(direct)),
        }
    }

    pub(super) fn open(&'static self, path: &Path, flags: OFlags) -> io::Result<Arc<CachedFile>> {
        self.make_room();
        let fd = calls::open(path, flags)?;
        let inode = inode(&fstat(&fd)?);
        let mut files = self.files.lock();
        files.next_id += 1;
        let file = Arc::new(CachedFile {
            cache: self,
            id: files.next_id,
            mode: flags & OFlags::RWMODE,
            inode,
            path: Mutex::new(path.to_owned()),
            state: Mutex::new(FileState {
                fd: Some(Arc::new(fd)),
                ..FileState::default()
            }),
        });
        if self.limit.is_some() {
            files
                .by_path
                .insert((path.to_owned(), file.id), Arc::downgrade(&file));
            files.open.put(file.id, Arc::downgrade(&file));
        }
        Ok(file)
    }

    pub(super) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let _replaced = self.hold_open(to);
        let _renaming = self.renames.read();
        calls::rename(from, to)?;
        for file in self.files_under(from) {
            let (mut files, mut path) = (self.files.lock(), file.path.lock());
            if let Ok(rest) = path.strip_prefix(from) {
                let new: PathBuf = to.iter().chain(rest).collect();
                files.by_path.remove(&(path.clone(), file.id));
                files
                    .by_path
                    .insert((new.clone(), file.id), Arc::downgrade(&file));
                *path = new;
            }
        }
        Ok(())
    }

    pub(super) fn unlink(&self, path: &Path) -> io::Result<()> {
        let _unlinked = self.hold_open(path);
        calls::unlink(path)
    }

    /// Opens the handles of a path that is about to be removed, since they cannot be reopened afterwards.
    fn hold_open(&self, path: &Path) -> Vec<Arc<OwnedFd>> {
        self.files_under(path)
            .iter()
            .filter_map(|file| file.fd().ok())
            .collect()
    }

    fn files_under(&self, path: &Path) -> Vec<Arc<CachedFile>> {
        self.files
            .lock()
            .by_path
            .range((path.to_owned(), 0)..)
            .take_while(|((known, _), _)| known.starts_with(path))
            .filter_map(|(_, file)| file.upgrade())
            .collect()
    }

    /// Evicts files until one more fits, trying each at most once.
    fn make_room(&self) {
        let Some(limit) = &self.limit else { return };
        let limit = limit.load(Relaxed);
        let candidates = self.files.lock().open.len();
        for _ in 0..candidates {
            let mut files = self.files.lock();
            let oldest = files.open.peek_lru().filter(|_| files.open.len() >= limit);
            let Some((id, file)) = oldest.map(|(id, file)| (*id, file.upgrade())) else {
                return;
            };
            files.open.promote(&id);
            drop(files);
            if let Some(file) = file {
                file.evict();
            }
        }
    }
}

impl fmt::Debug for DescriptorCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DescriptorCache")
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}

// No caller's code runs under the locks, so a panic cannot leave the cache inconsistent.
impl RefUnwindSafe for DescriptorCache {}

impl CachedFile {
    /// Returns the descriptor for reading. The file is not evicted while it is held.
    pub(super) fn fd(self: &Arc<Self>) -> io::Result<Arc<OwnedFd>> {
        self.acquire(&mut self.state.lock())
    }

    /// Returns the descriptor only if that cannot block.
    pub(super) fn fd_if_open(&self) -> Option<Arc<OwnedFd>> {
        self.state.try_lock()?.fd.clone()
    }

    pub(super) fn fd_for_write(self: &Arc<Self>) -> io::Result<Arc<OwnedFd>> {
        let mut state = self.state.lock();
        state.is_dirty = true;
        self.acquire(&mut state)
    }

    pub(super) fn fd_for_sync(self: &Arc<Self>) -> io::Result<Arc<OwnedFd>> {
        let mut state = self.state.lock();
        if let Some(error) = state.sync_error.take() {
            return Err(error);
        }
        // A concurrent write may land after this sync.
        state.is_dirty &= state.is_in_use();
        self.acquire(&mut state)
    }

    fn acquire(self: &Arc<Self>, state: &mut FileState) -> io::Result<Arc<OwnedFd>> {
        let fd = if let Some(fd) = &state.fd {
            fd
        } else {
            self.cache.make_room();
            let fd = self.reopen().or_else(|_| {
                let _renames_done = self.cache.renames.write();
                self.reopen()
            })?;
            &*state.fd.insert(Arc::new(fd))
        };
        if self.cache.limit.is_some() {
            self.cache
                .files
                .lock()
                .open
                .put(self.id, Arc::downgrade(self));
        }
        Ok(Arc::clone(fd))
    }

    fn reopen(&self) -> io::Result<OwnedFd> {
        let path = self.path.lock().clone();
        let fd = calls::open(&path, self.mode)?;
        if inode(&fstat(&fd)?) != self.inode {
            return Err(Errno::STALE.into());
        }
        Ok(fd)
    }

    /// Closes the descriptor, unless it is in use or the file could not be reopened.
    fn evict(&self) {
        let Some(mut state) = self.state.try_lock() else {
            return;
        };
        let path = self.path.lock().clone();
        if state.is_in_use() || !stat(&path).is_ok_and(|found| inode(&found) == self.inode) {
            return;
        }
        // The kernel may forget a write-back error once the file is closed.
        if let Some(fd) = state.fd.take()
            && std::mem::take(&mut state.is_dirty)
            && let Err(error) = calls::fdatasync(fd)
        {
            state.sync_error = Some(error);
        }
        self.cache.files.lock().open.pop(&self.id);
    }
}

impl FileState {
    fn is_in_use(&self) -> bool {
        self.fd.as_ref().is_some_and(|fd| Arc::strong_count(fd) > 1)
    }
}

impl Drop for CachedFile {
    fn drop(&mut self) {
        let mut files = self.cache.files.lock();
        files.open.pop(&self.id);
        files
            .by_path
            .remove(&(std::mem::take(self.path.get_mut()), self.id));
    }
}

fn inode(stat: &Stat) -> (Dev, u64) {
    (stat.st_dev, stat.st_ino)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache() -> &'static DescriptorCache {
        Box::leak(Box::new(DescriptorCache::with_limits(Some(2), 1)))
    }

    /// Creates files named `0` to `9`, each holding its name.
    fn create(cache: &'static DescriptorCache, dir: &Path) -> Vec<Arc<CachedFile>> {
        calls::create_dir_all(dir).unwrap();
        (0..10)
            .map(|n| {
                let file = cache
                    .open(
                        &dir.join(n.to_string()),
                        OFlags::RDWR | OFlags::CREATE | OFlags::EXCL,
                    )
                    .unwrap();
                calls::write(file.fd_for_write().unwrap(), 0, &[n.to_string().into()]).unwrap();
                file
            })
            .collect()
    }

    #[test]
    fn evicted_handles_survive_renames_and_unlinks() {
        let (cache, dir) = (cache(), tempfile::tempdir().unwrap());
        let path = |name| dir.path().join(name);
        let files = create(cache, &path("a"));
        assert_eq!(files.iter().filter_map(|f| f.fd_if_open()).count(), 2);
        cache.rename(&path("a"), &path("b")).unwrap();
        cache.rename(&path("b/0"), &path("b/1")).unwrap();
        cache.unlink(&path("b/2")).unwrap();
        for (n, file) in files.iter().enumerate().cycle().take(20) {
            assert_eq!(
                calls::read(file.fd().unwrap(), 0, 9).unwrap(),
                n.to_string()
            );
        }
        drop(files);
        let files = cache.files.lock();
        assert!(files.by_path.is_empty() && files.open.is_empty());
    }

    #[test]
    fn a_file_replaced_by_another_program_is_not_written() {
        let dir = tempfile::tempdir().unwrap();
        let files = create(cache(), dir.path());
        calls::rename(&dir.path().join("1"), &dir.path().join("0")).unwrap();
        assert!(files[0].fd_for_write().is_err());
    }

    #[test]
    fn a_sync_that_fails_during_eviction_is_reported_to_the_owner() {
        // This device accepts writes and rejects syncs.
        let file = cache().open(Path::new("/dev/null"), OFlags::RDWR).unwrap();
        file.fd_for_write().unwrap();
        file.evict();
        assert!(file.fd_for_sync().is_err());
    }
}
