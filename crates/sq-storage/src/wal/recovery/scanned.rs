//! Scans an unsealed segment, honoring recovery points and truncations.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::Path;

use sq_sim::{FileHandle, FileSystem};

use super::replay::Replay;
use super::resumed::{Resumed, resumed};
use super::{Candidate, LogLocation, RecoveryPoint, RecoveryReport, longest_tear};
use crate::error::{DamageReason, Error, Result};
use crate::frame::{FrameHeader, SEGMENT_ID_POSITION};
use crate::wal::config::WalConfig;
use crate::wal::format::index::Index;
use crate::wal::format::scan::{Run, Runs, Scope, Stop, read_header, walk_runs};
use crate::wal::manifest::ManifestContent;
use crate::wal::segment::{
    Extent, SEGMENT_HEADER_LEN, SegmentHeader, SegmentHeaderError, end_of_zeros,
};

/// The fields that recovery needs from a segment's first frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct First {
    pub(crate) segment_id: u64,
    pub(crate) ordinal: u32,
    pub(crate) append_time_ms: u64,
}

impl From<&FrameHeader> for First {
    fn from(header: &FrameHeader) -> Self {
        Self {
            segment_id: header.segment_id,
            ordinal: header.ordinal,
            append_time_ms: header.append_time_ms,
        }
    }
}

/// The result of scanning a segment.
pub(crate) struct Scan {
    pub(super) file: Box<dyn FileHandle>,
    pub(super) header: Result<SegmentHeader, SegmentHeaderError>,
    pub(crate) first: Option<First>,
    /// The position and offset of the recovery point at which the scan started. The result matches a full scan, except
    /// for damage before the point.
    pub(super) resumed_at: Option<(u64, u64)>,
    /// Whether a truncation would void anything appended to it.
    pub(crate) is_cut: bool,
    pub(crate) file_len: u64,
    /// Where the last frame starts.
    pub(super) last_position: u64,
    /// The readable runs of frames; at least one.
    pub(crate) runs: Vec<Run>,
    /// Whether nonzero bytes follow the last run, ignoring stale data in a recycled file.
    pub(crate) has_data_behind: bool,
    /// Its frames or recovery point prove that everything below this offset was committed.
    pub(crate) committed_before: u64,
    /// The highest `committed_before` in a frame.
    pub(super) recorded_commit: u64,
    /// The position and base offset of each frame that this segment does not prove committed.
    pub(super) unproven: VecDeque<(u64, u64)>,
    pub(super) index: Index,
    /// In a recycled file, the padding after the last frame, where the disk may still hold stale data.
    pub(super) zeros: Option<Range<u64>>,
}

impl Scan {
    pub(crate) fn file(&self) -> &dyn FileHandle {
        &*self.file
    }

    /// For a recycled file, an estimate of the bytes that earlier segments wrote.
    pub(super) fn recycled(&self) -> Option<u64> {
        let is_recycled = self.header.as_ref().is_ok_and(|header| header.is_recycled);
        // A file without frames is truncated before it is used again.
        (is_recycled && self.first.is_some()).then_some(self.file_len)
    }

    /// Whether all scanned frames lie within `extent`.
    pub(crate) fn all_count(&self, extent: Extent) -> bool {
        let resumed = self.resumed_at;
        self.last_position < extent.bytes
            && resumed.is_none_or(|(_, offset)| offset <= extent.end_offset)
    }

    /// The position at which the scan started.
    pub(super) fn read_from(&self) -> u64 {
        self.resumed_at
            .map_or(SEGMENT_HEADER_LEN as u64, |(position, _)| position)
    }

    /// The position of the first unproven frame at or after `offset`.
    pub(crate) fn position_of(&self, offset: u64) -> Option<u64> {
        let frame = self.unproven.iter().find(|(_, base)| *base >= offset);
        frame.map(|(position, _)| *position)
    }
}

/// Whether the file belongs to the removed segment `id`: its first frame, even if torn, has that id, or it has no
/// frame, or it no longer exists.
pub(super) async fn is_segment<F: FileSystem>(fs: &F, path: &Path, id: u64) -> Result<bool> {
    let file = match fs.open_read_only(path).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(true),
        opened => opened.map_err(Error::io("open", path))?,
    };
    let position = (SEGMENT_HEADER_LEN + SEGMENT_ID_POSITION) as u64;
    let found = file.read_at(position, size_of::<u64>()).await;
    let found = found.map_err(Error::io("read", path))?;
    Ok(found.iter().all(|&b| b == 0) || found == id.to_be_bytes()[..])
}

