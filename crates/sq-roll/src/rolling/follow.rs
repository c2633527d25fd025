//! Keeps the WAL writer and the state machine on the same segment.

use sq_sim::FileSystem;
use sq_storage::{Error, Result};

use super::shared::{Core, Work};
use super::writer::RollingWriter;
use crate::{Event, SegmentId, State, Switch, Ticket};

/// How the writer stands to what the machine says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// The active segment takes writes, or nothing is written any more.
    Good,
    /// It takes none any more, and there is no other yet.
    Ended,
}

/// What brings the writer to where the machine is.
enum Step {
    None(Condition),
    Switch(Switch),
    Begin(SegmentId),
    /// Nothing does: the log's end was moved.
    Lost,
}

impl<F: FileSystem> RollingWriter<F> {
    /// Brings the writer to where the machine is, and tells the machine what became of the segment.
    pub(super) async fn take_over(&mut self) -> Result<Condition> {
        loop {
            match self.next_step() {
                Step::None(condition) => return Ok(condition),
                Step::Switch(switch) => self.make_switch(&switch).await?,
                Step::Begin(segment) => self.writer.begin(segment.0).await?,
                Step::Lost => return Err(self.stopped("the log end was moved; reopen the log")),
            }
        }
    }

    fn next_step(&mut self) -> Step {
        let shared = &*self.shared;
        let mut core = shared.core.lock();
        self.report_previous(&mut core);
        let active = self.writer.active_segment();
        let segment = core.roll.active();
        // What was dropped in the middle of its write has ended the segment.
        if std::mem::take(&mut core.was_dropped)
            && active.is_none_or(|active| active.id != segment.0)
        {
            self.has_failed = true;
        }
        let is_stopped = core.roll.state() == State::Stopped;
        if core.roll.next_offset() != self.writer.next_offset() && !is_stopped {
            return Step::Lost;
        }
        loop {
            if let Some(switch) = &core.switch {
                return Step::Switch(switch.clone());
            }
            if core.roll.state() == State::Stopped {
                return Step::None(Condition::Good);
            }
            let segment = core.roll.active();
            if let Some(active) = active
                && active.id == segment.0
            {
                self.is_begun = true;
                shared.account(&mut core, active.bytes);
                return Step::None(Condition::Good);
            }
            let is_empty = core.roll.next_offset() == core.roll.active_base();
            if is_empty && !self.is_begun {
                return Step::Begin(segment);
            }
            if core.roll.is_ending() {
                return Step::None(Condition::Ended);
            }
            // Retention ends a segment in good order, and leaves nothing that has to be written again.
            let is_lost = self.has_failed || self.writer.unsynced_since().is_some();
            let event = if is_lost || is_empty {
                // A mark's sync is not told to the machine.
                let end = self.writer.durable_offset();
                let _ = shared.tell(&mut core, Event::Durable { segment, end });
                Event::ReplicaFailed { segment }
            } else {
                Event::SealRequested
            };
            self.has_failed = false;
            let _ = shared.tell(&mut core, event);
        }
    }

    /// Reports the result of the old segment's sync, if the writer knows it and the machine does not.
    pub(super) fn report_previous(&self, core: &mut Core<F>) {
        let Some((segment, switched_at)) = core.roll.unsealed() else {
            return;
        };
        let is_pending = core.switch.is_some() || self.writer.has_unsynced_predecessor();
        if is_pending || core.roll.committed() >= switched_at {
            return;
        }
        let end = self.writer.durable_offset().min(switched_at);
        let _ = self.shared.tell(core, Event::Durable { segment, end });
        if end < switched_at {
            let _ = self.shared.tell(core, Event::ReplicaFailed { segment });
        }
    }

    /// Whether the writer writes the machine's active segment.
    pub(super) fn is_in_step(&self) -> bool {
        let segment = self.shared.core.lock().roll.active();
        let active = self.writer.active_segment();
        active.is_some_and(|active| active.id == segment.0)
    }

    /// Whether another leads, or the partition is deleted.
    pub(super) fn is_stopped(&self) -> bool {
        self.shared.core.lock().roll.state() == State::Stopped
    }

    /// Makes a switch that the machine has decided on.
    ///
    /// # Errors
    /// Nothing is written to the successor, as the log is read-only or its file can't be made now. The switch is
    /// still to be made.
    pub(super) async fn make_switch(&mut self, switch: &Switch) -> Result<()> {
        if self.switch_unsynced(switch) {
            self.finish_switch(switch);
            return Ok(());
        }
        let segment = switch.from;
        if self.writer.unsynced_since().is_some() && self.writer.active_segment().is_some() {
            // What a failure leaves is seen below.
            let _ = self.writer.sync().await;
        }
        // A sync that was under way when the switch was decided on tells nothing, nor how it ended.
        let end = self.writer.durable_offset();
        self.tell(Event::Durable { segment, end });
        if end < switch.end {
            {
                let mut core = self.shared.core.lock();
                core.switch.take_if(|next| next.to == switch.to);
                // A machine that has stopped takes nothing back, nor does it have anything discarded that it had
                // decided to go to.
                if core.roll.state() == State::Stopped {
                    core.prepared = None;
                }
            }
            self.tell(Event::ReplicaFailed { segment });
            return Ok(());
        }
        let (prepared, is_unmade) = {
            let mut core = self.shared.core.lock();
            (core.prepared.take(), core.unmade == Some(switch.to))
        };
        if let Some(prepared) = prepared {
            // None is armed, unless the switch to it came to nothing.
            drop(self.writer.disarm());
            let _ = self.writer.arm(prepared);
        }
        if self.writer.unsynced_since().is_some()
            && let Err(error) = self.writer.sync().await
        {
            if matches!(error, Error::ReadOnly { .. }) {
                return Err(error);
            }
            tracing::warn!(%error, "cannot sync acknowledged records; will retry");
        }
        if self.writer.armed() == Some(switch.to.0) {
            self.writer.switch();
        } else if is_unmade && self.writer.unsynced_since().is_none() {
            self.writer.begin(switch.to.0).await?;
        }
        self.finish_switch(switch);
        Ok(())
    }

    /// Switches away from unsynced records and leaves their sync to the driver. Returns whether it did.
    fn switch_unsynced(&mut self, switch: &Switch) -> bool {
        if !self.writer.can_switch_unsynced() || self.is_stopped() {
            return false;
        }
        let Some(prepared) = self.shared.core.lock().prepared.take() else {
            return false;
        };
        drop(self.writer.disarm());
        let _ = self.writer.arm(prepared);
        let Some(sync) = self.writer.switch_unsynced() else {
            return false;
        };
        let mut core = self.shared.core.lock();
        let ticket = Ticket {
            segment: switch.from,
            epoch: core.roll.epoch(),
        };
        core.ask(Work::Sync(ticket, switch.end, sync));
        self.shared.wake_driver_in_time(&core);
        true
    }

    fn finish_switch(&mut self, switch: &Switch) {
        self.is_begun = true;
        self.has_failed = false;
        let active = self.writer.active_segment();
        let mut core = self.shared.core.lock();
        // Another may have been decided on meanwhile.
        core.switch.take_if(|next| next.to == switch.to);
        if let Some(active) = active
            && active.id == core.roll.active().0
        {
            self.shared.account(&mut core, active.bytes);
        }
    }

    fn tell(&self, event: Event) {
        let _ = self.shared.tell(&mut self.shared.core.lock(), event);
    }
}
