//! Scans a segment's frames, and searches for valid frames after a damaged one.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use sq_sim::{FileHandle, ReadAhead};

use crate::error::DamageReason;
use crate::frame::{
    FRAME_HEADER_LEN, FRAME_PREFIX_LEN, Frame, FrameError, FrameHeader, SEGMENT_ID_POSITION,
    length_and_id, stored_crc,
};
use crate::wal::segment::{
    DEFAULT_MAX_FRAME_BYTES, Extent, SEGMENT_HEADER_LEN, SegmentHeader, SegmentHeaderError,
    end_of_zeros,
};

/// The default read size in bytes. A larger frame gets a read of its own.
const WINDOW_LEN: usize = 1 << 20;

/// The largest read size that a caller can set: [`WINDOW_LEN`] of payload plus frame headers.
const MAX_PIECE_LEN: usize = WINDOW_LEN + WINDOW_LEN / 8;

/// A frame that claims to be longer is checksummed in chunks before it is loaded, since its length may be corrupt.
const TRUSTED_LEN: usize = 4 << 20;

/// The read-ahead chunk size: small enough to stay in the CPU cache until it is parsed.
const AHEAD_LEN: usize = 256 << 10;

/// The initial read size near damage, where a scan may stop early.
const FIRST_PIECE_LEN: usize = 8 << 10;

/// The read size for a frame that spans two read-ahead chunks. A larger frame gets a read of its own.
const STRADDLE_LEN: usize = 4096;

const HEADER_LEN: u64 = FRAME_HEADER_LEN as u64;

/// Reads a file forwards in large chunks. Frames are slices of those chunks.
pub(crate) struct Window<'a> {
    file: &'a dyn FileHandle,
    /// The exclusive upper bound for reads.
    limit: u64,
    piece: Bytes,
    piece_position: u64,
    piece_len: usize,
    /// The read size doubles up to this limit.
    max_piece_len: usize,
    ahead: Option<Ahead>,
}

/// Chunks that are prefetched while the previous one is parsed.
struct Ahead {
    source: Box<dyn ReadAhead>,
    /// The start of the next chunk.
    position: u64,
}

impl<'a> Window<'a> {
    pub(crate) fn new(file: &'a dyn FileHandle, limit: u64) -> Self {
        Self {
            file,
            limit,
            piece: Bytes::new(),
            piece_position: 0,
            piece_len: WINDOW_LEN,
            max_piece_len: WINDOW_LEN,
            ahead: None,
        }
    }

    /// Starts with small reads. Used near damage, where scans may be short and numerous.
    fn growing(self) -> Self {
        self.growing_from(FIRST_PIECE_LEN)
    }

    /// For a search that mostly ends within `piece_len` bytes.
    pub(crate) fn growing_from(self, piece_len: usize) -> Self {
        Self { piece_len, ..self }
    }

    /// Reads `len` bytes at a time, for callers that know how much they need.
    pub(crate) fn with_piece_len(mut self, len: usize) -> Self {
        self.set_piece_len(len);
        self
    }

    fn set_piece_len(&mut self, len: usize) {
        self.piece_len = len.clamp(FRAME_HEADER_LEN, MAX_PIECE_LEN);
        self.max_piece_len = self.piece_len;
    }

    /// Enables read-ahead from `position`, if the file supports it. For sequential scans to the limit.
    fn reading_ahead(mut self, position: u64) -> Self {
        let source = self.file.read_ahead(position..self.limit, AHEAD_LEN);
        self.ahead = source.map(|source| Ahead { source, position });
        self
    }

    /// An empty window on the same file, for a single fresh read.
    fn again(&self) -> Self {
        Self::new(self.file, self.limit).with_piece_len(FRAME_HEADER_LEN)
    }

    /// Returns at least `len` bytes at `position`, or all bytes up to the limit.
    pub(crate) async fn at(&mut self, position: u64, len: usize) -> io::Result<Bytes> {
        let left = usize::try_from(self.limit.saturating_sub(position)).unwrap_or(usize::MAX);
        let len = len.min(left);
        if let Some(bytes) = self.held(position)
            && bytes.len() >= len
        {
            return Ok(bytes);
        }
        let piece_len = match self.take_ahead(position, len).await? {
            Some(bytes) => return Ok(bytes),
            None if self.ahead.is_some() => STRADDLE_LEN,
            // A second frame of this size would not fit, so a full chunk would be partly read twice.
            None if len > self.piece_len / 2 => len.saturating_add(FRAME_HEADER_LEN),
            None => self.piece_len,
        };
        self.piece = self
            .file
            .read_at(position, len.max(piece_len).min(left))
            .await?;
        self.piece_position = position;
        self.piece_len = (2 * self.piece_len).min(self.max_piece_len);
        Ok(self.piece.clone())
    }

