//! A handle to inspect and control a log's rolls.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::FileSystem;

use super::shared::{DriverState, Shared};
use crate::record::RollRecord;
use crate::{Epoch, Event, Limits, SegmentId, State};

/// The soft mark follows the write rate, so a segment must not fill far without being measured.
const BYPASSES_PER_SEGMENT: u64 = 64;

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

    /// The bytes that may be appended past the writer within `time`, without reaching a soft mark. Call it in the
    /// writer's turn. Unless it returns 0, other events wait for [`end_bypass`](Self::end_bypass).
    #[doc(hidden)]
    pub fn begin_bypass(&self, time: Duration) -> u64 {
        let mut core = self.shared.core.lock();
        let roll = &core.roll;
        let is_quiet = roll.state() == State::Filling
            && roll.trigger().is_none()
            && roll.unsealed().is_none()
            && core.switch.is_none();
        let (limits, age) = (roll.limits(), roll.active_age(self.shared.node.now()));
        let has_time = age.saturating_add(time) < limits.soft_age.min(limits.cap_age)
            && time < limits.idle_after;
        let left =
            (limits.soft_bytes.min(limits.cap_bytes)).saturating_sub(roll.active_bytes() + 1);
        let room =
            left.min(limits.cap_bytes / BYPASSES_PER_SEGMENT) * u64::from(is_quiet && has_time);
        core.placed = (room > 0).then_some((0, 0));
        room
    }

    /// Reports what has been appended since, and the writer's durable offset. `has_failed` if a write did.
    #[doc(hidden)]
    pub fn end_bypass(&self, (bytes, records): (u64, u64), end: u64, has_failed: bool) {
        let (shared, core) = (&*self.shared, &mut *self.shared.core.lock());
        core.placed = None;
        core.was_dropped |= has_failed;
        if records > 0 {
            let segment = core.roll.active();
            let _ = shared.tell(core, Event::Append { bytes, records });
            let _ = shared.tell(core, Event::Durable { segment, end });
            core.slack.passed(shared.node.now(), bytes);
            core.history.skip_gap();
        }
        shared.take_in(core);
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
