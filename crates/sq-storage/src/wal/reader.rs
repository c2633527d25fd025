//! Reads a log concurrently with its writer.

mod seek;

use std::io;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;

use sq_sim::FileSystem;
use tokio::sync::watch;

use super::format::index::Index;
use super::format::scan::{Walk, Window};
use super::format::stored_frame::StoredFrame;
use super::manifest::{SegmentTimes, read_manifest};
use super::segment::Extent;
use super::state::{LogState, Segment, dir};
use crate::error::{Error, Evidence, ReadError};
use crate::frame::{FRAME_HEADER_LEN, Frame, FrameHeader};
use crate::scheduler::IoClass;

/// The extra bytes read to get from the nearest index entry to the first requested frame.
const READ_AHEAD_LEN: usize = 40 * 1024;

/// The assumed payload size in bytes, until a frame has been read.
const USUAL_LEN: usize = 1024;

/// The most frames that a result reserves capacity for at once.
const MAX_RESERVED: usize = 2048;

/// The limit for the first reservation.
const FIRST_RESERVED: usize = 64;

/// A segment as [`LogReader::segments`] lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Its file.
    pub path: PathBuf,
    /// The segment id.
    pub id: u64,
    /// The offset of its first record.
    pub base_offset: u64,
    /// The offset after the last readable record.
    pub end_offset: u64,
    /// The readable length in bytes.
    pub bytes: u64,
}

/// A cloneable reader that sees records as soon as they are acknowledged. Under
/// [`SyncPolicy::Every`](super::SyncPolicy::Every) they may not be
/// [durable](super::WalWriter::durable_offset) yet. After the writer is dropped, it keeps its last view
/// of the log.
#[derive(Debug)]
pub struct LogReader<F: FileSystem> {
    pub(crate) fs: Arc<F>,
    state: Arc<LogState>,
}

// Its `parking_lot` locks lack these traits.
impl<F: FileSystem + RefUnwindSafe> UnwindSafe for LogReader<F> {}
impl<F: FileSystem + RefUnwindSafe> RefUnwindSafe for LogReader<F> {}

/// The source of a segment's maximum timestamp.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimestampSource {
    Seals,
    Indexes,
}

impl<F: FileSystem> Clone for LogReader<F> {
    fn clone(&self) -> Self {
        Self {
            fs: Arc::clone(&self.fs),
            state: Arc::clone(&self.state),
        }
    }
}

impl<F: FileSystem> LogReader<F> {
    pub(super) fn new(fs: Arc<F>, state: Arc<LogState>) -> Self {
        Self { fs, state }
    }

    pub(super) fn fs(&self) -> &Arc<F> {
        &self.fs
    }

    pub(super) fn state(&self) -> &LogState {
        &self.state
    }

    /// The log start offset.
    pub fn start_offset(&self) -> u64 {
        self.state.start()
    }

    /// The offset after the last acknowledged record.
    pub fn end_offset(&self) -> u64 {
        self.state.end()
    }