    /// Advances to the prefetched chunk that contains `position`. Returns `None` if it lacks `len` bytes from there.
    async fn take_ahead(&mut self, position: u64, len: usize) -> io::Result<Option<Bytes>> {
        while let Some(ahead) = &mut self.ahead
            && position >= ahead.position
        {
            self.piece = ahead.source.next().await?;
            self.piece_position = ahead.position;
            ahead.position += self.piece.len() as u64;
            if self.piece.is_empty() {
                self.ahead = None;
            }
        }
        if len > AHEAD_LEN / 4 {
            // Too many frames of this size would span chunks and be read twice.
            self.ahead = None;
        }
        let held = self.held(position);
        Ok(held.filter(|bytes| bytes.len() >= len))
    }

    /// The header and length of the frame at `position`, if it is fully buffered and valid.
    fn frame_held(&self, position: u64) -> Option<(FrameHeader, usize)> {
        let skip = usize::try_from(position.checked_sub(self.piece_position)?).ok()?;
        Frame::check(self.piece.get(skip..)?).ok()
    }

    /// Drops the buffer, so that the next access reads the file again.
    pub(crate) fn forget(&mut self) {
        self.piece = Bytes::new();
    }

    /// A slice of the current chunk, if it covers `range`.
    fn slice(&self, range: Range<u64>) -> Option<Bytes> {
        let start = usize::try_from(range.start.checked_sub(self.piece_position)?).ok()?;
        let end = usize::try_from(range.end.checked_sub(self.piece_position)?).ok()?;
        (end <= self.piece.len() && start <= end).then(|| self.piece.slice(start..end))
    }

    fn held(&self, position: u64) -> Option<Bytes> {
        let skip = usize::try_from(position.checked_sub(self.piece_position)?).ok()?;
        (skip <= self.piece.len()).then(|| self.piece.slice(skip..))
    }
}

/// The result of decoding at a position in a segment file.
#[derive(Debug)]
pub(crate) enum Found {
    /// A valid frame.
    Frame(Frame),
    /// Nothing was written here: a zero length, or the end of the file.
    End,
    /// Bytes that are not a valid frame.
    Bad(FrameError),
}

/// Decodes the frame at `position`. Buffers more than [`TRUSTED_LEN`] only for a valid frame.
pub(crate) async fn frame_at(window: &mut Window<'_>, position: u64) -> io::Result<Found> {
    let head = window.at(position, FRAME_HEADER_LEN).await?;
    if head.is_empty() {
        return Ok(Found::End);
    }
    let needed = match Frame::decode(&head) {
        Err(FrameError::Truncated { needed, .. }) => needed,
        decoded => return Ok(decoded.into()),
    };
    if let Err(error) = check_length(window, position, needed).await? {
        return Ok(Found::Bad(error));
    }
    let whole = window.at(position, needed).await?;
    Ok(Frame::decode(&whole).into())
}

/// The header and length of the frame at `position`, if it is valid. Never buffers more than [`TRUSTED_LEN`].
pub(crate) async fn header_at(
    window: &mut Window<'_>,
    position: u64,
) -> io::Result<Option<(FrameHeader, usize)>> {
    let head = window.at(position, FRAME_HEADER_LEN).await?;
    let Ok((header, len)) = FrameHeader::decode(&head) else {
        return Ok(None);
    };
    let is_valid = if len > TRUSTED_LEN {
        check_length(window, position, len).await?.is_ok()
    } else {
        matches!(frame_at(window, position).await?, Found::Frame(_))
    };
    Ok(is_valid.then_some((header, len)))
}

/// Checks that a frame which claims `len` bytes fits in the file. Above [`TRUSTED_LEN`], also verifies its checksum.
async fn check_length(
    window: &mut Window<'_>,
    position: u64,
    len: usize,
) -> io::Result<Result<(), FrameError>> {
    let available = usize::try_from(window.limit.saturating_sub(position)).unwrap_or(usize::MAX);
    if len > available {
        let needed = len;
        Ok(Err(FrameError::Truncated { needed, available }))
    } else if len > TRUSTED_LEN {
        sum(&mut window.again(), position, len).await
    } else {
        Ok(Ok(()))
    }
}

