//! The lowest epoch that may still write to a partition, shared by its replicas on this broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::model::messages::ReplicaError;

#[derive(Clone, Debug, Default)]
pub(super) struct Fence(Arc<AtomicU32>);

impl Fence {
    pub(super) fn at(epoch: u32) -> Self {
        Self(Arc::new(epoch.into()))
    }

    /// Raises the fence to `epoch`, or fails if it is higher.
    pub(super) fn raise(&self, epoch: u32) -> Result<(), ReplicaError> {
        // Always a write: either an append sees the new fence, or the candidate sees its entries.
        match self.0.fetch_max(epoch, Ordering::SeqCst) {
            fence if fence > epoch => Err(ReplicaError::Fenced(fence)),
            _ => Ok(()),
        }
    }
}
