//! Holds back a segment's first append, which creates its replicas, until its pool has room.

use std::future::pending;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Leader;
use crate::pools::Permit;

#[derive(Default)]
pub(super) enum FirstAppend {
    #[default]
    None,
    Queued(BoxFuture<'static, Permit>),
    Admitted(Permit),
}

impl FirstAppend {
    /// Completes when a queued append is admitted. Cancel safe.
    pub(super) async fn admitted(&mut self) {
        let Self::Queued(permit) = self else {
            return pending().await;
        };
        *self = Self::Admitted(permit.await);
    }

    pub(super) fn finish(&mut self) {
        if let Self::Admitted(permit) = std::mem::take(self) {
            permit.finish();
        }
    }
}

impl Leader {
    /// Whether the next append may take its offset. If not, it is queued.
    pub(super) fn may_append(&mut self) -> bool {
        // The successor of a broken segment has a pool of its own.
        if self.active.broken || !self.active.is_creating(self.roll.next_offset()) {
            if matches!(self.first_append, FirstAppend::Queued(_)) {
                self.first_append = FirstAppend::None;
            }
        } else if matches!(self.first_append, FirstAppend::None) {
            let pool = Arc::clone(&self.context.pools.first_appends);
            let mut permit = pool.acquire(self.log.machine.is_urgent()).boxed();
            self.first_append = match (&mut permit).now_or_never() {
                Some(permit) => FirstAppend::Admitted(permit),
                None => FirstAppend::Queued(permit),
            };
        }
        !matches!(self.first_append, FirstAppend::Queued(_))
    }

    /// Returns the permit or the place in the queue once it is of no more use.
    pub(super) fn review_admission(&mut self) {
        let has_replicas = || self.roll.committed() > self.active.location.offsets.start;
        if !matches!(self.first_append, FirstAppend::None)
            && (!self.is_busy() || self.active.broken || has_replicas())
        {
            self.first_append.finish();
        }
    }

    /// Whether the leader waits for a permit and for nothing else.
    pub(super) fn is_queued(&self) -> bool {
        matches!(self.first_append, FirstAppend::Queued(_)) && self.uncommitted.is_empty()
    }
}
