//! `sq segment verify`: checks segments and their continuity.
//!
//! Missing records count as damage only if a later frame, the manifest or an end offset record proves
//! that they were acknowledged. A successor counts from its first record, even before it is renamed.
//!
//! A broker may be changing the files, so a partition with problems is read again, after the journal,
//! and only repeated problems are reported.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use indicatif::ProgressBar;
use sq_partition::data_dir::{end_offset_record, layout};
use sq_partition::metadata::META_LOG_DIR;
use sq_sim::{DirEntry, EntryKind, FileSystem};
use sq_storage::TopicName;
use sq_storage::frame::Frame;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::wal::manifest::{MANIFEST_NAME, ManifestContent, ManifestEntry, read_manifest};
use sq_storage::wal::prepared_id;
use sq_storage::wal::segment::{SegmentHeader, SegmentName};

use super::SegmentError;
use super::batch_state::LogKind;
use super::journal::UsedJournal;
use super::report::Report;
use super::walk::{Part, Walk};
use crate::output::Format;

/// The depth of a partition below the data directory: `{topic}/{partition}`.
const DEPTH: usize = 2;

/// Two different races with a roll can show the same gap, so one recheck is not enough.
const RECHECKS: usize = 2;

/// The files of a partition that may hold records.
#[derive(Debug, Default)]
struct Files {
    segments: Vec<SegmentName>,
    /// The file names and ids of successors.
    prepared: Vec<(OsString, u64)>,
}

impl Files {
    fn among(entries: &[DirEntry]) -> Self {
        let mut found = Self::default();
        for entry in entries.iter().filter(|e| e.kind != EntryKind::Directory) {
            let name = &entry.name;
            found.segments.extend(SegmentName::parse(name));
            let id = prepared_id(name);
            found.prepared.extend(id.map(|id| (name.clone(), id)));
        }
        found
    }

    fn is_empty(&self) -> bool {
        self.segments.is_empty() && self.prepared.is_empty()
    }
}

/// The result of verifying a partition.
#[derive(Debug)]
struct Findings {
    /// Sorted by offset.
    segments: Vec<Segment>,
    /// Missing segments, each with its problem.
    missing: Vec<Segment>,
    /// Successors without a record.
    prepared: Vec<Segment>,
}

/// The result of verifying one segment file.
#[derive(Debug)]
struct Segment {
    path: PathBuf,
    base_offset: u64,
    kind: LogKind,
    /// A successor that has not been renamed yet. Its first frame gives the base offset.
    is_unnamed: bool,
    /// Orders segments with the same base offset; 0 if there is no frame.
    ordinal: u32,
    /// The offset after the last frame.
    end_offset: u64,
    /// The highest commit offset recorded in a frame.
    committed: u64,
    frames: u64,
    records: u64,
    /// The first error since the last valid frame.
    stop: Option<String>,
    /// Offsets missing between frames.
    gaps: Vec<Gap>,
    /// Missing data that was never acknowledged.
    tails: Vec<String>,
    problems: Vec<String>,
}

/// A range of missing offsets and its cause.
#[derive(Clone, Debug)]
struct Gap {
    from: u64,
    to: u64,
    reason: String,
}

