//! Holds back a segment's first append, which creates its replicas, until its pool has room.

use super::Leader;
use crate::model::entry::{Entry, are_large};
use crate::pools::Slot;

impl Leader {
    /// Whether the `next` append may take its offset. If not, it is queued.
    pub(super) fn may_append(&mut self, next: &Entry) -> bool {
        // The successor of a broken segment has a pool of its own.
        if self.active.broken || !self.active.is_creating(self.roll.next_offset()) {
            if matches!(self.first_append, Slot::Queued(_)) {
                self.first_append = Slot::None;
            }
        } else if matches!(self.first_append, Slot::None) {
            let behind = self.waiting.iter().map(|proposal| &proposal.entry);
            let pool = if are_large(behind.chain([next])) {
                &self.context.pools.large_first_appends
            } else {
                &self.context.pools.first_appends
            };
            self.first_append = Slot::request(pool, self.log.machine.is_urgent());
        }
        !matches!(self.first_append, Slot::Queued(_))
    }

    /// Returns the permit or the place in the queue once it is of no more use.
    pub(super) fn review_admission(&mut self) {
        let has_replicas = || self.roll.committed() > self.active.location.offsets.start;
        if !matches!(self.first_append, Slot::None)
            && (!self.is_busy() || self.active.broken || has_replicas())
        {
            self.first_append.finish();
        }
    }

    /// Whether the leader waits for a permit and for nothing else.
    pub(super) fn is_queued(&self) -> bool {
        matches!(self.first_append, Slot::Queued(_)) && self.uncommitted.is_empty()
    }
}
