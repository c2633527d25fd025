//! Creates, rolls and seals segments.
//!
//! Rules:
//! - Creating, renaming or deleting a file is durable only after a directory sync. Until then a new file can vanish,
//!   and a deleted one reappear.
//!   Checked by `directories_that_are_not_synced_are_noticed`.
//! - A seal by size is decided before the write that would pass the cap, so that the cap holds. A frame larger than a
//!   segment gets its own.
//!   Checked by `rotates_by_size` and `a_record_larger_than_a_segment_gets_one_of_its_own`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{FileHandle, FileSystem, create_dir_durably};

use super::framed::Framed;
use super::prepared::Origin;
use super::{ClosedSegment, Opens, WalWriter};
use crate::error::{Error, Result};
use crate::wal::budget::BudgetPermit;
use crate::wal::config::MaintenanceMode;
use crate::wal::format::index::Index;
use crate::wal::maintenance::{MAX_BACKLOG, MaintenanceJob};
use crate::wal::prealloc::zero_fill::Zone;
use crate::wal::segment::{Extent, SEGMENT_HEADER_LEN, SegmentName};
use crate::wal::state::Segment;

impl<F: FileSystem> WalWriter<F> {
    /// Retires the active file after a failure. It is never written again.
    pub(super) fn poison(&mut self) {
        self.poisoned_in_a_row = self.poisoned_in_a_row.saturating_add(1);
        self.taint_active();
        self.retire();
    }

    /// Retires the active file if an earlier write was cancelled.
    pub(crate) fn retire_if_abandoned(&mut self) {
        if std::mem::take(&mut self.write_under_way) {
            self.unsynced.leave_remains();
            self.taint_active();
            self.retire();
        }
    }

    /// Prevents recycling of the active file, whose content is unknown or may still change.
    fn taint_active(&self) {
        if let Some(segment) = &self.segment {
            segment.reuse.taint();
        }
    }

    /// Releases the active segment, which ends at the last acknowledged record.
    pub(crate) fn retire(&mut self) {
        self.active_segment = None;
        self.backlog.ahead().end();
        if let Some(cache) = &mut self.cache {
            cache.end_segment();
        }
        let Some(segment) = self.segment.take() else {
            return;
        };
        self.unsynced.strand(&segment, &self.state);
        let extent = segment.extent();
        let cache = self.config.segment_cache.clone();
        let index = MaintenanceJob::WriteIndex(Arc::clone(&segment), cache);
        self.deferred_jobs.push(index);
        if extent.end_offset > segment.name.base_offset
            && let Some(sidecar) = self.sidecar(extent.end_offset)
        {
            let sidecar = MaintenanceJob::WriteSidecar(Arc::clone(&segment), sidecar);
            self.deferred_jobs.push(sidecar);
        }
        let seal = MaintenanceJob::ListSealed(Arc::clone(&segment));
        self.deferred_jobs.push(seal);
        self.queue_deferred_jobs();
        self.closed.push(ClosedSegment {
            path: segment.path.clone(),
            offsets: segment.name.base_offset..extent.end_offset,
            id: segment.id,
            bytes: extent.bytes,
        });
    }

    /// Queues the deferred seal jobs, unless acknowledged records are stranded. Sealing a segment before those records
    /// would lose them if the process crashed.
    pub(super) fn queue_deferred_jobs(&mut self) {
        if self.unsynced.is_stranded() {
            return;
        }
        for job in std::mem::take(&mut self.deferred_jobs) {
            self.queue_job(job);
        }
    }

    /// Switches to the armed successor, or creates a new segment.
    pub(super) async fn roll(&mut self) -> Result<()> {
        if self.switch() {
            return Ok(());
        }
        self.may_open()?;
        self.open_segment(self.free_id()).await
    }

    /// An id that no current or known past segment has.
    pub(super) fn free_id(&self) -> u64 {
        let is_taken = |id| self.state.holds(id) || self.deletes.knows_id(id);
        self.config.segment_ids.draw_free(is_taken)
    }

