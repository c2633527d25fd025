//! Recovery: rebuilds a partition's segment chain from its directory.
//!
//! Sealed segments in the manifest are trusted, and the others are scanned. Each segment ends where the
//! next begins. A torn tail is left in place and the next append goes to a new file. Recovery therefore
//! destroys no data, needs no disk space and can be interrupted at any point.
//!
//! Rules:
//! - Readable does not mean durable. After a process crash the page cache holds unsynced bytes, so rewrite and sync
//!   them before relying on them.
//!   Checked by `recovery_sync_without_a_rewrite_is_noticed`.
//! - A bad frame is damage if a later frame or the manifest proves that it was committed. Otherwise it is a torn write,
//!   which was never acknowledged.
//!   Checked by `corruption_before_a_later_frame_is_damage_not_a_torn_write` and
//!   `partially_written_record_is_a_torn_write`.
//! - Match frames by segment id, because a recycled file still holds valid frames of its previous segment.
//!   Checked by `a_search_for_frames_of_any_segment_is_noticed`.

mod adoption;
mod chain;
mod evidence;
mod leftovers;
mod replay;
mod resumed;
mod rewrite;
mod scanned;
mod settle;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Clock, EntryKind, FileHandle, FileSystem};

use self::chain::{Chain, build_chain};
use self::replay::Replay;
use self::rewrite::rewrite;
use super::config::{MAX_UNSYNCED_BYTES, WalConfig};
use super::format::companion::Companion;
use super::format::scan::{Scope, walk_runs};
use super::format::snapshot::{AT_START, RecoveryVisitor};
use super::maintenance::manifest::Manifest;
use super::manifest::{self, MANIFEST_NAME, ManifestContent, ManifestEntry, read_manifest};
use super::prealloc::recycle;
use super::segment::{CACHED_MARK, Extent, SEGMENT_HEADER_LEN, SegmentHeader, SegmentName};
use super::state::Segment;
use crate::error::{Damage, DamageReason, Error, Result};
use crate::frame::FRAME_HEADER_LEN;
use crate::reserve::is_out_of_space;

use leftovers::{keep_last_sidecar, remove_leftovers, remove_prepared, set_aside};
pub(super) use resumed::Resumed;
use resumed::has_companion;
pub(super) use scanned::Scan;
use scanned::{is_segment, scan};
use settle::settle;

/// Recovery tries to trim a sealed segment's file only if it exceeds the sealed length by more than this.
const MAX_EXCESS_BYTES: u64 = 64 << 10;

/// The findings and actions of recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The number of segments scanned. Sealed segments are not.
    pub segments_scanned: usize,
    /// The number of valid frames scanned.
    pub frames_scanned: u64,
    /// The number of bytes scanned.
    pub bytes_scanned: u64,
    /// The recovery points at which scans started.
    pub recovery_points: Vec<RecoveryPoint>,
    /// The bytes rewritten in place because they were not known to be durable.
    pub bytes_rewritten: u64,
    /// Unacknowledged bytes after the last valid record, left in place.
    pub unacknowledged_tail: Option<UnacknowledgedTail>,
    /// Unacknowledged segments that do not continue the log. They were renamed and kept.
    pub set_aside: Vec<PathBuf>,
    /// Prepared successors that held records and were renamed to segments.
    pub adopted: Vec<PathBuf>,
    /// Empty segments and successors that were deleted.
    pub removed_empty: Vec<PathBuf>,
    /// Purged, truncated and spare files left for [`WalWriter::removal`](super::WalWriter::removal).
    pub to_remove: Vec<PathBuf>,
    /// Acknowledged records that are lost. The others remain readable.
    pub damage: Vec<Damage>,
    /// The number of damaged manifest lines, corrected or not, counting a damaged header as one.
    pub damaged_manifest_lines: usize,
}