pub(super) async fn verify(
    fs: &dyn FileSystem,
    journal_fs: Option<Arc<dyn FileSystem>>,
    dir: &Path,
    format: Format,
    progress: &ProgressBar,
    out: &mut impl Write,
) -> Result<(), SegmentError> {
    let partitions = partitions_below(fs, dir).await?;
    if partitions.is_empty() {
        return Err(SegmentError::NothingThere {
            path: dir.to_owned(),
        });
    }
    if !progress.is_hidden() {
        progress.set_length(segment_bytes(fs, partitions.keys()).await);
    }
    let mut report = Report::new(out, format, dir);
    super::copies::check(fs, dir, &mut report).await?;
    // Read after the end offset records, so that it holds every record that they cover.
    let mut view = None;
    if let Some(journal) = find_journal(journal_fs.clone(), dir).await {
        let (fs, problems) = journal.view().await;
        view = Some(fs);
        for problem in problems {
            report.problem(&journal.path(), &problem)?;
        }
    }
    // Partitions from the first suspect on wait here, so that the output stays in order.
    let mut held = Vec::new();
    for (partition, recorded_end) in &partitions {
        let found = scan(fs, view.as_ref(), partition, *recorded_end, progress).await;
        if held.is_empty() && problems_of(&found).is_none() {
            report_partition(found, &mut report)?;
        } else {
            held.push((partition, *recorded_end, found));
        }
    }
    for _ in 0..RECHECKS {
        // Records that seemed lost may have reached the journal after it was read.
        view = None;
        for (partition, recorded_end, found) in &mut held {
            let Some(problems) = problems_of(found) else {
                continue;
            };
            if view.is_none()
                && let Some(journal) = find_journal(journal_fs.clone(), dir).await
            {
                view = Some(journal.view().await.0);
            }
            progress.inc_length(segment_bytes(fs, std::iter::once(*partition)).await);
            *found = scan(fs, view.as_ref(), partition, *recorded_end, progress).await;
            if let Ok(found) = found {
                found.keep(&problems);
            }
        }
    }
    for (.., found) in held {
        report_partition(found, &mut report)?;
    }
    progress.finish_and_clear();
    match report.finish(partitions.len())? {
        0 => Ok(()),
        count => Err(SegmentError::Damage { count }),
    }
}

async fn segment_bytes(fs: &dyn FileSystem, dirs: impl Iterator<Item = &PathBuf>) -> u64 {
    let mut bytes = 0;
    for dir in dirs {
        for entry in fs.list_dir(dir).await.unwrap_or_default() {
            if SegmentName::parse(&entry.name).is_some() || prepared_id(&entry.name).is_some() {
                bytes += entry.len;
            }
        }
    }
    bytes
}

/// Finds the partition directories under `root`, each with its recorded end offset or 0.
async fn partitions_below(
    fs: &dyn FileSystem,
    root: &Path,
) -> Result<BTreeMap<PathBuf, u64>, SegmentError> {
    fs.list_dir(root).await.map_err(io_error(root))?;
    let recorded_ends = end_offset_record::read_all(fs, root).await;
    let mut found = BTreeMap::from_iter(recorded_ends.map_err(io_error(root))?);
    // The metadata log and the replicas are laid out like data directories.
    let mut level = vec![
        root.to_owned(),
        root.join(META_LOG_DIR),
        root.join(layout::SEGMENTS_DIR),
    ];
    for depth in 0..=DEPTH {
        for dir in std::mem::take(&mut level) {
            let Ok(entries) = layout::list(fs, &dir).await else {
                // Verifying the directory reports the error.
                found.entry(dir).or_default();
                continue;
            };
            let deeper = entries.iter().filter(|entry| match depth {
                0 => layout::is_topic(entry),
                _ => layout::partition_number(entry).is_some(),
            });
            level.extend(deeper.map(|entry| dir.join(&entry.name)));
            let has_manifest = entries
                .iter()
                .any(|e| e.name == MANIFEST_NAME && e.kind == EntryKind::File);
            if has_manifest || !Files::among(&entries).is_empty() {
                found.entry(dir).or_default();
            }
        }
    }
    Ok(found)
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> SegmentError {
    let path = path.to_owned();
    |source| SegmentError::Io { path, source }
}

/// Returns `None` if a file or directory disappeared before it could be opened.
fn unless_gone<T>(opened: io::Result<T>, path: &Path) -> Result<Option<T>, SegmentError> {
    match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some).map_err(io_error(path)),
    }
}

async fn find_journal(fs: Option<Arc<dyn FileSystem>>, dir: &Path) -> Option<UsedJournal> {
    UsedJournal::find(fs?, &mut dir.to_owned()).await
}