/// Scans a segment and passes its frames to the visitor. Starts at the recovery point if the visitor can use it too.
pub(super) async fn scan<F: FileSystem>(
    fs: &F,
    config: &WalConfig,
    place: &LogLocation,
    found: &ManifestContent,
    candidate: &mut Candidate,
    report: &mut RecoveryReport,
    replay: &mut Option<Replay<'_>>,
) -> Result<()> {
    let path = candidate.found_at();
    let file = fs.open(path).await.map_err(Error::io("open", path))?;
    let max_zeros = longest_tear(config);
    let resumed = resumed(fs, config, place, &*file, found, candidate).await;
    let resumed = match replay {
        Some(replay) => replay.before(fs, place, candidate, resumed).await,
        None => resumed,
    };
    let mut reading = Reading {
        header: &place.header,
        manifest: found,
        candidate,
        max_zeros,
        resumed,
    };
    let scan = reading.read(file, replay).await;
    let scan = scan.map_err(Error::io("read", path))?;
    // The header is synced before the first frame, so a bad header without frames is just an unfinished file.
    if let (Err(source), Some(first)) = (&scan.header, &scan.first) {
        let header = scan.file.read_at(0, SEGMENT_HEADER_LEN).await;
        let header = SegmentHeader::decode(&header.map_err(Error::io("read", path))?);
        // Another topic's directory comes with a manifest that lists its segments.
        let is_ours = candidate.entry.is_some_and(|e| e.id == first.segment_id)
            && !header.is_ok_and(|header| header.names_another_topic(&place.header));
        let is_foreign = matches!(
            source,
            SegmentHeaderError::Place { .. } | SegmentHeaderError::Version(_)
        );
        if is_foreign && !is_ours {
            // Never serve another partition's segment or an unknown format. The header of one of ours is merely damaged.
            return Err(Error::SegmentHeader {
                path: path.to_owned(),
                source: source.clone(),
            });
        }
        candidate.unfit = Some(DamageReason::Header(source.clone()));
    }
    report.segments_scanned += 1;
    report.frames_scanned += scan.runs.iter().map(|run| run.frames as u64).sum::<u64>();
    let end = scan.runs.last().map_or(0, |run| run.end_position);
    report.bytes_scanned += end.saturating_sub(scan.read_from());
    if let Some((position, offset)) = scan.resumed_at {
        report.recovery_points.push(RecoveryPoint {
            path: candidate.path.clone(),
            position,
            offset,
        });
    }
    candidate.scan = Some(scan);
    Ok(())
}

/// The parameters of one segment's scan.
struct Reading<'a> {
    header: &'a SegmentHeader,
    manifest: &'a ManifestContent,
    candidate: &'a Candidate,
    max_zeros: u64,
    resumed: Option<Resumed>,
}

impl Reading<'_> {
    async fn read(
        &mut self,
        file: Box<dyn FileHandle>,
        replay: &mut Option<Replay<'_>>,
    ) -> io::Result<Scan> {
        let candidate = self.candidate;
        let mut found = read_header(&*file, self.header).await?;
        if found.is_err() {
            // Read again, in case of a transient bit flip.
            found = read_header(&*file, self.header).await?;
        }
        let is_recycled = found.as_ref().is_ok_and(|header| header.is_recycled);
        let listed_ordinal = candidate.entry.map(|e| e.ordinal);
        let mut cut = Cut::default();
        let limit = file.len().await?;
        let mut seen_so_far = ScanProgress::new(self.resumed.take().filter(|_| found.is_ok()));
        let resumed_at = seen_so_far.resumed_at;
        let scope = Scope {
            file: &*file,
            limit,
            id: candidate.id(),
            base_offset: candidate.name.base_offset,
            from: resumed_at,
            max_zeros: self.max_zeros,
            is_recycled,
        };
        let walked = walk_runs(scope, |seen| {
            let (position, header, begins) = (seen.position, seen.header, seen.begins);
            seen_so_far.first.get_or_insert(header.into());
            let ordinal = listed_ordinal.unwrap_or(header.ordinal);
            if !cut.passes(position, header, begins, self.manifest.limit_of(ordinal)) {
                return;
            }
            seen_so_far.take_in(position, header, begins);
            if let Some(replay) = replay {
                replay.see(candidate.name, &seen);
            }
        });
        let Runs {
            runs,
            has_data_behind,
        } = walked.await?;
        let ends_in_zeros = is_recycled && !has_data_behind && cut.at.is_none();
        let end = runs.last().filter(|_| ends_in_zeros);
        // Stop at the end of the file: nothing stale lies beyond it, and the disk may be full.
        let zeros = end.map(|run| run.end_position..end_of_zeros(run.end_position).min(limit));
        let zeros = zeros.filter(|zeros| !zeros.is_empty());
        let (runs, has_data_behind) = cut.apply(runs, has_data_behind);
        #[cfg(feature = "mutants")]
        let runs = if crate::wal::mutants::lacks(crate::wal::mutants::Guard::LastFrame) {
            trust_length(runs, limit)
        } else {
            runs
        };
        let ScanProgress {
            first,
            committed_before,
            recorded_commit,
            unproven,
            index,
            last_position,
            ..
        } = seen_so_far;
        let ordinal = listed_ordinal.or(first.map(|first| first.ordinal));
        let is_cut = ordinal.is_some_and(|ordinal| self.manifest.limit_of(ordinal) < u64::MAX);
        Ok(Scan {
            file,
            header: found,
            first,
            resumed_at,
            is_cut,
            file_len: limit,
            last_position,
            runs,
            has_data_behind,
            committed_before,
            recorded_commit,
            unproven,
            index,
            zeros,
        })
    }
}