    /// Watches [`end_offset`](Self::end_offset). The channel closes with the log's last handle.
    ///
    /// Truncation lowers the value. Intermediate values may be skipped, so this cannot detect every
    /// truncation.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.state.subscribe()
    }

    /// Waits until the log holds `offset` or is truncated below it.
    pub async fn wait_for(&self, offset: u64) {
        let mut watch = self.watch();
        loop {
            let (end, greatest) = {
                // Neither value changes while the end is borrowed.
                let seen = watch.borrow_and_update();
                (*seen, self.state.greatest_end())
            };
            // The caller may have seen an end offset that has since been truncated.
            let is_cut_off = end < offset && offset <= greatest;
            // The sender lives in the state that this reader shares, so the channel can't close.
            if end > offset || is_cut_off || watch.changed().await.is_err() {
                return;
            }
        }
    }

    /// Retries a read that overlapped a truncation, since it may mix old and new records.
    ///
    /// If only the log start moved, `counts` decides whether to keep the result, which may be a spurious error from a
    /// file being deleted. It must accept results that the purge did not affect, or a slow read could retry forever.
    async fn undisturbed<T, Attempt>(
        &self,
        attempt: impl Fn() -> Attempt,
        counts: impl Fn(&Result<T, ReadError>) -> bool,
    ) -> Result<T, ReadError>
    where
        Attempt: Future<Output = Result<T, ReadError>>,
    {
        loop {
            let (cuts, start) = (self.state.cuts(), self.start_offset());
            let read = attempt().await;
            // The counter is odd during a truncation.
            let is_whole = cuts.is_multiple_of(2) && self.state.cuts() == cuts;
            if is_whole && (self.start_offset() == start || counts(&read)) {
                return read;
            }
        }
    }

    /// Whether a whole-log search is valid although the start moved. It is not if a segment was purged during the
    /// search, or the error concerns a purged file.
    fn is_found<T>(&self, found: &Result<T, ReadError>) -> bool {
        match found {
            Ok(_) => true,
            Err(ReadError::Io { path, .. }) => {
                self.state.segments().iter().any(|s| s.path == *path)
            }
            Err(e) => !matches!(e, ReadError::OutOfRange { .. }),
        }
    }

    /// Fails if the segment was purged after the log started at `start`, since the search may have missed a match in
    /// it.
    fn check_held(&self, segment: &Segment, start: u64) -> Result<(), ReadError> {
        let (now, last) = (self.start_offset(), segment.extent().end_offset);
        if last <= start || last > now {
            return Ok(());
        }
        Err(ReadError::OutOfRange {
            offset: start,
            start: now,
            end: self.end_offset(),
        })
    }

    /// The segments, oldest first.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        let segments = self.state.segments();
        let info = |s: &Arc<Segment>| {
            let Extent { end_offset, bytes } = s.extent();
            let (path, base_offset) = (s.current_path(), s.name.base_offset);
            SegmentInfo {
                path,
                id: s.id,
                base_offset,
                end_offset,
                bytes,
            }
        };
        segments.iter().map(info).collect()
    }

    /// Reads whole frames, starting with the one that holds `offset`, up to `max_bytes` of payload. An
    /// empty payload counts as one byte. Returns at least one frame, or none at the end of the log.
    ///
    /// # Errors
    /// - [`ReadError::OutOfRange`] outside the log.
    /// - [`ReadError::Damaged`] if the first frame is damaged. Later damage only shortens the result.
    /// - [`ReadError::Unwritten`] or [`ReadError::Io`] if the file system fails.
    pub async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<StoredFrame>, ReadError> {
        let is_outside = |read: &Result<_, _>| matches!(read, Err(ReadError::OutOfRange { .. }));
        let attempt = || self.read_once(offset, max_bytes);
        let read = self.undisturbed(attempt, |read| {
            offset >= self.start_offset() || is_outside(read)
        });
        match read.await {
            Err(ReadError::Damaged(e)) if self.state.is_left() => {
                let gone = self.gone_since(offset).await;
                Err(gone.unwrap_or(ReadError::Damaged(e)))
            }
            read => read,
        }
    }

    /// Returns `OutOfRange` if the manifest shows that `offset` was removed after this reader's writer was dropped. A
    /// later writer may have purged it and recycled its file.
    async fn gone_since(&self, offset: u64) -> Option<ReadError> {
        let segment = self.segment_at(offset)?;
        let found = read_manifest(&*self.fs, dir(&segment)).await.ok()?;
        let (start, limit) = (found.start_offset(), found.limit_of(segment.ordinal));
        let end = self.end_offset().min(limit).max(start);
        let is_gone = offset < start || offset >= limit;
        is_gone.then_some(ReadError::OutOfRange { offset, start, end })
    }

    async fn read_once(
        &self,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredFrame>, ReadError> {
        let (start, end) = (self.start_offset(), self.end_offset());
        if offset < start || offset > end {
            return Err(ReadError::OutOfRange { offset, start, end });
        }
        let mut frames = Vec::new();
        let mut next = offset;
        let mut left = max_bytes;
        while next < end && (frames.is_empty() || left > 0) {
            let before = frames.len();
            if !self.state.tail().read(next, end, &mut left, &mut frames) {
                // Read the file only up to the cached tail. The next iteration checks the cache again.
                let end = self
                    .state
                    .tail()
                    .start()
                    .map_or(end, |start| end.min(start));
                let read = self.read_file(next, end, &mut left, &mut frames).await;
                match read {
                    Err(e) if frames.is_empty() => return Err(e),
                    Err(_) => break,
                    Ok(()) => {}
                }
            }
            if frames.len() == before {
                break;
            }
            next = frames.last().map_or(end, StoredFrame::end_offset);
        }
        if IoClass::is_following() {
            self.state.tail().note_read(offset..next);
        }
        Ok(frames)
    }

    /// Returns the first readable offset at or after `offset`, or the end of the log.
    ///
    /// # Errors
    /// As for [`read`](Self::read), except that damage is skipped.
    pub async fn skip_damage(&self, mut offset: u64) -> Result<u64, ReadError> {
        while offset < self.end_offset() {
            match self.read(offset, 0).await {
                Ok(_) => return Ok(offset),
                Err(ReadError::Damaged(_)) => {}
                Err(e) => return Err(e),
            }
            let segments = self.state.segments();
            let later = segments
                .iter()
                .map(|s| s.name.base_offset)
                .find(|base| *base > offset);
            let within = match self.segment_at(offset) {
                // A missing or unreadable file has no position to resume from.
                Some(segment) => self.next_behind(&segment, offset).await.unwrap_or(None),
                None => None,
            };
            offset = within.or(later).unwrap_or_else(|| self.end_offset());
        }
        Ok(self.end_offset())
    }

    /// The first frame whose greatest timestamp is at least `timestamp_ms`; `None` if there is none.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub async fn find_by_timestamp(
        &self,
        timestamp_ms: i64,
    ) -> Result<Option<StoredFrame>, ReadError> {
        self.find_by_timestamp_from(timestamp_ms, 0).await
    }

    /// Like [`find_by_timestamp`](Self::find_by_timestamp), among the frames that end after `from`.
    #[doc(hidden)]
    pub async fn find_by_timestamp_from(
        &self,
        timestamp_ms: i64,
        from: u64,
    ) -> Result<Option<StoredFrame>, ReadError> {
        let attempt = || self.find_by_timestamp_once(timestamp_ms, from);
        self.undisturbed(attempt, |found| self.is_found(found))
            .await
    }

    async fn find_by_timestamp_once(
        &self,
        timestamp_ms: i64,
        from: u64,
    ) -> Result<Option<StoredFrame>, ReadError> {
        let offsets = self.start_offset().max(from)..self.end_offset();
        for segment in self.state.segments().iter() {
            let is_before = |times: SegmentTimes| times.max_timestamp_ms < timestamp_ms;
            if segment.times().is_some_and(is_before) || segment.extent().end_offset < from {
                continue;
            }
            let found = self.find_in(segment, timestamp_ms, &offsets).await;
            self.check_held(segment, offsets.start)?;
            if let Some(found) = found? {
                return Ok(Some(found));
            }
        }
        let in_memory = self.in_no_file(from);
        let is_it = |frame: &StoredFrame| frame.max_timestamp_ms >= timestamp_ms;
        Ok(in_memory.into_iter().find(is_it))
    }

    /// The cached frames from `offset` on that are in no file: acknowledged, but awaiting a rewrite after a failed
    /// sync.
    fn in_no_file(&self, offset: u64) -> Vec<StoredFrame> {
        let written = self.state.segments().last().map(|s| s.extent().end_offset);
        let next = written.unwrap_or(0).max(self.start_offset()).max(offset);
        let (end, mut left, mut frames) = (self.end_offset(), usize::MAX, Vec::new());
        if next < end {
            self.state.tail().read(next, end, &mut left, &mut frames);
        }
        frames
    }

    /// The segment's first frame within `offsets` whose timestamp is at least `timestamp_ms`. Skips damage.
    async fn find_in(
        &self,
        segment: &Segment,
        timestamp_ms: i64,
        offsets: &Range<u64>,
    ) -> Result<Option<StoredFrame>, ReadError> {
        let opened = match self.open(segment).await {
            // A missing segment must not hide the others.
            Err(ReadError::Damaged(_)) => return Ok(None),
            opened => opened?,
        };
        let look = |index: &Index| index.before_timestamp(timestamp_ms);
        let Some((offset, position)) = self.place(segment, &opened, look).await? else {
            return Ok(None);
        };
        let window =
            Window::new(&*opened.file, segment.extent().bytes).growing_from(READ_AHEAD_LEN);
        let mut walk = Walk::from(window, position, Some(segment.id), offset);
        loop {
            let found = match self.step(&mut walk, segment, offsets.end).await {
                Err(ReadError::Damaged(_)) if walk.skip().await.map_err(read_error(segment))? => {
                    continue;
                }
                Ok(None) | Err(ReadError::Damaged(_)) => return Ok(None),
                Ok(Some((_, frame))) => frame,
                Err(e) => return Err(e),
            };
            let FrameHeader {
                record_count,
                max_timestamp_ms,
                ..
            } = found.header;
            let is_there = record_count > 0 && found.header.end_offset() > offsets.start;
            if is_there && max_timestamp_ms >= timestamp_ms {
                return Ok(Some(found.into()));
            }
        }
    }

    /// The base offset of the segment's first frame after `offset`. Skips damage.
    async fn next_behind(&self, segment: &Segment, offset: u64) -> Result<Option<u64>, ReadError> {
        let end = segment.extent().end_offset;
        let opened = self.open(segment).await?;
        let mut walk = self
            .walk_to(segment, &opened, offset, READ_AHEAD_LEN)
            .await?;
        loop {
            match self.step(&mut walk, segment, end).await {
                Err(ReadError::Damaged(_)) if walk.skip().await.map_err(read_error(segment))? => {}
                Ok(Some((_, Frame { header, .. }))) => {
                    if header.base_offset > offset && header.record_count > 0 {
                        return Ok(Some(header.base_offset));
                    }
                }
                Ok(None) | Err(ReadError::Damaged(_)) => return Ok(None),
                Err(e) => return Err(e),
            }
        }
    }

    /// The first frame with the greatest timestamp of the log; `None` if the log is empty.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub async fn find_max_timestamp(&self) -> Result<Option<StoredFrame>, ReadError> {
        self.find_max_timestamp_from(0).await
    }

    /// Like [`find_max_timestamp`](Self::find_max_timestamp), starting at the frame that holds `offset`.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub async fn find_max_timestamp_from(
        &self,
        offset: u64,
    ) -> Result<Option<StoredFrame>, ReadError> {
        let attempt = || self.find_max_timestamp_once(offset);
        self.undisturbed(attempt, |found| self.is_found(found))
            .await
    }

    async fn find_max_timestamp_once(&self, from: u64) -> Result<Option<StoredFrame>, ReadError> {
        // The frame with the reported timestamp may not be readable: the index sees a record just before readers do,
        // and the log start moves. One retry covers that. A seal can also overstate the timestamp, so the last attempt
        // uses only indexes, and scans a segment that is only partly in range.
        for trusted in [
            TimestampSource::Seals,
            TimestampSource::Seals,
            TimestampSource::Indexes,
        ] {
            let start = self.start_offset().max(from);
            let mut greatest = None;
            for segment in self.state.segments().iter() {
                let begins_before = segment.name.base_offset < start;
                let of_segment = match segment
                    .times()
                    .filter(|_| trusted == TimestampSource::Seals)
                {
                    Some(times) => Some(times.max_timestamp_ms),
                    None if begins_before => {
                        let frame = self.greatest_in(segment, &(start..u64::MAX)).await?;
                        frame.map(|frame| frame.max_timestamp_ms)
                    }
                    None => self.max_timestamp(segment).await?,
                };
                self.check_held(segment, start)?;
                greatest = greatest.max(of_segment);
            }
            let in_memory = self.in_no_file(start);
            greatest = greatest.max(in_memory.iter().map(|f| f.max_timestamp_ms).max());
            let Some(timestamp_ms) = greatest else {
                return Ok(None);
            };
            let found = self.find_by_timestamp_once(timestamp_ms, from).await?;
            // If that frame is gone, the search may find a later one that is not the greatest.
            if found.as_ref().map(|frame| frame.max_timestamp_ms) == greatest {
                return Ok(found);
            }
        }
        // An index may still cover frames that are now corrupt, so scan the frames.
        let offsets = self.start_offset().max(from)..self.end_offset();
        let mut greatest = None;
        for segment in self.state.segments().iter() {
            let of_segment = self.greatest_in(segment, &offsets).await?;
            self.check_held(segment, offsets.start)?;
            greatest = greater(greatest, of_segment);
        }
        let in_memory = self.in_no_file(offsets.start);
        Ok(in_memory.into_iter().map(Some).fold(greatest, greater))
    }

    /// The segment's first frame with the greatest timestamp within `offsets`.
    async fn greatest_in(
        &self,
        segment: &Segment,
        offsets: &Range<u64>,
    ) -> Result<Option<StoredFrame>, ReadError> {
        let opened = match self.open(segment).await {
            // A missing segment must not hide the others.
            Err(ReadError::Damaged(_)) => return Ok(None),
            opened => opened?,
        };
        let end = segment.extent().end_offset.min(offsets.end);
        let mut greatest = None;
        let mut walk = self
            .walk_to(segment, &opened, offsets.start, usize::MAX)
            .await?;
        loop {
            match self.step(&mut walk, segment, end).await {
                Err(ReadError::Damaged(_)) if walk.skip().await.map_err(read_error(segment))? => {}
                Ok(Some((_, frame))) => {
                    let FrameHeader { record_count, .. } = frame.header;
                    if record_count > 0 && frame.header.end_offset() > offsets.start {
                        greatest = greater(greatest, Some(frame.into()));
                    }
                }
                Ok(None) | Err(ReadError::Damaged(_)) => return Ok(greatest),
                Err(e) => return Err(e),
            }
        }
    }

    /// The timestamps of the segment that holds `offset`, and when this process last appended to it.
    #[doc(hidden)]
    pub async fn last_append(
        &self,
        offset: u64,
    ) -> Option<(super::manifest::SegmentTimes, sq_sim::Instant)> {
        let segment = self.segment_at(offset)?;
        let appended_at = segment.appended_at()?;
        Some((self.times_of(&segment).await?, appended_at))
    }

    /// The segment that holds `offset`: the last that begins at or before it and holds a record.
    fn segment_at(&self, offset: u64) -> Option<Arc<Segment>> {
        let segments = self.state.segments();
        let behind = segments.partition_point(|s| s.name.base_offset <= offset);
        let candidates = segments.get(..behind)?;
        candidates
            .iter()
            .rev()
            .find(|s| s.extent().end_offset > offset)
            .cloned()
    }

    /// Adds frames that start below `end` from the file that holds `offset`.
    async fn read_file(
        &self,
        offset: u64,
        end: u64,
        left: &mut usize,
        frames: &mut Vec<StoredFrame>,
    ) -> Result<(), ReadError> {
        let Some(segment) = self.segment_at(offset) else {
            return Err(ReadError::Unwritten { offset });
        };
        let segment = &*segment;
        let end = segment.extent().end_offset.min(end);
        let opened = self.open(segment).await?;
        let to_the_first = match opened.place(offset) {
            Some(_) => 0,
            None => READ_AHEAD_LEN,
        };
        let piece = piece_len(*left, USUAL_LEN).saturating_add(to_the_first);
        let mut walk = self.walk_to(segment, &opened, offset, piece).await?;
        while walk.expected.offset < end {
            let (position, frame) = match walk.next_frame_held() {
                Some(found) => found,
                None if self.is_too_long(&mut walk, segment, *left, frames).await? => {
                    *left = 0;
                    break;
                }
                None => match self.step(&mut walk, segment, end).await {
                    Ok(Some(found)) => found,
                    Ok(None) => break,
                    // The damage may lie before the requested offset.
                    Err(ReadError::Damaged(e)) if frames.is_empty() => {
                        let found = walk.skip().await.map_err(read_error(segment))?;
                        if !found || walk.expected.offset > offset {
                            return Err(ReadError::Damaged(e));
                        }
                        continue;
                    }
                    Err(e) => return Err(e),
                },
            };
            if frame.header.end_offset() <= offset || frame.header.record_count == 0 {
                continue;
            }
            let len = frame.body.len();
            if len > *left && !frames.is_empty() {
                *left = 0;
                opened.ended_at(frame.header.base_offset, position);
                return Ok(());
            }
            if frames.len() == frames.capacity() {
                let behind = segment.extent().bytes.saturating_sub(position);
                let more = more_like(len, behind, *left);
                // Grow gradually: the segment length from the manifest may be wrong.
                frames.reserve(more.min(FIRST_RESERVED + 4 * frames.len()));
            }
            // Count at least one byte, or empty payloads would never reach the limit.
            *left = left.saturating_sub(len.max(1));
            frames.push(frame.into());
            if *left == 0 {
                break;
            }
        }
        opened.ended_at(walk.expected.offset, walk.position);
        Ok(())
    }

    /// Whether the next frame's claimed length exceeds `left`, so that it need not be read. Called when the frame is
    /// not buffered, and limits the read size to what `left` needs.
    async fn is_too_long(
        &self,
        walk: &mut Walk<'_>,
        segment: &Segment,
        left: usize,
        frames: &[StoredFrame],
    ) -> Result<bool, ReadError> {
        let Some(last) = frames.last() else {
            return Ok(false);
        };
        walk.read_at_most(piece_len(left, last.payload.len()));
        let len = walk.next_len().await.map_err(read_error(segment))?;
        Ok(len.saturating_sub(FRAME_HEADER_LEN) > left)
    }

    /// The walk's next frame, if it starts below `end`.
    async fn step(
        &self,
        walk: &mut Walk<'_>,
        segment: &Segment,
        end: u64,
    ) -> Result<Option<(u64, Frame)>, ReadError> {
        if walk.expected.offset >= end {
            return Ok(None);
        }
        let (position, offset) = (walk.position, walk.expected.offset);
        let stop = match walk.next().await.map_err(read_error(segment))? {
            Ok(found) => return Ok(Some(found)),
            Err(stop) => stop,
        };
        Err(ReadError::Damaged(Error::Damaged {
            path: segment.path.clone(),
            position,
            offset,
            reason: stop.reason(),
            evidence: Evidence::Readable(segment.extent().end_offset),
        }))
    }
}