async fn scan(
    fs: &dyn FileSystem,
    view: Option<&JournaledFileSystem>,
    dir: &Path,
    recorded_end: u64,
    progress: &ProgressBar,
) -> Result<Findings, SegmentError> {
    match view {
        Some(view) => look(view, dir, recorded_end, progress).await,
        None => look(fs, dir, recorded_end, progress).await,
    }
}

fn problems_of(found: &Result<Findings, SegmentError>) -> Option<HashSet<(u64, String)>> {
    let problems = found.as_ref().ok()?.problems();
    (!problems.is_empty()).then_some(problems)
}

fn report_partition(
    found: Result<Findings, SegmentError>,
    report: &mut Report<'_, impl Write>,
) -> Result<(), SegmentError> {
    let found = match found {
        // One unreadable partition must not hide the state of the others.
        Err(SegmentError::Io { path, source }) => {
            return Ok(report.problem(&path, &source.to_string())?);
        }
        found => found?,
    };
    for successor in &found.prepared {
        report.note("prepared", &successor.path, &successor.without_a_record())?;
    }
    for segment in &found.segments {
        segment.report(report)?;
    }
    for segment in &found.missing {
        segment.report_problems(report)?;
    }
    Ok(())
}

/// Reads and verifies all segments of a partition.
async fn look(
    fs: &dyn FileSystem,
    dir: &Path,
    recorded_end: u64,
    progress: &ProgressBar,
) -> Result<Findings, SegmentError> {
    let manifest = read_manifest(fs, dir).await.map_err(io_error(dir))?;
    let entries = unless_gone(fs.list_dir(dir).await, dir)?;
    let mut files = Files::among(&entries.unwrap_or_default());
    let (mut segments, mut prepared) = (Vec::new(), Vec::new());
    // Newest first, so that a concurrent write cannot make a segment claim commits that were not
    // read from its predecessors.
    for (name, id) in &files.prepared {
        let mut successor = Segment::new(dir.join(name), 0);
        successor.is_unnamed = true;
        match successor.read(fs, dir, Some(*id), progress).await? {
            Some(segment) if segment.frames > 0 => segments.push(segment),
            Some(segment) => prepared.push(segment),
            None => {}
        }
    }
    files.segments.sort_unstable();
    for name in files.segments.iter().rev() {
        segments.extend(read_segment(fs, dir, *name, &manifest, progress).await?);
    }
    segments.sort_by_key(|segment| (segment.base_offset, segment.ordinal));
    let acknowledged = acknowledged(&segments, &manifest).max(recorded_end);
    let next = segments.iter().skip(1).map(|next| Some(next.base_offset));
    let bounds: Vec<_> = next.chain([None]).collect();
    for (segment, bound) in segments.iter_mut().zip(bounds) {
        segment.judge(bound, acknowledged);
    }
    let missing = missing_files(&files.segments, &manifest).map(|entry| {
        let name = entry.name;
        let mut segment = Segment::new(dir.join(name.file_name()), name.base_offset);
        let problem = match entry.seal {
            Some(_) => "sealed by the manifest, and not there",
            None => "held records when the log was closed, by the manifest, and not there",
        };
        segment.problems.push(problem.to_owned());
        segment
    });
    let mut missing: Vec<_> = missing.collect();
    let start = manifest.start_offset();
    if segments.is_empty() && missing.is_empty() && start < recorded_end {
        let mut lost = Segment::new(dir.to_owned(), start);
        lost.problems.push(format!(
            "offsets {start}..{recorded_end} were acknowledged and are lost, no segment is left"
        ));
        missing.push(lost);
    }
    Ok(Findings {
        segments,
        missing,
        prepared,
    })
}

/// Reads a segment. Returns `None` if it has been removed from the log.
async fn read_segment(
    fs: &dyn FileSystem,
    dir: &Path,
    name: SegmentName,
    manifest: &ManifestContent,
    progress: &ProgressBar,
) -> Result<Option<Segment>, SegmentError> {
    let listed = manifest.entries.iter().find(|entry| entry.name == name);
    // A segment removed by retention may be partly deleted.
    if listed.is_none() && manifest.removed.iter().any(|entry| entry.name == name) {
        return Ok(None);
    }
    let id = name.id.or(listed.map(|entry| entry.id));
    let mut segment = Segment::new(dir.join(name.file_name()), name.base_offset);
    segment.ordinal = listed.map_or(0, |entry| entry.ordinal);
    segment.read(fs, dir, id, progress).await
}

