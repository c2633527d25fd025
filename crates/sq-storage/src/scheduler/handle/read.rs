//! A scheduled file's reads and its read-ahead.
//!
//! The kernel's read-ahead passes no scheduler. So it is off, and a large read is either direct or prefetched here.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use sq_sim::{FileHandle, task};
use tokio::runtime::Handle;

use super::{ScheduledFile, in_chunks, to_len};
use crate::scheduler::disk::{Queued, Route};
use crate::scheduler::policy::{Kind, is_cache_speed};

/// The least that a sequential read takes from the disk.
const READ_AHEAD_BYTES: u64 = 128 << 10;
/// A longer read is not joined from its chunks, which would take its memory twice. It may also mean "everything".
const MAX_JOINED_BYTES: u64 = 2 << 20;
/// A prefetch stays this many reads ahead.
const PREFETCH_READS: u64 = 2;

/// Each is zero if there was none.
#[derive(Debug, Default)]
pub(super) struct Positions {
    /// The end of the last read.
    next: AtomicU64,
    /// The end of what a small read has last loaded. Some file systems cannot tell that it is cached.
    loaded_end: AtomicU64,
    /// The end of the last prefetch, unless that needed no disk.
    prefetch_end: AtomicU64,
}

/// Loads a range into the page cache. Returns the time that its chunks took.
async fn load_chunks(file: &dyn FileHandle, queued: Queued<'_>, range: Range<u64>) -> Duration {
    let load = |chunk| async move {
        file.prefetch(chunk).await;
        Ok(true)
    };
    in_chunks(queued, range, load).await.unwrap_or_default()
}

/// Returns the data, and the time that its chunks took.
async fn read_chunks<R: Future<Output = io::Result<Bytes>>>(
    queued: Queued<'_>,
    range: Range<u64>,
    read: impl Fn(u64, usize) -> R,
) -> io::Result<(Bytes, Duration)> {
    let parts = parking_lot::Mutex::new(Vec::new());
    let read = async |chunk: Range<u64>| {
        let len = to_len(chunk.end - chunk.start);
        let part = read(chunk.start, len).await?;
        let is_whole = part.len() == len;
        parts.lock().push(part);
        Ok(is_whole)
    };
    let busy = in_chunks(queued, range, read).await?;
    let data = match <[Bytes; 1]>::try_from(parts.into_inner()) {
        Ok([whole]) => whole,
        Err(parts) => parts.concat().into(),
    };
    Ok((data, busy))
}

/// Loads a range into the page cache in its turn. Returns whether that needed the disk.
async fn load(file: &dyn FileHandle, route: &Route, range: Range<u64>) -> bool {
    let bytes = range.end - range.start;
    let Some(queued) = route.submit(Kind::Read, bytes) else {
        return false;
    };
    let is_cold = !is_cache_speed(0, load_chunks(file, queued, range).await);
    if is_cold {
        route.count(Kind::Read, bytes);
    }
    is_cold
}

