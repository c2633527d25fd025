//! A handle to inspect and control a log's rolls.

use std::sync::Arc;

use sq_sim::FileSystem;

use super::shared::{DriverState, Shared};
use crate::record::RollRecord;
use crate::{Epoch, Event, Limits, SegmentId, State};

/// Inspects and controls a log's rolls. Cheap to clone.
pub struct RollHandle<F: FileSystem> {
    pub(super) shared: Arc<Shared<F>>,
}

impl<F: FileSystem> Clone for RollHandle<F> {
    fn clone(&self) -> Self {
        let shared = Arc::clone(&self.shared);
        Self { shared }
    }
}

impl<F: FileSystem> std::fmt::Debug for RollHandle<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let core = self.shared.core.lock();
        f.debug_struct("RollHandle")
            .field("roll", &core.roll)
            .field("switch", &core.switch)
            .field("driver", &core.driver)
            .finish_non_exhaustive()
    }
}

impl<F: FileSystem> RollHandle<F> {
    /// The progress of the next roll.
    pub fn state(&self) -> State {
        self.shared.core.lock().roll.state()
    }

    /// The active segment.
    pub fn active(&self) -> SegmentId {
        self.shared.core.lock().roll.active()
    }

    /// The records of the last rolls, the oldest first.
    pub fn records(&self) -> Vec<Arc<RollRecord>> {
        self.shared.core.lock().history.records()
    }

    /// Changes the segment size and age limits, starting with the next append.
    pub fn set_limits(&self, limits: Limits) {
        self.shared.core.lock().slack.set_configured(limits);
    }

    /// Rolls the active segment unless it is empty, without blocking appends. Returns when the next
    /// append or [`RollingWriter::settle`](super::RollingWriter::settle) will switch, or the driver has
    /// stopped.
    pub async fn seal(&self) {
        let segment = {
            let mut core = self.shared.core.lock();
            if core.switch.is_some() {
                // A switch is pending, so the new segment is still empty.
                return;
            }
            let segment = core.roll.active();
            self.shared.tell_between(&mut core, Event::SealRequested);
            segment
        };
        self.until_left(segment).await;
    }

    /// Like [`seal`](Self::seal), for a log that may stay idle. Unless an append comes first, the successor
    /// gets no file, which would take a segment's worth of space.
    #[doc(hidden)]
    pub async fn seal_idle(&self) {
        {
            let mut core = self.shared.core.lock();
            core.idle_end = Some(core.roll.next_offset());
        }
        self.seal().await;
    }

    /// Whether the active segment ends as soon as a successor is ready.
    pub fn is_ending(&self) -> bool {
        self.shared.core.lock().roll.is_ending()
    }

    /// Waits until a requested seal, such as one from
    /// [`RollingWriter::apply_retention`](super::RollingWriter::apply_retention), has switched segments,
    /// or the driver has stopped.
    pub async fn left(&self) {
        let segment = self.active();
        self.until_left(segment).await;
    }

    async fn until_left(&self, segment: SegmentId) {
        loop {
            let relief = self.shared.relief.notified();
            {
                let core = self.shared.core.lock();
                let is_over = core.roll.active() != segment
                    || !core.roll.is_ending() && core.inbox.is_empty()
                    || core.roll.state() == State::Stopped
                    || core.driver == DriverState::Gone
                    || core.is_closed;
                if is_over {
                    return;
                }
            }
            relief.await;
        }
    }

    /// Reports a newer leader epoch. Further appends fail and any prepared successor is deleted.
    pub fn fence(&self, epoch: Epoch) {
        self.tell(Event::Fenced { epoch });
    }

    /// Reports that the partition is deleted, with the same effect as [`fence`](Self::fence).
    pub fn delete(&self) {
        self.tell(Event::Deleted);
    }

    fn tell(&self, event: Event) {
        self.shared
            .tell_between(&mut self.shared.core.lock(), event);
    }
}
