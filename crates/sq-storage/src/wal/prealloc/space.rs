//! Tracks the unused space at the ends of a log's files, so that another task can truncate it.
//!
//! 1. The **writer** announces the end of each write before it starts.
//! 2. The **reclaimer** claims a file from a position beyond every announced write, and truncates it there.
//! 3. A write that reaches the claim waits for it. Shorter ones go on.
//!
//! A cancelled truncation may still run at any time, so its file takes no more writes.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::Instant;
use tokio::sync::Notify;

use super::demand::{Demand, PERIOD};
use super::zero_fill::{PAGE_LEN, whole_pages};
use crate::wal::budget::Shortage;

/// A log with a more recent write would at once allocate some space again.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The most that such a log keeps on a disk that is low on space. It matches the default zero-fill lead.
const WORKING_BYTES: u64 = 16 << 20;
/// A smaller gain is not worth disturbing a log for.
const MIN_GAIN_BYTES: u64 = 1 << 20;
/// The same where a file keeps nothing in a shortage.
const MIN_SHORTAGE_GAIN_BYTES: u64 = 64 << 10;
/// Freeing blocks stalls the file system's syncs, for about 3 ms at this size.
const STEP_BYTES: u64 = 64 << 20;

#[derive(Debug, Default)]
pub(crate) struct Space {
    state: Mutex<State>,
    /// Notified when a claim ends.
    settled: Notify,
}

#[derive(Debug, Default)]
struct State {
    demand: Demand,
    /// By segment id.
    files: BTreeMap<u64, FileUse>,
    active: Option<u64>,
    /// The segment that is being truncated, and its new length.
    claim: Option<(u64, u64)>,
    /// The segments with a cancelled truncation.
    cancelled: Vec<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct FileUse {
    /// The end of all writes, including failed ones. 0 for a successor.
    written: u64,
    /// The preallocated length. Zero-filling and the journal extend a file without changing this.
    allocated: u64,
    /// It has been cut to its writes since the last one.
    is_trimmed: bool,
    /// Recovery left it, perhaps with a torn write beyond `written`.
    has_unknown_tail: bool,
}

/// A file that may have space to give back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Excess {
    pub(crate) id: u64,
    /// An estimate, above 0.
    pub(crate) bytes: u64,
    /// Only a hole at its end may go.
    pub(crate) has_unknown_tail: bool,
    keep_bytes: u64,
    min_gain_bytes: u64,
}

impl Space {
    /// The bytes that are worth allocating for one segment.
    pub(crate) fn expected_bytes(&self, now: Instant) -> u64 {
        self.state.lock().demand.expected_bytes(now)
    }

    pub(crate) fn add_successor(&self, id: u64, allocated: u64) {
        self.state.lock().files.entry(id).or_default().allocated = allocated;
    }

    /// Adds the segment in which appends resume after they paused for `idle`.
    pub(crate) fn resume(
        &self,
        id: u64,
        written: u64,
        allocated: u64,
        idle: Duration,
        now: Instant,
    ) {
        let mut state = self.state.lock();
        let file = FileUse {
            written,
            allocated,
            ..FileUse::default()
        };
        state.files.insert(id, file);
        state.active = Some(id);
        // The rate is not stored, and a restart must not slow a busy log down.
        if idle < PERIOD {
            state.demand.record(written, written, now);
        }
    }

    /// Adds a segment that recovery found finished but not trimmed.
    pub(crate) fn add_untrimmed(&self, id: u64, written: u64) {
        let file = FileUse {
            written,
            allocated: u64::MAX,
            is_trimmed: false,
            has_unknown_tail: true,
        };
        self.state.lock().files.insert(id, file);
    }

    /// Records a new active segment, and forgets those that have left the log.
    pub(crate) fn roll(&self, id: u64, is_in_log: impl Fn(u64) -> bool) {
        let mut state = self.state.lock();
        state.active = Some(id);
        state.demand.roll();
        state
            .files
            .retain(|id, file| file.written == 0 || is_in_log(*id));
    }

    pub(crate) fn forget(&self, id: u64) {
        self.state.lock().files.remove(&id);
    }

    /// Announces a write up to `end`. Returns `false` if the file must not be written.
    pub(crate) async fn begin_write(&self, id: u64, end: u64) -> bool {
        loop {
            let settled = self.settled.notified();
            if let Some(is_writable) = self.try_begin_write(id, end) {
                return is_writable;
            }
            settled.await;
        }
    }