/// The point at which recovery started to scan a segment; see
/// [`WalConfig::recovery_point_bytes`](super::WalConfig::recovery_point_bytes).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// The segment file.
    pub path: PathBuf,
    /// The byte position in the file.
    pub position: u64,
    /// The offset of the next record.
    pub offset: u64,
}

/// Unacknowledged bytes after the last valid record, left in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnacknowledgedTail {
    /// The segment file.
    pub path: PathBuf,
    /// The byte position in the file.
    pub position: u64,
    /// The offset that the first record there would have.
    pub offset: u64,
    /// The number of valid frames after the gap.
    pub frames: usize,
}

/// A partition's directory and expected segment header.
#[derive(Clone, Debug)]
pub(super) struct LogLocation {
    pub(super) dir: PathBuf,
    pub(super) header: SegmentHeader,
}

/// The writer's initial state.
pub(super) struct Recovered {
    pub(super) segments: Vec<Arc<Segment>>,
    pub(super) active: Option<RecoveredActive>,
    /// The newest segment, if it takes no more writes and the manifest has not sealed it yet.
    pub(super) retired: Option<Arc<Segment>>,
    /// The log start offset.
    pub(super) start: u64,
    pub(super) next_offset: u64,
    pub(super) next_ordinal: u32,
    /// The base offsets of files that are not part of the log and may still exist.
    pub(super) leftover_bases: BTreeSet<u64>,
    /// Finished segments whose files are longer than their frames, with the correct length if known.
    pub(super) untrimmed: Vec<(Arc<Segment>, Option<u64>)>,
    pub(super) manifest: Manifest,
    pub(super) report: RecoveryReport,
    /// Whether the directory has a [`CACHED_MARK`].
    pub(super) is_marked: bool,
}

/// The segment in which appends resume.
pub(super) struct RecoveredActive {
    pub(super) file: Box<dyn FileHandle>,
    pub(super) segment: Arc<Segment>,
    pub(super) file_len: u64,
    /// The wall clock age of its first frame.
    pub(super) age: Duration,
    /// The highest `committed_before` in its frames.
    pub(super) recorded_commit: u64,
    /// The position of its recovery point, or else of its first frame.
    pub(super) read_from: u64,
}

/// A segment file under recovery.
pub(super) struct Candidate {
    pub(super) name: SegmentName,
    /// Its final path.
    pub(super) path: PathBuf,
    /// Its id and current path, if it still has its prepared name.
    pub(super) prepared: Option<(u64, PathBuf)>,
    pub(super) entry: Option<ManifestEntry>,
    /// Damage that affects the whole file.
    pub(super) unfit: Option<DamageReason>,
    /// For a sealed segment whose file is too short, the position and offset at which the data ends.
    pub(super) ends_early: Option<(u64, u64)>,
    /// Whether it has a recovery point file.
    pub(super) has_point: bool,
    /// The end offset that its recovery point, state snapshot or index proves; 0 if none does.
    pub(super) proven_end: u64,
    /// Whether its file is much longer than its sealed length.
    pub(super) is_overlong: bool,
    /// `None` if it is sealed or missing.
    pub(super) scan: Option<Scan>,
}

impl Candidate {
    pub(super) fn ordinal(&self) -> Option<u32> {
        let scanned = self
            .scan
            .as_ref()
            .and_then(|s| s.first.as_ref())
            .map(|f| f.ordinal);
        self.entry.map(|e| e.ordinal).or(scanned)
    }

    /// The manifest entry for an empty segment that is about to be deleted.
    fn removed_entry(&self) -> Option<ManifestEntry> {
        let entry = self.entry?;
        Some(ManifestEntry {
            seal: Some(self.empty_extent().into()),
            closed_at: None,
            ..entry
        })
    }

    /// The manifest entry for a segment that has left the log, if its id and ordinal are known.
    fn gone_entry(&self, extent: Extent) -> Option<ManifestEntry> {
        let seal = self.entry.and_then(|entry| entry.seal);
        Some(ManifestEntry {
            id: self.id()?,
            ordinal: self.ordinal()?,
            name: self.name,
            seal: Some(seal.unwrap_or(extent.into())),
            closed_at: None,
        })
    }

