//! Builds the writer's initial state from the recovered chain.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Clock, FileHandle, FileSystem};

use super::chain::{Chain, Link};
use super::{Candidate, LogLocation, Recovered, RecoveredActive, RecoveryReport, Scan};
use crate::error::{DamageReason, Error, Result};
use crate::reserve::is_out_of_space;
use crate::wal::config::WalConfig;
use crate::wal::maintenance::manifest::Manifest;
use crate::wal::maintenance::removal::{DeleteQueue, is_shared};
use crate::wal::maintenance::write_index;
use crate::wal::manifest::{ManifestContent, ManifestEntry, Seal};
use crate::wal::prealloc::recycle::RecyclePool;
use crate::wal::segment::SEGMENT_HEADER_LEN;
use crate::wal::state::Segment;
use crate::wal::state::recovery_points::RecoveryPoints;

pub(super) async fn settle<F: FileSystem>(
    fs: &F,
    config: &WalConfig,
    place: &LogLocation,
    clock: &dyn Clock,
    chain: Chain,
    found: &ManifestContent,
    mut report: RecoveryReport,
) -> Result<Recovered> {
    let (start, next_offset) = (chain.start_offset(), chain.end_offset());
    let mut next_ordinal = next_ordinal(&chain, found);
    let removed = removed_entries(&chain, found);
    let mut entries: Vec<_> = chain
        .empty
        .iter()
        .filter_map(Candidate::removed_entry)
        .collect();
    report.removed_empty = chain.empty.into_iter().map(|c| c.path).collect();
    report
        .to_remove
        .extend(chain.purged.into_iter().map(|l| l.candidate.path));
    let missing = chain.links.iter().map(|link| &link.candidate);
    let missing = missing.filter(|c| c.unfit == Some(DamageReason::Missing));
    let missing: Vec<_> = missing.filter_map(|c| c.entry).collect();
    let mut segments = Vec::new();
    let mut untrimmed = Vec::new();
    let mut newest = None;
    let mut links = chain.links.into_iter().peekable();
    while let Some(link) = links.next() {
        let is_last = links.peek().is_none();
        let (is_open, length) = (link.is_open(), link.length_to_trim());
        let is_overlong = link.candidate.is_overlong;
        let is_taken = |id: u64| {
            let mut listed = found.entries.iter().chain(&found.removed);
            listed.any(|e| e.id == id) || segments.iter().any(|s: &Arc<Segment>| s.id == id)
        };
        let draw = || config.segment_ids.draw_free(is_taken);
        let (mut entry, segment, scan) = settle_link(link, draw, is_last, &mut next_ordinal);
        let seal = entry.seal.as_mut();
        if let Some(seal) = seal.filter(|_| segment.in_live_index(|_| ()).is_some()) {
            // Save the index from this scan, so that the first read need not scan again.
            write_index(fs, &segment, &config.segment_cache).await;
            seal.index_checksum = segment.index_checksum();
        }
        entries.push(entry);
        let segment = Arc::new(segment);
        if is_overlong || length.is_some() && !is_last {
            untrimmed.push((Arc::clone(&segment), length));
        }
        segments.push(segment);
        newest = scan.map(|scan| (scan, is_open));
    }
    let (mut active, mut retired) = (None, None);
    if let (Some((scan, is_open)), Some(segment)) = (newest, segments.last()) {
        // Appending to a hard-linked segment would change the backup that shares it.
        if is_open && !is_shared(fs, &segment.path).await {
            active = continue_segment(place, clock, scan, segment).await?;
        }
        if active.is_none() {
            retired = Some(Arc::clone(segment));
        }
    }
    let by_path: HashMap<_, _> = removed
        .iter()
        .map(|e| (place.dir.join(e.name.file_name()), e.id))
        .collect();
    let files = report.to_remove.iter().cloned();
    let files: Vec<_> = files
        .map(|path| (path.clone(), by_path.get(&path).copied()))
        .collect();
    let deletes = DeleteQueue::found(&removed, &files, RecyclePool::new(config));
    deletes.reserve_ids(found.entries.iter().map(|e| e.id));
    // A missing file may reappear, and the manifest may still list it by name for a while.
    deletes.reserve(&missing);
    let manifest = Manifest::adopt(fs, place.dir.clone(), found, entries, removed, deletes).await;
    Ok(Recovered {
        segments,
        active,
        retired,
        start,
        next_offset,
        next_ordinal,
        leftover_bases: BTreeSet::new(),
        untrimmed,
        manifest,
        report,
        is_marked: false,
    })
}

