//! File handles of the real file system.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::descriptors::CachedFile;
use super::direct::Direct;
use super::{Executor, OsFileSystem, ahead, buffers, calls, on_pool, platform, zero};
use crate::error::name_path;
use crate::fs::{DurableWriteError, FileHandle, ReadAhead};
use crate::rounds::{self, CallKind};

/// A longer write takes as long as a round.
const SMALL_BYTES: usize = 72 << 10;

fn small(kind: CallKind, data: &[Bytes]) -> CallKind {
    if data.iter().map(Bytes::len).sum::<usize>() <= SMALL_BYTES {
        kind
    } else {
        CallKind::Other
    }
}

/// An open file and the path it was opened with.
#[derive(Debug)]
pub(super) struct OsFile {
    file: Arc<CachedFile>,
    direct: Direct,
    /// Whether synced writes bypass the page cache.
    writes_directly: bool,
    has_read_ahead: AtomicBool,
    /// The descriptor whose read-ahead was turned off. The file may have been reopened since.
    advised: Mutex<Weak<OwnedFd>>,
    /// A length that the file has had.
    known_len: AtomicU64,
    caches_writes: AtomicBool,
    path: PathBuf,
}

impl OsFile {
    pub(super) fn new(file: Arc<CachedFile>, path: PathBuf, fs: OsFileSystem) -> Self {
        Self {
            file,
            direct: Direct::new(&fs.descriptors.direct),
            writes_directly: fs.writes_directly,
            has_read_ahead: true.into(),
            advised: Mutex::default(),
            known_len: 0.into(),
            caches_writes: false.into(),
            path,
        }
    }

    pub(super) fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.file
            .fd()
            .and_then(|fd| calls::read(self.for_read(&fd), offset, self.held(&fd, offset, len)?))
            .map_err(self.named("read"))
    }

    /// After a failure, the page cache may still have the bytes. Otherwise its read reports the error.
    fn read_directly(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let fd = self.file.fd().map_err(self.named("read"))?;
        (self.direct.read(fd, offset, len)).map_or_else(|| self.read(offset, len), Ok)
    }

    fn read_cached(&self, offset: u64, len: usize) -> Option<Bytes> {
        let fd = self.file.fd_if_open()?;
        calls::read_cached(
            self.for_read(&fd),
            offset,
            self.held(&fd, offset, len).ok()?,
        )
    }

    /// Cuts `len` to what the file holds, so that a read allocates no more. Measures the file only beyond its known end.
    fn held(&self, fd: &OwnedFd, offset: u64, len: usize) -> io::Result<usize> {
        if offset.saturating_add(len as u64) <= self.known_len.load(Relaxed) {
            return Ok(len);
        }
        let file_len = calls::len(fd)?;
        self.known_len.store(file_len, Relaxed);
        Ok(usize::try_from(file_len.saturating_sub(offset)).map_or(len, |held| held.min(len)))
    }

    fn for_read<'a>(&self, fd: &'a Arc<OwnedFd>) -> &'a OwnedFd {
        let mut advised = self.advised.lock();
        if !self.has_read_ahead.load(Relaxed) && advised.as_ptr() != Arc::as_ptr(fd) {
            platform::disable_read_ahead(fd);
            *advised = Arc::downgrade(fd);
        }
        fd
    }

    fn named(&self, operation: &'static str) -> impl FnOnce(io::Error) -> io::Error + '_ {
        move |e| name_path(operation, &self.path, e)
    }

    fn write(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        self.direct.forget();
        self.file
            .fd_for_write()
            .and_then(|fd| calls::write(fd, offset, data))
            .map_err(self.named("write"))
    }

    fn write_directly(&self, offset: u64, data: &[Bytes]) -> Result<bool, DurableWriteError> {
        let written = self
            .file
            .fd_for_write()
            .and_then(|fd| self.direct.write(fd, offset, data));
        let error = |e| DurableWriteError::Write(self.named("write")(e));
        written.map_err(error)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file
            .fd_for_sync()
            .and_then(calls::fdatasync)
            .map_err(self.named("sync"))
    }

    /// Without direct I/O, only a sync sends the data to the disk.
    fn write_through(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        if self.writes_directly && self.write_directly(offset, data)? {
            return Ok(());
        }
        self.write(offset, data)?;
        self.sync_data()
            .map_err(|error| io::Error::new(error.kind(), DurableWriteError::Sync(error)))
    }

    fn write_and_sync(&self, offset: u64, data: &[Bytes]) -> Result<(), DurableWriteError> {
        let is_written = self.writes_directly && self.write_directly(offset, data)?;
        if !is_written {
            self.write(offset, data).map_err(DurableWriteError::Write)?;
        }
        self.sync_data().map_err(DurableWriteError::Sync)
    }
}

/// A handle that runs system calls on its file system's executor.
#[derive(Debug)]
pub(super) struct OsHandle {
    file: Arc<OsFile>,
    executor: Executor,
}

impl OsHandle {
    pub(super) fn new(file: OsFile, executor: Executor) -> Self {
        Self {
            file: Arc::new(file),
            executor,
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&OsFile) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self.executor {
            Executor::Inline => work(&self.file),
            Executor::BlockingPool => {
                let file = self.file.clone();
                on_pool(move || work(&file)).await?
            }
        }
    }
}

