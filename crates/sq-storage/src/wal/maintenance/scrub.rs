//! Background checksum verification, which finds corruption while another copy still exists.

mod paced;

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sq_sim::{Clock, FileHandle, FileSystem, is_out_of_handles};

use self::paced::{Pace, PacedFile};
use crate::TopicName;
use crate::error::{Damage, DamageReason, Evidence};
use crate::scheduler::IoClass;
use crate::wal::format::companion::Companion;
use crate::wal::format::index::{Index, checksum};
use crate::wal::format::scan::{Run, Runs, Scope, walk_runs};
use crate::wal::reader::LogReader;
use crate::wal::segment::{Extent, SEGMENT_HEADER_LEN, SegmentHeader, SegmentHeaderError};
use crate::wal::state::{Segment, dir};

const READ_BYTES: usize = 1 << 20;

/// A problem found by a scrub. The scrub changes nothing.
#[derive(Debug)]
pub enum ScrubFinding {
    /// Corrupt bytes. `offsets` is empty if only a header, sync marker or index is affected.
    Damage(Damage),
    /// A file that could not be read to its end, in several attempts over half a minute.
    Unreadable {
        /// The segment file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Statistics of a scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubTotals {
    /// Segments read from end to end.
    pub segments: u64,
    /// Bytes of header and frames in them.
    pub bytes: u64,
    /// Segments deleted or truncated during the scrub.
    pub skipped: u64,
    /// The number of findings.
    pub findings: u64,
}

/// A rate-limited log verifier. All logs that it checks share the rate.
#[derive(Clone, Debug)]
pub struct Scrub {
    pace: Arc<Pace>,
}

impl Scrub {
    /// Creates a scrub that reads at the given rate in bytes per second.
    pub fn new(clock: Arc<dyn Clock>, bytes_per_second: NonZeroU64) -> Self {
        Self {
            pace: Arc::new(Pace::new(clock, bytes_per_second)),
        }
    }

    /// Verifies every readable frame, one segment at a time, oldest first. Calls `report` with the
    /// findings after each segment.
    pub async fn check<F: FileSystem>(
        &self,
        reader: &LogReader<F>,
        mut report: impl FnMut(ScrubFinding) + Send,
    ) -> ScrubTotals {
        let mut totals = ScrubTotals::default();
        for segment in reader.state().segments().iter() {
            let extent = segment.extent();
            let checked = self.check_segment(&**reader.fs(), segment, extent);
            let checked = IoClass::Scrub.scope(checked).await;
            if !reader.state().holds(segment.id) {
                totals.skipped += 1;
                continue;
            }
            totals.segments += 1;
            totals.bytes = totals.bytes.saturating_add(extent.bytes);
            let start = reader.start_offset();
            let still_counts = |finding: &ScrubFinding| match finding {
                ScrubFinding::Damage(damage) => {
                    let Damage { offsets, .. } = damage;
                    offsets.is_empty()
                        || (offsets.end > start && offsets.start < segment.extent().end_offset)
                }
                ScrubFinding::Unreadable { .. } => true,
            };
            for finding in checked.into_iter().filter(still_counts) {
                totals.findings += 1;
                report(finding);
            }
        }
        totals
    }

    /// Whether the reads of a file in `dir` keep failing. It is for a log that does not open.
    #[doc(hidden)]
    pub async fn finds_bad_sector(&self, fs: &dyn FileSystem, dir: &Path) -> bool {
        for entry in fs.list_dir(dir).await.unwrap_or_default() {
            let Ok(file) = fs.open_read_only(&dir.join(entry.name)).await else {
                continue;
            };
            let pace = Arc::clone(&self.pace);
            let file = PacedFile { file, pace };
            for offset in (0..entry.len).step_by(READ_BYTES) {
                if let Err(error) = file.read_at(offset, READ_BYTES).await {
                    return error.kind() != io::ErrorKind::NotFound && !is_out_of_handles(&error);
                }
            }
        }
        false
    }