    /// Applies the entry of a segment that was sealed empty, but only if this file holds its frames or nothing. Such a
    /// segment is deleted, and one that the manifest does not list yet may reuse its name and even its id.
    fn recognise_removed(&mut self, entry: Option<ManifestEntry>) {
        let Some(entry) = entry.filter(ManifestEntry::is_empty) else {
            return;
        };
        let Some(scan) = &self.scan else { return };
        let is_it = match scan.first {
            Some(first) => (first.segment_id, first.ordinal) == (entry.id, entry.ordinal),
            None => !scan.has_data_behind,
        };
        if is_it {
            self.entry = Some(entry);
            self.scan = None;
        }
    }

    pub(super) fn empty_extent(&self) -> Extent {
        Extent {
            end_offset: self.name.base_offset,
            bytes: SEGMENT_HEADER_LEN as u64,
        }
    }

    pub(super) fn id(&self) -> Option<u64> {
        let scanned = self
            .scan
            .as_ref()
            .and_then(|s| s.first.as_ref())
            .map(|f| f.segment_id);
        let prepared = self.prepared.as_ref().map(|(id, _)| *id);
        let known = self.entry.map(|e| e.id).or(self.name.id).or(prepared);
        known.or(scanned)
    }

    /// The file's current path.
    fn found_at(&self) -> &Path {
        self.prepared.as_ref().map_or(&self.path, |(_, path)| path)
    }

    /// The offset after its last readable record.
    pub(super) fn readable_end(&self) -> Option<u64> {
        let scanned = self.scan.as_ref().and_then(|s| s.runs.last());
        let sealed = self.entry.and_then(|e| e.seal).map(|s| s.end_offset);
        scanned.map(|run| run.end_offset).or(sealed)
    }
}

/// Recovers a partition's directory and replays the log to `visitor`.
pub(super) async fn recover<F: FileSystem>(
    fs: &Arc<F>,
    config: &WalConfig,
    place: &LogLocation,
    clock: &dyn Clock,
    visitor: Option<&mut dyn RecoveryVisitor>,
) -> Result<Recovered> {
    let shared = fs;
    let fs = &**fs;
    let names = list(fs, &place.dir).await?;
    let found = known_manifest(fs, place).await?;
    let mut report = RecoveryReport {
        damaged_manifest_lines: found.damaged_lines,
        ..RecoveryReport::default()
    };
    check_nothing_is_missing(config, place, &names, &found)?;
    let replay = &mut visitor.map(|visitor| Replay::new(visitor, &found));
    let (mut candidates, gone) =
        open_candidates(fs, config, place, &names, &found, &mut report, replay).await?;
    evidence::gather(fs, place, &names, &found, &mut candidates).await;
    let most = longest_tear(config);
    let prepared = adoption::look(fs, place, most, &names, &found, &candidates).await?;
    for mut candidate in prepared.switched {
        scan(
            fs,
            config,
            place,
            &found,
            &mut candidate,
            &mut report,
            replay,
        )
        .await?;
        candidates.push(candidate);
    }
    report.to_remove.extend(spares(place, &names));
    let mut chain = build_chain(candidates, &found)?;
    chain.gone = gone;
    check_that_the_start_is_known(config, place, &names, &found, &chain)?;
    if !config.serve_around_missing {
        evidence::check_unlisted(fs, place, &names, &found, chain.end_offset()).await?;
    }
    let unexplained = chain.aside.iter().map(Candidate::found_at);
    for path in unexplained.chain(prepared.unexplained.iter().map(PathBuf::as_path)) {
        report.set_aside.push(set_aside(fs, path, &names).await?);
    }
    for link in &chain.links {
        if adoption::rename(fs, &link.candidate).await? {
            report.adopted.push(link.candidate.path.clone());
        }
    }
    make_durable(fs, place, &chain, &names, &found, &mut report).await?;
    if let Some(replay) = replay.take() {
        replay.finish(fs, place, &chain, &names).await?;
    }
    keep_last_sidecar(fs, place, &names, &found).await;
    report.unacknowledged_tail = chain.links.last().and_then(|l| l.tail.clone());
    report.damage = chain
        .links
        .iter()
        .flat_map(|l| l.damage.iter().cloned())
        .collect();
    let leftovers = chain.empty.iter().map(|c| c.name.base_offset).collect();
    let is_cut = chain.links.iter().any(|link| link.is_cut);
    let mut recovered = settle(fs, config, place, clock, chain, &found, report).await?;
    if is_cut {
        keep_cuts(shared, place, &mut recovered.manifest).await?;
    }
    recovered.leftover_bases = leftovers;
    recovered.is_marked = names.iter().any(|(name, _)| name == CACHED_MARK);
    remove_leftovers(shared, place, &names, &found, &mut recovered).await;
    remove_prepared(fs, place, prepared.empty, &mut recovered.report).await;
    Ok(recovered)
}