impl Findings {
    /// All problems, keyed by the segment's base offset because files may be renamed.
    fn problems(&self) -> HashSet<(u64, String)> {
        let segments = self.segments.iter().chain(&self.missing);
        let problems = segments.flat_map(|segment| {
            let problems = segment.problems.iter().cloned();
            problems.map(|problem| (segment.base_offset, problem))
        });
        problems.collect()
    }

    /// Retains only the given problems.
    fn keep(&mut self, problems: &HashSet<(u64, String)>) {
        for segment in self.segments.iter_mut().chain(&mut self.missing) {
            let base_offset = segment.base_offset;
            let is_known = |problem: &String| problems.contains(&(base_offset, problem.clone()));
            segment.problems.retain(is_known);
        }
    }
}

/// The offset below which all records are known to have been acknowledged.
fn acknowledged(segments: &[Segment], manifest: &ManifestContent) -> u64 {
    let by_frames = segments.iter().map(|segment| segment.committed).max();
    by_frames.unwrap_or(0).max(manifest.committed_before())
}

/// Segments that hold records according to the manifest but have no file.
fn missing_files<'a>(
    names: &'a [SegmentName],
    manifest: &'a ManifestContent,
) -> impl Iterator<Item = &'a ManifestEntry> {
    let holds_records = |entry: &ManifestEntry| {
        let start = entry.name.base_offset.max(manifest.start_offset());
        // Truncated offsets do not count, even if the seal includes them.
        let limit = manifest.limit_of(entry.ordinal);
        start < entry.committed_before().min(limit)
    };
    let entries = manifest.entries.iter();
    entries.filter(move |entry| holds_records(entry) && !names.contains(&entry.name))
}

/// Reports a header whose topic or partition does not match the directory.
fn misplaced(header: &SegmentHeader, dir: &Path) -> Option<String> {
    let partition = dir.file_name()?.to_str()?.parse().ok()?;
    let topic = TopicName::new(dir.parent()?.file_name()?.to_str()?).ok()?;
    let expected = SegmentHeader::new(&topic, partition);
    header
        .check_place(&expected)
        .err()
        .map(|error| error.to_string())
}

impl Segment {
    fn new(path: PathBuf, base_offset: u64) -> Self {
        Self {
            kind: LogKind::of(&path),
            path,
            base_offset,
            is_unnamed: false,
            ordinal: 0,
            end_offset: base_offset,
            committed: 0,
            frames: 0,
            records: 0,
            stop: None,
            gaps: Vec::new(),
            tails: Vec::new(),
            problems: Vec::new(),
        }
    }

    /// Reads the whole file, using the segment `id` if known. Returns `None` if the file is gone.
    async fn read(
        mut self,
        fs: &dyn FileSystem,
        dir: &Path,
        id: Option<u64>,
        progress: &ProgressBar,
    ) -> Result<Option<Self>, SegmentError> {
        let path = self.path.clone();
        let Some(file) = unless_gone(fs.open_read_only(&path).await, &path)? else {
            return Ok(None);
        };
        let started = Walk::start(file, id).await;
        let (mut walk, header) = started.map_err(io_error(&path))?;
        let start = progress.position();
        while let Some(part) = walk.next().await.map_err(io_error(&path))? {
            if let Part::Frame { position, .. } = part {
                progress.set_position(start + position);
            }
            self.take(part);
        }
        progress.set_position(start + walk.length());
        match header {
            Ok(header) => self.problems.extend(misplaced(&header, dir)),
            Err(error) => self.problems.push(error.to_string()),
        }
        Ok(Some(self))
    }

