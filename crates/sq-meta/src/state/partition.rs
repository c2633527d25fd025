//! A partition and its chain of segments.

use std::collections::VecDeque;

use crate::ids::{BrokerId, ReplicaSet, SegmentId};
use crate::state::command::NewSegment;
use crate::state::outcome::Rejection;

/// A segment's identity and placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Its id.
    pub id: SegmentId,
    /// Its replicas.
    pub replicas: ReplicaSet,
    /// The previous segment when this one was created; `None` for a partition's first.
    pub predecessor: Option<SegmentId>,
    /// The one epoch in which it is written.
    pub writer_epoch: u32,
}

/// A segment that takes no more records and never changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedSegment {
    /// The segment.
    pub segment: Segment,
    /// Its first offset.
    pub base: u64,
    /// The end offset (exclusive); `base` if it holds none.
    pub end: u64,
}

/// The segment being written. The leader may already have switched to its successor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveSegment {
    /// The segment.
    pub segment: Segment,
    /// Its first offset.
    pub base: u64,
}

/// A partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The leader epoch.
    pub epoch: u32,
    /// Whether this epoch has a leader; if not, a failover is in progress.
    pub elected: bool,
    /// The leader, or during a failover the candidate (the previous leader if none was named).
    pub leader: BrokerId,
    /// The first offset that can be read.
    pub log_start: u64,
    /// The sealed segments, first to last.
    pub sealed: VecDeque<SealedSegment>,
    /// The active segment.
    pub active: ActiveSegment,
    /// Its prepared successor.
    pub prepared: Option<Segment>,
    /// How many successors of the active segment were abandoned.
    pub attempt: u32,
}

/// An element of the segment chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link<'a> {
    /// The segment.
    pub segment: &'a Segment,
    /// Its state.
    pub state: LinkState,
}

/// The state of a segment. End offsets are exclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Its offsets are final.
    Sealed {
        /// Its first offset.
        base: u64,
        /// The end offset (exclusive).
        end: u64,
    },
    /// It is written to.
    Active {
        /// Its first offset.
        base: u64,
    },
    /// The next segment. Its base is fixed when the active one is sealed.
    Prepared,
}

impl Partition {
    /// The chain, first to last, the prepared successor at its end.
    pub fn chain(&self) -> impl Iterator<Item = Link<'_>> {
        self.links()
    }

    fn links(&self) -> impl DoubleEndedIterator<Item = Link<'_>> {
        let sealed = self.sealed.iter().map(|s| Link {
            segment: &s.segment,
            state: LinkState::Sealed {
                base: s.base,
                end: s.end,
            },
        });
        let active = Link {
            segment: &self.active.segment,
            state: LinkState::Active {
                base: self.active.base,
            },
        };
        let prepared = self.prepared.iter().map(|segment| Link {
            segment,
            state: LinkState::Prepared,
        });
        sealed.chain([active]).chain(prepared)
    }

    /// The segment of an id, if it is in the chain.
    pub fn find(&self, id: SegmentId) -> Option<Link<'_>> {
        // Rolls look for the newest segments.
        self.links().rfind(|link| link.segment.id == id)
    }

    /// The sealed segments that begin at or after `offset`.
    pub fn sealed_from(&self, offset: u64) -> impl Iterator<Item = &SealedSegment> {
        self.sealed
            .range(self.sealed.partition_point(|s| s.base < offset)..)
    }

    /// The sealed segment that holds an offset.
    pub fn sealed_with(&self, offset: u64) -> Option<&SealedSegment> {
        let at = self.sealed.partition_point(|s| s.end <= offset);
        self.sealed.get(at).filter(|s| s.base <= offset)
    }

    /// Whether a restarted leader can continue without a failover: it is the open segments' only
    /// replica.
    pub fn resumable_by(&self, broker: BrokerId) -> bool {
        let alone = ReplicaSet::of(broker);
        self.elected
            && self.leader == broker
            && self.active.segment.replicas == alone
            && self.prepared.as_ref().is_none_or(|s| s.replicas == alone)
    }

    /// The segments that records may still be written to, at most two.
    pub fn open_segments(&self) -> impl Iterator<Item = &Segment> {
        [&self.active.segment].into_iter().chain(&self.prepared)
    }

    pub(super) fn check_epoch(&self, given: u32) -> Result<(), Rejection> {
        let current = self.epoch;
        if given == current {
            Ok(())
        } else {
            Err(Rejection::Epoch { given, current })
        }
    }

    /// Builds a new segment for this partition.
    pub(super) fn successor(&self, new: &NewSegment, predecessor: Option<SegmentId>) -> Segment {
        Segment {
            id: new.id,
            replicas: new.replicas.clone(),
            predecessor,
            writer_epoch: self.epoch,
        }
    }
}
