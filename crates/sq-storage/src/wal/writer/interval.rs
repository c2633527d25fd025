//! Interval syncing: keeps acknowledged frames in memory until they are durable.
//!
//! Rules:
//! - Record no seal while acknowledged, unsynced records are being rewritten to a new segment. The old file may hold
//!   their only copy.
//!   Checked by `process_crash_after_maintenance_during_a_rewrite_loses_nothing`.

use std::ops::Range;
use std::sync::Arc;

use sq_sim::{FileSystem, Instant};

use super::caching::Lent;
use super::framed::{FrameContent, Framed};
use super::{Opens, WalWriter};
use crate::error::Result;
use crate::wal::config::{MAX_UNSYNCED_BYTES, SyncPolicy};
use crate::wal::segment::Extent;
use crate::wal::state::{LogState, Segment};
use crate::wal::write_cache::CachedFile;

/// Acknowledged frames that are not known to be durable, in offset order.
#[derive(Default)]
pub(super) struct Unsynced {
    frames: Vec<FrameContent>,
    /// Holds the frames instead, and frees them as it is synced in the background.
    pub(super) lent_to: Option<Lent>,
    bytes: u64,
    /// The durable extent of the segment that they were written to.
    pub(super) durable: Option<Extent>,
    /// When the first was acknowledged.
    since: Option<Instant>,
    /// That segment failed, so they must be rewritten to another.
    stranded: bool,
    /// A failed or cancelled write may have left frames on disk from the next offset on: in the previous file, or in
    /// this one if its truncation is not durable.
    pub(super) has_remains: bool,
}

impl Unsynced {
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.lent_to.is_none()
    }

    /// Whether their file failed and they are not rewritten yet.
    pub(super) fn is_stranded(&self) -> bool {
        self.stranded
    }

    /// Whether there are frames, and no write to their file has failed since its last sync.
    pub(super) fn needs_only_sync(&self) -> bool {
        !self.is_empty() && !self.stranded && !self.has_remains
    }

    /// Takes over the frames that precede these.
    pub(super) fn prepend(&mut self, mut earlier: Self) {
        self.take_back();
        earlier.take_back();
        earlier.frames.append(&mut self.frames);
        earlier.bytes += self.bytes;
        *self = earlier;
    }

    /// Drops the frames once they are durable.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds frames written at `now`. `durable` is the segment's previous extent, used only for the first frames.
    pub(super) fn add<'a, B: Framed + 'a>(
        &mut self,
        frames: impl Iterator<Item = &'a B>,
        durable: Extent,
        now: Instant,
    ) {
        self.durable.get_or_insert(durable);
        self.since.get_or_insert(now);
        for frame in frames {
            self.bytes += frame.frame_len() as u64;
            self.frames.push(FrameContent::of(frame));
        }
    }

    /// Like [`add`](Self::add), for a write that has extended a cached file over `extents`.
    pub(super) fn lend(&mut self, file: Arc<dyn CachedFile>, extents: Range<Extent>, now: Instant) {
        self.durable.get_or_insert(extents.start);
        self.since.get_or_insert(now);
        let lent = self.lent_to.get_or_insert_with(|| Lent::new(file));
        lent.writes.push_back((extents.end, now));
    }

    /// Forgets the frames that were synced in the background.
    pub(super) fn catch_up(&mut self) {
        if let Some(lent) = &mut self.lent_to
            && let Some(durable) = lent.catch_up()
        {
            self.since = lent.writes.front().map(|(_, at)| *at);
            self.durable = self.since.map(|_| durable);
            self.lent_to.take_if(|_| self.since.is_none());
        }
    }

    fn take_back(&mut self) {
        if let Some((durable, frames)) = self.lent_to.take().map(Lent::take_back) {
            (self.durable, self.frames) = (durable.or(self.durable), frames);
        }
    }

    /// Records a failed or cancelled write, and forces a sync of the next one. Otherwise a power loss could restore a
    /// rejected frame in place of an acknowledged one, followed by later acknowledged frames.
    pub(super) fn leave_remains(&mut self) {
        #[cfg(feature = "mutants")]
        if crate::wal::mutants::lacks(crate::wal::mutants::Guard::RefusalSync) {
            return;
        }
        self.has_remains = true;
    }

    /// Marks the frames for rewriting: their segment takes no more writes and may have lost them.
    pub(super) fn strand(&mut self, segment: &Segment, state: &LogState) {
        self.take_back();
        let Some(durable) = self.durable else { return };
        // Even without frames, because a failed switch may have hidden what the cache has synced since.
        state.disturb(|| segment.cut_back(durable));
        self.stranded = !self.frames.is_empty();
        if !self.stranded {
            (self.durable, self.since) = (None, None);
        }
    }
}

