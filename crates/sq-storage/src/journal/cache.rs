//! Write caching: the journal without its sync.
//!
//! 1. An **append** takes room from the budget, and adds its bytes to its file's pending ones and to the next record.
//! 2. At the end of the round, a **task** writes that record to a ring of files that is never synced. It then notes the
//!    record's number in shared memory, and the appends are acknowledged.
//! 3. A **checkpoint** writes and syncs the pending bytes, as one of the journal does, and frees the ring. A file that
//!    has much to write, or a short interval, is synced ahead of it.
//! 4. After a crash, **replay** writes the ring's entries to their files. If the ring reaches the number in shared
//!    memory, nothing was lost. The next process then resumes the *run*, and removes the marks that name it.
//!
//! A failure suspends the cache. Appends are synced until every file is, and the ring has been deleted.
//!
//! Invariant: an acknowledged append is in the ring, or durable in its file.

use std::io;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::Instant;
use tokio::sync::Notify;

use super::budget::Budget;
use super::bypass::{BypassOwner, Receipt};
use super::config::JournalConfig;
use super::dirty::Dirty;
use super::file::{File, Lease};
use super::format::{NewEntry, Write};
use super::handle::Handle;
use super::payload::Encoder;
use super::pending::Pending;
use super::queue::ENTRY_OVERHEAD;
use super::ring::{CACHE_DIR, Ring, Run};
use super::service::Service;
use crate::scheduler::IoClass;

/// The ring is freed in about this many parts.
const RING_FILES: u64 = 32;
/// This part of the budget is kept for quiet files, so that they never queue behind a bulk load.
const QUIET_DIVISOR: u64 = 16;
/// A file with no more unsynced bytes counts as quiet.
const QUIET_BYTES: u64 = 32 << 10;
/// A sync of no more bytes waits for no other, and frees too little room to count as progress.
pub(super) const SMALL_BYTES: u64 = 128 << 10;
/// A file that has gathered this much is synced at once, well before its log would have to wait.
const LARGE_BYTES: u64 = 2 << 20;

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct State {
    /// It takes appends.
    pub(super) is_open: bool,
    /// The conditions for opening it.
    pub(super) is_wanted: bool,
    pub(super) is_allowed: bool,
    pub(super) is_closed: bool,
    pub(super) budget: Budget,
    pub(super) dirty: Dirty<Arc<File>>,
    encoder: Encoder,
    /// The content and the number of the next record.
    pub(super) entries: Vec<Bytes>,
    pub(super) next: u64,
    pub(super) receipts: Vec<Receipt>,
    /// The first record that a replay needs.
    pub(super) start: u64,
}

#[derive(Debug)]
pub(super) struct Cache {
    pub(super) state: Mutex<State>,
    run: OnceLock<Run>,
    quiet_bytes: u64,
    /// Locked in this order.
    pub(super) checkpointing: tokio::sync::Mutex<()>,
    pub(super) creating: tokio::sync::Mutex<()>,
    pub(super) ring: tokio::sync::Mutex<Ring>,
    pub(super) makes_spare: AtomicBool,
    /// The last record whose write has ended, and the last one that failed.
    pub(super) settled: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) has_advanced: AtomicBool,
    /// They wake the two tasks.
    pub(super) queued: Notify,
    pub(super) demand: Notify,
    /// They wake appends.
    pub(super) written: Notify,
    pub(super) room: Notify,
}

enum Admission {
    /// It is part of the record with this number, and has these pending bytes.
    Queued(u64, Bytes),
    NoRoom,
    Refused,
}

impl Cache {
    pub(super) fn new(config: &JournalConfig) -> Self {
        let (resumed, max_bytes) = (config.resumed.get().copied(), config.max_cached_bytes);
        let (next, quiet_bytes) = (
            resumed.map_or(1, |run| run.first),
            max_bytes / QUIET_DIVISOR,
        );
        let ring = Ring::new(config.data_dir.join(CACHE_DIR), max_bytes / RING_FILES);
        Self {
            state: Mutex::new(State {
                is_open: false,
                // Only a ring carries the run past another crash.
                is_wanted: resumed.is_some(),
                is_allowed: resumed.is_some(),
                is_closed: false,
                budget: Budget::new(max_bytes - quiet_bytes),
                dirty: Dirty::new(),
                encoder: Encoder::default(),
                receipts: Vec::new(),
                entries: Vec::new(),
                next,
                start: next,
            }),
            run: resumed.map_or_else(OnceLock::new, OnceLock::from),
            quiet_bytes,
            checkpointing: ().into(),
            creating: ().into(),
            ring: ring.into(),
            makes_spare: false.into(),
            settled: 0.into(),
            failed: 0.into(),
            has_advanced: false.into(),
            queued: Notify::new(),
            demand: Notify::new(),
            written: Notify::new(),
            room: Notify::new(),
        }
    }

    pub(super) fn run(&self, config: &JournalConfig) -> Run {
        *self.run.get_or_init(|| Run {
            id: config.segment_ids.draw(),
            first: 1,
        })
    }