/// Verifies, in chunks, the checksum of a frame that claims `len` bytes.
async fn sum(
    window: &mut Window<'_>,
    position: u64,
    len: usize,
) -> io::Result<Result<(), FrameError>> {
    window.set_piece_len(WINDOW_LEN);
    let (mut stored, mut hasher) = (None, crc32fast::Hasher::new());
    let mut done = 0;
    while done < len {
        let piece = window
            .at(position + done as u64, WINDOW_LEN.min(len - done))
            .await?;
        let piece = piece.get(..len - done).unwrap_or(&piece);
        if piece.is_empty() {
            return Ok(Err(FrameError::Truncated {
                needed: len,
                available: done,
            }));
        }
        let skipped = if done == 0 {
            stored = stored_crc(piece);
            FRAME_PREFIX_LEN
        } else {
            0
        };
        hasher.update(piece.get(skipped..).unwrap_or_default());
        done += piece.len();
    }
    let (stored, computed) = (stored.unwrap_or_default(), hasher.finalize());
    Ok(if stored == computed {
        Ok(())
    } else {
        Err(FrameError::Crc { stored, computed })
    })
}

impl From<Result<Frame, FrameError>> for Found {
    fn from(decoded: Result<Frame, FrameError>) -> Self {
        match decoded {
            Ok(frame) => Self::Frame(frame),
            Err(FrameError::End) => Self::End,
            Err(e) => Self::Bad(e),
        }
    }
}

/// The values that a segment's next frame must have.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expected {
    /// The segment id; `None` until the first frame supplies it.
    pub(crate) id: Option<u64>,
    /// The offset of the next record.
    pub(crate) offset: u64,
}

impl Expected {
    /// Checks the frame's segment id and base offset.
    pub(crate) fn check(&self, header: &FrameHeader) -> Result<(), DamageReason> {
        if let Some(expected) = self.id
            && header.segment_id != expected
        {
            return Err(DamageReason::OtherSegment {
                found: header.segment_id,
                expected,
            });
        }
        if header.base_offset != self.offset {
            return Err(DamageReason::Discontinuous(header.base_offset));
        }
        Ok(())
    }

    /// Checks that `found` is a valid frame that continues the segment.
    pub(crate) fn fit(&self, found: &Found) -> Result<(), Stop> {
        match found {
            Found::Frame(frame) => self.check(&frame.header).map_err(Stop::Bad),
            Found::End => Err(Stop::End),
            Found::Bad(e) => Err(Stop::Bad(DamageReason::Frame(e.clone()))),
        }
    }
}

/// Why a walk stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// At a zero length or the end of the file.
    End,
    /// At bytes that do not continue the segment.
    Bad(DamageReason),
}

impl Stop {
    /// The damage to report if a frame was expected here.
    pub(crate) fn reason(&self) -> DamageReason {
        match self {
            Self::End => DamageReason::EndOfFile,
            Self::Bad(reason) => reason.clone(),
        }
    }
}

/// Iterates over a segment's frames.
pub(crate) struct Walk<'a> {
    window: Window<'a>,
    /// Where the next frame starts.
    pub(crate) position: u64,
    pub(crate) expected: Expected,
}

impl<'a> Walk<'a> {
    /// Starts at a known frame boundary, `position`, whose base offset is `offset`.
    pub(crate) fn from(window: Window<'a>, position: u64, id: Option<u64>, offset: u64) -> Self {
        Self {
            window,
            position,
            expected: Expected { id, offset },
        }
    }

    /// The next frame's position and header, if it is fully buffered and valid.
    fn next_held(&mut self) -> Option<(u64, FrameHeader)> {
        let position = self.position;
        let (header, len) = self.window.frame_held(position)?;
        self.expected.check(&header).ok()?;
        self.position += len as u64;
        self.expected.id = Some(header.segment_id);
        self.expected.offset = header.end_offset();
        Some((position, header))
    }

    /// The next frame and its position, if it is fully buffered and valid.
    pub(crate) fn next_frame_held(&mut self) -> Option<(u64, Frame)> {
        let (position, header) = self.next_held()?;
        let range = position + HEADER_LEN..self.position;
        // `next_held` verified it in the buffer.
        let body = self.window.slice(range).unwrap_or_default();
        Some((position, Frame { header, body }))
    }

