//! Orders segments into a contiguous chain and finds where each one ends. Does no I/O.

use std::ops::Range;

use crate::error::{Damage, DamageReason, Error, Evidence, Result};
use crate::wal::manifest::{ManifestContent, ManifestEntry, Seal};
use crate::wal::recovery::{Candidate, UnacknowledgedTail};
use crate::wal::segment::Extent;

/// A segment of the chain and its valid extent.
pub(crate) struct Link {
    pub(crate) candidate: Candidate,
    pub(crate) extent: Extent,
    /// The offset after the last readable record.
    readable_end: u64,
    /// Its lost records.
    pub(crate) damage: Vec<Damage>,
    /// Unacknowledged data after its last record.
    pub(crate) tail: Option<UnacknowledgedTail>,
    /// Whether it holds records past the start of the next segment, which are ignored.
    pub(crate) is_cut: bool,
}

/// The log that a partition's files form.
#[derive(Default)]
pub(crate) struct Chain {
    /// The segments, oldest first, each ending where the next begins.
    pub(crate) links: Vec<Link>,
    /// Segments that do not continue the log and are not known to be acknowledged.
    pub(crate) aside: Vec<Candidate>,
    /// Segments without data.
    pub(crate) empty: Vec<Candidate>,
    /// Everything below this offset is known to have been committed.
    pub(crate) committed_before: u64,
    /// Segments wholly below the log start.
    pub(crate) purged: Vec<Link>,
    /// Manifest entries for other segments that have left the log.
    pub(crate) gone: Vec<ManifestEntry>,
    /// Everything below this offset is purged.
    purged_to: u64,
}

impl Link {
    /// Finds a segment's valid extent, given the committed offset in `evidence` and the next segment's base, `bound`.
    fn new(candidate: Candidate, evidence: Known, bound: u64) -> Self {
        let evidence = evidence.with(&candidate);
        let adopted = Adopted::new(&candidate, evidence.committed_before, bound);
        let mut extent = adopted.extent;
        let readable_end = extent.end_offset;
        let mut holes = adopted.holes;
        let told = evidence.committed_before.min(bound);
        if extent.end_offset < told {
            holes.push((
                extent.bytes,
                extent.end_offset..told,
                candidate.end_reason(),
            ));
            extent.end_offset = told;
        }
        let damage = |(position, offsets, reason)| Damage {
            path: candidate.path.clone(),
            position,
            offsets,
            reason,
            evidence: evidence.evidence(),
        };
        let base = candidate.name.base_offset;
        match candidate.unfit.clone() {
            Some(DamageReason::Missing) => {
                holes = vec![(0, base..extent.end_offset, DamageReason::Missing)];
            }
            Some(reason) => {
                let (position, from) = candidate.ends_early.unwrap_or((0, extent.end_offset));
                let lost = from.min(extent.end_offset)..extent.end_offset;
                let lost = if lost.is_empty() { base..base } else { lost };
                holes.insert(0, (position, lost, reason));
            }
            None => {}
        }
        let damage = holes.into_iter().map(damage).collect();
        let mut runs = candidate.scan.iter().flat_map(|scan| &scan.runs);
        let is_cut = runs.any(|run| run.end_offset > bound);
        let tail = adopted.tail_frames.map(|frames| UnacknowledgedTail {
            path: candidate.path.clone(),
            position: extent.bytes,
            offset: extent.end_offset,
            frames,
        });
        Self {
            candidate,
            extent,
            readable_end,
            damage,
            tail,
            is_cut,
        }
    }

    /// Whether appends can resume in it.
    pub(crate) fn is_open(&self) -> bool {
        #[cfg(feature = "mutants")]
        if crate::wal::mutants::lacks(crate::wal::mutants::Guard::Tail) {
            return self.candidate.scan.is_some() && self.damage.is_empty();
        }
        self.candidate
            .scan
            .as_ref()
            .is_some_and(|s| s.runs.len() == 1 && !s.is_cut)
            && self.tail.is_none()
            && self.damage.is_empty()
    }

    /// The length to trim a finished segment's file to, if only zeros follow its last frame.
    pub(crate) fn length_to_trim(&self) -> Option<u64> {
        let scan = self.candidate.scan.as_ref()?;
        let [run] = scan.runs.as_slice() else {
            return None;
        };
        let is_whole = self.tail.is_none() && self.damage.is_empty() && !scan.has_data_behind;
        (is_whole && scan.file_len > run.end_position).then_some(run.end_position)
    }

