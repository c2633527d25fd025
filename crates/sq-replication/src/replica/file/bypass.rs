//! Appends that take a busy replica's [`Bypass`]: they are framed for the journal as they arrive, and its commit answers them.
//!
//! Rules:
//! - Close the bypass before anything else uses the writer, which knows nothing of its frames until then.
//!   Checked by `bypassed_appends_survive_faults_seals_and_any_crash`.
//! - Answer without the queue's lock. This broker's own leader may append again at once.

use std::sync::Arc;

use smallvec::SmallVec;
use sq_sim::Instant;
use sq_storage::Batch;
use sq_storage::journal::{Bypass, BypassOwner};

use super::request::Request;
use super::{Queue, Replica, Writer, WriterState};
use crate::model::messages::ReplicaError;

/// The writer sees the replica after this many bytes or this time. Only then does a new reader get the tail cache.
const MAX_BYTES: u64 = 1 << 20;
const MAX_MS: u64 = 4_000;

#[derive(Debug)]
pub(super) struct Open {
    /// The last entry of each append carries its request.
    bypass: Bypass<Option<Request>>,
    /// What an append must allow.
    sync_interval_ms: Option<u32>,
    opened_ms: u64,
    is_shut: bool,
    /// Since the last idle check.
    has_written: bool,
}

impl Replica {
    /// Starts an append through the bypass, which takes `request` if the batch `is_last`. After `false`, the batch must be queued.
    pub(super) fn try_bypass(
        self: &Arc<Self>,
        queue: &mut Queue,
        (batch, sync_interval_ms): (impl FnOnce() -> Batch, Option<u32>),
        request: &mut Option<Request>,
        is_last: bool,
    ) -> bool {
        let Some(open) = queue.bypass.as_mut().filter(|open| !open.is_shut) else {
            return false;
        };
        let now_ms = request.as_ref().map(Request::wall_ms);
        let is_fit = |now_ms: &u64| {
            now_ms.abs_diff(open.opened_ms) < MAX_MS && sync_interval_ms == open.sync_interval_ms
        };
        let taken = now_ms.filter(is_fit).and_then(|now_ms| {
            let tag = || request.take_if(|_| is_last);
            (open.bypass).append(batch(), now_ms, Arc::clone(self) as _, tag)
        });
        // No later append may overtake a queued one.
        open.is_shut = taken.is_none();
        taken.is_some()
    }

    /// Call it after a write, with the caching that the write was allowed.
    pub(super) fn open_bypass(
        &self,
        writer: &mut Writer,
        sync_interval_ms: Option<u32>,
        segment_bytes: u64,
    ) {
        let queue = &mut *self.queue.lock();
        let is_drained = queue.batches.is_empty() && !queue.is_archive;
        if let Some(wal) = writer.wal.as_mut().filter(|_| is_drained)
            && let Some(bypass) = wal.open_bypass(segment_bytes.min(MAX_BYTES))
        {
            queue.bypass = Some(Box::new(Open {
                bypass,
                sync_interval_ms,
                opened_ms: wal.clock().wall_ms(),
                is_shut: false,
                has_written: false,
            }));
        }
    }

    /// Whether an append has been in the bypass since the last call.
    pub(super) fn has_used_bypass(&self) -> bool {
        let mut queue = self.queue.lock();
        let open = queue.bypass.as_mut();
        open.is_some_and(|open| std::mem::take(&mut open.has_written) || !open.bypass.is_settled())
    }

    /// Waits for the appends in flight, and gives the file back to the writer. An error is that of a failed write.
    pub(super) async fn close_bypass(&self, writer: &mut Writer) -> Result<(), ReplicaError> {
        let mut open = loop {
            {
                let queue = &mut *self.queue.lock();
                let Some(open) = &mut queue.bypass else {
                    return Ok(());
                };
                open.is_shut = true;
                if let Some(open) = queue.bypass.take_if(|open| open.bypass.is_settled()) {
                    break open;
                }
            }
            self.settled.notified().await;
        };
        let wal = writer.wal.as_mut().ok_or(ReplicaError::Closed(()))?;
        let state = std::mem::replace(&mut writer.state, WriterState::Writing);
        let (before, _) = open.bypass.size();
        let (_, closed) = Box::pin(wal.close_bypass(&mut open.bypass)).await;
        self.size.appended(open.bypass.size().0 - before);
        closed?;
        writer.state = state;
        Ok(())
    }
}

impl BypassOwner for Replica {
    fn written(&self, end: u64, at: Option<Instant>) {
        let mut guard = self.queue.lock();
        let queue = &mut *guard;
        let Some(open) = &mut queue.bypass else {
            return;
        };
        let ((before, _), has_failed) = (open.bypass.size(), !open.bypass.note(end, at));
        let mut done = SmallVec::<Request, 2>::new();
        done.extend(std::iter::from_fn(|| open.bypass.pop_written(at?)).flatten());
        self.size.appended(open.bypass.size().0 - before);
        let mut failed = Vec::new();
        if has_failed {
            failed.extend(open.bypass.tags_mut().filter_map(Option::take));
        }
        (open.is_shut, open.has_written) = (open.is_shut || has_failed, true);
        if open.is_shut && open.bypass.is_settled() {
            self.settled.notify_one();
        }
        queue.appended_at = at.or(queue.appended_at);
        drop(guard);
        for request in done {
            request.answer(self.check_fence());
        }
        // The writer syncs their frames in the file, or else fails them.
        failed.into_iter().for_each(Request::queue);
    }
}