/// State accumulated from the recovery point and the frames scanned so far.
#[derive(Default)]
struct ScanProgress {
    resumed_at: Option<(u64, u64)>,
    first: Option<First>,
    committed_before: u64,
    recorded_commit: u64,
    unproven: VecDeque<(u64, u64)>,
    index: Index,
    last_position: u64,
}

impl ScanProgress {
    fn new(resumed: Option<Resumed>) -> Self {
        let Some(Resumed { point, last }) = resumed else {
            return Self::default();
        };
        let extent = point.subject.extent;
        Self {
            resumed_at: Some((extent.bytes, extent.end_offset)),
            first: Some(First {
                append_time_ms: point.first_append_ms,
                ..First::from(&last)
            }),
            // Everything before the point was durable when it was written.
            committed_before: extent.end_offset,
            recorded_commit: last.committed_before,
            unproven: VecDeque::new(),
            index: point.index,
            last_position: point.last.position,
        }
    }

    fn take_in(&mut self, position: u64, header: &FrameHeader, begins: bool) {
        self.last_position = position;
        self.recorded_commit = header.committed_before.max(self.recorded_commit);
        self.committed_before = self.recorded_commit.max(self.committed_before);
        let committed_before = self.committed_before;
        while self
            .unproven
            .front()
            .is_some_and(|(_, base)| *base < committed_before)
        {
            self.unproven.pop_front();
        }
        // Include sync markers: later frames are unreachable without them.
        self.unproven.push_back((position, header.base_offset));
        self.index.note(position, header, begins);
    }
}

/// Hides the frames that a truncation removed.
#[derive(Default)]
struct Cut {
    /// The position and offset of the first removed frame.
    at: Option<(u64, u64)>,
    /// The number of frames before it in its run.
    frames: usize,
}

impl Cut {
    /// Whether a frame survives a truncation at offset `limit`.
    fn passes(&mut self, position: u64, header: &FrameHeader, begins: bool, limit: u64) -> bool {
        if self.at.is_none() && header.base_offset.max(header.end_offset()) > limit {
            self.at = Some((position, header.base_offset));
        }
        if self.at.is_some() {
            if begins && self.at == Some((position, header.base_offset)) {
                self.frames = 0;
            }
            return false;
        }
        self.frames = if begins { 1 } else { self.frames + 1 };
        true
    }

    /// Drops the removed frames from `runs`, and returns whether other data follows them.
    fn apply(self, mut runs: Vec<Run>, has_data_behind: bool) -> (Vec<Run>, bool) {
        let Some((position, offset)) = self.at else {
            return (runs, has_data_behind);
        };
        let cut = runs.iter().position(|run| run.end_position > position);
        runs.truncate(cut.map_or(runs.len(), |n| n + 1));
        if self.frames == 0 && runs.len() > 1 {
            // The first removed frame starts its run.
            runs.pop();
        } else if let Some(last) = runs.last_mut() {
            last.end_position = position;
            last.end_offset = offset;
            last.frames = self.frames;
            last.stop = Stop::End;
        }
        (runs, false)
    }
}

#[cfg(feature = "mutants")]
fn trust_length(mut runs: Vec<Run>, length: u64) -> Vec<Run> {
    for last in runs.last_mut().into_iter().filter(|run| run.frames > 0) {
        last.end_position = length;
    }
    runs
}
