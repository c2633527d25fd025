//! A segment file's handle: routes each write to the journal or the file, and merges both for reads.

use std::any::Any;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use sq_sim::{DurableWriteError, FileHandle, ReadAhead};
use tokio::sync::OwnedSemaphorePermit;

use super::file::{File, Gate, Lease, Name};
use super::fs::Journal;
use super::pending::to_len;
use super::queue::{Append, Request};
use super::service::Service;
use crate::wal::segment::ZEROS;

/// Writing a larger append twice costs more than a sync of its own.
pub(super) const SMALL_BYTES: u64 = 64 << 10;
/// A larger append is never journaled: it costs more than a release, and delays the small ones in its commit.
const MAX_BYTES: u64 = 256 << 10;
/// A release costs two syncs, so a leased file waits for this many appends that favor it.
const RELEASE_VOTES: u32 = 8;
/// The bounds of the space reserved ahead of a journaled append.
const ALLOCATION_BYTES: Range<u64> = 16 << 10..2 << 20;

#[derive(Clone, Debug)]
pub(super) struct Handle {
    journal: Journal,
    pub(super) file: Arc<File>,
    pub(super) inner: Arc<dyn FileHandle>,
}

/// Separates the zeros with which a log fills its last page.
fn split_padding(data: &[Bytes]) -> (&[Bytes], u16) {
    if let [rest @ .., last] = data
        && let Ok(len) = u16::try_from(last.len())
        && (last.as_ptr() == ZEROS.as_ptr() || ZEROS.starts_with(last))
    {
        return (rest, len);
    }
    (data, 0)
}

impl Handle {
    pub(super) fn new(journal: &Journal, file: Arc<File>, inner: Box<dyn FileHandle>) -> Self {
        Self {
            journal: journal.clone(),
            file,
            inner: inner.into(),
        }
    }

    pub(super) fn service(&self) -> Option<&Arc<Service>> {
        self.journal.service()
    }

    /// Whether a write at `position` would continue this handle's part of `lease`.
    pub(super) fn continues(&self, lease: &Lease, position: u64) -> bool {
        let is_own = |own| Arc::ptr_eq(own, &self.inner);
        lease.pending.end() == position && lease.handle.as_ref().is_some_and(is_own)
    }

    /// Returns the file's entry name if this write should be journaled.
    fn route(&self, service: &Service, offset: u64, len: u64, sync: bool) -> Option<Arc<str>> {
        let state = &mut *self.file.state.lock();
        let Name::Durable(name) = &state.name else {
            return None;
        };
        if state.cached.as_ref().is_some_and(|c| c.interval.is_some()) {
            return None;
        }
        let is_wanted = len <= SMALL_BYTES && service.is_wanted(sync.then_some(self.file.id));
        let is_journaled = match &mut state.lease {
            Some(lease) => {
                lease.direct_votes = if is_wanted { 0 } else { lease.direct_votes + 1 };
                lease.direct_votes < RELEASE_VOTES
                    && !lease.is_cached
                    && self.continues(lease, offset)
            }
            // An unsynced append, such as a sync marker, would force the next one onto the direct path.
            None => is_wanted && (sync || state.end == Some(offset)),
        };
        // A synced write must also make earlier direct changes durable.
        let is_clean = state.synced == state.changes;
        (is_journaled && is_clean && (1..=MAX_BYTES).contains(&len)).then(|| Arc::clone(name))
    }