/// A directory's file names and lengths, sorted by name. Empty if it does not exist.
async fn list<F: FileSystem>(fs: &F, dir: &Path) -> Result<Vec<(OsString, u64)>> {
    match fs.list_dir(dir).await {
        Ok(entries) => {
            let mut names = Vec::with_capacity(entries.len());
            for mut entry in entries {
                // A listing does not give the length of a symbolic link's target.
                if entry.kind == EntryKind::Other && SegmentName::parse(&entry.name).is_some() {
                    let path = dir.join(&entry.name);
                    let len = async { fs.open_read_only(&path).await?.len().await };
                    entry.len = len.await.map_err(Error::io("open", &path))?;
                }
                names.push((entry.name, entry.len));
            }
            names.sort_unstable();
            Ok(names)
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(e) => Err(Error::io("list", dir)(e)),
    }
}

/// Reads the manifest. Fails if its version is too new.
async fn known_manifest<F: FileSystem>(fs: &F, place: &LogLocation) -> Result<ManifestContent> {
    let path = place.dir.join(MANIFEST_NAME);
    let found = read_manifest(fs, &place.dir).await;
    let found = found.map_err(Error::io("read", &path))?;
    if found.damaged_lines > 0 {
        tracing::warn!(path = %path.display(), lines = found.damaged_lines,
            "the manifest has torn or damaged lines; its next update rewrites it");
    }
    match found.later_version {
        Some(version) => Err(Error::ManifestVersion { path, version }),
        None => Ok(found),
    }
}

fn check_nothing_is_missing(
    config: &WalConfig,
    place: &LogLocation,
    names: &[(OsString, u64)],
    found: &ManifestContent,
) -> Result<()> {
    let present = present(names);
    // A segment that was sealed empty is deleted before its line is dropped.
    let missing = found
        .entries
        .iter()
        .find(|e| !e.is_empty() && !found.is_void(e) && !present.contains(&e.name));
    match missing.filter(|_| !config.serve_around_missing) {
        None => Ok(()),
        Some(entry) => Err(Error::MissingSegment {
            path: place.dir.join(entry.name.file_name()),
            base_offset: entry.name.base_offset,
        }),
    }
}

/// Durably records that segments end where their successors begin. A successor may hold only a torn write in the page
/// cache, and losing it would bring back the records that it cut off. A full disk does not fail the open.
async fn keep_cuts<F: FileSystem>(
    fs: &Arc<F>,
    place: &LogLocation,
    manifest: &mut Manifest,
) -> Result<()> {
    match manifest.make_durable(fs).await {
        Err(error) if is_out_of_space(&error) => {
            tracing::warn!(dir = %place.dir.display(), %error, "the disk is full; segment ends are not yet recorded in the manifest");
            Ok(())
        }
        written => written.map_err(Error::io("write", place.dir.join(MANIFEST_NAME))),
    }
}

/// One write is at most the maximum frame size, and the sync marker before it may be lost too.
fn longest_write(config: &WalConfig) -> u64 {
    config.max_frame_bytes.saturating_add(FRAME_HEADER_LEN) as u64
}

/// How far past the last valid frame a power loss can leave data: the last write, plus the most unsynced bytes that any
/// sync policy allows, since the policy may have changed.
fn longest_tear(config: &WalConfig) -> u64 {
    longest_write(config).saturating_add(MAX_UNSYNCED_BYTES)
}

/// The paths of the spare files.
fn spares(place: &LogLocation, names: &[(OsString, u64)]) -> impl Iterator<Item = PathBuf> {
    let names = names.iter().map(|(name, _)| name);
    names
        .filter(|name| recycle::is_spare(name))
        .map(|name| place.dir.join(name))
}

/// With no segment left, only the manifest records which offsets were assigned.
fn check_that_the_start_is_known(
    config: &WalConfig,
    place: &LogLocation,
    names: &[(OsString, u64)],
    found: &ManifestContent,
    chain: &Chain,
) -> Result<()> {
    let is_known = found.is_intact() || found.log_start.is_some() || !chain.links.is_empty();
    let was_used = names
        .iter()
        .any(|(name, _)| name == MANIFEST_NAME || name == AT_START);
    if is_known || !was_used || config.serve_around_missing {
        return Ok(());
    }
    Err(Error::UnknownStart {
        path: place.dir.join(MANIFEST_NAME),
    })
}

fn present(names: &[(OsString, u64)]) -> HashSet<SegmentName> {
    names
        .iter()
        .filter_map(|(name, _)| SegmentName::parse(name))
        .collect()
}

/// Returns the segments that may hold live records, and manifest entries for those found to have left the log.
async fn open_candidates<F: FileSystem>(
    fs: &F,
    config: &WalConfig,
    place: &LogLocation,
    names: &[(OsString, u64)],
    found: &ManifestContent,
    report: &mut RecoveryReport,
    replay: &mut Option<Replay<'_>>,
) -> Result<(Vec<Candidate>, Vec<ManifestEntry>)> {
    let listed = found.by_name();
    let removed: HashMap<_, _> = found.removed.iter().map(|e| (e.name, e.id)).collect();
    let (mut candidates, mut gone_entries) = (Vec::new(), Vec::new());
    for (file_name, len) in names {
        let Some(name) = SegmentName::parse(file_name) else {
            continue;
        };
        let path = place.dir.join(file_name);
        let entry = listed.get(&name).copied();
        let void = entry.filter(|e| found.is_void(e)).map(|e| e.id);
        let gone = removed.get(&name).filter(|_| entry.is_none()).copied();
        let void = void.or(gone);
        if let Some(id) = void
            && is_segment(fs, &path, id).await?
        {
            report.to_remove.push(path);
            continue;
        }
        let entry = entry.filter(|_| void.is_none());
        let mut candidate = Candidate {
            name,
            path,
            prepared: None,
            entry,
            unfit: None,
            ends_early: None,
            has_point: has_companion(names, &name, Companion::RecoveryPoint),
            proven_end: 0,
            is_overlong: false,
            scan: None,
        };
        let seal = entry.and_then(|e| e.seal);
        if let Some(seal) = seal.filter(|_| entry.is_some_and(|e| !e.is_empty())) {
            if *len < seal.length {
                let (actual, expected) = (*len, seal.length);
                candidate.unfit = Some(DamageReason::Length { actual, expected });
                candidate.ends_early = Some(last_place(fs, &candidate, *len).await?);
            }
            candidate.is_overlong = len.saturating_sub(seal.length) > MAX_EXCESS_BYTES;
        } else {
            candidate.entry = entry.filter(|_| seal.is_none());
            scan(fs, config, place, found, &mut candidate, report, replay).await?;
            candidate.recognise_removed(entry);
        }
        // If its first write was torn, its id may never have been recorded.
        let is_void = void.is_some() && candidate.scan.as_ref().is_some_and(|s| s.first.is_none());
        let limit = candidate.ordinal().map(|ordinal| found.limit_of(ordinal));
        if is_void || limit.is_some_and(|limit| name.base_offset >= limit) {
            gone_entries.extend(candidate.gone_entry(candidate.empty_extent()));
            report.to_remove.push(candidate.path);
            continue;
        }
        candidates.push(candidate);
    }
    let present = present(names);
    let missing =
        |e: &&ManifestEntry| !e.is_empty() && !found.is_void(e) && !present.contains(&e.name);
    for entry in found.entries.iter().filter(missing) {
        let (name, path) = (entry.name, place.dir.join(entry.name.file_name()));
        let (entry, unfit) = (Some(*entry), Some(DamageReason::Missing));
        candidates.push(Candidate {
            name,
            path,
            prepared: None,
            entry,
            unfit,
            ends_early: None,
            has_point: false,
            proven_end: 0,
            is_overlong: false,
            scan: None,
        });
    }
    Ok((candidates, gone_entries))
}

/// The position and offset after the last complete frame, in a file that was cut to `length` bytes.
async fn last_place<F: FileSystem>(
    fs: &F,
    candidate: &Candidate,
    length: u64,
) -> Result<(u64, u64)> {
    let path = &candidate.path;
    let file = fs.open_read_only(path).await;
    let file = file.map_err(Error::io("open", path))?;
    let scope = Scope {
        file: &*file,
        limit: length,
        id: candidate.id(),
        base_offset: candidate.name.base_offset,
        from: None,
        max_zeros: length,
        is_recycled: false,
    };
    let walked = walk_runs(scope, |_| {}).await;
    let walked = walked.map_err(Error::io("read", path))?;
    let last = walked.runs.last();
    Ok(last.map_or((0, candidate.name.base_offset), |run| {
        (run.end_position, run.end_offset)
    }))
}

/// Rewrites in place the frames that are not proven durable, and syncs them and the directory.
///
/// After a process crash, the page cache may hold bytes that are not on disk, including pages marked clean by a failed
/// sync. A sync covers those only after a new write.
async fn make_durable<F: FileSystem>(
    fs: &F,
    place: &LogLocation,
    chain: &Chain,
    names: &[(OsString, u64)],
    found: &ManifestContent,
    report: &mut RecoveryReport,
) -> Result<()> {
    for link in &chain.links {
        let Some(scan) = &link.candidate.scan else {
            continue;
        };
        // No later record proves that a trailing sync marker is durable.
        let proven = chain.committed_before.min(link.extent.end_offset);
        let counts =
            |(position, base): &&(u64, u64)| *base >= proven && *position < link.extent.bytes;
        let Some(id) = scan.first.map(|f| f.segment_id) else {
            continue;
        };
        let frames = scan.unproven.iter().filter(counts).copied();
        let zeros = scan.zeros.clone();
        let zeros = zeros.filter(|zeros| zeros.start == link.extent.bytes);
        let rewritten = rewrite(&*scan.file, id, frames, zeros).await;
        report.bytes_rewritten += rewritten.map_err(Error::io("rewrite", &link.candidate.path))?;
    }
    if chain.relies_on_manifest() {
        let written = manifest::rewrite(fs, &place.dir, found).await;
        written.map_err(Error::io("rewrite", place.dir.join(MANIFEST_NAME)))?;
    }
    if names.is_empty() {
        return Ok(());
    }
    // The parent directories were synced before the first segment was created.
    fs.sync_dir(&place.dir)
        .await
        .map_err(Error::io("sync", &place.dir))?;
    Ok(())
}
