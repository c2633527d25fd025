//! Finds the file and position at which a read starts.

use std::io;
use std::sync::Arc;

use sq_sim::FileSystem;

use super::{LogReader, read_error};
use crate::error::{Error, ReadError};
use crate::wal::cache::{OpenFile, SealedIndex};
use crate::wal::format::companion::Companion;
use crate::wal::format::index::{Index, checksum};
use crate::wal::format::scan::{self, Scope, Seen, Walk, Window, walk_runs};
use crate::wal::manifest::SegmentTimes;
use crate::wal::segment::SEGMENT_HEADER_LEN;
use crate::wal::state::{Segment, dir};

/// A frame's offset and position.
type Place = (u64, u64);

impl<F: FileSystem> LogReader<F> {
    /// Returns the segment's cached file handle, or opens one.
    pub(super) async fn open(&self, segment: &Segment) -> Result<Arc<OpenFile>, ReadError> {
        let cache = self.state.segment_cache();
        if let Some(file) = cache.file(&segment.slot) {
            return Ok(file);
        }
        match segment.open_read_only(&*self.fs).await {
            Ok(file) => Ok(cache.keep_file(&segment.slot, file.into())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                Err(ReadError::Damaged(Error::MissingSegment {
                    path: segment.path.clone(),
                    base_offset: segment.name.base_offset,
                }))
            }
            Err(e) => Err(read_error(segment)(e)),
        }
    }

    /// Starts a walk at the nearest known position at or before `offset`, reading `piece_len` bytes at a time.
    pub(super) async fn walk_to<'f>(
        &self,
        segment: &Segment,
        opened: &'f OpenFile,
        offset: u64,
        piece_len: usize,
    ) -> Result<Walk<'f>, ReadError> {
        let (first, position) = match opened.place(offset) {
            Some(position) => (offset, position),
            None => self
                .place(segment, opened, |index| index.before_offset(offset))
                .await?
                // With no index entry, start at the first frame, so that the walk reports any damage there.
                .unwrap_or((segment.name.base_offset, SEGMENT_HEADER_LEN as u64)),
        };
        let window = Window::new(&*opened.file, segment.extent().bytes).with_piece_len(piece_len);
        Ok(Walk::from(window, position, Some(segment.id), first))
    }

    /// Looks up a position in the segment's index. Rebuilds an unverified index if the entry matches no frame.
    pub(super) async fn place(
        &self,
        segment: &Segment,
        opened: &OpenFile,
        look: impl Fn(&Index) -> Option<Place> + Send,
    ) -> Result<Option<Place>, ReadError> {
        let unverified_below = segment.points.unverified_below();
        let live = match segment.in_live_index(&look) {
            Some(Some(place))
                if place.1 < unverified_below && !stands_at(segment, opened, place).await? =>
            {
                mend_index(segment, opened, unverified_below).await?;
                segment.in_live_index(&look)
            }
            live => live,
        };
        if let Some(found) = live {
            return Ok(found);
        }
        let sealed = self.sealed_index(segment, opened).await?;
        let found = look(&sealed.index);
        if let Some(place) = found
            && !sealed.is_certain
            && !stands_at(segment, opened, place).await?
        {
            let sealed = self.make_index_anew(segment, opened).await?;
            return Ok(look(&sealed.index));
        }
        Ok(found)
    }

    /// The segment's greatest timestamp by its index, ignoring its seal. `None` if it is empty or missing.
    pub(super) async fn max_timestamp(&self, segment: &Segment) -> Result<Option<i64>, ReadError> {
        let greatest = |index: &Index| index.times().map(|times| times.max_timestamp_ms);
        if let Some(found) = segment.in_live_index(greatest) {
            return Ok(found);
        }
        let opened = match self.open(segment).await {
            // A missing segment must not hide the others.
            Err(ReadError::Damaged(_)) => return Ok(None),
            opened => opened?,
        };
        let sealed = self.sealed_index(segment, &opened).await?;
        Ok(greatest(&sealed.index))
    }

    /// The segment's timestamps by its index; `None` if its file does not provide them.
    pub(crate) async fn times_of(&self, segment: &Segment) -> Option<SegmentTimes> {
        if let Some(times) = segment.in_live_index(Index::times) {
            return times;
        }
        let opened = self.open(segment).await.ok()?;
        self.sealed_index(segment, &opened)
            .await
            .ok()?
            .index
            .times()
    }

    /// A finished segment's index: cached, loaded from its file, or rebuilt.
    async fn sealed_index(
        &self,
        segment: &Segment,
        opened: &OpenFile,
    ) -> Result<Arc<SealedIndex>, ReadError> {
        let cache = self.state.segment_cache();
        let cell = cache.index(&segment.slot);
        let mut is_new = false;
        let found = cell
            .get_or_try_init(|| async {
                is_new = true;
                match self.load_index(segment).await {
                    Some(index) => Ok(Arc::new(index)),
                    None => self.build_index(segment, opened).await.map(Arc::new),
                }
            })
            .await;
        match found {
            Ok(index) => {
                if is_new {
                    cache.keep_index(&segment.slot, Arc::clone(index));
                }
                Ok(Arc::clone(index))
            }
            Err(e) => {
                cache.forget_index(&segment.slot);
                Err(e)
            }
        }
    }

    /// Reads a segment's index file. `None` if it is missing, unreadable or invalid; it can always be rebuilt.
    async fn load_index(&self, segment: &Segment) -> Option<SealedIndex> {
        let file = Companion::Index.read(&*self.fs, dir(segment), &segment.name);
        let file = file.await?;
        let index = Index::decode(&file, &segment.subject())?;
        let (found, listed) = (checksum(&file), segment.index_checksum());
        let is_certain = found == listed;
        // If the manifest records no checksum, use the index as unverified.
        (is_certain || listed == 0).then_some(SealedIndex { index, is_certain })
    }

    async fn make_index_anew(
        &self,
        segment: &Segment,
        opened: &OpenFile,
    ) -> Result<Arc<SealedIndex>, ReadError> {
        tracing::warn!(segment = %segment.path.display(), "invalid segment index; rebuilding it");
        let built = Arc::new(self.build_index(segment, opened).await?);
        let cache = self.state.segment_cache();
        cache.keep_index(&segment.slot, Arc::clone(&built));
        Ok(built)
    }

    /// Scans the whole segment to build its index, and writes the index file.
    async fn build_index(
        &self,
        segment: &Segment,
        opened: &OpenFile,
    ) -> Result<SealedIndex, ReadError> {
        let subject = segment.subject();
        let limit = subject.extent.bytes;
        let index = read_index(segment, opened, limit).await?;
        // Do not leave an index file for a segment that was removed meanwhile.
        if self.state.holds(segment.id) {
            let file = index.encode(&subject);
            // A damaged segment's index no longer matches the manifest's checksum.
            segment.set_index_checksum(checksum(&file));
            let written =
                Companion::Index.write(&*self.fs, dir(segment), &segment.name, file, true);
            if let Err(error) = written.await {
                tracing::debug!(segment = %segment.path.display(), %error, "failed to write the segment index; it is rebuilt on demand");
            }
        }
        Ok(SealedIndex {
            index,
            is_certain: true,
        })
    }
}