    /// Reserves disk space, so that a full disk fails the append and not its checkpoint.
    async fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        if self.file.state.lock().allocated < range.end {
            let ahead = range
                .end
                .clamp(ALLOCATION_BYTES.start, ALLOCATION_BYTES.end);
            // Files that grow in step should not all allocate during the same request.
            let end = (range.end + ahead + ahead * (self.file.id % 61) / 61).next_multiple_of(4096);
            self.inner.allocate(range.start, end - range.start).await?;
            self.file.state.lock().allocated = end;
        }
        Ok(())
    }

    async fn write(
        &self,
        offset: u64,
        data: &[Bytes],
        mut sync: bool,
    ) -> Result<(), DurableWriteError> {
        let (payload, padding) = split_padding(data);
        let len = payload.iter().map(|part| part.len() as u64).sum();
        let end = offset.saturating_add(len);
        if let Some(service) = self.journal.service().filter(|_| !sync)
            && self.file.state.lock().cached.is_some()
        {
            if self.reserve(offset..end + u64::from(padding)).await.is_ok()
                && let Some(cached) = service.cache(self, offset, payload, padding).await
            {
                return cached.map_err(DurableWriteError::Sync);
            }
            // Nothing else would sync it, or keep it for a rewrite.
            let synced = service.sync_predecessor(&self.file).await;
            synced.map_err(DurableWriteError::Write)?;
            sync = true;
        }
        let mut gate = self.file.enter().await;
        if let Some(service) = self.journal.service()
            && let Some(name) = self.route(service, offset, len, sync)
            && self.reserve(offset..end + u64::from(padding)).await.is_ok()
        {
            let history = self.file.state.lock().history;
            let committed = service.commit(Request {
                file: Arc::clone(&self.file),
                name,
                gate,
                append: Some(Append {
                    handle: Arc::clone(&self.inner),
                    position: offset,
                    data: payload.into(),
                    padding,
                    history,
                }),
            });
            match committed.await {
                Ok(true) => return Ok(()),
                Ok(false) => gate = self.file.enter().await,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    return Err(DurableWriteError::Write(error));
                }
                // A failed entry may still be replayed, just as data may survive a failed sync.
                Err(error) => return Err(DurableWriteError::Sync(error)),
            }
        }
        let change = self
            .begin_change(gate, None)
            .await
            .map_err(DurableWriteError::Write)?;
        if sync {
            self.inner.write_and_sync_at(offset, data).await?;
            let mut state = self.file.state.lock();
            (state.synced, state.end) = (change, Some(end));
            return Ok(());
        }
        let written = self.inner.write_at(offset, data).await;
        self.file.state.lock().changes += 1;
        written.map_err(DurableWriteError::Write)
    }

    /// Releases the file, and keeps it out of the journal until a sync covers the returned change.
    async fn begin_change(
        &self,
        gate: Gate,
        turn: Option<OwnedSemaphorePermit>,
    ) -> io::Result<u64> {
        let change = {
            let mut state = self.file.state.lock();
            state.changes += 1;
            state.changes
        };
        if let Some(service) = self.journal.service().filter(|_| self.file.is_leased()) {
            service.release(&self.file, gate, turn).await?;
        }
        Ok(change)
    }

    /// Runs a direct change that does not sync.
    async fn change<C>(&self, change: impl FnOnce() -> C) -> io::Result<()>
    where
        C: Future<Output = io::Result<()>>,
    {
        let turn = self.journal.release_turn(&self.file).await;
        self.begin_change(self.file.enter().await, turn).await?;
        let changed = change().await;
        let mut state = self.file.state.lock();
        (state.changes, state.end, state.allocated) = (state.changes + 1, None, 0);
        changed
    }

    /// Syncs the file's data. That of a cached file stays in the cache's care.
    async fn sync_data_with<S>(&self, sync: impl FnOnce() -> S) -> io::Result<()>
    where
        S: Future<Output = io::Result<()>>,
    {
        match self.journal.service() {
            Some(service) if self.file.has_only_cached_changes() => {
                service.sync_for_writer(&self.file).await
            }
            _ => self.sync(sync).await,
        }
    }

    /// Runs a sync. The file is released first, or the sync could consume a checkpoint's error.
    async fn sync<S>(&self, sync: impl FnOnce() -> S) -> io::Result<()>
    where
        S: Future<Output = io::Result<()>>,
    {
        let change = self.begin_change(self.file.enter().await, None).await?;
        sync().await?;
        self.file.state.lock().synced = change;
        Ok(())
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl FileHandle for Handle {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let wanted = offset..offset.saturating_add(len as u64);
        // Taken before the file is read: a checkpoint frees bytes only after it has written them.
        let held = self
            .file
            .with_lease(|lease| (lease.pending.range(), lease.pending.slice(wanted.clone())));
        let Some((held, mut parts)) = held.filter(|(_, parts)| !parts.is_empty()) else {
            return self.inner.read_at(offset, len).await;
        };
        if offset < held.start {
            let len = to_len(held.start - offset);
            let before = self.inner.read_at(offset, len).await?;
            if before.len() < len {
                return Ok(before);
            }
            parts.insert(0, before);
        }
        if held.end < wanted.end {
            parts.push(
                self.inner
                    .read_at(held.end, to_len(wanted.end - held.end))
                    .await?,
            );
        }
        Ok(parts.concat().into())
    }

    // Its pending bytes are in no file.
    fn has_direct_reads(&self) -> bool {
        false
    }

    async fn read_direct_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.read_at(offset, len).await
    }

    fn read_ahead(&self, range: Range<u64>, piece_len: usize) -> Option<Box<dyn ReadAhead>> {
        match self.file.with_lease(|lease| lease.pending.range()) {
            Some(held) if held.start < range.end => None,
            _ => self.inner.read_ahead(range, piece_len),
        }
    }

    async fn write_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        Ok(self.write(offset, data, false).await?)
    }

    async fn write_direct_at(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        self.change(|| self.inner.write_direct_at(offset, data))
            .await
    }

    async fn write_and_sync_at(
        &self,
        offset: u64,
        data: &[Bytes],
    ) -> Result<(), DurableWriteError> {
        self.write(offset, data, true).await
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.sync_data_with(|| self.inner.sync_data()).await
    }

    async fn sync_data_in_background(&self) -> io::Result<()> {
        self.sync_data_with(|| self.inner.sync_data_in_background())
            .await
    }

    fn as_any(&self) -> Option<&dyn Any> {
        Some(self)
    }

    fn is_journaled(&self) -> bool {
        self.file.is_leased()
    }

    async fn sync_all(&self) -> io::Result<()> {
        self.sync(|| self.inner.sync_all()).await
    }

    async fn zero_range(&self, offset: u64, len: u64) -> io::Result<()> {
        // Zeros ahead of the appends touch no journaled data, and need not be durable.
        if self.file.state.lock().end.is_some_and(|end| end <= offset) {
            return self.inner.zero_range(offset, len).await;
        }
        self.change(|| self.inner.zero_range(offset, len)).await
    }

    async fn len(&self) -> io::Result<u64> {
        let held = self.file.with_lease(|lease| lease.pending.range().end);
        Ok(self.inner.len().await?.max(held.unwrap_or(0)))
    }

    async fn zeros_from(&self) -> Option<u64> {
        // First, because pending bytes may move to the file at any time.
        let held = self.file.with_lease(|lease| lease.pending.range().end);
        Some(self.inner.zeros_from().await?.max(held.unwrap_or(0)))
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(|| self.inner.set_len(len)).await
    }

    sq_sim::forward! { inner:
        is_cached, disable_kernel_read_ahead, prefetch, expect_write_at, allocate, allocated_bytes,
        set_write_caching
    }
}