/// The manifest entries for segments that have left the log. While their files may exist, the manifest must list them
/// and the truncations that void them. Otherwise the next recovery would accept their frames, also as evidence that
/// truncated records were committed.
fn removed_entries(chain: &Chain, found: &ManifestContent) -> Vec<ManifestEntry> {
    let mut removed = found.removed.clone();
    let void = found.entries.iter().filter(|e| found.is_void(e));
    let void = void.map(|e| ManifestEntry {
        seal: e.seal.or(Some(Seal::new(
            e.name.base_offset,
            SEGMENT_HEADER_LEN as u64,
        ))),
        closed_at: None,
        ..*e
    });
    let purged = chain.purged.iter();
    let purged = purged.filter_map(|link| link.candidate.gone_entry(link.extent));
    let mut known: HashSet<_> = removed.iter().map(|e| e.id).collect();
    let mut others: Vec<_> = void
        .chain(purged)
        .chain(chain.gone.iter().copied())
        .collect();
    others.retain(|e| known.insert(e.id));
    removed.append(&mut others);
    removed
}

/// Converts a link into its manifest entry, its readers' view and the rest of its scan. Draws an id if none is known.
fn settle_link(
    link: Link,
    draw: impl FnOnce() -> u64,
    is_last: bool,
    next_ordinal: &mut u32,
) -> (ManifestEntry, Segment, Option<Scan>) {
    let (extent, mut seal) = (link.extent, link.seal(is_last));
    let candidate = link.candidate;
    let id = candidate.id().unwrap_or_else(draw);
    let ordinal = candidate.ordinal().unwrap_or(*next_ordinal);
    *next_ordinal = (*next_ordinal).max(ordinal.saturating_add(1));
    let Candidate {
        name,
        path,
        entry: listed,
        mut scan,
        has_point,
        ..
    } = candidate;
    let recycled = scan.as_ref().and_then(Scan::recycled);
    let resumed_at = scan.as_ref().and_then(|s| s.resumed_at);
    let points = RecoveryPoints::found(has_point, resumed_at.map_or(0, |(position, _)| position));
    let mut segment = Segment::new(id, ordinal, name, path, extent)
        .recycled(recycled)
        .with_points(points);
    if let Some(seal) = &mut seal {
        // These times may include frames past the segment's end, which only delays retention.
        let scanned = || scan.as_ref().and_then(|s| s.index.times());
        seal.times = seal.times.or_else(scanned);
        segment.set_times(seal.times);
        segment.set_index_checksum(seal.index_checksum);
    }
    // An index that covers frames past the segment's end would match their timestamps, so let a reader rebuild it.
    if let Some(scan) = scan.as_mut().filter(|s| s.all_count(extent)) {
        segment = segment.with_index(std::mem::take(&mut scan.index));
    }
    let entry = ManifestEntry {
        id,
        ordinal,
        name,
        seal,
        closed_at: listed.and_then(|e| e.closed_at).filter(|_| seal.is_none()),
    };
    (entry, segment, scan)
}

/// An ordinal above that of every known segment, past or present.
fn next_ordinal(chain: &Chain, found: &ManifestContent) -> u32 {
    let linked = chain.links.iter().map(|l| &l.candidate);
    let files = linked
        .chain(&chain.empty)
        .chain(&chain.aside)
        .filter_map(Candidate::ordinal);
    let listed = found.entries.iter().chain(&found.removed);
    let taken = files.chain(listed.map(|e| e.ordinal)).max();
    let cuts = found.truncations.iter().map(|cut| cut.before_ordinal);
    let started = found.log_start.map(|start| start.next_ordinal);
    let next = taken.map(|ordinal| ordinal.saturating_add(1));
    cuts.chain(started).chain(next).max().unwrap_or(0)
}

/// Prepares the segment in which appends resume. `None` if it is empty and the disk has no room for its header; a later
/// append then creates a new one.
async fn continue_segment(
    place: &LogLocation,
    clock: &dyn Clock,
    scan: Scan,
    segment: &Arc<Segment>,
) -> Result<Option<RecoveredActive>> {
    if scan.header.is_err() || scan.first.is_none() {
        let path = &segment.path;
        match begin_again(&*scan.file, place).await {
            Err(error) if is_out_of_space(&error) => {
                tracing::warn!(segment = %path.display(), %error, "the disk is full; cannot reuse the empty active segment");
                return Ok(None);
            }
            begun => begun.map_err(Error::io("write", path))?,
        }
    }
    let now = clock.wall_ms();
    let began = scan.first.map_or(now, |f| f.append_time_ms);
    let read_from = scan.read_from();
    Ok(Some(RecoveredActive {
        file: scan.file,
        file_len: scan.file_len,
        segment: Arc::clone(segment),
        age: Duration::from_millis(now.saturating_sub(began)),
        recorded_commit: scan.recorded_commit,
        read_from,
    }))
}

/// Resets an empty segment's file to just a header.
async fn begin_again(file: &dyn FileHandle, place: &LogLocation) -> io::Result<()> {
    let header = bytes::Bytes::copy_from_slice(&place.header.encode());
    // Never shorter than a header, which would look like a truncated file after a crash.
    file.set_len(SEGMENT_HEADER_LEN as u64).await?;
    file.write_at(0, &[header]).await?;
    file.sync_all().await
}
