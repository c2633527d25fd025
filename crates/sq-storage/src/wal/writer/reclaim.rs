//! Gives a log's preallocated space and spare files back to the file system, without borrowing its writer.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use sq_sim::{Clock, FileSystem};

use super::WalWriter;
use crate::wal::budget::{Caller, Holder, Reclaimed, Shortage};
use crate::wal::config::WalConfig;
use crate::wal::maintenance::Backlog;
use crate::wal::maintenance::removal::{DeleteQueue, is_shared};
use crate::wal::prealloc::space::Excess;
use crate::wal::segment::prepared_name;
use crate::wal::state::LogState;

/// What an append frees on a full disk, besides the reserve.
const APPEND_ROOM_BYTES: u64 = 64 << 20;

pub(super) struct Reclaimer<F> {
    append_fs: Arc<F>,
    background_fs: Arc<F>,
    dir: PathBuf,
    clock: Arc<dyn Clock>,
    backlog: Arc<Backlog>,
    deletes: Arc<DeleteQueue>,
    state: Arc<LogState>,
}

impl WalConfig {
    /// Frees about `wanted_bytes` of unused space in the open logs that share this configuration's budgets.
    /// Cancelling it may end a log's active segment, like a failed write.
    #[doc(hidden)]
    pub async fn reclaim(
        &self,
        clock: &dyn Clock,
        shortage: Shortage,
        wanted_bytes: u64,
    ) -> Reclaimed {
        let holders = self.zeroing.holders();
        let reclaimed = holders
            .reclaim(clock, shortage, wanted_bytes, Caller::Background)
            .await;
        if let Some(reserve) = &self.reserve {
            reserve.restore_after(holders.freed_bytes()).await;
        }
        reclaimed
    }
}

impl<F: FileSystem> WalWriter<F> {
    /// Lets the other users of the disk ask for this log's unused space.
    pub(super) fn offer_space(&mut self) {
        let reclaimer = Arc::new(Reclaimer {
            append_fs: Arc::clone(&self.fs),
            background_fs: Arc::clone(&self.background_fs),
            dir: self.place.dir.clone(),
            clock: self.clock(),
            backlog: Arc::clone(&self.backlog),
            deletes: Arc::clone(&self.deletes),
            state: Arc::clone(&self.state),
        });
        let holder = Arc::downgrade(self.reclaimer.insert(reclaimer));
        self.config.zeroing.holders().add(holder);
    }

    /// The space that the disk's logs have given back so far.
    pub(super) fn reclaimed_bytes(&self) -> u64 {
        self.config.zeroing.holders().freed_bytes()
    }

    /// Frees unused space after a write found the disk full. Returns whether a retry may succeed, given the
    /// [`reclaimed_bytes`](Self::reclaimed_bytes) from `before` that write.
    pub(super) async fn reclaim_for_write(&self, before: u64) -> bool {
        // Logs without a reserve hold metadata, and must not wait for other logs.
        let Some(reserve) = &self.config.reserve else {
            return false;
        };
        let wanted = reserve.bytes().saturating_add(APPEND_ROOM_BYTES);
        let holders = self.config.zeroing.holders();
        holders
            .reclaim(&*self.clock, Shortage::Full, wanted, Caller::Append)
            .await;
        let freed_bytes = holders.freed_bytes();
        freed_bytes > before && reserve.restore_after(freed_bytes).await
    }
}

#[async_trait]
impl<F: FileSystem> Holder for Reclaimer<F> {
    fn excess_bytes(&self, shortage: Shortage) -> u64 {
        let spare_bytes = match shortage {
            Shortage::None => 0,
            Shortage::Low | Shortage::Full => self.deletes.spare_bytes(),
        };
        let files = self.backlog.space().excess(shortage, self.clock.now());
        files
            .iter()
            .map(|file| file.bytes)
            .fold(spare_bytes, u64::saturating_add)
    }

    async fn give_back(&self, shortage: Shortage, caller: Caller, freed_bytes: &AtomicU64) {
        let fs = match caller {
            Caller::Append => &*self.append_fs,
            Caller::Background => &*self.background_fs,
        };
        // Excludes other passes and the recycling of a file, and makes a close wait.
        let Some(_turn) = self.backlog.turn().await else {
            return;
        };
        let freeing = self.free(fs, shortage, freed_bytes);
        self.backlog.unless_abandoned(freeing).await;
    }
}

impl<F: FileSystem> Reclaimer<F> {
    async fn free(&self, fs: &F, shortage: Shortage, freed_bytes: &AtomicU64) {
        let space = self.backlog.space();
        let files = space.excess(shortage, self.clock.now());
        let mut bytes = 0;
        if shortage != Shortage::None {
            bytes += self.deletes.unlink_spares(fs).await;
        }
        for excess in &files {
            match self.truncate(fs, excess).await {
                Ok(freed) => bytes += freed,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(dir = %self.dir.display(), %error, "cannot free a segment's preallocated space");
                }
            }
        }
        if bytes > 0 {
            // ext4 counts blocks as free only after a commit. A sync of the file could consume its writer's error.
            let _ = fs.sync_dir(&self.dir).await;
            freed_bytes.fetch_add(bytes, Ordering::AcqRel);
        }
        // Last, so that a concurrent pass waits for this space and counts it.
        for excess in &files {
            space.settle(excess);
        }
    }

    /// Returns the bytes freed.
    async fn truncate(&self, fs: &F, excess: &Excess) -> io::Result<u64> {
        let segment = self
            .state
            .segments()
            .iter()
            .rfind(|s| s.id == excess.id)
            .cloned();
        let prepared = self.dir.join(prepared_name(excess.id));
        let file = match &segment {
            Some(segment) => segment.open(fs).await?,
            None => fs.open(&prepared).await?,
        };
        // Once a segment has left the log, another may have its name.
        let has_left = segment.is_some() && !self.state.holds(excess.id);
        let path = segment.as_ref().map_or(prepared, |s| s.current_path());
        if has_left || is_shared(fs, &path).await {
            return Ok(0);
        }
        let before = file.len().await?;
        let floor = if excess.has_unknown_tail {
            file.zeros_from().await.unwrap_or(before)
        } else {
            0
        };
        let operation = segment.as_ref().map(|segment| segment.reuse.begin());
        let mut len = before;
        while let Some(claim) = self.backlog.space().claim(excess, len, floor) {
            len = claim.length;
            let cut = file.set_len(len).await;
            claim.done();
            cut?;
            self.backlog.ahead().restart_at(excess.id, len);
        }
        if let Some(operation) = operation {
            operation.done();
        }
        Ok(before - len)
    }
}
