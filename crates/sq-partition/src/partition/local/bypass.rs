//! Appends that take a busy log's [`Bypass`]: they get their offsets in the request's own pass, and share the journal's commit.
//!
//! Rules:
//! - Whoever queues an append, or changes what a group commit would read, shuts the gate afterwards. A later append would
//!   otherwise overtake it. Checked by `appends_keep_their_order_between_the_bypass_and_the_queue`.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sq_sim::Instant;
use sq_storage::journal::{Bypass, BypassOwner};
use tokio::sync::{Notify, oneshot};

use super::LocalPartition;
use super::append::{Answer, GroupCommit, Staged};
use crate::partition::NewBatch;
use crate::partition::archive::ArchiveView;
use crate::partition::state::{Origin, Placement, Role, SharedState};

/// The roll, its forecast and the producers' expiry see the log after this many bytes, or this time.
pub(super) const MAX_BYTES: u64 = 1 << 20;
pub(super) const MAX_MS: u64 = 1_000;

/// An append in flight.
pub(super) type Tag = (Staged, oneshot::Sender<Answer>);

/// A bypass, with what its appends need of the partition.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) bypass: Bypass<Tag>,
    state: SharedState,
    /// That of the last group commit.
    group: GroupCommit,
    times_ms: Range<u64>,
    /// With the live log's start, which only the writer moves.
    archive: Option<(ArchiveView, u64)>,
}

impl Open {
    pub(super) fn new(
        bypass: Bypass<Tag>,
        state: SharedState,
        group: GroupCommit,
        archive: Option<(ArchiveView, u64)>,
    ) -> Self {
        Self {
            bypass,
            state,
            group,
            times_ms: group.now_ms..group.now_ms.saturating_add(MAX_MS),
            archive,
        }
    }

    /// A trim, an undo or the archive's retention moves the log start offset through the metadata alone.
    fn follow_log_start(&mut self) {
        if let Some((view, live_start)) = self.archive.as_mut().filter(|(v, _)| v.has_changed()) {
            self.group.log_start_offset = view.follow(*live_start);
        }
    }

    /// Whether the batch is the next of its producer. The queue deals with any other.
    fn admit(&self, origin: &Origin, group: &GroupCommit) -> bool {
        match (origin.role, origin.producer) {
            (Role::Plain, None) => true,
            (Role::Plain | Role::Data, Some(_)) => {
                let mut state = self.state.lock();
                state.advance(self.bypass.end_offset(), group.expiry_ms);
                let placement = state.admit(origin, self.bypass.next_offset());
                matches!(placement, Ok(Placement::Append))
            }
            _ => false,
        }
    }
}

#[derive(Debug, Default)]
struct Slot {
    is_shut: bool,
    open: Option<Open>,
}

/// The entrance to a partition's bypass.
#[derive(Debug, Default)]
pub(in crate::partition) struct Gate {
    slot: Mutex<Slot>,
    settled: Notify,
}

impl Gate {
    /// Sends appends through the queue, until a group commit has emptied it.
    pub(in crate::partition) fn shut(&self) {
        self.slot.lock().is_shut = true;
    }

    /// Call it before looking at the reasons to [`shut`](Self::shut) it.
    pub(super) fn unlock(&self) {
        self.slot.lock().is_shut = false;
    }

    pub(super) fn install(&self, open: Open) {
        self.slot.lock().open = Some(open);
    }

    pub(super) fn is_settled(&self) -> bool {
        let slot = self.slot.lock();
        slot.open
            .as_ref()
            .is_none_or(|open| open.bypass.is_settled())
    }

    /// Removes the bypass. Its appends in flight fail.
    pub(super) fn take(&self) -> Option<Open> {
        self.slot.lock().open.take()
    }

    /// Removes the bypass once the outcomes of its appends are known.
    pub(super) async fn take_settled(&self) -> Option<Open> {
        self.shut();
        while !self.is_settled() {
            self.settled.notified().await;
        }
        self.take()
    }
}

impl LocalPartition {
    /// Starts an append through the bypass. After `None`, the batch must be queued.
    pub(super) fn try_bypass(
        self: &Arc<Self>,
        batch: &mut NewBatch,
    ) -> Option<oneshot::Receiver<Answer>> {
        let slot = &mut *self.bypass.slot.lock();
        let open = slot.open.as_mut().filter(|_| !slot.is_shut)?;
        // A refused batch may have been admitted, which only the next group commit forgets.
        slot.is_shut = true;
        let (origin, offset) = (batch.origin(), open.bypass.next_offset());
        let group = open.group.at(self.env.clock.wall_ms());
        let is_next = open.times_ms.contains(&group.now_ms)
            && batch
                .expected_offset
                .is_none_or(|expected| expected == offset)
            && (batch.expected_offset.is_some() || open.admit(&origin, &group));
        let stored = is_next.then(|| batch.stored_at(offset, group.leader_epoch, group.now_ms))?;
        let (answer, receiver) = oneshot::channel();
        let tag = || (Staged::new(batch, offset, group.now_ms), answer);
        (open.bypass).append(stored, group.now_ms, Arc::clone(self) as _, tag)?;
        slot.is_shut = false;
        Some(receiver)
    }
}

impl BypassOwner for LocalPartition {
    fn written(&self, end: u64, at: Option<Instant>) {
        let mut guard = self.bypass.slot.lock();
        let slot = &mut *guard;
        let Some(open) = &mut slot.open else { return };
        let (has_failed, mut bytes) = (!open.bypass.note(end, at), 0);
        open.follow_log_start();
        while let Some((staged, answer)) = at.and_then(|at| open.bypass.pop_written(at)) {
            bytes += staged.bytes;
            let _ = answer.send(Ok(staged.commit(&open.state, &open.group)));
        }
        slot.is_shut |= has_failed;
        if slot.is_shut && open.bypass.is_settled() {
            self.bypass.settled.notify_one();
        }
        drop(guard);
        self.note_stored(bytes);
        if has_failed && let Ok(open) = self.log_now() {
            drop(open.close_bypass());
        }
    }
}