    /// The seal for the manifest: the existing one, or a new one at the next segment's base.
    pub(crate) fn seal(&self, is_last: bool) -> Option<Seal> {
        match self.candidate.entry.and_then(|e| e.seal) {
            Some(seal) => Some(Seal {
                end_offset: self.extent.end_offset,
                ..seal
            }),
            None if is_last => None,
            None => Some(self.extent.into()),
        }
    }
}

/// The valid part of a scanned segment.
struct Adopted {
    extent: Extent,
    /// The gaps between runs: position, offsets and reason.
    holes: Vec<(u64, Range<u64>, DamageReason)>,
    /// The number of valid frames after the extent; `None` if no data follows it.
    tail_frames: Option<usize>,
}

impl Adopted {
    /// A run after a gap is kept only if the missing records are known to be committed. Otherwise the gap is the start
    /// of a torn write.
    fn new(candidate: &Candidate, committed_before: u64, bound: u64) -> Self {
        let mut adopted = Self {
            extent: candidate.sealed_extent(),
            holes: Vec::new(),
            tail_frames: None,
        };
        let Some(scan) = &candidate.scan else {
            return adopted;
        };
        let told = committed_before.min(bound);
        let mut left = scan.runs.iter();
        let Some(mut last) = left.next() else {
            return adopted;
        };
        while last.end_offset < told
            && let Some(next) = left.as_slice().first().filter(|run| run.offset < bound)
        {
            if next.offset > last.end_offset {
                let missing = last.end_offset..next.offset;
                adopted
                    .holes
                    .push((last.end_position, missing, last.stop.reason()));
            }
            last = next;
            left.next();
        }
        adopted.extent = Extent {
            end_offset: last.end_offset,
            bytes: last.end_position,
        };
        if bound < last.end_offset {
            adopted.extent.end_offset = bound;
            adopted.extent.bytes = scan.position_of(bound).unwrap_or(last.end_position);
        }
        let behind = left.map(|run| run.frames).sum();
        adopted.tail_frames = (behind > 0 || scan.has_data_behind).then_some(behind);
        adopted
    }
}

impl Chain {
    /// The log start offset.
    pub(crate) fn start_offset(&self) -> u64 {
        let first = self
            .links
            .first()
            .map_or(0, |l| l.candidate.name.base_offset);
        first.max(self.purged_to)
    }

    /// The offset after the last record.
    pub(crate) fn end_offset(&self) -> u64 {
        let last = self.links.last().map_or(0, |l| l.extent.end_offset);
        last.max(self.purged_to)
    }

    /// Drops purged segments, and damage below the log start. Keeps a segment that the manifest lists as unsealed: it
    /// was active during the purge, may still be, and would be reported as missing.
    fn purge(&mut self) {
        let start = self.purged_to;
        let is_purged = |link: &Link| {
            let is_gone =
                link.candidate.name.base_offset < start && link.extent.end_offset <= start;
            is_gone && link.candidate.entry.is_none_or(|e| e.seal.is_some())
        };
        let (purged, links) = std::mem::take(&mut self.links)
            .into_iter()
            .partition(is_purged);
        (self.purged, self.links) = (purged, links);
        for link in &mut self.links {
            link.damage.retain_mut(|damage| {
                let offsets = &mut damage.offsets;
                let says_something = offsets.is_empty() || offsets.end > start;
                if !offsets.is_empty() {
                    offsets.start = offsets.start.max(start);
                }
                says_something
            });
        }
    }

    /// Whether the log end or reported damage rests on the manifest alone.
    pub(crate) fn relies_on_manifest(&self) -> bool {
        let unread = |candidate: &Candidate| candidate.scan.is_none();
        // An empty segment proves nothing about its predecessor.
        let last = self.links.iter().rev().find(|l| !l.candidate.is_empty());
        last.is_some_and(|l| unread(&l.candidate))
            || self.links.iter().any(|l| !l.damage.is_empty())
            || self.empty.iter().any(unread)
    }

    /// Ends the last segment at `base`, where the next one begins.
    fn bound_last(&mut self, evidence: Known, base: u64) -> Result<()> {
        let Some(last) = self.links.pop() else {
            return Ok(());
        };
        let sealed = last.candidate.sealed_extent();
        if last.candidate.scan.is_none() && base < sealed.end_offset {
            // A sealed end never changes, so two segments claim the same acknowledged offsets.
            return Err(Error::Damaged {
                path: last.candidate.path,
                position: sealed.bytes,
                offset: base,
                reason: DamageReason::Discontinuous(base),
                evidence: Evidence::Manifest(sealed.end_offset),
            });
        }
        self.links.push(Link::new(last.candidate, evidence, base));
        Ok(())
    }
}