    /// Limits further reads to `len` bytes, unless a frame is longer.
    pub(crate) fn read_at_most(&mut self, len: usize) {
        self.window.set_piece_len(len);
    }

    /// The next frame's unverified length, or 0 if there is no frame.
    pub(crate) async fn next_len(&mut self) -> io::Result<usize> {
        let head = self.window.at(self.position, FRAME_HEADER_LEN).await?;
        Ok(length_and_id(&head).map_or(0, |(len, _)| len))
    }

    /// Returns the next frame and its position, or the reason for stopping.
    ///
    /// Reads again before stopping, since a read error may be a transient bit flip.
    pub(crate) async fn next(&mut self) -> io::Result<Result<(u64, Frame), Stop>> {
        if let Some(found) = self.next_frame_held() {
            return Ok(Ok(found));
        }
        let position = self.position;
        let mut found = frame_at(&mut self.window, position).await?;
        if self.expected.fit(&found).is_err() && position < self.window.limit {
            found = frame_at(&mut self.window.again(), position).await?;
        }
        let frame = match (self.expected.fit(&found), found) {
            (Ok(()), Found::Frame(frame)) => frame,
            (Err(stop), _) => return Ok(Err(stop)),
            (Ok(()), _) => return Ok(Err(Stop::End)),
        };
        self.position += frame.encoded_len() as u64;
        self.expected.id = Some(frame.header.segment_id);
        self.expected.offset = frame.header.end_offset();
        Ok(Ok((position, frame)))
    }

    /// Skips to the next valid frame after the stop. Returns whether there is one.
    pub(crate) async fn skip(&mut self) -> io::Result<bool> {
        let Window { file, limit, .. } = self.window;
        let (found, _) = search(file, self.position..limit, limit, self.expected).await?;
        if let Some((position, header)) = &found {
            self.position = *position;
            self.expected.offset = header.base_offset;
            self.expected.id = Some(header.segment_id);
        }
        Ok(found.is_some())
    }
}

/// A contiguous sequence of frames.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// The base offset.
    pub(crate) offset: u64,
    pub(crate) end_position: u64,
    pub(crate) end_offset: u64,
    /// The number of frames read. Zero only if the segment's first frame is unreadable, or none follows the recovery
    /// point.
    pub(crate) frames: usize,
    pub(crate) stop: Stop,
}

/// All readable frames of a segment.
#[derive(Clone, Debug)]
pub(crate) struct Runs {
    /// Never empty.
    pub(crate) runs: Vec<Run>,
    /// Whether nonzero bytes follow the last run, ignoring stale data in a recycled file.
    pub(crate) has_data_behind: bool,
}

/// The parameters of a segment scan.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) file: &'a dyn FileHandle,
    /// The exclusive upper bound of the scan.
    pub(crate) limit: u64,
    /// The segment id, if it is known without reading frames.
    pub(crate) id: Option<u64>,
    pub(crate) base_offset: u64,
    /// The position and offset at which to resume. The frames before it must be contiguous.
    pub(crate) from: Option<(u64, u64)>,
    /// The search for further frames stops after this many zeros.
    pub(crate) max_zeros: u64,
    pub(crate) is_recycled: bool,
}

/// A frame passed to the visitor of [`walk_runs`].
pub(crate) struct Seen<'a> {
    pub(crate) position: u64,
    pub(crate) header: &'a FrameHeader,
    /// Whether it is the first of its run.
    pub(crate) begins: bool,
    body: Body<'a>,
}

enum Body<'a> {
    Buffered(&'a Window<'a>, Range<u64>),
    Own(&'a Bytes),
}

impl Seen<'_> {
    /// The frame's body, without copying.
    pub(crate) fn body(&self) -> Bytes {
        match &self.body {
            // The walk verified it in the buffer.
            Body::Buffered(window, range) => window.slice(range.clone()).unwrap_or_default(),
            Body::Own(body) => Bytes::clone(body),
        }
    }
}

