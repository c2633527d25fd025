//! The cache as its logs see it.
//!
//! Rules:
//! - Keep a successor's bytes until its predecessor is durable, because a failure there rewrites both.
//!   Checked by `a_failed_sync_before_a_switch_rewrites_the_successor_too`.
//! - Wait for the predecessor before taking a turn to flush, because its sync may need one too.
//!   Checked by `successors_leave_their_predecessors_a_turn_to_flush`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use sq_sim::task::{Boxed, boxed};
use sq_sim::{FileHandle, FileSystem};

use super::cache::SMALL_BYTES;
use super::file::{File, FileState};
use super::format::is_valid_name;
use super::fs::JournaledFileSystem;
use super::handle::Handle;
use super::missing::found;
use super::ring::leftover::read_mark;
use super::service::Service;
use crate::scheduler::IoClass;
use crate::wal::write_cache::Mark;
use crate::wal::{CACHED_MARK, CachedFile, WriteCache};

/// The state of a file whose log caches writes.
pub(super) struct Cached {
    /// Its name in entries.
    pub(super) name: Arc<str>,
    /// `None` has each write synced.
    pub(super) interval: Option<Duration>,
    /// The position of the write with which it was listed as dirty.
    pub(super) listed_at: Option<u64>,
    /// Its last sync has failed.
    pub(super) has_failed: bool,
    predecessor: Predecessor,
    /// What [`CachedFile::take_back`] returns, once that is settled.
    taken: Option<(u64, Bytes)>,
}

enum Predecessor {
    Synced,
    Unsynced(Boxed<'static, bool>),
    /// Its sync is running, or has failed.
    InDoubt,
}

impl fmt::Debug for Cached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cached").field(&self.name).finish()
    }
}

impl FileState {
    fn synced_bytes(&self) -> u64 {
        let unsynced = self.lease.as_ref().map(|lease| lease.pending.unsynced());
        unsynced.map_or(u64::MAX, |range| range.start)
    }

    /// Keeps the unsynced bytes for the writer, which rewrites them whether or not a later sync succeeds.
    fn set_aside(&mut self) {
        let synced = self.synced_bytes();
        if let Some(cached) = &mut self.cached {
            let pending = self.lease.iter().map(|lease| &lease.pending);
            let parts = pending.flat_map(|pending| pending.slice(pending.unsynced()));
            let copy = || (synced, parts.collect::<Vec<_>>().concat().into());
            cached.taken.get_or_insert_with(copy);
            (cached.interval, cached.predecessor) = (None, Predecessor::Synced);
        }
    }
}

impl File {
    fn with_cached<T>(&self, change: impl FnOnce(&mut Cached) -> T) -> Option<T> {
        self.state.lock().cached.as_deref_mut().map(change)
    }

    pub(super) fn has_only_cached_changes(&self) -> bool {
        let state = self.state.lock();
        state.synced == state.changes && state.lease.as_ref().is_some_and(|lease| lease.is_cached)
    }

    /// The caller holds `flushing`.
    pub(super) async fn wait_for_predecessor(&self) -> io::Result<()> {
        let take = |c: &mut Cached| match c.predecessor {
            Predecessor::Synced => Predecessor::Synced,
            _ => std::mem::replace(&mut c.predecessor, Predecessor::InDoubt),
        };
        let is_synced = match self.with_cached(take) {
            None | Some(Predecessor::Synced) => return Ok(()),
            Some(Predecessor::Unsynced(sync)) => sync.await,
            Some(Predecessor::InDoubt) => false,
        };
        if !is_synced {
            return Err(io::Error::other(
                "the sync of the previous segment has failed",
            ));
        }
        self.with_cached(|cached| cached.predecessor = Predecessor::Synced);
        Ok(())
    }

    /// The next write lists the file again.
    pub(super) fn unlist(&self) {
        self.with_cached(|cached| cached.listed_at = None);
    }
}

impl Service {
    pub(super) async fn sync_predecessor(&self, file: &Arc<File>) -> io::Result<()> {
        if file.with_cached(|c| matches!(c.predecessor, Predecessor::Synced)) != Some(false) {
            return Ok(());
        }
        let file = Arc::clone(file);
        let sync = self.run(async move {
            let _flushing = file.flushing.lock().await;
            file.wait_for_predecessor().await
        });
        sync.await
    }

    /// Flushes a file once few others are being flushed.
    pub(super) async fn flush_in_turn(&self, file: &Arc<File>, end: u64) -> io::Result<()> {
        // The flush reports a failure.
        let _ = self.sync_predecessor(file).await;
        let _turn = self.flushes.acquire().await;
        file.flush_until(end).await
    }

    /// A sync whose failure makes the writer take its writes back.
    pub(super) async fn sync_for_writer(&self, file: &Arc<File>) -> io::Result<()> {
        let file = Arc::clone(file);
        let sync = async move { file.flush_or_else(u64::MAX, FileState::set_aside).await };
        self.run(IoClass::WriteBack.scope(sync)).await
    }
}

#[derive(Debug)]
struct Adopted {
    service: Arc<Service>,
    file: Arc<File>,
}

impl Drop for Adopted {
    fn drop(&mut self) {
        // Nobody will rewrite its bytes, and its next writer has another mark.
        self.file.with_cached(|cached| {
            (cached.interval, cached.predecessor) = (None, Predecessor::Synced);
        });
    }
}