    /// Rolls before `frame`. If that fails, an active segment that is too old but has room is kept.
    pub(super) async fn roll_for<B: Framed>(&mut self, frame: &B) -> Result<()> {
        let Err(error) = self.roll().await else {
            return Ok(());
        };
        if self.active_segment.is_none() || !self.has_room(self.segment_position, frame.frame_len())
        {
            return Err(error);
        }
        tracing::warn!(dir = %self.place.dir.display(), %error, "failed to roll by age; continuing in the active segment");
        self.outlived_at = Some(self.clock.now());
        Ok(())
    }

    /// Fails unless the writer may create segments itself.
    pub(super) fn may_open(&self) -> Result<()> {
        if self.opens == Opens::Itself {
            return Ok(());
        }
        let path = self.place.dir.clone();
        Err(Error::NoSuccessor { path })
    }

    /// Zero-fills the next chunk, if maintenance is inline and one is needed.
    pub(super) async fn zero_a_piece(&self) {
        let ahead = self.backlog.ahead();
        if self.config.maintenance == MaintenanceMode::Inline
            && ahead.due_in(self.clock.now()).is_some()
        {
            Box::pin(ahead.zero(&*self.fs, &*self.clock, true)).await;
        }
    }

    /// Creates the next segment and makes it active. On failure, the previous segment is unchanged.
    pub(super) async fn open_segment(&mut self, id: u64) -> Result<()> {
        let base_offset = self.durable_offset();
        let (name, file) = self.create_file(base_offset, id).await?;
        let path = self.place.dir.join(name.file_name());
        if let Err(e) = self.finish_file(&*file, &path).await {
            // Best effort: an empty file that stays is removed when the partition is next opened.
            let _ = self.fs.remove_file(&path).await;
            return Err(e);
        }
        self.begin_segment(id, name, file, None);
        Ok(())
    }

    /// Makes a file that holds only a header the active segment. A `prepared` file is renamed later.
    ///
    /// This is synchronous, so cancellation leaves exactly one segment active, with no I/O in flight on it.
    pub(super) fn begin_segment(
        &mut self,
        id: u64,
        name: SegmentName,
        file: Box<dyn FileHandle>,
        prepared: Option<Origin>,
    ) {
        let ordinal = self.next_ordinal;
        self.next_ordinal = self.next_ordinal.saturating_add(1);
        let bytes = SEGMENT_HEADER_LEN as u64;
        let extent = Extent {
            end_offset: name.base_offset,
            bytes,
        };
        let path = self.place.dir.join(name.file_name());
        let is_prepared = prepared.is_some();
        let recycled = prepared.as_ref().and_then(|origin| origin.recycled);
        let (prepared, zeroed) = prepared.map(|o| (o.path, o.zeroed)).unzip();
        let segment = Segment::new(id, ordinal, name, path, extent)
            .prepared_at(prepared)
            .recycled(recycled);
        let segment = Arc::new(segment.with_index(Index::default()));
        // The new name must be durable before the manifest lists it.
        if is_prepared {
            self.queue_job(MaintenanceJob::Name(Arc::clone(&segment)));
        }
        self.finish_active();
        self.state.push(Arc::clone(&segment));
        self.backlog.space().roll(id, |id| self.state.holds(id));
        self.queue_job(MaintenanceJob::ListCreated(Arc::clone(&segment)));
        self.zero_ahead(&segment, bytes, zeroed);
        self.active_segment = Some(file);
        self.segment = Some(segment);
        self.segment_base_offset = name.base_offset;
        self.segment_position = bytes;
        self.segment_opened_at = self.clock.now();
        self.segment_age_when_opened = Duration::ZERO;
        self.outlived_at = None;
        self.recorded_commit = 0;
        self.has_unsynced_write = false;
        self.begin_points(id, bytes);
        self.has_jobs = true;
    }

    /// Starts zero-filling ahead of `position` in the active segment.
    pub(super) fn zero_ahead(
        &self,
        segment: &Arc<Segment>,
        position: u64,
        zeroed: Option<BudgetPermit>,
    ) {
        let (end, most) = (self.config.max_segment_bytes, self.config.zero_ahead_bytes);
        if most == 0 {
            return;
        }
        let zone = Zone::new(
            Arc::clone(segment),
            &self.config.zeroing,
            end,
            most,
            position,
        );
        let zone = match zeroed {
            Some(zeroed) => zone.zeroed(zeroed),
            None => zone,
        };
        let zone = match segment.recycled {
            Some(written) => zone.recycled(written),
            None => zone,
        };
        self.backlog.ahead().begin(zone);
    }

