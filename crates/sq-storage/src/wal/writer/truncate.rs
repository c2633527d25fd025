//! Moves the start and the end of a log.
//!
//! Each change is applied in memory and then committed atomically to the manifest. Only then does
//! [`Removal`] delete files. A truncated segment is never appended to again.

use std::sync::Arc;

use sq_sim::{FileSystem, create_dir_durably};

use super::WalWriter;
use crate::error::{Error, Evidence, Result};
use crate::wal::format::scan::{Walk, Window, stands_at};
use crate::wal::maintenance::removal::Removal;
use crate::wal::manifest::{LogStart, MANIFEST_NAME, ManifestContent, ManifestEntry, Truncation};
use crate::wal::segment::{Extent, SEGMENT_HEADER_LEN};
use crate::wal::state::Segment;

/// Changes that are not yet committed to the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Uncommitted {
    Nothing,
    /// Removed segments.
    Removals,
    /// A new log end, which only the manifest records. No append proceeds until it is committed.
    End,
}

/// The log after a purge or truncation.
struct Change {
    /// The remaining segments, with any truncation applied.
    left: Vec<Arc<Segment>>,
    removed: Vec<ManifestEntry>,
    /// The removed segments whose files may be recycled.
    purged: Vec<Arc<Segment>>,
    start: u64,
    end: u64,
}

impl<F: FileSystem> WalWriter<F> {
    /// Durably removes all records from `offset` on, as a replica or a Raft log must. Does nothing at or
    /// beyond the end of the log.
    ///
    /// Readers see the new end at once, and overlapping reads are retried. [`removal`](Self::removal)
    /// deletes the files.
    ///
    /// # Errors
    /// - [`Error::InsideBatch`], [`Error::BelowStart`] or [`Error::Damaged`]: nothing was changed.
    /// - [`Error::Io`] with `next_offset` unchanged: at most the active segment was closed.
    /// - [`Error::Io`] or cancellation with `next_offset` at `offset`: a crash restores the records,
    ///   until this or another change succeeds.
    pub async fn truncate_from(&mut self, offset: u64) -> Result<()> {
        self.retire_if_abandoned();
        self.commit().await?;
        self.sync().await?;
        if offset >= self.next_offset {
            return Ok(());
        }
        let start = self.state.start();
        if offset < start {
            return Err(Error::BelowStart { offset, start });
        }
        let cut = self.cut_at(offset).await?;
        self.retire();
        self.run_all_jobs().await?;
        let mut change = Change {
            left: Vec::new(),
            removed: Vec::new(),
            purged: Vec::new(),
            start,
            end: offset,
        };
        for segment in self.state.segments().iter() {
            match &cut {
                _ if segment.name.base_offset >= offset => change.remove(segment),
                Some((id, extent)) if segment.id == *id => {
                    change.left.push(Arc::new(segment.cut(*extent)));
                }
                _ => change.left.push(Arc::clone(segment)),
            }
        }
        let cut = cut
            .and_then(|_| change.left.last())
            .map(|s| s.entry(Some(s.seal())));
        let truncation = Truncation {
            offset,
            before_ordinal: self.next_ordinal,
        };
        self.apply(change, |known| {
            known.truncations.push(truncation);
            if let Some(entry) = cut {
                known.set(entry);
            }
        })
        .await;
        self.commit().await
    }

    /// Durably moves the log start offset forward to `offset`. Beyond the end, the log becomes empty and
    /// the next record gets `offset`.
    ///
    /// Reads of lower offsets fail at once with [`ReadError::OutOfRange`](crate::ReadError::OutOfRange).
    /// [`removal`](Self::removal) deletes the segments that lie wholly below it, including the active
    /// one.
    ///
    /// # Errors
    /// [`Error::Io`]. If the start has not moved, at most the active segment was closed. If it has
    /// moved, even in a cancelled call, a crash may undo that until a purge or truncation succeeds. On a
    /// [full disk](Error::is_out_of_space), only the durable records may have been purged; call it
    /// again.
    pub async fn purge_to(&mut self, offset: u64) -> Result<()> {
        self.purge_before(offset, false).await
    }

    /// Like [`purge_to`](Self::purge_to), but keeps the active segment so that appends need not wait for
    /// a new one. The next purge or [`apply_retention`](Self::apply_retention) after its roll removes
    /// it. `offset` is capped at the end of the log.
    ///
    /// # Errors
    /// As for [`purge_to`](Self::purge_to).
    pub async fn advance_start(&mut self, offset: u64) -> Result<()> {
        self.purge_before(offset.min(self.next_offset), true).await
    }

