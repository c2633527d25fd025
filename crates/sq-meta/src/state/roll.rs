//! Preparing, sealing and abandoning segments.

use std::sync::Arc;

use super::{ActiveSegment, LinkState, MetaState, Partition, SealedSegment, Segment};
use crate::ids::{PartitionId, SegmentId};
use crate::state::change::PLACEMENT_LEVEL;
use crate::state::command::NewSegment;
use crate::state::outcome::{Outcome, Rejection};

impl MetaState {
    pub(super) fn prepare_segment(
        &mut self,
        id: PartitionId,
        epoch: u32,
        predecessor: SegmentId,
        attempt: u32,
        new: &NewSegment,
    ) -> Result<Outcome, Rejection> {
        let partition = self.led(id, epoch)?;
        partition.check_active(predecessor)?;
        if let Some(successor) = &partition.prepared {
            return Ok(Outcome::Prepared {
                successor: successor.clone(),
                repeated: true,
            });
        }
        if attempt != partition.attempt {
            return Err(Rejection::Attempt {
                given: attempt,
                current: partition.attempt,
            });
        }
        if partition.find(new.id).is_some() {
            return Err(Rejection::SegmentIdTaken(new.id));
        }
        self.check_placement(new, partition.leader)?;
        let successor = partition.successor(new, Some(predecessor));
        let base = partition.active.base;
        self.change_tail(id, base, |p| p.prepared = Some(successor.clone()));
        Ok(Outcome::Prepared {
            successor,
            repeated: false,
        })
    }

    pub(super) fn seal_segment(
        &mut self,
        id: PartitionId,
        epoch: u32,
        segment: SegmentId,
        end: u64,
        successor: SegmentId,
    ) -> Result<Outcome, Rejection> {
        let partition = self.led(id, epoch)?;
        let drops_empty = self.drops_empty_segments();
        let was_dropped = drops_empty
            && (partition.active.segment.id, partition.active.base) == (successor, end)
            && partition.find(segment).is_none();
        if was_dropped || partition.is_repeated_seal(segment, end, successor)? {
            return Ok(Outcome::Sealed { repeated: true });
        }
        partition.check_active(segment)?;
        partition.check_prepared(successor)?;
        let base = partition.active.base;
        if end < base || end > i64::MAX.unsigned_abs() {
            return Err(Rejection::Offsets { base, end });
        }
        let from = if end == base { 0 } else { base };
        self.change_tail(id, from, |p| {
            p.seal(end);
            if drops_empty && end == base {
                p.drop_empty_segments();
            }
        });
        Ok(Outcome::Sealed { repeated: false })
    }

    /// Entries from below this level must replay to the state that they gave then.
    pub(super) fn drops_empty_segments(&self) -> bool {
        self.features.level >= PLACEMENT_LEVEL
    }

    pub(super) fn drop_empty_segments(&mut self) {
        let topics = self.topics.values_mut().map(Arc::make_mut);
        for partition in topics.flat_map(|topic| &mut topic.partitions) {
            if partition.sealed.iter().any(|s| s.base == s.end) {
                Arc::make_mut(partition).drop_empty_segments();
            }
        }
    }

    pub(super) fn abandon_segment(
        &mut self,
        id: PartitionId,
        epoch: u32,
        segment: SegmentId,
    ) -> Result<Outcome, Rejection> {
        let partition = self.led(id, epoch)?;
        partition.check_prepared(segment)?;
        self.change(id, |p| {
            p.prepared = None;
            p.attempt = p.attempt.saturating_add(1);
        });
        Ok(Outcome::Abandoned)
    }
}

impl Partition {
    fn check_active(&self, segment: SegmentId) -> Result<(), Rejection> {
        let active = self.active.segment.id;
        if segment == active {
            Ok(())
        } else {
            Err(Rejection::NotActive { segment, active })
        }
    }

    fn check_prepared(&self, segment: SegmentId) -> Result<(), Rejection> {
        match &self.prepared {
            Some(prepared) if prepared.id == segment => Ok(()),
            _ => Err(Rejection::NotPrepared(segment)),
        }
    }

    /// Whether a seal was already applied. Checks the successor, since retention may have dropped the segment.
    fn is_repeated_seal(
        &self,
        segment: SegmentId,
        end: u64,
        successor: SegmentId,
    ) -> Result<bool, Rejection> {
        let begun = self.find(successor).and_then(|link| match link.state {
            LinkState::Sealed { base, .. } | LinkState::Active { base } => {
                Some((link.segment.predecessor, base))
            }
            LinkState::Prepared => None,
        });
        if begun == Some((Some(segment), end)) {
            return Ok(true);
        }
        match self.find(segment).map(|link| link.state) {
            Some(LinkState::Sealed { end, .. }) => Err(Rejection::SealedOtherwise { segment, end }),
            _ => Ok(false),
        }
    }

    /// The prepared successor takes over from the active segment.
    fn seal(&mut self, end: u64) {
        if let Some(successor) = self.prepared.take() {
            let sealed = self.begin(successor, end);
            self.sealed.push_back(sealed);
        }
    }

    /// Removes the sealed segments without offsets, and links their neighbours.
    fn drop_empty_segments(&mut self) {
        let mut last = self.chain().next().and_then(|s| s.segment.predecessor);
        self.sealed.retain(|sealed| sealed.base < sealed.end);
        for sealed in &mut self.sealed {
            sealed.segment.predecessor = last.replace(sealed.segment.id);
        }
        self.active.segment.predecessor = last;
    }

    /// Activates `next` at `base` and returns the previous segment, sealed there.
    pub(super) fn begin(&mut self, next: Segment, base: u64) -> SealedSegment {
        let next = ActiveSegment {
            segment: next,
            base,
        };
        let before = std::mem::replace(&mut self.active, next);
        self.attempt = 0;
        SealedSegment {
            segment: before.segment,
            base: before.base,
            end: base,
        }
    }
}