impl ScheduledFile {
    pub(super) async fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let bytes = len as u64;
        let range = offset..offset.saturating_add(bytes);
        let last_end = self.reads.next.swap(range.end, Relaxed);
        // A reader goes back to the start of a frame that its last read cut off.
        let is_sequential = last_end > 0 && offset.abs_diff(last_end) < bytes.max(READ_AHEAD_BYTES);
        if bytes >= READ_AHEAD_BYTES {
            Box::pin(self.read_large(range, is_sequential)).await
        } else if self.inner.is_cached(offset, len) {
            self.inner.read_at(offset, len).await
        } else {
            Box::pin(self.read_small(offset, len, is_sequential)).await
        }
    }

    async fn read_small(&self, offset: u64, len: usize, is_sequential: bool) -> io::Result<Bytes> {
        let read = async |bytes| {
            let (data, _) = self.read_queued(offset, bytes).await?;
            self.route.count(Kind::Read, data.len() as u64);
            Ok(data)
        };
        let lead = self.reads.loaded_end.load(Relaxed).saturating_sub(offset);
        if is_sequential && (len as u64..READ_AHEAD_BYTES).contains(&lead) {
            return Ok(self.read_queued(offset, len as u64).await?.0);
        }
        // A bad sector further on must not fail this read.
        if is_sequential && let Ok(more) = read(READ_AHEAD_BYTES).await {
            (self.reads.loaded_end).store(offset + more.len() as u64, Relaxed);
            return Ok(Bytes::copy_from_slice(more.get(..len).unwrap_or(&more)));
        }
        read(len as u64).await
    }

    async fn read_large(&self, range: Range<u64>, is_sequential: bool) -> io::Result<Bytes> {
        let (offset, bytes) = (range.start, range.end - range.start);
        let scheduler = &self.route.scheduler;
        if bytes <= MAX_JOINED_BYTES
            && self.inner.has_direct_reads()
            && scheduler.reads_directly()
            && let Some(queued) = self.route.submit(Kind::Read, bytes)
        {
            let read = |at, len| self.inner.read_direct_at(at, len);
            let (data, busy) = read_chunks(queued, range, read).await?;
            scheduler.record_direct_read(data.len() as u64, busy);
            self.route.count(Kind::Read, data.len() as u64);
            return Ok(data);
        }
        let lead = self.reads.prefetch_end.load(Relaxed).saturating_sub(offset);
        let is_prefetched = is_sequential && lead > 0 && lead / (PREFETCH_READS + 1) <= bytes;
        if is_prefetched && scheduler.may_prefetch(bytes) {
            self.prefetch_after(&range);
        }
        if self.inner.is_cached(offset, to_len(bytes)) {
            return self.inner.read_at(offset, to_len(bytes)).await;
        }
        let (data, busy) = self.read_queued(offset, bytes).await?;
        let read = data.len() as u64;
        // Some file systems cannot tell beforehand.
        if is_cache_speed(read, busy) {
            return Ok(data);
        }
        let counted = if is_prefetched { lead } else { 0 };
        self.route.count(Kind::Read, read.saturating_sub(counted));
        if is_sequential && !is_prefetched && read == bytes && scheduler.may_prefetch(bytes) {
            self.prefetch_after(&range);
        }
        Ok(data)
    }

    /// Returns the data, and the time that it took apart from the queue.
    async fn read_queued(&self, offset: u64, mut bytes: u64) -> io::Result<(Bytes, Duration)> {
        if bytes > MAX_JOINED_BYTES {
            bytes = bytes.min(self.inner.len().await?.saturating_sub(offset));
        }
        let Some(queued) = self.route.submit(Kind::Read, bytes) else {
            let data = self.inner.read_at(offset, to_len(bytes)).await?;
            return Ok((data, Duration::MAX));
        };
        let range = offset..offset.saturating_add(bytes);
        if bytes > MAX_JOINED_BYTES {
            let busy = load_chunks(&*self.inner, queued, range).await;
            return Ok((self.inner.read_at(offset, to_len(bytes)).await?, busy));
        }
        read_chunks(queued, range, |at, len| self.inner.read_at(at, len)).await
    }

    /// Has an idle disk load what follows a read, while the reader works on that.
    fn prefetch_after(&self, read: &Range<u64>) {
        let bytes = (read.end - read.start).min(MAX_JOINED_BYTES);
        if Handle::try_current().is_err() {
            return;
        }
        let end = read.end.saturating_add(PREFETCH_READS * bytes);
        let last_end = self.reads.prefetch_end.swap(end, Relaxed);
        let is_begun = (read.end..=end).contains(&last_end);
        let range = if is_begun { last_end } else { read.end }..end;
        if range.is_empty() {
            return;
        }
        let (file, reads) = (Arc::clone(&self.inner), Arc::clone(&self.reads));
        let route = self.route.clone();
        let class = route.class(Kind::Read, bytes);
        task::spawn(class.scope(async move {
            if !load(&*file, &route, range).await {
                reads.prefetch_end.store(0, Relaxed);
            }
        }));
    }
}