    /// Durably moves the end of the log forward to `offset`, so that the offsets of lost records are
    /// not assigned again. Does nothing if the log has reached `offset`.
    ///
    /// Existing records stay. Reading a skipped offset fails with
    /// [`ReadError::Damaged`](crate::ReadError::Damaged). A log without records starts at `offset`.
    ///
    /// # Errors
    /// As for [`purge_to`](Self::purge_to).
    pub async fn skip_to(&mut self, offset: u64) -> Result<()> {
        if offset <= self.next_offset {
            return self.commit().await;
        }
        let start = self.state.start();
        if start == self.next_offset {
            return self.purge_to(offset).await;
        }
        self.retire_if_abandoned();
        self.sync().await?;
        self.retire();
        self.run_all_jobs().await?;
        let mut left = self.state.segments().to_vec();
        let Some(last) = left.last_mut() else {
            return self.purge_to(offset).await;
        };
        *last = Arc::new(last.cut(Extent {
            end_offset: offset,
            ..last.extent()
        }));
        let entry = last.entry(Some(last.seal()));
        let change = Change {
            left,
            removed: Vec::new(),
            purged: Vec::new(),
            start,
            end: offset,
        };
        self.apply(change, |known| {
            known.set(entry);
        })
        .await;
        self.commit().await
    }

    async fn purge_before(&mut self, offset: u64, keeps_active: bool) -> Result<()> {
        self.stage_purge(offset, keeps_active).await?;
        self.commit().await
    }

    /// Like [`advance_start`](Self::advance_start), but durable only after the next commit of the manifest, which
    /// does not need the writer.
    pub(crate) async fn stage_start(&mut self, offset: u64) -> Result<()> {
        self.stage_purge(offset.min(self.next_offset), true).await
    }

    async fn stage_purge(&mut self, offset: u64, keeps_active: bool) -> Result<()> {
        self.retire_if_abandoned();
        self.commit().await?;
        // On a full disk, this purge may be what frees space for the unsynced records.
        if let Err(error) = self.sync().await
            && offset > self.durable_offset()
        {
            if error.is_out_of_space() {
                // Purge the durable part to free space for them.
                let durable = self.durable_offset();
                Box::pin(self.purge_before(durable, keeps_active)).await?;
            }
            return Err(error);
        }
        let start = self.state.start();
        if offset <= start && !self.has_leftovers() {
            return Ok(());
        }
        if self.unsynced.is_stranded() {
            // The purge may delete the file that a replay would write the stranded records to.
            self.disown_mark().await?;
        }
        let offset = offset.max(start);
        if !keeps_active && self.segment.as_ref().is_some_and(|s| is_gone(s, offset)) {
            self.retire();
        }
        if self.state.segments().is_empty() {
            // The log is empty, so only the manifest can record its start.
            let dir = &self.place.dir;
            let made = create_dir_durably(&*self.fs, dir).await;
            made.map_err(Error::io("create", dir))?;
        }
        self.run_all_jobs().await?;
        let mut change = Change {
            left: Vec::new(),
            removed: Vec::new(),
            purged: Vec::new(),
            start: offset,
            end: offset.max(self.next_offset),
        };
        for segment in self.state.segments().iter() {
            if is_gone(segment, offset) && !self.is_active(segment) {
                change.remove(segment);
                change.purged.push(Arc::clone(segment));
            } else {
                change.left.push(Arc::clone(segment));
            }
        }
        self.apply(change, |_| {}).await;
        Ok(())
    }

    /// Whether any inactive segment lies wholly below the log start, because it was active during the purge.
    pub(super) fn has_leftovers(&self) -> bool {
        let start = self.state.start();
        let segments = self.state.segments();
        segments
            .iter()
            .any(|segment| is_gone(segment, start) && !self.is_active(segment))
    }

    fn is_active(&self, segment: &Segment) -> bool {
        self.segment.as_ref().is_some_and(|s| s.id == segment.id)
    }

    /// Returns the handle that deletes purged and truncated files.
    pub fn removal(&self) -> Removal<F> {
        let (fs, dir) = (Arc::clone(&self.background_fs), self.place.dir.clone());
        Removal::new(fs, self.clock(), dir, Arc::clone(&self.deletes))
    }

