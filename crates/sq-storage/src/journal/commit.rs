//! The journal's group commit.
//!
//! 1. A **file handle** takes its file's gate and queues an entry.
//! 2. The **commit task** takes the entries that have room, and writes and syncs them as one frame.
//! 3. It applies each entry: an append starts or extends the file's lease, and a release ends it.
//!    Then it opens the gates, and answers the callers as one batch.
//! 4. It waits briefly for the busy ones to queue their next entries.
//!
//! A failed commit degrades the journal. Appends then go directly to their files until it is retired.
//!
//! Invariant: a file has a lease whenever replay might write to it. A failed append therefore takes
//! a lease too, because its frame may have reached the disk.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sq_sim::Instant;

use super::ahead::Entries;
use super::file::Lease;
use super::flush;
use super::format::Write;
use super::payload::Encoder;
use super::pending::Pending;
use super::queue::{Group, Queued, Request};
use super::service::{Phase, Service};
use crate::log::Executor;

/// The shortest waits that a thread and a runtime's timer can keep to.
const MIN_THREAD_WAIT: Duration = Duration::from_micros(50);
const MIN_TIMER_WAIT: Duration = Duration::from_millis(1);

/// The commit task. Dropping it fails the queued entries and all later ones.
pub(super) struct Committer {
    service: Arc<Service>,
    encoder: Encoder,
}

impl Drop for Committer {
    fn drop(&mut self) {
        let mut state = self.service.state.lock();
        let left = (state.queue.take(), state.refuse_ahead());
        drop(state);
        drop(left);
    }
}

/// Tells callers that nothing was written.
fn refuse(entries: impl IntoIterator<Item = Queued>) {
    for Queued { request, done } in entries {
        drop(request);
        let _ = done.send(Ok(false));
    }
}

impl Committer {
    pub(super) fn new(service: Arc<Service>) -> Self {
        let encoder = Encoder::default();
        Self { service, encoder }
    }

    pub(super) async fn run(mut self) {
        loop {
            self.service.queued.notified().await;
            while self.commit_group().await {
                self.linger().await;
            }
        }
    }

    /// Takes the entries of the next commit, and charges them to the budget.
    fn next_group(&self) -> (Entries, Group) {
        let mut guard = self.service.state.lock();
        let state = &mut *guard;
        let Some(queue) = &mut state.queue else {
            return Default::default();
        };
        let refused = (state.phase != Phase::Open).then(|| queue.take_appends());
        let ahead = std::mem::take(&mut state.ahead.entries);
        let scheduler = self.service.scheduler.as_deref();
        state.ahead.max_large_bytes = scheduler.map_or(u64::MAX, |scheduler| {
            scheduler.max_commit_bytes(queue.has_small_append() || ahead.cost > ahead.large_cost)
        });
        // Each takes at least one entry, so that the queue never starves.
        let max_bytes = self.service.max_commit_bytes().saturating_sub(ahead.cost);
        let max_large_bytes = (state.ahead.max_large_bytes).saturating_sub(ahead.large_cost);
        let group = queue.pop(
            state.budget.room(),
            max_bytes.max(1),
            max_large_bytes.max(1),
        );
        state.budget.used_bytes += group.cost;
        if state.budget.room() == 0 {
            state.stats.stalled_appends += queue.stall();
        }
        let is_due = state.phase == Phase::Open && state.budget.is_checkpoint_due();
        drop(guard);
        if is_due {
            self.service.demand.notify_one();
        }
        refuse(refused.into_iter().flatten());
        (ahead, group)
    }

    /// Returns whether there was anything to commit.
    async fn commit_group(&mut self) -> bool {
        sq_sim::rounds::end_of_round().await;
        let (service, clock) = (&self.service, &self.service.config.clock);
        let mut store = service.store.lock().await;
        let (mut ahead, Group { mut entries, cost }) = self.next_group();
        let cost = cost + ahead.cost;
        if entries.is_empty() && ahead.encoded.is_empty() {
            return false;
        }
        let Some(store) = &mut *store else {
            service.state.lock().budget.used_bytes -= cost;
            refuse(entries);
            return true;
        };
        let mut payload =
            (self.encoder).encode(entries.iter().map(|queued| queued.request.entry()));
        // After the version, and before any release of their files.
        payload.parts.splice(1..1, ahead.encoded.drain(..));
        let (offset, began) = (store.log.next_offset(), clock.now());
        let mut result = store.append(payload.parts).await;
        if service.config.own_dir.is_some() {
            // The logs must not take a full journal disk for their own.
            result = result.map_err(io::Error::other);
        }
        match &result {
            Err(error) => service.degrade(error),
            Ok(()) => service.check_space(),
        }
        store.charged_bytes += cost;
        let now = clock.now();
        {
            let mut state = service.state.lock();
            state.linger.committed(now - began, now);
            for append in entries.iter_mut().filter_map(|q| q.request.append.as_mut()) {
                state.linger.answer(&mut append.history);
            }
            state.stats.commits += 1;
        }
        if result.is_ok() {
            self.confirm(ahead, offset, now);
        }
        for (Queued { request, done }, data) in entries.into_iter().zip(payload.data) {
            self.apply(request, result.is_ok().then_some(data), offset);
            let _ = done.send(match &result {
                Ok(()) => Ok(true),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            });
        }
        if store.needs_successor() {
            service.needs_successor.notify_one();
        }
        true
    }

    fn confirm(&self, ahead: Entries, offset: u64, now: Instant) {
        for (file, receipt) in ahead.receipts {
            let mut guard = file.state.lock();
            let state = &mut *guard;
            if let Some(lease) = &mut state.lease {
                if lease.pending.end() == receipt.end {
                    lease.last_entry = offset;
                }
                flush::early_if_large(&self.service, &file, lease);
            }
            self.service.state.lock().linger.answer(&mut state.history);
            drop(guard);
            receipt.confirm(now);
        }
    }

    /// Applies an entry of the commit at `offset`. `data` is `None` if that failed.
    fn apply(&self, request: Request, data: Option<Bytes>, offset: u64) {
        let file = request.file;
        if let Some(append) = request.append {
            let state = &mut *file.state.lock();
            let lease = state.lease.get_or_insert_with(|| {
                self.service.begin_lease(&file);
                let pending = Pending::new(append.position);
                Lease::new(request.name, Some(append.handle), pending)
            });
            lease.last_entry = offset;
            if let Some(data) = data {
                lease.pending.push(Write {
                    position: append.position,
                    data,
                    padding: append.padding,
                });
            }
            flush::early_if_large(&self.service, &file, lease);
            (state.end, state.history) = (Some(lease.pending.end()), append.history);
        } else if data.is_some() {
            self.service.end_lease(&file);
        }
        drop(request.gate);
    }

    async fn linger(&self) {
        let (service, clock) = (&self.service, &self.service.config.clock);
        loop {
            let remaining = {
                let mut state = service.state.lock();
                let remaining = state.linger.remaining(clock.now());
                if remaining >= MIN_THREAD_WAIT && matches!(service.executor, Executor::Threads(_))
                {
                    service.returned.wait_for(&mut state, remaining);
                    return;
                }
                remaining
            };
            if remaining < MIN_TIMER_WAIT {
                return;
            }
            tokio::select! {
                biased;
                () = service.queued.notified() => {}
                () = clock.sleep(remaining) => return,
            }
        }
    }
}