/// Calls `visit` for every readable frame. After each stop, searches for the next valid frame and resumes there.
pub(crate) async fn walk_runs(
    scope: Scope<'_>,
    mut visit: impl FnMut(Seen<'_>),
) -> io::Result<Runs> {
    let Scope { file, limit, .. } = scope;
    let (start, next) = scope
        .from
        .unwrap_or((SEGMENT_HEADER_LEN as u64, scope.base_offset));
    let window = Window::new(file, limit).reading_ahead(start);
    let mut walk = Walk::from(window, start, scope.id, next);
    let mut runs = Vec::new();
    let (mut offset, mut goes_on) = (scope.base_offset, scope.from.is_some());
    loop {
        let mut frames = 0;
        let stop = loop {
            while let Some((position, header)) = walk.next_held() {
                let body = position + HEADER_LEN..walk.position;
                visit(Seen {
                    position,
                    header: &header,
                    begins: frames == 0 && !goes_on,
                    body: Body::Buffered(&walk.window, body),
                });
                frames += 1;
            }
            match walk.next().await? {
                Ok((position, frame)) => visit(Seen {
                    position,
                    header: &frame.header,
                    begins: frames == 0 && !goes_on,
                    body: Body::Own(&frame.body),
                }),
                Err(stop) => break stop,
            }
            frames += 1;
        };
        let Walk {
            position: end_position,
            expected,
            ..
        } = walk;
        let end_offset = expected.offset;
        runs.push(Run {
            offset,
            end_position,
            end_offset,
            frames,
            stop,
        });
        // The id is still unknown, but the unreadable first frame may reveal it.
        let id = match expected.id {
            None => {
                told_id(
                    &mut Window::new(file, limit).growing(),
                    end_position,
                    end_offset,
                )
                .await?
            }
            known => known,
        };
        let expected = Expected { id, ..expected };
        let range = end_position..limit;
        let searched = if scope.is_recycled {
            search_recycled(file, range, scope.max_zeros, expected).await
        } else {
            search(file, range, scope.max_zeros, expected).await
        };
        let (found, has_data) = searched?;
        let Some((position, header)) = found else {
            return Ok(Runs {
                runs,
                has_data_behind: has_data,
            });
        };
        walk = Walk::from(
            Window::new(file, limit).growing(),
            position,
            Some(header.segment_id),
            header.base_offset,
        );
        (offset, goes_on) = (header.base_offset, false);
    }
}

/// The length to trim a finished segment's file to: the end of its last record or trailing sync marker. `None` if other
/// data follows, ignoring stale data in a recycled file.
pub(crate) async fn end_of_file(
    file: &dyn FileHandle,
    id: u64,
    extent: Extent,
) -> io::Result<Option<u64>> {
    // Frames left by a truncation directly follow the end, and there may be any number of them.
    let window = Window::new(file, file.len().await?).growing();
    let mut walk = Walk::from(window, extent.bytes, Some(id), extent.end_offset);
    while walk.next().await?.is_ok() {
        if walk.expected.offset != extent.end_offset {
            return Ok(None);
        }
    }
    let scope = Scope {
        file,
        limit: file.len().await?,
        id: Some(id),
        base_offset: extent.end_offset,
        from: Some((extent.bytes, extent.end_offset)),
        max_zeros: DEFAULT_MAX_FRAME_BYTES as u64,
        is_recycled: is_recycled(file).await?,
    };
    let Runs {
        runs,
        has_data_behind,
    } = walk_runs(scope, |_| {}).await?;
    let is_end = |run: &&Run| run.end_offset == extent.end_offset && !has_data_behind;
    Ok(runs.last().filter(is_end).map(|run| run.end_position))
}

/// Verifies an index entry: whether the frame at `position` belongs to segment `id` and starts at `offset`.
pub(crate) async fn stands_at(
    file: &dyn FileHandle,
    limit: u64,
    id: u64,
    (offset, position): (u64, u64),
) -> io::Result<bool> {
    let mut window = Window::new(file, limit).with_piece_len(STRADDLE_LEN);
    let found = header_at(&mut window, position).await?;
    let id = Some(id);
    Ok(found.is_some_and(|(header, _)| Expected { id, offset }.check(&header).is_ok()))
}

/// Infers the id of a segment whose first frame is unreadable. Uses the valid frame at that frame's claimed end, or
/// else the id in the unreadable header.
///
/// A client controls neither. It could forge a frame that only a search finds: one inside a record's value, which
/// claims that everything was committed.
async fn told_id(window: &mut Window<'_>, position: u64, offset: u64) -> io::Result<Option<u64>> {
    let head = window.at(position, FRAME_HEADER_LEN).await?;
    let Some((len, id)) = length_and_id(&head) else {
        return Ok(None);
    };
    match header_at(window, position.saturating_add(len as u64)).await? {
        Some((next, _)) if next.base_offset >= offset => Ok(Some(next.segment_id)),
        _ => Ok(Some(id)),
    }
}

/// Searches every position in `range` for a frame with the segment's id and at least the expected offset. Stops after
/// `max_zeros` consecutive zeros, or [`unread_len`] if that is larger. Also returns whether any byte was nonzero. If
/// the id is unknown, no frame matches.
///
/// A frame embedded in a record's value cannot match, since clients do not know the id.
async fn search(
    file: &dyn FileHandle,
    range: Range<u64>,
    max_zeros: u64,
    expected: Expected,
) -> io::Result<(Option<(u64, FrameHeader)>, bool)> {
    if range.is_empty() {
        return Ok((None, false));
    }
    let mut window = Window::new(file, range.end).growing();
    let head = window.at(range.start, FRAME_HEADER_LEN).await?;
    let max_zeros = max_zeros.max(unread_len(&head, expected.id));
    look(&mut window, range, max_zeros, expected, last_nonzero).await
}

/// The possible length of an unreadable frame that starts with `bytes`; 0 if nothing was written.
///
/// The configured limit may have changed since the write, and the frame's own length may be corrupt.
fn unread_len(bytes: &[u8], id: Option<u64>) -> u64 {
    let header = bytes.get(..FRAME_HEADER_LEN).unwrap_or(bytes);
    if header.iter().all(|&byte| byte == 0) {
        return 0;
    }
    let stated = length_and_id(header).filter(|(_, stated)| Some(*stated) == id);
    let len = stated.map_or(0, |(len, _)| len);
    len.max(DEFAULT_MAX_FRAME_BYTES) as u64
}

/// Finds the segment's first frame in `range`, and whether the range holds any of its data. `own` returns the last such
/// byte in a chunk. The search stops `most` bytes after that byte.
async fn look(
    window: &mut Window<'_>,
    range: Range<u64>,
    most: u64,
    expected: Expected,
    own: impl Fn(&[u8]) -> Option<usize>,
) -> io::Result<(Option<(u64, FrameHeader)>, bool)> {
    let Range { start, end } = range;
    // Preallocated space is not read: it takes seconds for one segment.
    let limit = end.min(window.file.zeros_from().await.unwrap_or(end));
    let mut has_data = false;
    let (mut position, mut last_own) = (start, start);
    while position < limit && position.saturating_sub(last_own) <= most {
        let piece = window.at(position, FRAME_HEADER_LEN).await?;
        if piece.is_empty() {
            break;
        }
        if let Some(at) = own(&piece) {
            has_data = true;
            last_own = position + at as u64;
        }
        for at in candidates(&piece, expected) {
            let at = position + at as u64;
            if let Some((header, _)) = header_at(&mut window.again(), at).await? {
                return Ok((Some((at, header)), true));
            }
        }
        // Overlap the chunks, so that a header that spans two is complete in the second.
        let step = piece.len().saturating_sub(FRAME_HEADER_LEN - 1).max(1);
        position += step as u64;
    }
    Ok((None, has_data))
}

/// [`search`] for a recycled file. `range` starts where the next frame would.
///
/// Stale data is ignored: the segment owns only the zero padding of its last write and later bytes that carry its id.
/// Any remnant of a torn write that could pass for a frame has that id, so without one it is safe to append. If the
/// padding is intact, only a torn write can follow, so the search stops `most` bytes after the last match.
async fn search_recycled(
    file: &dyn FileHandle,
    range: Range<u64>,
    most: u64,
    expected: Expected,
) -> io::Result<(Option<(u64, FrameHeader)>, bool)> {
    let mut searched = (None, false);
    // Read twice: a transient bit flip could hide the only trace of a write.
    for _ in 0..2 {
        searched = look_among_older(file, range.clone(), most, expected).await?;
        if searched != (None, false) {
            break;
        }
    }
    Ok(searched)
}

async fn look_among_older(
    file: &dyn FileHandle,
    range: Range<u64>,
    most: u64,
    expected: Expected,
) -> io::Result<(Option<(u64, FrameHeader)>, bool)> {
    let start = range.start;
    let zeros = usize::try_from(end_of_zeros(start).saturating_sub(start)).unwrap_or(usize::MAX);
    let mut window = Window::new(file, range.end).growing();
    let head = window.at(start, zeros).await?;
    let is_torn = head.iter().take(zeros).any(|&byte| byte != 0);
    let most = if is_torn { u64::MAX } else { most };
    let id = expected.id.map(u64::to_be_bytes);
    let own = |piece: &[u8]| id.and_then(|id| memchr::memmem::rfind(piece, &id));
    let (found, has_data) = look(&mut window, range, most, expected, own).await?;
    Ok((found, has_data || is_torn))
}

/// Finds a segment's first frame anywhere in its file, and whether the file holds any data. In a recycled file, stale
/// data is ignored, and intact padding after the header limits the search to one write of `most` bytes.
pub(crate) async fn first_frame(
    file: &dyn FileHandle,
    id: u64,
    most: u64,
) -> io::Result<(Option<(u64, FrameHeader)>, bool)> {
    let range = SEGMENT_HEADER_LEN as u64..file.len().await?;
    let expected = Expected {
        id: Some(id),
        offset: 0,
    };
    if is_recycled(file).await? {
        search_recycled(file, range, most, expected).await
    } else {
        search(file, range, u64::MAX, expected).await
    }
}

/// Whether the header marks the file as recycled.
async fn is_recycled(file: &dyn FileHandle) -> io::Result<bool> {
    // Read twice, in case of a transient bit flip.
    for _ in 0..2 {
        let head = file.read_at(0, SEGMENT_HEADER_LEN).await?;
        if let Ok(header) = SegmentHeader::decode(&head) {
            return Ok(header.is_recycled);
        }
    }
    Ok(false)
}

/// Reads a segment's header and checks its topic and partition.
pub(crate) async fn read_header(
    file: &dyn FileHandle,
    place: &SegmentHeader,
) -> io::Result<Result<SegmentHeader, SegmentHeaderError>> {
    let head = file.read_at(0, SEGMENT_HEADER_LEN).await?;
    let header = SegmentHeader::decode(&head);
    Ok(header.and_then(|header| header.check_place(place).map(|()| header)))
}

/// The last byte that is not zero.
fn last_nonzero(piece: &[u8]) -> Option<usize> {
    const CHUNK_LEN: usize = 4096;
    const ZEROS: [u8; CHUNK_LEN] = [0; CHUNK_LEN];
    // Whole chunks are compared first, which is many times faster than byte by byte.
    let chunk = piece
        .chunks(CHUNK_LEN)
        .rposition(|c| !ZEROS.starts_with(c))?;
    let start = chunk * CHUNK_LEN;
    let within = piece
        .get(start..)?
        .iter()
        .take(CHUNK_LEN)
        .rposition(|&b| b != 0)?;
    Some(start + within)
}

/// The positions in `piece` that have a plausible frame header, without verifying checksums. Covers every header that
/// lies fully within `piece`.
fn candidates(piece: &Bytes, expected: Expected) -> Vec<usize> {
    let plausible = |at: &usize| {
        piece
            .get(*at..)
            .and_then(|b| FrameHeader::decode(b).ok())
            .is_some_and(|(header, _)| {
                header.base_offset >= expected.offset
                    && header.committed_before <= header.base_offset
            })
    };
    #[cfg(feature = "mutants")]
    if crate::wal::mutants::lacks(crate::wal::mutants::Guard::SegmentId) {
        let all = 0..piece.len().saturating_sub(FRAME_HEADER_LEN - 1);
        return all.filter(plausible).collect();
    }
    let Some(id) = expected.id else {
        return Vec::new();
    };
    memchr::memmem::find_iter(piece, &id.to_be_bytes())
        .filter_map(|at| at.checked_sub(SEGMENT_ID_POSITION))
        .filter(plausible)
        .collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use sq_sim::{FileSystem, OsFileSystem};

    use super::*;

    #[tokio::test]
    async fn a_search_skips_the_hole_at_the_end_and_nothing_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let file = OsFileSystem::inline().create_new(&path).await.unwrap();
        // Reading it all would take hours.
        file.set_len(1 << 43).await.unwrap();
        assert_eq!(first_frame(&*file, 7, 0).await.unwrap(), (None, false));

        let data = [Bytes::from_static(b"x")];
        file.write_at(16 << 20, &data).await.unwrap();
        assert_eq!(first_frame(&*file, 7, 0).await.unwrap(), (None, true));
    }
}