/// Rebuilds the part of an active segment's index that came from a recovery point.
async fn mend_index(
    segment: &Segment,
    opened: &OpenFile,
    unverified_below: u64,
) -> Result<(), ReadError> {
    tracing::warn!(segment = %segment.path.display(),
        "invalid index in the recovery point; rescanning the segment");
    let front = read_index(segment, opened, unverified_below).await?;
    segment.mend_index(unverified_below, front);
    Ok(())
}

/// Builds the index of the frames before position `limit`.
async fn read_index(segment: &Segment, opened: &OpenFile, limit: u64) -> Result<Index, ReadError> {
    let scope = Scope {
        file: &*opened.file,
        limit,
        id: Some(segment.id),
        base_offset: segment.name.base_offset,
        from: None,
        max_zeros: limit,
        // The scan never passes the segment's end, so it sees no stale data.
        is_recycled: false,
    };
    let end = segment.extent().end_offset;
    let mut index = Index::default();
    let visit = |seen: Seen<'_>| {
        if seen.header.base_offset < end {
            index.note(seen.position, seen.header, seen.begins);
        }
    };
    walk_runs(scope, visit).await.map_err(read_error(segment))?;
    Ok(index)
}

/// Whether the index entry `place` matches a frame of the segment.
async fn stands_at(segment: &Segment, opened: &OpenFile, place: Place) -> Result<bool, ReadError> {
    let limit = segment.extent().bytes;
    let found = scan::stands_at(&*opened.file, limit, segment.id, place).await;
    found.map_err(read_error(segment))
}