impl<F: FileSystem> WalWriter<F> {
    /// Everything below this offset is durable.
    pub fn durable_offset(&self) -> u64 {
        let oldest = self.oldest_unsynced();
        match oldest.durable {
            Some(durable) if !oldest.is_empty() => durable.end_offset,
            _ => self.next_offset,
        }
    }

    /// When the oldest unsynced record was acknowledged under [`SyncPolicy::Every`], if there is one.
    pub fn unsynced_since(&self) -> Option<Instant> {
        self.oldest_unsynced().since
    }

    fn oldest_unsynced(&self) -> &Unsynced {
        let previous = self.previous.as_ref();
        previous.map_or(&self.unsynced, |previous| &previous.unsynced)
    }

    /// Whether all acknowledged records are durable.
    pub(super) fn is_synced(&self) -> bool {
        self.oldest_unsynced().is_empty()
    }

    /// Whether the write of another `bytes` is to be synced.
    pub(super) fn syncs_now(&self, bytes: u64) -> bool {
        let SyncPolicy::Every(interval) = self.config.sync else {
            return true;
        };
        let is_due = |since| self.clock.now().saturating_duration_since(since) >= interval;
        self.unsynced.has_remains
            || self.unsynced_since().is_some_and(is_due)
            || self.unsynced.bytes + bytes > MAX_UNSYNCED_BYTES
    }

    /// Makes all acknowledged records durable. Does nothing under [`SyncPolicy::Always`].
    ///
    /// If the sync fails, the records are rewritten to a new file.
    ///
    /// # Errors
    /// Some acknowledged records are only in memory. Call it again; see
    /// [`Error::action`](crate::Error::action).
    pub async fn sync(&mut self) -> Result<()> {
        self.retire_if_abandoned();
        self.catch_up();
        let settled = self.settle_unsynced(true).await;
        if !matches!(&settled, Err(error) if error.is_out_of_space()) {
            return settled;
        }
        // Free space here, since no further append may come to do it.
        self.make_room().await;
        self.settle_unsynced(true).await
    }

    /// Rewrites stranded frames. With `all`, also syncs the rest.
    pub(super) async fn settle_unsynced(&mut self, all: bool) -> Result<()> {
        self.check_previous();
        if all || self.active_segment.is_none() {
            Box::pin(self.wait_for_previous()).await;
        }
        if self.unsynced.is_empty() {
            return Ok(());
        }
        if all && !self.unsynced.stranded && self.sync_file().await.is_ok() {
            self.unsynced.clear();
            self.reach_point();
        }
        if self.unsynced.stranded {
            Box::pin(self.rescue()).await?;
        }
        Ok(())
    }

    /// Tries to rewrite stranded frames. On failure, the next append or sync retries.
    pub(super) async fn rescue_unsynced(&mut self) {
        if let Err(error) = self.settle_unsynced(false).await {
            let (dir, from) = (self.place.dir.display(), self.durable_offset());
            tracing::error!(%dir, from, %error, "failed to rewrite unsynced records; they are only in memory until a sync succeeds");
        }
    }

    async fn rescue(&mut self) -> Result<()> {
        while self.unsynced.stranded {
            let base_offset = self.durable_offset();
            if self.active_segment.is_none() {
                self.check_writable()?;
                if self.armed.is_none() && self.opens != Opens::CallerOrRewrite {
                    self.may_open()?;
                }
                self.remove_undone_successor().await?;
                if !self.begin_armed(base_offset) {
                    self.open_segment(self.free_id()).await?;
                }
                let segment = self.segment.as_ref();
                self.unsynced.durable = segment.map(|segment| segment.extent());
            }
            let mut group = self.group(&self.unsynced.frames, base_offset)?;
            if !self
                .backlog
                .make_way(self.segment_position + group.bytes)
                .await
            {
                self.finish_active();
                continue;
            }
            let Some(segment) = self.segment.as_ref().map(Arc::clone) else {
                return Ok(());
            };
            self.write(&mut group.buffers, group.bytes, true).await?;
            segment.note(&group.headers);
            let extent = Extent {
                end_offset: group.end_offset,
                bytes: self.segment_position,
            };
            segment.append(extent, self.clock.now());
            self.recorded_commit = group.committed_before;
            self.poisoned_in_a_row = 0;
            self.unsynced.frames.drain(..group.count);
            self.unsynced.durable = Some(extent);
            if self.unsynced.is_empty() {
                self.unsynced.clear();
                self.queue_deferred_jobs();
                self.has_jobs = true;
            }
        }
        Ok(())
    }
}