/// The frame with the greater timestamp, or `first` on a tie.
fn greater(first: Option<StoredFrame>, second: Option<StoredFrame>) -> Option<StoredFrame> {
    let timestamp = |frame: &Option<StoredFrame>| frame.as_ref().map(|f| f.max_timestamp_ms);
    if timestamp(&second) > timestamp(&first) {
        second
    } else {
        first
    }
}

/// Estimates how many frames of `len` bytes to reserve, with `behind` bytes remaining in the segment and `left` in the
/// request.
fn more_like(len: usize, behind: u64, left: usize) -> usize {
    let bytes = usize::try_from(behind).map_or(left, |behind| behind.min(left));
    let more = bytes.checked_div(len).unwrap_or(0);
    more.clamp(1, MAX_RESERVED)
}

/// The read size for `payload` bytes in frames that carry `like` bytes each. If it is too small, another read fetches
/// only the remainder.
fn piece_len(payload: usize, like: usize) -> usize {
    let frames = payload.checked_div(like).unwrap_or(0);
    let headers = frames.saturating_mul(FRAME_HEADER_LEN).min(payload);
    payload
        .saturating_add(headers)
        .saturating_add(FRAME_HEADER_LEN)
}

fn read_error(segment: &Segment) -> impl Fn(io::Error) -> ReadError + '_ {
    move |source| ReadError::Io {
        path: segment.path.clone(),
        source,
    }
}