impl CachedFile for Adopted {
    fn set_interval(&self, interval: Option<Duration>) {
        let state = &mut *self.file.state.lock();
        state.cached.take_if(|_| interval.is_none());
        if let Some(cached) = state.cached.as_mut().filter(|c| c.taken.is_none()) {
            // The next write brings the deadline forward, if need be.
            (cached.interval, cached.listed_at) = (interval, None);
        }
    }

    fn synced_bytes(&self) -> u64 {
        let state = self.file.state.lock();
        let taken = state.cached.as_ref().and_then(|c| c.taken.as_ref());
        taken.map_or_else(|| state.synced_bytes(), |(synced, _)| *synced)
    }

    fn sync_until(&self, end: u64) -> Boxed<'static, io::Result<()>> {
        let (service, file) = (Arc::clone(&self.service), Arc::clone(&self.file));
        let shared = Arc::clone(&service);
        let sync = async move {
            let unsynced = file.with_lease(|lease| lease.pending.unsynced());
            let is_large = unsynced.is_some_and(|r| r.end.min(end) > r.start + SMALL_BYTES);
            // Side by side, large files would all finish late, and hold up the checkpoint.
            if is_large {
                shared.flush_in_turn(&file, end).await?;
                shared.cache.has_advanced.store(true, Relaxed);
            } else {
                file.flush_until(end).await?;
            }
            match file.with_cached(|cached| cached.taken.is_some()) {
                Some(true) => Err(io::Error::other("an earlier sync of the file has failed")),
                _ => Ok(()),
            }
        };
        boxed(async move { service.run(IoClass::WriteBack.scope(sync)).await })
    }

    fn has_failed(&self) -> bool {
        let has_failed = |cached: &mut Cached| cached.has_failed || cached.taken.is_some();
        self.file.with_cached(has_failed) == Some(true)
    }

    fn take_back(&self) -> (u64, Bytes) {
        let state = &mut *self.file.state.lock();
        state.set_aside();
        let taken = state.cached.as_mut().and_then(|c| c.taken.as_mut());
        taken.map_or((u64::MAX, Bytes::new()), |(synced, bytes)| {
            (*synced, std::mem::take(bytes))
        })
    }
}

impl WriteCache for JournaledFileSystem {
    fn new_mark(&self) -> Option<Mark> {
        let service = self.journal.service()?;
        let run = service.cache.run(&service.config);
        Some(Mark {
            id: service.config.segment_ids.draw(),
            run: run.id,
            process: run.first,
        })
    }

    fn adopt(
        &self,
        file: &dyn FileHandle,
        path: &Path,
        mark: Mark,
        predecessor: Option<Boxed<'static, bool>>,
    ) -> Option<Arc<dyn CachedFile>> {
        let service = Arc::clone(self.journal.service()?);
        let file = Arc::clone(&file.as_any()?.downcast_ref::<Handle>()?.file);
        let relative = path.strip_prefix(&service.config.data_dir).ok()?;
        let (dir, name) = (
            relative.parent()?.to_str()?,
            relative.file_name()?.to_str()?,
        );
        let name = Some(format!("{dir}/{:x}/{name}", mark.id)).filter(|n| is_valid_name(n))?;
        file.state.lock().cached = Some(Box::new(Cached {
            name: name.into(),
            interval: None,
            listed_at: None,
            has_failed: false,
            predecessor: predecessor.map_or(Predecessor::Synced, Predecessor::Unsynced),
            taken: None,
        }));
        service.state.lock().budget.is_shared = true;
        service.cache.change(|state| state.is_wanted = true);
        Some(Arc::new(Adopted { service, file }))
    }
}

impl JournaledFileSystem {
    /// Lets the cache take writes. Until then they are synced.
    #[doc(hidden)]
    pub fn allow_cache(&self) {
        if let Some(service) = self.journal.service() {
            service.cache.change(|state| state.is_allowed = true);
        }
    }

    /// The part of the cache that is in use.
    #[doc(hidden)]
    pub fn cached_bytes(&self) -> u64 {
        let service = self.journal.service();
        service.map_or(0, |service| service.cache.state.lock().budget.used_bytes)
    }

    /// Whether appends that wait for room in the cache have come closer since the last call.
    #[doc(hidden)]
    pub fn take_cache_progress(&self) -> bool {
        let service = self.journal.service();
        service.is_some_and(|service| service.cache.has_advanced.swap(false, Relaxed))
    }

    /// Removes the mark that an earlier process has left in a log's directory, if the replay has proved that the log
    /// lacks nothing. Returns whether it did. A mark that a power cut brings back only skips offsets.
    ///
    /// # Errors
    /// An I/O error.
    #[doc(hidden)]
    pub async fn clear_cached_mark(&self, dir: &Path) -> io::Result<bool> {
        let Some(run) = self.journal.service().and_then(|s| s.config.resumed.get()) else {
            return Ok(false);
        };
        let mark = read_mark(self, dir).await?;
        let is_whole = mark.is_some_and(|mark| mark.run == run.id && mark.process < run.first);
        if is_whole {
            found(self.remove_file(&dir.join(CACHED_MARK)).await)?;
        }
        Ok(is_whole)
    }
}
