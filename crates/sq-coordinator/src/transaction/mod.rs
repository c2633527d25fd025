//! The transaction coordinator as a pure state machine (KIP-98, KIP-360, KIP-890).
//!
//! A **producer** writes to **participants**, which are partitions and consumer groups. The
//! **coordinator** of its transactional id decides the outcome:
//!
//! 1. It commits each new participant to its log. A participant verifies that before it accepts the
//!    transaction's first data, and learns the transaction's number.
//! 2. On `EndTxn`, a timeout or a new producer, it commits the decision. Only then does it answer.
//! 3. It sends a marker with the number to every participant, until each has committed it.
//! 4. It commits the completion, and the next transaction may begin.
//!
//! Invariant: a marker only repeats a committed decision. A participant ignores one whose number it
//! has already ended, so a deposed coordinator needs no fence.
//!
//! Rules:
//! - A marker ends only the transaction whose number it carries, because markers are repeated after a failover.
//!   Checked by `a_repeated_marker_does_not_end_the_next_transaction` and the planted bug `StaleMarkerEnds`.
//! - A partition or group opens a transaction only after step 1. Otherwise no marker might ever end it.
//!   Checked by `batches_outside_a_transaction_and_fenced_producers_are_refused` and
//!   `a_marker_that_overtakes_a_verified_batch_keeps_it_out`.
//! - Sync everything that a transaction writes, whatever `sync_interval_ms` says. A crash could otherwise keep a part
//!   of it.
//!   Checked by `a_transaction_is_whole_or_absent_after_a_crash_at_any_step`.

mod call;
mod eviction;
mod record;
mod requests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

pub use call::{Answer, Call, Markers, Verify};
pub use eviction::IdleId;
pub use record::{Participant, Phase, Producer, Record};
pub use requests::{End, Init, Refusal};
use sq_config::TransactionSettings;
use sq_util::accounts::Charge;
use sq_util::quote::quote;

/// A page of a listing ends after this much state.
const PAGE_BYTES: usize = 4 << 20;

/// The environment of one transition.
#[derive(Debug)]
pub struct Context<'a> {
    pub config: &'a TransactionSettings,
    /// Monotonic time, for timeouts.
    pub now_ms: u64,
    /// Unix time to store. If clocks disagree, the latest.
    pub wall_ms: u64,
    /// Unix time to compare with stored times. If clocks disagree, the earliest.
    pub expiry_ms: u64,
    /// The part of the broker's transaction memory that the id's user may still take.
    pub free_bytes: usize,
    /// The number of the backup's last cut that has begun, or 0.
    pub last_cut: u64,
    pub effects: Effects,
}

/// The effects of a transition. Markers may be sent only once the records are durable.
#[derive(Debug, Default)]
pub struct Effects {
    pub records: Vec<Vec<u8>>,
    /// By transactional id.
    pub markers: Vec<(String, Markers)>,
}

#[derive(Debug)]
struct Entry {
    record: Record,
    /// Its time in `Transactions::timers`.
    timer_ms: u64,
    charge: Charge,
}

/// The transactional ids of one state log partition.
#[derive(Debug, Default)]
pub struct Transactions {
    by_id: BTreeMap<String, Entry>,
    /// When an ongoing transaction times out, or an idle id expires.
    timers: BTreeSet<(u64, String)>,
    /// The ids with an open transaction, so that metrics need no scan.
    open: BTreeSet<String>,
    bytes: usize,
}

