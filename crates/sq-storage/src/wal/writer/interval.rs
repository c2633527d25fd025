//! Interval syncing: keeps acknowledged frames in memory until they are durable.

use std::sync::Arc;

use sq_sim::{FileSystem, Instant};

use super::WalWriter;
use super::framed::{FrameContent, Framed};
use crate::error::Result;
use crate::wal::config::{MAX_UNSYNCED_BYTES, SyncPolicy};
use crate::wal::segment::Extent;
use crate::wal::state::{LogState, Segment};

/// Frames that are acknowledged and not known to be durable, in the order of their offsets.
#[derive(Default)]
pub(super) struct Unsynced {
    frames: Vec<FrameContent>,
    bytes: u64,
    /// What is durable of the segment that they were written to.
    pub(super) durable: Option<Extent>,
    /// When the first was acknowledged.
    since: Option<Instant>,
    /// That segment is lost: they have to be written to another.
    stranded: bool,
    /// From the next offset on, a write that failed or was dropped may have left frames on the disk: in this
    /// file, where the cut after it is not durable, or in the one before it.
    has_remains: bool,
}

impl Unsynced {
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Whether the file that they were written to is lost, and no other has them yet.
    pub(super) fn is_stranded(&self) -> bool {
        self.stranded
    }

    /// Whether there are frames, and no write to their file has failed since its last sync.
    pub(super) fn needs_only_sync(&self) -> bool {
        !self.is_empty() && !self.stranded && !self.has_remains
    }

    /// Takes over the frames that precede these.
    pub(super) fn prepend(&mut self, mut earlier: Self) {
        earlier.frames.append(&mut self.frames);
        earlier.bytes += self.bytes;
        *self = earlier;
    }

    /// They are durable.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Frames were written at `now`; `durable` is what the segment held before, if these are the
    /// first.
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

    /// A write failed or was dropped. The next one is synced: until then a power loss may bring back a frame that
    /// was refused in the place of one that was acknowledged, and have those that follow that one follow it.
    pub(super) fn leave_remains(&mut self) {
        #[cfg(feature = "mutants")]
        if crate::wal::mutants::lacks(crate::wal::mutants::Guard::RefusalSync) {
            return;
        }
        self.has_remains = true;
    }

    /// The segment that they were written to takes no further write, and may not hold them.
    pub(super) fn strand(&mut self, segment: &Segment, state: &LogState) {
        if let Some(durable) = self.durable
            && !self.frames.is_empty()
        {
            self.stranded = true;
            state.disturb(|| segment.cut_back(durable));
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
        let settled = self.settle_unsynced(true).await;
        if !matches!(&settled, Err(error) if error.is_out_of_space()) {
            return settled;
        }
        // There may be no further append that would.
        self.make_room().await;
        self.settle_unsynced(true).await
    }

    /// Writes what is stranded anew, and makes the rest durable where that is wanted.
    pub(super) async fn settle_unsynced(&mut self, all: bool) -> Result<()> {
        self.check_previous();
        if all || self.active_segment.is_none() {
            self.wait_for_previous().await;
        }
        if self.unsynced.is_empty() {
            return Ok(());
        }
        if all && !self.unsynced.stranded && self.sync_file().await.is_ok() {
            self.unsynced.clear();
            self.reach_point();
        }
        self.rescue().await
    }

    /// Writes what is stranded anew if that is possible now; the next append or sync tries again.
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
                if self.armed.is_none() {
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
