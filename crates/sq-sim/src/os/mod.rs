//! The real file system.

mod ahead;
mod buffers;
mod calls;
mod descriptors;
mod direct;
mod file;
mod pages;
mod platform;
mod zero;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::LazyLock;

use async_trait::async_trait;
use rustix::fs::{FlockOperation, OFlags};

use crate::rounds::{self, CallKind};

pub use self::descriptors::DescriptorCache;
use self::file::{OsFile, OsHandle};
use crate::error::name_path;
use crate::fs::{DirEntry, FileHandle, FileLock, FileSystem, PathInfo};

/// The cache of file systems that were given none. It bounds only the descriptors for direct I/O.
static DEFAULT_CACHE: LazyLock<DescriptorCache> =
    LazyLock::new(|| DescriptorCache::with_limits(None, direct::MAX_OPEN));

/// The operating system's file system. Direct I/O and preallocation need Linux.
///
/// Errors include their path. Use [`os_error_number`](crate::os_error_number) for the error number.
#[derive(Clone, Copy, Debug)]
pub struct OsFileSystem {
    executor: Executor,
    writes_directly: bool,
    descriptors: &'static DescriptorCache,
}

impl OsFileSystem {
    /// Runs system calls on the calling thread, which blocks. For tools, embedders and dedicated
    /// threads.
    pub fn inline() -> Self {
        Self {
            executor: Executor::Inline,
            writes_directly: false,
            descriptors: &DEFAULT_CACHE,
        }
    }

    /// Runs system calls on tokio's blocking pool, and panics outside a runtime. A cancelled call still
    /// completes. Reads that hit the page cache run on the calling thread.
    pub fn blocking_pool() -> Self {
        Self {
            executor: Executor::BlockingPool,
            writes_directly: false,
            descriptors: &DEFAULT_CACHE,
        }
    }

    /// Uses `O_DIRECT` for a [`write_and_sync_at`](FileHandle::write_and_sync_at) that ends on a page
    /// boundary, if the file system supports it. Such writes are durable sooner and do not evict cached
    /// data, but their first read goes to the disk.
    ///
    /// Up to 512 recently written files keep a second descriptor and a copy of their last page. Do not
    /// write to that page through another handle.
    #[must_use]
    pub fn with_direct_writes(self) -> Self {
        Self {
            writes_directly: true,
            ..self
        }
    }

    /// Bounds the descriptors that handles keep open. File systems that work on the same files must
    /// share one cache. The reference is `'static` because this type is `Copy`.
    #[must_use]
    pub fn with_descriptor_cache(self, descriptors: &'static DescriptorCache) -> Self {
        Self {
            descriptors,
            ..self
        }
    }

    async fn open_with(&self, path: &Path, flags: OFlags) -> io::Result<Box<dyn FileHandle>> {
        let fs = *self;
        let file = self
            .at_path(path, move |path| {
                let operation = if flags.contains(OFlags::CREATE) {
                    "create"
                } else {
                    "open"
                };
                let file = fs
                    .descriptors
                    .open(path, flags)
                    .map_err(|e| name_path(operation, path, e))?;
                Ok(OsFile::new(file, path.to_owned(), fs))
            })
            .await?;
        Ok(Box::new(OsHandle::new(file, self.executor)))
    }

    /// Runs `work` on this file system's executor.
    async fn at_path<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self.executor {
            Executor::Inline => work(path),
            Executor::BlockingPool => {
                let path = path.to_owned();
                on_pool(move || work(&path)).await?
            }
        }
    }
}

/// Where system calls run.
#[derive(Clone, Copy, Debug)]
enum Executor {
    Inline,
    BlockingPool,
}

/// Runs `work` on tokio's blocking pool, propagating panics.
async fn on_pool<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    rounds::call(CallKind::Other, work).await
}

#[async_trait]
impl FileSystem for OsFileSystem {
    async fn create_new(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.open_with(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)
            .await
    }

    async fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.open_with(path, OFlags::RDWR).await
    }

    async fn open_read_only(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        self.open_with(path, OFlags::RDONLY).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (to, descriptors) = (to.to_owned(), self.descriptors);
        self.at_path(from, move |from| {
            descriptors
                .rename(from, &to)
                .map_err(|e| name_path("rename", from, e))
        })
        .await
    }

    async fn remove_file(&self, path: &Path) -> io::Result<()> {
        let descriptors = self.descriptors;
        self.at_path(path, move |path| {
            descriptors
                .unlink(path)
                .map_err(|e| name_path("remove", path, e))
        })
        .await
    }

    async fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.at_path(path, |path| {
            calls::rmdir(path).map_err(|e| name_path("remove", path, e))
        })
        .await
    }

    async fn list_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.at_path(path, |path| {
            calls::list(path).map_err(|e| name_path("list", path, e))
        })
        .await
    }

    async fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.at_path(path, |path| {
            calls::create_dir_all(path).map_err(|e| name_path("create directory", path, e))
        })
        .await
    }

    async fn restrict_dir(&self, path: &Path) -> io::Result<()> {
        self.at_path(path, |path| {
            calls::restrict_dir(path).map_err(|e| name_path("restrict", path, e))
        })
        .await
    }

    async fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.at_path(path, |path| {
            calls::sync_dir(path).map_err(|e| name_path("sync directory", path, e))
        })
        .await
    }

    async fn disk_space(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        self.at_path(path, |path| {
            let volume =
                rustix::fs::statvfs(path).map_err(|e| name_path("stat", path, e.into()))?;
            let bytes = |blocks| volume.f_frsize.saturating_mul(blocks);
            Ok(Some((bytes(volume.f_blocks), bytes(volume.f_bavail))))
        })
        .await
    }

    fn shared_memory(&self) -> Option<&'static Path> {
        platform::shared_memory()
    }

    async fn path_info(&self, path: &Path) -> io::Result<PathInfo> {
        self.at_path(path, |path| {
            calls::path_info(path).map_err(|e| name_path("stat", path, e))
        })
        .await
    }

    async fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        let fd = self
            .at_path(path, |path| {
                calls::open(path, OFlags::RDWR | OFlags::CREATE)
                    .and_then(|fd| {
                        calls::flock(&fd, FlockOperation::NonBlockingLockExclusive)?;
                        Ok(fd)
                    })
                    .map_err(|e| name_path("lock", path, e))
            })
            .await?;
        Ok(Box::new(OsLock { fd }))
    }
}

/// A held flock(2) lock. It belongs to the open file description, so it also conflicts within one process and is
/// released with the descriptor.
#[derive(Debug)]
struct OsLock {
    fd: OwnedFd,
}

impl FileLock for OsLock {}

impl Drop for OsLock {
    fn drop(&mut self) {
        // Closing is not enough: a spawned child shares the descriptor until it calls exec.
        let _ = calls::flock(&self.fd, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dropping_a_lock_releases_it_despite_an_inherited_descriptor() {
        let (fs, file) = (
            OsFileSystem::inline(),
            tempfile::NamedTempFile::new().unwrap(),
        );
        let fd = OwnedFd::from(file.as_file().try_clone().unwrap());
        calls::flock(&fd, FlockOperation::NonBlockingLockExclusive).unwrap();
        assert!(fs.lock(file.path()).await.is_err());
        drop(OsLock { fd });
        assert!(fs.lock(file.path()).await.is_ok());
    }
}
