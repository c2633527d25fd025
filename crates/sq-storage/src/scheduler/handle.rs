//! A file whose reads and writes run in the chunks that its scheduler grants.

mod read;

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use sq_sim::{DurableWriteError, FileHandle, ReadAhead};

use super::class::IoClass;
use super::disk::{Queued, Route};
use super::policy::Kind;

const PAGE_BYTES: u64 = 4096;

#[derive(Debug)]
pub(super) struct ScheduledFile {
    inner: Arc<dyn FileHandle>,
    route: Route,
    /// Written through the page cache since the last sync.
    buffered_bytes: AtomicU64,
    /// Its writes stay in memory.
    is_cache: AtomicBool,
    reads: Arc<read::Positions>,
}

fn total_bytes(data: &[Bytes]) -> u64 {
    data.iter().map(|part| part.len() as u64).sum()
}

fn to_len(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The bytes of `data` that lie in `range`.
fn slice(data: &[Bytes], range: Range<u64>) -> Vec<Bytes> {
    let mut start = 0;
    let overlap = |part: &Bytes| {
        let from = to_len(range.start.saturating_sub(start));
        let to = to_len(range.end.saturating_sub(start)).min(part.len());
        start += part.len() as u64;
        (from < to).then(|| part.slice(from..to))
    };
    data.iter().filter_map(overlap).collect()
}

/// Runs `work` on each chunk of `range` until it returns `false`. All but the last end with a page, as direct I/O needs.
/// Returns the time that the whole chunks took.
async fn in_chunks<W: Future<Output = io::Result<bool>>>(
    mut queued: Queued<'_>,
    range: Range<u64>,
    mut work: impl FnMut(Range<u64>) -> W,
) -> io::Result<Duration> {
    let mut busy = Duration::ZERO;
    let mut start = range.start;
    let mut granted_end = range.start;
    loop {
        granted_end = granted_end.saturating_add(queued.next_chunk().await);
        let is_last = granted_end >= range.end;
        let end = granted_end - if is_last { 0 } else { granted_end % PAGE_BYTES };
        if !work(start..end).await? {
            return Ok(busy);
        }
        busy += queued.complete_chunk();
        if is_last {
            return Ok(busy);
        }
        start = end;
    }
}

impl ScheduledFile {
    pub(super) fn new(inner: Box<dyn FileHandle>, route: Route) -> Self {
        inner.disable_kernel_read_ahead();
        Self {
            inner: inner.into(),
            route,
            buffered_bytes: AtomicU64::new(0),
            is_cache: false.into(),
            reads: Arc::default(),
        }
    }

    /// Counts a write, and queues it if it must wait.
    fn submit_write(&self, bytes: u64) -> Option<Queued<'_>> {
        self.route.count(Kind::Write, bytes);
        self.route.submit(Kind::Write, bytes)
    }

    async fn write_chunks(
        &self,
        queued: Queued<'_>,
        offset: u64,
        data: &[Bytes],
    ) -> io::Result<()> {
        let write = async |chunk: Range<u64>| {
            let part = slice(data, chunk.start - offset..chunk.end - offset);
            self.inner.write_direct_at(chunk.start, &part).await?;
            Ok(true)
        };
        let end = offset.saturating_add(total_bytes(data));
        in_chunks(queued, offset..end, write).await.map(drop)
    }

    async fn sync<S: Future>(&self, sync: impl FnOnce() -> S) -> S::Output {
        let buffered_bytes = self.buffered_bytes.swap(0, Relaxed);
        self.route.sync(buffered_bytes, sync).await
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl FileHandle for ScheduledFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.read(offset, len).await
    }

    // The scheduler decides how it is read, and what is read ahead.
    fn has_direct_reads(&self) -> bool {
        false
    }

    async fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.read(offset, len).await
    }

    fn disable_kernel_read_ahead(&self) {}

    async fn prefetch(&self, _: Range<u64>) {}

    fn read_ahead(&self, _: Range<u64>, _: usize) -> Option<Box<dyn ReadAhead>> {
        // Its reads would pass the scheduler.
        None
    }

    async fn write_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        if !self.is_cache.load(Relaxed) {
            let bytes = total_bytes(data);
            self.buffered_bytes.fetch_add(bytes, Relaxed);
            self.route.count(Kind::Write, bytes);
        }
        self.inner.write_at(offset, data).await
    }

    fn set_write_caching(&self) {
        self.is_cache.store(true, Relaxed);
        self.inner.set_write_caching();
    }

    async fn write_direct_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        match self.submit_write(total_bytes(data)) {
            Some(queued) => Box::pin(self.write_chunks(queued, offset, data)).await,
            None => self.inner.write_direct_at(offset, data).await,
        }
    }

    async fn write_and_sync_at(
        &self,
        offset: u64,
        data: &[Bytes],
    ) -> Result<(), DurableWriteError> {
        let bytes = total_bytes(data);
        let Some(queued) = self.submit_write(bytes) else {
            if self.route.class(Kind::Write, bytes) == IoClass::Append {
                self.route.scheduler.protect();
            }
            return self.inner.write_and_sync_at(offset, data).await;
        };
        let written = Box::pin(self.write_chunks(queued, offset, data)).await;
        written.map_err(|error| error.downcast().unwrap_or_else(DurableWriteError::Write))?;
        // Little is left for the disk to do.
        self.buffered_bytes.store(0, Relaxed);
        let synced = self.inner.sync_data().await;
        synced.map_err(DurableWriteError::Sync)
    }

    async fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        let Some(queued) = self.submit_write(len) else {
            return self.inner.zero_range(offset, len).await;
        };
        let zero = async |chunk: Range<u64>| {
            let len = chunk.end - chunk.start;
            self.inner.zero_range(chunk.start, len).await?;
            Ok(true)
        };
        let range = offset..offset.saturating_add(len);
        in_chunks(queued, range, zero).await.map(drop)
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.sync(|| self.inner.sync_data()).await
    }

    async fn sync_data_in_background(&self) -> io::Result<()> {
        self.sync(|| self.inner.sync_data_in_background()).await
    }

    async fn sync_all(&self) -> io::Result<()> {
        self.sync(|| self.inner.sync_all()).await
    }

    sq_sim::forward! { inner:
        is_cached, expect_write_at, is_journaled, allocate, len, zeros_from,
        allocated_bytes, set_len, as_any
    }
}
