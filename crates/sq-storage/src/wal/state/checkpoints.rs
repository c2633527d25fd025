//! The recovery checkpoint state of an active segment.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::wal::format::snapshot::StateSnapshot;
use crate::wal::manifest::SegmentTimes;
use crate::wal::segment::Extent;

/// How much of a segment is durable, when that is from, and what the layer above made of it.
#[derive(Clone, Debug)]
pub(crate) struct Reached {
    pub(crate) extent: Extent,
    pub(crate) times: SegmentTimes,
    pub(crate) sidecar: Option<StateSnapshot>,
}

/// What there is to know of a segment's recovery points.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints {
    /// Where there is to be one.
    pub(crate) due: Mutex<Option<Reached>>,
    /// Whether there may be a file.
    pub(crate) is_there: AtomicBool,
    /// Below this position the segment's index is what a recovery point said, which may lie.
    unverified_below: AtomicU64,
}

impl Checkpoints {
    /// Those of a segment that opening found one of, or a file that could not be used.
    pub(crate) fn found(is_there: bool, unverified_below: u64) -> Self {
        Self {
            due: Mutex::default(),
            is_there: is_there.into(),
            unverified_below: unverified_below.into(),
        }
    }

    /// Whether there may be a file.
    pub(crate) fn may_be_there(&self) -> bool {
        self.is_there.load(Ordering::Acquire)
    }

    /// Below this position, the segment's index is as a recovery point told it.
    pub(crate) fn unverified_below(&self) -> u64 {
        self.unverified_below.load(Ordering::Acquire)
    }

    /// The index was made of what the segment holds.
    pub(crate) fn confirmed(&self) {
        self.unverified_below.store(0, Ordering::Release);
    }
}