    /// Changes a condition for opening the cache.
    pub(super) fn change(&self, change: impl FnOnce(&mut State)) {
        let state = &mut *self.state.lock();
        change(state);
        if !state.is_open {
            self.demand.notify_one();
        }
    }

    /// Reports work of a flush, which may make room for appends.
    pub(super) fn advance(&self, work: u64, now: Instant) {
        let budget = &mut self.state.lock().budget;
        if work > SMALL_BYTES || budget.is_short() {
            self.has_advanced.store(true, Relaxed);
        }
        if budget.advance(work, now) {
            self.room.notify_waiters();
        }
    }

    /// Waits for the write of a record. `false` if that, or a later one, has failed.
    pub(super) async fn is_written(&self, number: u64) -> bool {
        loop {
            let written = self.written.notified();
            if self.settled.load(Acquire) >= number {
                return self.failed.load(Relaxed) < number;
            }
            written.await;
        }
    }
}

impl Service {
    /// Caches an append. Returns `None` if nothing was written, so that it must be synced instead.
    pub(super) async fn cache(
        &self,
        handle: &Handle,
        position: u64,
        data: &[Bytes],
        padding: u16,
    ) -> Option<io::Result<()>> {
        let number = loop {
            let room = self.cache.room.notified();
            match self.admit(handle, position, data, padding, None) {
                Admission::Queued(number, _) => break number,
                Admission::NoRoom => room.await,
                Admission::Refused => return None,
            }
        };
        if self.cache.is_written(number).await {
            return Some(Ok(()));
        }
        let file = Arc::clone(&handle.file);
        let sync = async move { file.flush_until(u64::MAX).await };
        Some(self.run(IoClass::WriteBack.scope(sync)).await)
    }

    /// Like [`cache`](Self::cache), for an append that cannot wait. Returns its pending bytes.
    pub(super) fn cache_ahead(
        &self,
        handle: &Handle,
        position: u64,
        data: &[Bytes],
        padding: u16,
        owner: Arc<dyn BypassOwner>,
    ) -> Option<Bytes> {
        match self.admit(handle, position, data, padding, Some(owner)) {
            Admission::Queued(_, bytes) => Some(bytes),
            Admission::NoRoom | Admission::Refused => None,
        }
    }

    fn admit(
        &self,
        handle: &Handle,
        position: u64,
        data: &[Bytes],
        padding: u16,
        owner: Option<Arc<dyn BypassOwner>>,
    ) -> Admission {
        let (cache, file) = (&self.cache, &mut *handle.file.state.lock());
        let end = position + data.iter().map(|part| part.len() as u64).sum::<u64>();
        let continues = |lease: &Lease| lease.is_cached && handle.continues(lease, position);
        // A direct change that is not synced could be lost from before this write.
        let is_clean = file.synced == file.changes
            && file.lease.as_ref().is_none_or(continues)
            && file.allocated >= end + u64::from(padding);
        let Some(cached) = file.cached.as_mut().filter(|c| is_clean && !c.has_failed) else {
            return Admission::Refused;
        };
        let state = &mut *cache.state.lock();
        let Some(interval) = cached.interval.filter(|_| state.is_open) else {
            return Admission::Refused;
        };
        let unsynced_from = file.lease.as_ref().map(|l| l.pending.unsynced().start);
        let is_quiet = end - unsynced_from.unwrap_or(position) <= QUIET_BYTES;
        if !state
            .budget
            .has_room(u64::from(is_quiet) * cache.quiet_bytes)
        {
            cache.demand.notify_one();
            return Admission::NoRoom;
        }
        let entry = NewEntry::write(&cached.name, position, data, padding);
        let (encoded, data) = state.encoder.encode_one(entry);
        let lease = file.lease.get_or_insert_with(|| Lease {
            is_cached: true,
            ..Lease::new(
                cached.name.clone(),
                Some(handle.inner.clone()),
                Pending::new(position),
            )
        });
        lease.pending.push(Write {
            position,
            data: data.clone(),
            padding,
        });
        file.end = Some(end);
        let was_due = state.budget.is_checkpoint_due();
        state.budget.used_bytes += encoded.len() as u64 + ENTRY_OVERHEAD;
        let mut is_news = state.budget.is_checkpoint_due() && !was_due;
        let is_new = cached.listed_at.is_none();
        let large_at = *cached.listed_at.get_or_insert(position) + LARGE_BYTES;
        let is_large = (position..end).contains(&large_at);
        if is_new || is_large {
            let interval = if is_large { Duration::ZERO } else { interval };
            let (file, now) = (Arc::clone(&handle.file), self.config.clock.now());
            is_news |= state.dirty.add(file.id, file, interval, now);
        }
        if is_news {
            cache.demand.notify_one();
        }
        state.entries.push(encoded);
        if state.entries.len() == 1 {
            cache.queued.notify_one();
        }
        (state.receipts).extend(owner.map(|owner| Receipt::new(owner, end)));
        Admission::Queued(state.next, data)
    }
}