    fn take(&mut self, part: Part) {
        match part {
            Part::Frame { position, frame } => self.take_frame(position, &frame),
            Part::Hole {
                position, error, ..
            }
            | Part::Rest {
                position,
                error,
                has_data: true,
                ..
            } => {
                self.stop
                    .get_or_insert(format!("at position {position}: {error}"));
            }
            Part::Rest { .. } => {}
        }
    }

    fn take_frame(&mut self, position: u64, frame: &Frame) {
        let header = &frame.header;
        if self.is_unnamed && self.frames == 0 {
            (self.base_offset, self.end_offset) = (header.base_offset, header.base_offset);
        }
        self.frames += 1;
        self.ordinal = header.ordinal;
        self.committed = self.committed.max(header.committed_before);
        let batch = self.kind.batch_in(frame);
        // An archive frame also counts the offsets that compaction has emptied.
        self.records += u64::from(match &batch {
            Some(Ok(batch)) => batch.header.record_count.cast_unsigned(),
            _ => header.record_count,
        });
        if let Some(Err(problem)) = batch {
            self.problems
                .push(format!("at position {position}: {problem}"));
        }
        let (from, to) = (self.end_offset, header.base_offset);
        let stop = self.stop.take();
        match from.cmp(&to) {
            Ordering::Less => {
                let reason =
                    stop.unwrap_or_else(|| format!("at position {position}: a later frame"));
                self.gaps.push(Gap { from, to, reason });
            }
            Ordering::Equal => {}
            Ordering::Greater => {
                let problem = format!("at position {position}: a frame of offset {to} once more");
                self.problems.push(problem);
            }
        }
        self.end_offset = from.max(header.end_offset());
    }

    /// The missing offsets below `bound`, where the next segment starts.
    fn missing(&self, bound: Option<u64>, acknowledged: u64) -> Vec<Gap> {
        let from = self.end_offset;
        let to = bound.unwrap_or(acknowledged).max(from);
        let reason = self
            .stop
            .clone()
            .unwrap_or_else(|| "the file ends".to_owned());
        let behind = (to > from || self.stop.is_some()).then_some(Gap { from, to, reason });
        let all = self.gaps.iter().cloned().chain(behind);
        let bound = bound.unwrap_or(u64::MAX);
        all.filter(|gap| gap.from <= bound)
            .map(|gap| Gap {
                to: gap.to.min(bound),
                ..gap
            })
            .collect()
    }
    /// Classifies each gap as damage or as an unacknowledged tail. The next segment starts at `bound`.
    fn judge(&mut self, bound: Option<u64>, acknowledged: u64) {
        for Gap { from, to, reason } in self.missing(bound, acknowledged) {
            let to = to.min(acknowledged);
            if from < to {
                self.problems.push(match self.kind {
                    LogKind::Replica => format!(
                        "this replica lacks offsets {from}..{to}, counted from the segment's start, {reason}"
                    ),
                    _ => format!("offsets {from}..{to} were acknowledged and are lost, {reason}"),
                });
            } else {
                let tail = format!("offset {from}, never acknowledged, {reason}");
                self.tails.push(tail);
            }
        }
    }

    /// Describes a successor that has no records.
    fn without_a_record(&self) -> String {
        match &self.stop {
            Some(stop) => format!("no frame, and yet something {stop}"),
            None => "no record yet".to_owned(),
        }
    }

    fn report(&self, report: &mut Report<'_, impl Write>) -> io::Result<()> {
        for tail in &self.tails {
            report.note("tail", &self.path, tail)?;
        }
        self.report_problems(report)?;
        let state = if self.problems.is_empty() {
            "ok"
        } else {
            "read"
        };
        let offsets = self.base_offset..self.end_offset;
        report.segment(state, &self.path, offsets, self.frames, self.records)
    }

    fn report_problems(&self, report: &mut Report<'_, impl Write>) -> io::Result<()> {
        for problem in &self.problems {
            report.problem(&self.path, problem)?;
        }
        Ok(())
    }
}
