//! The recovery point state of an active segment.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::wal::format::snapshot::StateSnapshot;
use crate::wal::manifest::SegmentTimes;
use crate::wal::segment::Extent;

/// A segment's durable extent, with its timestamps and application state.
#[derive(Clone, Debug)]
pub(crate) struct Reached {
    pub(crate) extent: Extent,
    pub(crate) times: SegmentTimes,
    pub(crate) sidecar: Option<StateSnapshot>,
}

#[derive(Debug, Default)]
pub(crate) struct RecoveryPoints {
    /// The next recovery point to write.
    pub(crate) due: Mutex<Option<Reached>>,
    /// Whether a recovery point file may exist.
    pub(crate) is_there: AtomicBool,
    /// Below this position, the index came from a recovery point and may be wrong.
    unverified_below: AtomicU64,
}

impl RecoveryPoints {
    /// The state after recovery. `is_there` also covers an unusable file.
    pub(crate) fn found(is_there: bool, unverified_below: u64) -> Self {
        Self {
            due: Mutex::default(),
            is_there: is_there.into(),
            unverified_below: unverified_below.into(),
        }
    }

    /// Whether a recovery point file may exist.
    pub(crate) fn may_be_there(&self) -> bool {
        self.is_there.load(Ordering::Acquire)
    }

    /// Below this position, the index came from a recovery point.
    pub(crate) fn unverified_below(&self) -> u64 {
        self.unverified_below.load(Ordering::Acquire)
    }

    /// Records that the index was rebuilt from the segment.
    pub(crate) fn confirmed(&self) {
        self.unverified_below.store(0, Ordering::Release);
    }
}