    /// Applies a change in memory atomically, and stages it in the manifest.
    async fn apply(&mut self, change: Change, also: impl FnOnce(&mut ManifestContent)) {
        let mut manifest = self.backlog.manifest().await;
        let Change {
            left,
            removed,
            purged,
            start,
            end,
        } = change;
        // Offer them only after the await: a cancelled call leaves them in the log, where they may be truncated.
        for segment in &purged {
            self.deletes.offer(segment);
        }
        let next_ordinal = self.next_ordinal;
        let moves_start = start > self.state.start() || left.is_empty();
        self.uncommitted = self.uncommitted.max(Uncommitted::Removals);
        manifest.change(|known| {
            known.remove(&removed);
            if moves_start {
                known.log_start = Some(LogStart {
                    offset: start,
                    next_ordinal,
                });
            }
            also(known);
        });
        self.deletes.mark_removed(&removed);
        self.closed.retain(|c| c.offsets.start < end);
        for closed in &mut self.closed {
            closed.offsets.end = closed.offsets.end.min(end);
        }
        self.state.remove(left, start..end);
        if end != self.next_offset {
            self.next_offset = end;
            self.segment_base_offset = end;
            self.uncommitted = Uncommitted::End;
        }
    }

    /// Drains the backlog, so that no queued job refers to a segment that is about to be removed.
    pub(super) async fn run_all_jobs(&self) -> Result<()> {
        let done = self.backlog.run(&self.fs).await;
        match (done, &self.config.reserve) {
            (Err(Error::Io { source, .. }), Some(reserve))
                if reserve.give_back_for(&source).await =>
            {
                self.backlog.run(&self.fs).await
            }
            (done, _) => done,
        }
    }

    /// Durably commits any changes staged by [`apply`](Self::apply).
    pub(super) async fn commit(&mut self) -> Result<()> {
        let mut manifest = self.backlog.manifest().await;
        let mut committed = manifest.commit(&self.fs).await;
        if let (Err(e), Some(reserve)) = (&committed, &self.config.reserve)
            && reserve.give_back_for(e).await
        {
            // Retry with the reserve released: this commit is what frees space on a full disk.
            committed = manifest.commit(&self.fs).await;
        }
        committed.map_err(Error::io("write", manifest.dir().join(MANIFEST_NAME)))?;
        self.uncommitted = Uncommitted::Nothing;
        Ok(())
    }

    /// The id and new extent of the segment that a truncation at `offset` splits; `None` at a segment boundary.
    async fn cut_at(&self, offset: u64) -> Result<Option<(u64, Extent)>> {
        let segments = self.state.segments();
        let holds =
            |s: &&Arc<Segment>| s.name.base_offset < offset && s.extent().end_offset > offset;
        let Some(segment) = segments.iter().rev().find(holds) else {
            return Ok(None);
        };
        let bytes = end_of(&*self.fs, segment, offset).await?;
        let end_offset = offset;
        Ok(Some((segment.id, Extent { end_offset, bytes })))
    }
}

/// Whether a segment lies wholly below `start`.
fn is_gone(segment: &Segment, start: u64) -> bool {
    segment.name.base_offset < start && segment.extent().end_offset <= start
}

impl Change {
    fn remove(&mut self, segment: &Segment) {
        self.removed.push(segment.entry(Some(segment.seal())));
    }
}

/// The position after the segment's last record below `offset`. The segment must contain `offset`.
///
/// Opens its own handle, so it never waits for readers or their cache.
async fn end_of<F: FileSystem>(fs: &F, segment: &Segment, offset: u64) -> Result<u64> {
    let path = &segment.path;
    let opened = segment.open_read_only(fs).await;
    let file = opened.map_err(Error::io("open", path))?;
    let known = segment.in_live_index(|index| index.before_offset(offset));
    let start = (segment.name.base_offset, SEGMENT_HEADER_LEN as u64);
    let extent = segment.extent();
    let (first, position) = match known.flatten() {
        // An index entry from a recovery point may be wrong.
        Some(place) if place.1 < segment.points.unverified_below() => {
            let is_there = stands_at(&*file, extent.bytes, segment.id, place).await;
            let is_there = is_there.map_err(Error::io("read", path))?;
            if is_there { place } else { start }
        }
        known => known.unwrap_or(start),
    };
    let window = Window::new(&*file, extent.bytes);
    let mut walk = Walk::from(window, position, Some(segment.id), first);
    loop {
        if walk.expected.offset == offset {
            return Ok(walk.position);
        }
        let position = walk.position;
        match walk.next().await.map_err(Error::io("read", path))? {
            Ok((_, frame)) if frame.header.end_offset() > offset => {
                let batch = frame.header.base_offset..frame.header.end_offset();
                return Err(Error::InsideBatch { offset, batch });
            }
            Ok(_) => {}
            Err(stop) => {
                let damage = Error::Damaged {
                    path: path.clone(),
                    position,
                    offset: walk.expected.offset,
                    reason: stop.reason(),
                    evidence: Evidence::Readable(extent.end_offset),
                };
                let found = walk.skip().await.map_err(Error::io("read", path))?;
                if !found || walk.expected.offset > offset {
                    return Err(damage);
                }
            }
        }
    }
}