#[async_trait]
impl FileHandle for OsHandle {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        // Copying from the page cache is faster than a round trip to another thread.
        if matches!(self.executor, Executor::BlockingPool)
            && let Some(bytes) = self.file.read_cached(offset, len)
        {
            if bytes.len() >= buffers::LEAST_LEN {
                // Yield after a large read so that other tasks can run.
                rounds::yield_now().await;
            }
            return Ok(bytes);
        }
        self.run(move |f| f.read(offset, len)).await
    }

    fn is_cached(&self, offset: u64, len: usize) -> bool {
        let fd = self.file.file.fd_if_open();
        fd.is_some_and(|fd| {
            let held = self.file.held(&fd, offset, len);
            held.is_ok_and(|len| calls::is_cached(self.file.for_read(&fd), offset, len))
        })
    }

    fn has_direct_reads(&self) -> bool {
        self.file.writes_directly && !self.file.direct.is_refused()
    }

    async fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.run(move |f| f.read_directly(offset, len)).await
    }

    fn disable_kernel_read_ahead(&self) {
        self.file.has_read_ahead.store(false, Relaxed);
    }

    async fn prefetch(&self, range: Range<u64>) {
        let file = Arc::clone(&self.file);
        let work = move || calls::prefetch(file.for_read(&file.file.fd()?), range);
        // A task of its own may call this, which must not block even if the file's other calls do.
        if tokio::runtime::Handle::try_current().is_ok() {
            let _ = on_pool(work).await;
        } else {
            let _ = work();
        }
    }

    fn read_ahead(&self, range: Range<u64>, piece_len: usize) -> Option<Box<dyn ReadAhead>> {
        ahead::start(Arc::clone(&self.file), self.executor, range, piece_len)
    }

    async fn write_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        match self.executor {
            Executor::Inline => self.file.write(offset, data),
            Executor::BlockingPool => {
                let (file, data) = (self.file.clone(), data.to_vec());
                let kind = if file.caches_writes.load(Relaxed) {
                    small(CallKind::Cached, &data)
                } else {
                    CallKind::Other
                };
                rounds::call(kind, move || file.write(offset, &data)).await?
            }
        }
    }

    async fn write_direct_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        match self.executor {
            Executor::Inline => self.file.write_through(offset, data),
            Executor::BlockingPool => {
                let (file, data) = (self.file.clone(), data.to_vec());
                on_pool(move || file.write_through(offset, &data)).await?
            }
        }
    }

    async fn write_and_sync_at(
        &self,
        offset: u64,
        data: &[Bytes],
    ) -> Result<(), DurableWriteError> {
        match self.executor {
            Executor::Inline => self.file.write_and_sync(offset, data),
            Executor::BlockingPool => {
                let (file, data) = (self.file.clone(), data.to_vec());
                let kind = small(CallKind::Synced, &data);
                rounds::call(kind, move || file.write_and_sync(offset, &data))
                    .await
                    // The write may or may not have run, so the disk's content is unknown.
                    .map_err(DurableWriteError::Sync)?
            }
        }
    }

    async fn expect_write_at(&self, offset: u64, before: Bytes) {
        if !self.file.writes_directly {
            return;
        }
        // The write itself reports any error.
        let _ = self
            .run(move |f| {
                f.direct.expect(f.file.fd()?, offset, &before);
                Ok(())
            })
            .await;
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.run(OsFile::sync_data).await
    }

    async fn sync_data_in_background(&self) -> io::Result<()> {
        if tokio::runtime::Handle::try_current().is_err() {
            return self.file.sync_data();
        }
        let file = Arc::clone(&self.file);
        on_pool(move || file.sync_data()).await?
    }

    fn set_write_caching(&self) {
        self.file.caches_writes.store(true, Relaxed);
    }

    async fn sync_all(&self) -> io::Result<()> {
        self.run(|f| {
            f.file
                .fd_for_sync()
                .and_then(calls::fsync)
                .map_err(f.named("sync"))
        })
        .await
    }

    async fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.run(move |f| {
            f.file
                .fd_for_write()
                .and_then(|fd| calls::allocate(fd, offset, len))
                .map_err(f.named("allocate"))
        })
        .await
    }

    async fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        self.run(move |f| {
            f.direct.forget();
            f.file
                .fd_for_write()
                .and_then(|fd| zero::zero_range(fd, &f.direct, offset, len))
                .map_err(f.named("zero"))
        })
        .await
    }

    async fn len(&self) -> io::Result<u64> {
        self.run(|f| f.file.fd().and_then(calls::len).map_err(f.named("measure")))
            .await
    }

    async fn zeros_from(&self) -> Option<u64> {
        let found = self.run(|f| f.file.fd().map(platform::zeros_from));
        found.await.ok().flatten()
    }

    async fn allocated_bytes(&self) -> io::Result<Option<u64>> {
        self.run(|f| {
            f.file
                .fd()
                .and_then(calls::allocated_bytes)
                .map_err(f.named("stat"))
        })
        .await
        .map(Some)
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.run(move |f| {
            f.direct.forget();
            f.file
                .fd_for_write()
                .and_then(|fd| calls::set_len(fd, len))
                .map_err(f.named("set length of"))
        })
        .await
    }
}