impl Transactions {
    /// Estimated memory use.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn get(&self, id: &str) -> Option<&Record> {
        self.by_id.get(id).map(|entry| &entry.record)
    }

    pub fn charge(&mut self, id: &str) -> Option<&mut Charge> {
        self.by_id.get_mut(id).map(|entry| &mut entry.charge)
    }

    /// The ids after `after`, in order.
    pub fn iter(&self, after: Option<&str>) -> impl Iterator<Item = &Record> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let all = self.by_id.range::<str, _>((from, Bound::Unbounded));
        all.map(|(_, entry)| &entry.record)
    }

    /// Visits some of the ids after `after`. Returns the last one if more may follow.
    pub fn page(&self, after: Option<&str>, mut visit: impl FnMut(&Record)) -> Option<String> {
        let mut bytes = 0;
        let last = self.iter(after).find(|record| {
            visit(record);
            bytes += record.bytes();
            bytes >= PAGE_BYTES
        });
        last.map(|record| record.id.clone())
    }

    /// The transactions that are not complete.
    pub fn open(&self) -> impl Iterator<Item = &Record> {
        self.open.iter().filter_map(|id| self.get(id))
    }

    /// Whether every commit that was decided before the backup's `cut` began has all its markers.
    pub fn has_completed_before(&self, cut: u64) -> bool {
        let mut commits = self.open().filter(|r| r.phase() == Phase::PrepareCommit);
        commits.all(|record| record.after_cut >= cut)
    }

    /// Applies a record from the log. Call [`Self::resume`] after the last one.
    pub fn replay(&mut self, record: Record) {
        self.put(record, u64::MAX);
    }

    /// Starts the timers and repeats the markers of decided transactions. With `has_gaps`, records
    /// were lost.
    pub fn resume(&mut self, cx: &mut Context<'_>, has_gaps: bool) {
        let replayed = std::mem::take(self).by_id;
        for Entry { mut record, .. } in replayed.into_values() {
            record.is_retired |= has_gaps;
            if record.phase().is_preparing() {
                send_markers(cx, &record);
            }
            let since_ms = match record.phase() {
                Phase::Ongoing => record.started_ms,
                _ => record.updated_ms,
            };
            let left_ms =
                lifetime_ms(cx, &record).saturating_sub(cx.expiry_ms.saturating_sub(since_ms));
            self.put(record, cx.now_ms.saturating_add(left_ms));
        }
    }

    /// When [`Self::expire`] must be called next.
    pub fn deadline_ms(&self) -> u64 {
        self.timers.first().map_or(u64::MAX, |(at, _)| *at)
    }

    /// Aborts the transactions that have timed out, and removes expired ids.
    pub fn expire(&mut self, cx: &mut Context<'_>) {
        while let Some((_, id)) = self.timers.first().filter(|(at, _)| *at <= cx.now_ms)
            && let Some(mut record) = self.get(id).cloned()
        {
            if record.phase() == Phase::Ongoing {
                tracing::info!(id = ?quote(id), timeout_ms = record.timeout_ms, "aborting a transaction that timed out");
                let owner = record.producer;
                self.fence(cx, record, Some(owner));
            } else {
                record.set_phase(Phase::Dead);
                self.store(cx, record);
            }
        }
    }

    /// Aborts the ongoing transactions that include one of these topics. Returns whether none of them lacks a marker any more.
    pub fn abort_in(&mut self, cx: &mut Context<'_>, topics: &BTreeSet<uuid::Uuid>) -> bool {
        let includes = |r: &&Record| r.participants.iter().any(|p| topics.contains(&p.topic()));
        let open: Vec<_> = self.open().filter(includes).cloned().collect();
        let is_done = open.is_empty();
        for record in open.into_iter().filter(|r| r.phase() == Phase::Ongoing) {
            tracing::info!(id = ?quote(&record.id), "aborting a transaction in a fenced topic");
            let owner = record.producer;
            self.fence(cx, record, Some(owner));
        }
        is_done
    }

    /// Records that every participant of a transaction has its marker.
    pub fn complete(&mut self, cx: &mut Context<'_>, id: &str, number: u32) {
        let is_waiting =
            |record: &&Record| record.phase().is_preparing() && record.number == number;
        if let Some(mut record) = self.get(id).filter(is_waiting).cloned() {
            record.participants = Vec::new();
            record.set_phase(if record.phase().is_commit() {
                Phase::CompleteCommit
            } else {
                Phase::CompleteAbort
            });
            self.store(cx, record);
        }
    }

    /// Aborts an ongoing transaction under a new epoch. `owner` may still obtain that epoch.
    fn fence(&mut self, cx: &mut Context<'_>, mut record: Record, owner: Option<Producer>) {
        record.producer = record.producer.bumped();
        (record.previous, record.is_bumped_by_end) = (owner, false);
        record.ended_by = record.producer;
        self.decide(cx, record, false);
    }

    fn decide(&mut self, cx: &mut Context<'_>, mut record: Record, is_commit: bool) {
        record.set_phase(if is_commit {
            Phase::PrepareCommit
        } else {
            Phase::PrepareAbort
        });
        record.after_cut = if is_commit { cx.last_cut } else { 0 };
        send_markers(cx, &record);
        self.store(cx, record);
    }

    fn store(&mut self, cx: &mut Context<'_>, mut record: Record) {
        record.updated_ms = cx.wall_ms;
        cx.effects.records.push(record.to_value());
        let timer_ms = match self.by_id.get(&record.id) {
            // A new participant does not extend the timeout.
            Some(old) if record.phase() == Phase::Ongoing && record.phase == old.record.phase => {
                old.timer_ms
            }
            _ => cx.now_ms.saturating_add(lifetime_ms(cx, &record)),
        };
        self.put(record, timer_ms);
    }

    fn put(&mut self, mut record: Record, timer_ms: u64) {
        let mut charge = Charge::default();
        if let Some(old) = self.by_id.remove(&record.id) {
            charge = old.charge;
            self.bytes -= charge.bytes();
            self.open.remove(&record.id);
            self.timers.remove(&(old.timer_ms, old.record.id));
        }
        if record.phase() == Phase::Dead {
            return;
        }
        // The estimate does not count the room that duplicates have left.
        record.participants.shrink_to_fit();
        charge.resize(record.bytes());
        self.bytes += charge.bytes();
        if record.phase().is_open() {
            self.open.insert(record.id.clone());
        }
        // A decision waits for its participants without a limit.
        if !record.phase().is_preparing() {
            self.timers.insert((timer_ms, record.id.clone()));
        }
        self.by_id.insert(
            record.id.clone(),
            Entry {
                record,
                timer_ms,
                charge,
            },
        );
    }
}

fn lifetime_ms(cx: &Context<'_>, record: &Record) -> u64 {
    match record.phase() {
        Phase::Ongoing => record.timeout_ms.into(),
        _ => cx.config.id_expiry_ms,
    }
}

fn send_markers(cx: &mut Context<'_>, record: &Record) {
    let markers = Markers {
        producer: record.ended_by,
        is_commit: record.phase().is_commit(),
        number: record.number,
        participants: record.participants.clone(),
        after_cut: record.after_cut,
    };
    cx.effects.markers.push((record.id.clone(), markers));
}