    async fn check_segment<F: FileSystem>(
        &self,
        fs: &F,
        segment: &Segment,
        extent: Extent,
    ) -> Vec<ScrubFinding> {
        let path = &segment.path;
        let file = match self.pace.retry(|| segment.open_read_only(fs)).await {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let offsets = segment.name.base_offset..extent.end_offset;
                let missing = damage(segment, extent, 0, offsets, DamageReason::Missing);
                return vec![missing];
            }
            Err(source) => return vec![unreadable(path, source)],
        };
        let pace = Arc::clone(&self.pace);
        let file = PacedFile { file, pace };
        let mut findings = Vec::new();
        match check_header(&file, path).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => {
                let base = segment.name.base_offset;
                let reason = DamageReason::Header(e);
                findings.push(damage(segment, extent, 0, base..base, reason));
            }
            Err(source) => return vec![unreadable(path, source)],
        }
        let scope = Scope {
            file: &file,
            limit: extent.bytes,
            id: Some(segment.id),
            base_offset: segment.name.base_offset,
            from: None,
            max_zeros: extent.bytes,
            // The scan never passes the segment's end, so it sees no stale data.
            is_recycled: false,
        };
        match walk_runs(scope, |_| {}).await {
            Ok(Runs { runs, .. }) => findings.extend(holes(&runs, segment, extent)),
            Err(source) => findings.push(unreadable(path, source)),
        }
        findings.extend(self.check_index(fs, segment, extent).await);
        findings
    }

    /// Checks the index file, if there is one, against the manifest's checksum. Readers rebuild a bad index on demand.
    async fn check_index<F: FileSystem>(
        &self,
        fs: &F,
        segment: &Segment,
        extent: Extent,
    ) -> Option<ScrubFinding> {
        let listed = segment.index_checksum();
        let mut is_right = false;
        // Read twice, in case of a transient bit flip.
        for _ in 0..2 {
            self.pace.wait().await;
            let file = Companion::Index.read(fs, dir(segment), &segment.name);
            let file = file.await.filter(|_| listed != 0)?;
            self.pace.took(file.len());
            is_right |=
                Index::decode(&file, &segment.subject()).is_some() && checksum(&file) == listed;
            if is_right {
                break;
            }
        }
        if is_right || segment.index_checksum() != listed || segment.extent() != extent {
            return None;
        }
        let base = segment.name.base_offset;
        Some(ScrubFinding::Damage(Damage {
            path: Companion::Index.path(dir(segment), &segment.name),
            position: 0,
            offsets: base..base,
            reason: DamageReason::Index,
            evidence: Evidence::Manifest(extent.end_offset),
        }))
    }
}

/// Checks a header against the topic and partition in the file's path.
async fn check_header(file: &PacedFile, path: &Path) -> io::Result<Result<(), SegmentHeaderError>> {
    let place = place_of(path);
    let mut fits = Ok(());
    // Read twice, in case of a transient bit flip.
    for _ in 0..2 {
        let head = file.read_at(0, SEGMENT_HEADER_LEN).await?;
        fits = SegmentHeader::decode(&head)
            .and_then(|header| place.map_or(Ok(()), |place| header.check_place(&place)));
        if fits.is_ok() {
            break;
        }
    }
    Ok(fits)
}

/// The expected header of a segment at this path.
fn place_of(path: &Path) -> Option<SegmentHeader> {
    let dir = path.parent()?;
    let partition = dir.file_name()?.to_str()?.parse().ok()?;
    let topic = TopicName::new(dir.parent()?.file_name()?.to_str()?).ok()?;
    Some(SegmentHeader::new(&topic, partition))
}

/// Reports the gaps between runs and after the last one.
fn holes(runs: &[Run], segment: &Segment, extent: Extent) -> Vec<ScrubFinding> {
    let starts = runs.iter().skip(1).map(|run| run.offset);
    let nexts = starts.map(Some).chain([None]);
    let mut findings = Vec::new();
    for (run, next) in runs.iter().zip(nexts) {
        let is_whole = run.end_position >= extent.bytes && run.end_offset >= extent.end_offset;
        if next.is_none() && is_whole {
            break;
        }
        let to = next.unwrap_or(extent.end_offset).min(extent.end_offset);
        let offsets = run.end_offset.min(to)..to;
        let reason = run.stop.reason();
        findings.push(damage(segment, extent, run.end_position, offsets, reason));
    }
    findings
}

fn damage(
    segment: &Segment,
    extent: Extent,
    position: u64,
    offsets: Range<u64>,
    reason: DamageReason,
) -> ScrubFinding {
    ScrubFinding::Damage(Damage {
        path: segment.path.clone(),
        position,
        offsets,
        reason,
        evidence: Evidence::Readable(extent.end_offset),
    })
}

fn unreadable(path: &Path, source: io::Error) -> ScrubFinding {
    let path = path.to_path_buf();
    ScrubFinding::Unreadable { path, source }
}
