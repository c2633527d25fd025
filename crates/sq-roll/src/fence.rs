//! Leader epoch fencing on a replica.

use crate::Epoch;

/// Rejects frames from deposed leaders. A broker keeps one per partition, even if it stores no file of
/// it, and persists it *before* answering a newer leader.
///
/// Check each frame before writing it and again before acknowledging it, because the fence can rise
/// during the flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fence {
    epoch: Epoch,
    #[cfg(feature = "mutants")]
    lacking: Option<crate::mutants::Guard>,
}

impl Fence {
    /// Restores a fence from its persisted epoch.
    pub fn new(epoch: Epoch) -> Self {
        Self {
            epoch,
            #[cfg(feature = "mutants")]
            lacking: None,
        }
    }

    /// The lowest accepted epoch.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether a frame from `epoch` may be written and acknowledged.
    pub fn admits(&self, epoch: Epoch) -> bool {
        #[cfg(feature = "mutants")]
        if self.lacking == Some(crate::mutants::Guard::Fence) {
            return true;
        }
        epoch >= self.epoch
    }

    /// Raises the fence, or returns `false` if it is already higher. Idempotent. Persist it before
    /// answering.
    pub fn raise(&mut self, epoch: Epoch) -> bool {
        let current = epoch >= self.epoch;
        if current {
            self.epoch = epoch;
        }
        current
    }

    /// Disables a safety check.
    #[cfg(feature = "mutants")]
    #[must_use]
    pub fn without(mut self, guard: Option<crate::mutants::Guard>) -> Self {
        self.lacking = guard;
        self
    }
}