    /// Creates a file under the plain name, or with the id in its name if the plain one is taken.
    async fn create_file(
        &mut self,
        base_offset: u64,
        id: u64,
    ) -> Result<(SegmentName, Box<dyn FileHandle>)> {
        let dir = self.place.dir.clone();
        if self.state.segments().is_empty() {
            let made = create_dir_durably(&*self.fs, &dir).await;
            made.map_err(Error::io("create", &dir))?;
        }
        let plain = SegmentName {
            base_offset,
            id: None,
        };
        // Another segment with this base, not necessarily the last, may still be waiting to take the plain name.
        let segments = self.state.segments();
        let from_here = segments.iter().rev();
        let from_here = from_here.take_while(|s| s.name.base_offset == base_offset);
        let is_given = from_here
            .filter(|s| s.name == plain)
            .any(|s| s.prepared().is_some());
        if !is_given && !self.deletes.knows(plain) {
            self.last_attempt = Some(base_offset);
            let path = dir.join(plain.file_name());
            match self.fs.create_new(&path).await {
                Ok(file) => return Ok((plain, file)),
                Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(Error::io("create", path)(e)),
            }
        }
        let name = SegmentName {
            base_offset,
            id: Some(id),
        };
        let path = dir.join(name.file_name());
        let created = match self.fs.create_new(&path).await {
            // Only a failed attempt with the same id can have left it.
            Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {
                let removed = self.fs.remove_file(&path).await;
                removed.map_err(Error::io("remove", &path))?;
                self.fs.create_new(&path).await
            }
            created => created,
        };
        Ok((name, created.map_err(Error::io("create", path))?))
    }

    /// Writes a new file's header, and syncs the file and its directory.
    async fn finish_file(&self, file: &dyn FileHandle, path: &Path) -> Result<()> {
        let header = Bytes::copy_from_slice(&self.place.header.encode());
        file.write_at(0, &[header])
            .await
            .map_err(Error::io("write", path))?;
        file.sync_all().await.map_err(Error::io("sync", path))?;
        let dir = &self.place.dir;
        self.fs
            .sync_dir(dir)
            .await
            .map_err(Error::io("sync", dir))?;
        Ok(())
    }

    /// Finishes the active segment. All its records must be durable.
    pub(super) fn finish_active(&mut self) {
        let length = self.segment_position;
        if let (Some(file), Some(segment)) = (self.active_segment.take(), &self.segment) {
            self.backlog.space().forget(segment.id);
            self.backlog.push(MaintenanceJob::Trim {
                segment: Arc::clone(segment),
                length: Some(length),
                written_through: Arc::new(Mutex::new(Some(file))),
            });
        }
        self.retire();
    }

    /// Runs queued jobs if maintenance is inline or the backlog is too long.
    pub(super) async fn keep_up(&mut self) {
        match self.config.maintenance {
            MaintenanceMode::Handed if self.backlog.len() <= MAX_BACKLOG => {}
            MaintenanceMode::Inline | MaintenanceMode::Handed => self.run_jobs().await,
        }
    }

    /// Runs queued jobs. Appends do not depend on them, so a failure is only logged and retried later.
    pub(super) async fn run_jobs(&mut self) {
        // The backlog has logged the error.
        let _ = self.backlog.run(&self.fs).await;
    }

    /// Seals and returns the active segment, or `None` if there is none or it is empty. The next append
    /// opens a new one.
    ///
    /// # Errors
    /// [`Error::Sync`] or [`Error::Write`]. Acknowledged records are not affected. The segment is closed
    /// anyway, except that it may stay active on a full disk.
    pub async fn close_active_segment(&mut self) -> Result<Option<ClosedSegment>> {
        self.write_mark(true).await?;
        self.sync_file().await?;
        if self.segment.is_none() || self.segment_is_empty() {
            return Ok(None);
        }
        if let Some(segment) = &self.segment {
            let bytes = self.segment_position;
            segment.extend(Extent {
                end_offset: self.next_offset,
                bytes,
            });
        }
        self.finish_active();
        self.keep_up().await;
        // Pop it last, so that a cancelled call leaves it for `take_closed`.
        Ok(self.closed.pop())
    }
}
