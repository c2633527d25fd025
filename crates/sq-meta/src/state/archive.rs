//! A partition's archive: the immutable segments below its live log.
//!
//! The **leader** changes it, one job at a time:
//!
//! 1. `Begin` names the pending segment, so that garbage collection leaves its replicas alone.
//! 2. The leader writes that segment.
//! 3. `Commit` lists it in place of the segments that it covers.
//!
//! Invariant: the listed segments are complete and contiguous, and none changes under its id.

use std::ops::Range;
use std::sync::Arc;

use super::{MetaState, Partition, SealedSegment, Segment};
use crate::ids::{PartitionId, SegmentId};
use crate::state::command::NewSegment;
use crate::state::outcome::Rejection;

/// The archive of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Archive {
    /// The brokers have deleted the offsets below this. The tier may still have them.
    pub start: u64,
    /// The offsets below this are compacted.
    pub cleaned: u64,
    /// The segment being written. It is void unless its epoch is the partition's.
    pub pending: Option<Segment>,
    /// The segments, first to last.
    pub segments: Vec<Archived>,
}

/// A segment of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archived {
    /// Its offsets and replicas.
    pub sealed: SealedSegment,
    /// The size of one replica.
    pub bytes: u64,
    /// The largest record timestamp, or -1.
    pub max_timestamp_ms: i64,
    /// The time from which retention counts its age.
    pub newest_ms: u64,
    /// When its first tombstone or transaction marker may be removed.
    pub deadline_ms: Option<u64>,
}

/// A change to an archive. Each is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArchiveChange {
    /// Replaces the pending segment.
    Begin {
        /// The partition's start offset.
        start: u64,
        /// The new pending segment, or none to abandon a job.
        segment: Option<NewSegment>,
    },
    /// Lists the pending segment in place of those within its offsets.
    Commit {
        /// The complete segment.
        segment: Archived,
        /// The new cleaned offset, unless it is lower.
        cleaned: u64,
    },
    /// Raises the start offset and drops the segments below it.
    Trim(u64),
    /// Lists the pending segment, which was read from the tier and ends at the start offset, as the
    /// first. Compaction starts over.
    Prepend(Archived),
}

impl Archive {
    /// The offset after the last segment; the start offset if there is none.
    pub fn end(&self) -> u64 {
        self.segments.last().map_or(self.start, |s| s.sealed.end)
    }

    /// The start offset of a partition whose live log starts at `live_start`.
    pub fn partition_start(&self, live_start: u64) -> u64 {
        if self.segments.is_empty() {
            self.start.max(live_start)
        } else {
            self.start
        }
    }

    /// The segments that end after `offset`.
    pub fn from(&self, offset: u64) -> &[Archived] {
        let first = self.segments.partition_point(|s| s.sealed.end <= offset);
        self.segments.get(first..).unwrap_or_default()
    }

    /// The listed segment with this id.
    pub fn find(&self, id: SegmentId) -> Option<&SealedSegment> {
        let mut all = self.segments.iter().map(|archived| &archived.sealed);
        all.find(|sealed| sealed.segment.id == id)
    }

    /// The pending segment, if it can still be committed.
    pub fn pending_in(&self, chain: &Partition) -> Option<&Segment> {
        let pending = self.pending.as_ref();
        pending.filter(|segment| segment.writer_epoch == chain.epoch)
    }

    fn trim(&mut self, start: u64) {
        self.start = self.start.max(start);
        let kept = self.from(self.start).len();
        self.segments.drain(..self.segments.len() - kept);
    }

    fn replace(&mut self, new: &Archived) {
        let Range { start, end } = new.sealed.base..new.sealed.end;
        let first = self.segments.partition_point(|s| s.sealed.base < start);
        let last = self.segments.partition_point(|s| s.sealed.end <= end);
        self.segments.splice(first..last.max(first), [new.clone()]);
        self.trim(0);
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        let sealed = || self.segments.iter().map(|archived| &archived.sealed);
        let holds_start = |first: &SealedSegment| (first.base..first.end).contains(&self.start);
        if !sealed().next().is_none_or(holds_start) {
            Err("the first archive segment holds the start offset")
        } else if sealed().any(|sealed| sealed.base >= sealed.end) {
            Err("no archive segment is empty")
        } else if sealed().zip(sealed().skip(1)).any(|(a, b)| a.end != b.base) {
            Err("archive segments are contiguous")
        } else if self.end().max(self.cleaned) > i64::MAX.unsigned_abs() {
            Err("offsets fit in 63 bits")
        } else {
            Ok(())
        }
    }
}

impl MetaState {
    /// A partition's archive, if a job was ever begun on it.
    pub fn archive(&self, id: PartitionId) -> Option<&Arc<Archive>> {
        self.archives.get(&id)
    }

    /// The archive segments of a partition, first to last.
    pub fn archived(&self, id: PartitionId) -> impl Iterator<Item = &SealedSegment> {
        let archive = self.archive(id).into_iter();
        archive.flat_map(|archive| archive.segments.iter().map(|archived| &archived.sealed))
    }

    /// The start offset of a partition whose live log starts at `live_start`.
    pub fn start_offset(&self, id: PartitionId, live_start: u64) -> u64 {
        self.start_offsets(id, live_start).0
    }

    /// The start offset, and the first offset that the brokers have.
    pub fn start_offsets(&self, id: PartitionId, live_start: u64) -> (u64, u64) {
        let archive = self.archive(id);
        let local = archive.map_or(live_start, |archive| archive.partition_start(live_start));
        let start = self
            .tier(id)
            .map_or(local, |tier| tier.partition_start(local));
        (start, local.max(start))
    }

    pub(super) fn change_archive(
        &mut self,
        id: PartitionId,
        epoch: u32,
        change: &ArchiveChange,
    ) -> Result<(), Rejection> {
        let chain = self.led(id, epoch)?;
        let before = self.archive(id).map(Arc::as_ref);
        let mut archive = before.cloned().unwrap_or_default();
        match change {
            ArchiveChange::Begin { start, segment } => {
                if let Some(new) = segment {
                    self.check_placement(new, chain.leader)?;
                    if archive.find(new.id).is_some() || chain.find(new.id).is_some() {
                        return Err(Rejection::Conflict);
                    }
                }
                archive.pending = segment.as_ref().map(|new| chain.successor(new, None));
                archive.trim(*start);
            }
            ArchiveChange::Commit { segment, cleaned } => {
                let written = &segment.sealed.segment;
                if archive.pending_in(chain) != Some(written) {
                    let is_done =
                        archive.find(written.id).is_some() || segment.sealed.end <= archive.start;
                    return is_done.then_some(()).ok_or(Rejection::Conflict);
                }
                archive.pending = None;
                archive.cleaned = archive.cleaned.max(*cleaned);
                archive.replace(segment);
            }
            ArchiveChange::Trim(start) => archive.trim(*start),
            ArchiveChange::Prepend(segment) => {
                let sealed = &segment.sealed;
                if archive.pending_in(chain) != Some(&sealed.segment) || sealed.end != archive.start
                {
                    return archive
                        .find(sealed.segment.id)
                        .map(drop)
                        .ok_or(Rejection::Conflict);
                }
                (archive.pending, archive.start, archive.cleaned) = (None, sealed.base, 0);
                archive.segments.insert(0, segment.clone());
            }
        }
        archive.check().map_err(|_| Rejection::Conflict)?;
        if before != Some(&archive) {
            self.archives.insert(id, Arc::new(archive));
            self.revise_partition(id);
        }
        Ok(())
    }
}