/// Orders the segments by base and age, and joins them.
///
/// # Errors
/// [`Error::Damaged`] if two segments claim the same acknowledged offsets.
pub(crate) fn build_chain(
    mut candidates: Vec<Candidate>,
    found: &ManifestContent,
) -> Result<Chain> {
    // A file with no frame and no manifest line has no ordinal, and sorts first. If it is older than another file with
    // its base, it holds no live records. If it is newer, neither does the other, or the base would differ.
    candidates.sort_by_key(|c| (c.name.base_offset, c.ordinal(), c.name));
    let evidence = Known::from(&candidates, found);
    let mut chain = Chain {
        committed_before: evidence.committed_before,
        purged_to: found.start_offset(),
        ..Chain::default()
    };
    // An empty file that continues the log becomes active if it is the newest, and marks lost records if later segments
    // exist. Any other is left over from a failed roll.
    let mut left = candidates.into_iter().peekable();
    while let Some(candidate) = left.next() {
        let base = candidate.name.base_offset;
        let before = chain.links.last();
        #[cfg(feature = "mutants")]
        let before =
            before.filter(|_| !crate::wal::mutants::lacks(crate::wal::mutants::Guard::Continuity));
        // Purged offsets are not a gap.
        let ends = before.map(|l| l.extent.end_offset.max(chain.purged_to));
        // A successor can outlive the unsynced segment that began the log.
        let is_orphan = chain.links.is_empty()
            && candidate.scan.as_ref().is_some_and(|s| s.first.is_some())
            && candidate.entry.is_none()
            && base > evidence.committed_before;
        let joins = chain.aside.is_empty() && !is_orphan && ends.is_none_or(|end| base <= end);
        // With no segment left, the manifest gives the log start.
        let is_elsewhere = found.log_start.is_some_and(|start| start.offset != base);
        let fits = candidate.scan.is_some()
            && joins
            && !(before.is_none() && is_elsewhere)
            && before.is_none_or(|l| match left.peek() {
                None => base == l.extent.end_offset,
                Some(_) => base == l.readable_end,
            })
            && left.peek().is_none_or(|next| next.name.base_offset > base);
        if candidate.is_empty() && !fits {
            chain.empty.push(candidate);
        } else if joins {
            chain.bound_last(evidence, base)?;
            chain.links.push(Link::new(candidate, evidence, u64::MAX));
        } else {
            chain.aside.push(candidate);
        }
    }
    chain.purge();
    Ok(chain)
}

/// The offset below which the log is known to be committed, and the source of that evidence.
#[derive(Clone, Copy, Debug)]
struct Known {
    committed_before: u64,
    source: fn(u64) -> Evidence,
}

impl Known {
    fn from(candidates: &[Candidate], found: &ManifestContent) -> Self {
        let scans = candidates.iter().filter_map(|c| c.scan.as_ref());
        let frames = scans.map(|s| s.committed_before).max().unwrap_or(0);
        let listed = found.committed_before();
        Self {
            committed_before: frames.max(listed),
            source: if listed >= frames {
                Evidence::Manifest
            } else {
                Evidence::LaterFrame
            },
        }
    }

    /// Adds what a segment's companions prove. That holds for this segment alone: a successor may have cut it.
    fn with(self, candidate: &Candidate) -> Self {
        if candidate.proven_end <= self.committed_before {
            return self;
        }
        Self {
            committed_before: candidate.proven_end,
            source: Evidence::Readable,
        }
    }

    fn evidence(self) -> Evidence {
        (self.source)(self.committed_before)
    }
}

impl Candidate {
    /// Why reading stops after the last readable record.
    fn end_reason(&self) -> DamageReason {
        let last = self.scan.as_ref().and_then(|s| s.runs.last());
        match (&self.unfit, last) {
            (Some(reason), None) => reason.clone(),
            (_, Some(run)) => run.stop.reason(),
            (None, None) => DamageReason::EndOfFile,
        }
    }

    /// The sealed extent, or an empty one if there is no seal.
    fn sealed_extent(&self) -> Extent {
        let seal = self.entry.and_then(|e| e.seal);
        seal.map_or(self.empty_extent(), |s| Extent {
            end_offset: s.end_offset,
            bytes: s.length,
        })
    }

    /// Whether it has no frame data, or was sealed empty.
    fn is_empty(&self) -> bool {
        let had_records = self.entry.is_some_and(|e| e.closed_at.is_some())
            || self.proven_end > self.name.base_offset;
        match &self.scan {
            Some(scan) => scan.first.is_none() && !scan.has_data_behind && !had_records,
            None => self.entry.is_some_and(|e| e.is_empty()),
        }
    }
}