    /// Like [`begin_write`](Self::begin_write). `None` while a claim is in the way.
    pub(crate) fn try_begin_write(&self, id: u64, end: u64) -> Option<bool> {
        let mut state = self.state.lock();
        if (state.claim).is_some_and(|(claimed, length)| claimed == id && length < end) {
            return None;
        }
        let file = state.files.entry(id).or_default();
        file.written = file.written.max(end);
        file.is_trimmed = false;
        Some(!state.cancelled.contains(&id))
    }

    /// Records that the last write that was announced has ended early.
    pub(crate) fn end_write(&self, id: u64, end: u64) {
        if let Some(file) = self.state.lock().files.get_mut(&id) {
            file.written = end;
        }
    }

    /// Records an append of `bytes` that took the active segment to `segment_bytes`.
    pub(crate) fn record_append(&self, bytes: u64, segment_bytes: u64, now: Instant) {
        self.state.lock().demand.record(bytes, segment_bytes, now);
    }

    /// The files that are worth measuring.
    pub(crate) fn excess(&self, shortage: Shortage, now: Instant) -> Vec<Excess> {
        let state = &mut *self.state.lock();
        let expected = state.demand.expected_bytes(now);
        let is_written = state
            .demand
            .written_at
            .is_some_and(|at| now < at + IDLE_AFTER);
        let allowance = match shortage {
            Shortage::None => expected,
            Shortage::Low if is_written => expected.min(WORKING_BYTES),
            Shortage::Low | Shortage::Full => 0,
        };
        let files = state.files.iter().filter_map(|(&id, file)| {
            let takes_appends = file.written == 0 || state.active == Some(id);
            let keep_bytes = if takes_appends { allowance } else { 0 };
            let known = file.allocated.saturating_sub(file.written + keep_bytes);
            let takes_all = shortage != Shortage::None && keep_bytes == 0;
            let min_gain_bytes = if takes_all {
                MIN_SHORTAGE_GAIN_BYTES
            } else {
                // The estimate varies by half under a steady load.
                MIN_GAIN_BYTES.max(keep_bytes)
            };
            let is_due = known >= min_gain_bytes || takes_all && !file.is_trimmed;
            is_due.then_some(Excess {
                id,
                // What zero-filling and the journal add grows with the segment.
                bytes: known.max(file.written.clamp(1, MIN_GAIN_BYTES)),
                has_unknown_tail: file.has_unknown_tail,
                keep_bytes,
                min_gain_bytes,
            })
        });
        files.collect()
    }

    /// Claims the next step of truncating a file of `len` bytes to no less than `floor`. Only one claim may exist.
    pub(crate) fn claim(&self, excess: &Excess, len: u64, floor: u64) -> Option<Claim<'_>> {
        let mut state = self.state.lock();
        let written = state.files.get(&excess.id)?.written.max(floor);
        // The page covers a successor's header, a sync marker and the padding of a recycled file.
        let target = whole_pages(written + excess.keep_bytes) + PAGE_LEN;
        if len < target + excess.min_gain_bytes {
            return None;
        }
        let length = target.max(whole_pages(len.saturating_sub(STEP_BYTES)));
        state.claim = Some((excess.id, length));
        Some(Claim {
            space: self,
            length,
            is_done: false,
        })
    }

    /// Records that a file has given back what it can.
    pub(crate) fn settle(&self, excess: &Excess) {
        if let Some(file) = self.state.lock().files.get_mut(&excess.id) {
            let most = file.written + excess.keep_bytes + excess.min_gain_bytes - 1;
            file.allocated = file.allocated.min(most);
            file.is_trimmed = excess.min_gain_bytes == MIN_SHORTAGE_GAIN_BYTES;
        }
    }
}

/// The right to truncate a file to `length`.
pub(crate) struct Claim<'a> {
    space: &'a Space,
    pub(crate) length: u64,
    is_done: bool,
}

impl Claim<'_> {
    /// Ends the claim after the truncation has returned, with any result.
    pub(crate) fn done(mut self) {
        self.is_done = true;
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut state = self.space.state.lock();
        if let Some((id, _)) = state.claim.take().filter(|_| !self.is_done) {
            state.cancelled.push(id);
        }
        drop(state);
        self.space.settled.notify_waiters();
    }
}
