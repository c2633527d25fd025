//! A replica that acknowledges entries from the write cache, and what it does when their write-back fails.
//!
//! 1. The **cache** still has the entries in memory, and tries again.
//! 2. The replica takes no more appends, so the **leader** rolls.
//! 3. If a sync of its own fails too, the **writer** rewrites the entries to a new file.
//!    The next sync, fence, failed read, seal or idle check has it try again.
//! 4. Until that has succeeded, the replica counts as damaged, and answers syncs and fences with the disk's error.
//!
//! Invariant: a running replica reports only offsets that it has durably.
//!
//! Rules:
//! - Never answer a fence with entries that are only in memory, not even as unverified. The election would seal them,
//!   or give them up although they can still be written.
//!   Checked by `a_failover_waits_for_records_that_are_only_in_memory` and the planted bug `TrustFailedFile`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sq_sim::Instant;
use sq_sim::task::Backoff;
use sq_storage::WalWriter;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::wal::CachedFile;

use super::{Replica, Writer};
use crate::model::messages::ReplicaError;
use crate::replica::disk::Disk;

/// Each failed rewrite may leave a file behind.
const REWRITE_PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));

#[derive(Debug)]
pub(super) struct Cached {
    file: Arc<dyn CachedFile>,
    /// A rewrite has failed.
    is_only_in_memory: bool,
}

/// The last failed rewrite.
#[derive(Debug)]
pub(super) struct Rewrites {
    error: ReplicaError,
    retry_at: Instant,
    pauses: Backoff,
}

impl Replica {
    pub(super) async fn start_caching(
        &self,
        wal: &mut WalWriter<JournaledFileSystem>,
        interval: Duration,
    ) -> Result<(), ReplicaError> {
        wal.start_caching(interval).await?;
        *self.cached.lock() = wal.cached_file().map(|file| Cached {
            file: Arc::clone(file),
            is_only_in_memory: false,
        });
        Ok(())
    }

    fn cached_file(&self) -> Option<Arc<dyn CachedFile>> {
        Some(Arc::clone(&self.cached.lock().as_ref()?.file))
    }

    pub(in crate::replica) fn is_cached(&self) -> bool {
        self.cached.lock().is_some()
    }

    pub(in crate::replica) fn has_failed(&self) -> bool {
        self.cached_file().is_some_and(|file| file.has_failed())
    }

    pub(super) fn is_only_in_memory(&self) -> bool {
        let cached = self.cached.lock();
        cached.as_ref().is_some_and(|c| c.is_only_in_memory)
    }

    /// Returns whether that is news.
    pub(super) fn set_only_in_memory(&self, is_so: bool) -> bool {
        let mut cached = self.cached.lock();
        let Some(cached) = cached.as_mut().filter(|c| c.is_only_in_memory != is_so) else {
            return false;
        };
        cached.is_only_in_memory = is_so;
        if is_so {
            self.size.totals.damaged.fetch_add(1, Relaxed);
        } else {
            self.size.totals.damaged.fetch_sub(1, Relaxed);
        }
        true
    }

    /// Makes the entries durable that this process has acknowledged. Appends go on, unless the file has failed.
    pub(in crate::replica) async fn sync(&self, disk: &Disk) -> Result<(), ReplicaError> {
        let Some(file) = self.cached_file() else {
            return Ok(());
        };
        if file.sync_until(u64::MAX).await.is_ok() {
            return Ok(());
        }
        #[cfg(feature = "mutants")]
        if crate::mutants::Mutant::TrustFailedFile.is_planted() {
            return Ok(());
        }
        Box::pin(self.end_caching(disk)).await
    }

    /// Ends appends, makes the cached ones durable, and records that the replica lacks none.
    pub(in crate::replica) async fn end_caching(&self, disk: &Disk) -> Result<(), ReplicaError> {
        self.stop_caching(disk, &mut *self.writer.lock().await)
            .await
    }

    pub(super) async fn stop_caching(
        &self,
        disk: &Disk,
        writer: &mut Writer,
    ) -> Result<(), ReplicaError> {
        if !self.is_cached() {
            return Ok(());
        }
        // Its leader learns of a failure from the append's own flush.
        let _ = self.close_bypass(writer).await;
        writer.end_appends();
        let wal = writer.wal.as_mut().ok_or(ReplicaError::Closed(()))?;
        if let Some(last) = &writer.rewrites
            && disk.clock.now() < last.retry_at
        {
            return Err(last.error.clone());
        }
        wal.allow_writes();
        let Err(error) = wal.stop_caching().await else {
            writer.rewrites = None;
            self.note_durable(disk);
            return Ok(());
        };
        if self.set_only_in_memory(true) {
            tracing::error!(segment = %self.key, %error, "cannot sync cached writes; they stay in memory until the disk takes them");
            disk.work.repair.add(self.key.partition());
        }
        let (error, last) = (ReplicaError::from(error), writer.rewrites.take());
        let mut pauses = last.map_or(REWRITE_PAUSES, |last| last.pauses);
        writer.rewrites = Some(Box::new(Rewrites {
            error: error.clone(),
            retry_at: disk.clock.now() + pauses.next_delay(),
            pauses,
        }));
        Err(error)
    }

    /// Appends must have ended. The close removes the mark.
    pub(super) async fn sync_before_close(
        &self,
        disk: &Disk,
        writer: &mut Writer,
    ) -> Result<(), ReplicaError> {
        let Some(wal) = writer.wal.as_mut().filter(|_| self.is_cached()) else {
            return Ok(());
        };
        if self.has_failed() || wal.sync().await.is_err() {
            return Box::pin(self.stop_caching(disk, writer)).await;
        }
        self.note_durable(disk);
        Ok(())
    }

    fn note_durable(&self, disk: &Disk) {
        if self.has_failed() {
            tracing::warn!(segment = %self.key, "a sync of cached writes failed; they were written again from memory");
        }
        if self.set_only_in_memory(false) {
            // Its seal may have been refused.
            disk.work.add(self.key.partition());
        }
        *self.cached.lock() = None;
    }
}
