//! The offsets that partitions have skipped because their records may be lost. They are kept only to be shown.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::MetaState;
use crate::ids::PartitionId;
use crate::state::outcome::Rejection;

/// A partition's oldest loss makes way for a further one.
pub(crate) const MAX_LOSSES: usize = 16;

/// Each partition's losses, oldest first.
pub(crate) type Losses = BTreeMap<PartitionId, Vec<Loss>>;

/// Offsets that have no records, although some may have been acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The skipped offsets.
    pub offsets: Range<u64>,
    /// When they were skipped.
    pub time_ms: u64,
}

impl MetaState {
    /// The recorded losses.
    pub fn losses(&self) -> impl Iterator<Item = (PartitionId, &Loss)> {
        let all = self.losses.iter();
        all.flat_map(|(id, losses)| losses.iter().map(|loss| (*id, loss)))
    }

    /// Replaces a loss with the same start, which is from an earlier attempt at the same recovery.
    pub(super) fn record_loss(&mut self, id: PartitionId, loss: &Loss) -> Result<(), Rejection> {
        self.known(id)?;
        let losses = Arc::make_mut(&mut self.losses).entry(id).or_default();
        if !losses.contains(loss) {
            losses.retain(|other| other.offsets.start != loss.offsets.start);
            losses.push(loss.clone());
            losses.drain(..losses.len().saturating_sub(MAX_LOSSES));
            self.revision += 1;
        }
        Ok(())
    }

    pub(super) fn forget_losses(&mut self, id: PartitionId) {
        if self.losses.contains_key(&id) {
            Arc::make_mut(&mut self.losses).remove(&id);
        }
    }
}
