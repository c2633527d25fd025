//! A partition's side of transactions (KIP-98, KIP-890).
//!
//! 1. Before a **producer**'s first batch of a transaction, the **leader** asks the
//!    **coordinator**, and notes the transaction's number.
//! 2. That batch opens the transaction if the number is later than the last one ended here.
//! 3. The coordinator's marker ends it. One whose number is not later is a duplicate.
//!
//! Invariant: every open transaction has a marker still to come, and no marker ends another
//! transaction than its own. After damage, `doubts` has those whose marker may be lost.

mod doubts;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use sq_protocol::batch::Marker;

use super::origin::{Origin, Placement, Role};
use crate::partition::error::{AppendError, TransactionError};
pub use doubts::Doubt;
use doubts::{Doubts, Interrupted};

/// With this many aborted transactions, or transactional producers, a partition opens no new ones.
const MAX_ENTRIES: usize = 1_000_000;

/// How long the coordinator's answer stays valid, and how often idle producers are removed.
const EXPIRY_INTERVAL_MS: u64 = 60_000;

/// What a partition knows of one transactional producer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionalProducer {
    pub epoch: i16,
    /// The first offset of its open transaction, and when that was written.
    pub open: Option<(u64, u64)>,
    /// The number of the last transaction that it ended here.
    pub ended: Option<u32>,
    last_offset: u64,
    pub active_ms: u64,
}

/// The offsets of an aborted transaction.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct AbortedRange {
    #[prost(int64, tag = "1")]
    pub(crate) producer_id: i64,
    #[prost(uint64, tag = "2")]
    pub(crate) first_offset: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) marker_offset: u64,
}

/// The coordinator's word that a producer's transaction includes this partition.
#[derive(Clone, Copy, prost::Message)]
pub struct Verified {
    #[prost(int32, tag = "1")]
    pub epoch: i32,
    #[prost(uint32, tag = "2")]
    pub number: u32,
    #[prost(uint64, tag = "3")]
    pub at_ms: u64,
}

#[derive(Debug, Default)]
pub struct Transactions {
    producers: BTreeMap<i64, TransactionalProducer>,
    /// When each open transaction began, by first offset.
    open: BTreeMap<u64, u64>,
    /// By marker offset.
    aborted: VecDeque<AbortedRange>,
    /// `aborted` is complete from this offset on.
    pruned_to: u64,
    doubts: Doubts,
    /// Producers with batches in flight, as they will be once those commit.
    staged: BTreeMap<i64, TransactionalProducer>,
    verified: BTreeMap<i64, Verified>,
    /// Those of the state before this one. They admit nothing here, and only go along with forwarded batches.
    verified_before: BTreeMap<i64, Verified>,
    expired_at_ms: u64,
}

impl TransactionalProducer {
    fn has_ended(&self, number: u32) -> bool {
        self.ended
            .is_some_and(|ended| !Marker::is_later(number, ended))
    }

    fn after(mut self, origin: &Origin, offset: u64, now_ms: u64) -> Self {
        (self.last_offset, self.active_ms) = (offset, now_ms);
        if let Role::Marker(marker) = origin.role {
            self.epoch = self.epoch.max(marker.producer_epoch);
            (self.open, self.ended) = (None, marker.number.or(self.ended));
        } else if let Some(stamp) = origin.producer {
            self.epoch = stamp.epoch;
            self.open.get_or_insert((offset, now_ms));
        }
        self
    }
}

/// Admission.
impl Transactions {
    pub fn is_open(&self, producer_id: i64, epoch: i16) -> bool {
        let producer = self.latest(producer_id);
        producer.open.is_some() && producer.epoch == epoch
    }

    pub fn note_verified(&mut self, producer_id: i64, verified: Verified) {
        // Answers can arrive out of order.
        let noted = self.verified.entry(producer_id).or_insert(verified);
        if !Marker::is_later(noted.number, verified.number) {
            *noted = verified;
        }
    }

    /// The coordinator's last answer, for the leader that a batch is forwarded to.
    pub(crate) fn last_verified(&self, producer_id: i64) -> Option<Verified> {
        let mut both = [&self.verified, &self.verified_before].into_iter();
        both.find_map(|all| all.get(&producer_id).copied())
    }

    /// Keeps the answers for the batches that were queued when the leader stopped.
    pub(crate) fn take_over_verified(&mut self, before: &mut Self) {
        self.verified_before = std::mem::take(&mut before.verified);
    }

    fn latest(&self, producer_id: i64) -> TransactionalProducer {
        let known = self.staged.get(&producer_id);
        let known = known.or_else(|| self.producers.get(&producer_id));
        known.copied().unwrap_or_default()
    }

    /// Checks a batch against the committed state and the batches in flight.
    pub(super) fn check(&self, origin: &Origin) -> Result<Placement, AppendError> {
        if let Role::Marker(marker) = origin.role {
            return self.check_marker(marker);
        }
        let Some(stamp) = origin.producer else {
            return Ok(Placement::Append);
        };
        let known = self.latest(stamp.producer_id);
        check_epoch(stamp.epoch, known.epoch)?;
        let is_open = known.open.is_some() && known.epoch == stamp.epoch;
        let is_verified = || {
            let verified = self.verified.get(&stamp.producer_id);
            verified
                .is_some_and(|v| v.epoch == i32::from(stamp.epoch) && !known.has_ended(v.number))
        };
        let error = match origin.role {
            Role::Plain if known.open.is_some() => TransactionError::OutsideTransaction,
            Role::Data if !is_open && !is_verified() => TransactionError::Unverified,
            // This transaction's commit would commit the older records too.
            Role::Data if !is_open && known.open.is_some() => TransactionError::Hanging,
            Role::Data if !is_open && self.is_full(&known) => TransactionError::Full(MAX_ENTRIES),
            _ => return Ok(Placement::Append),
        };
        Err(error.into())
    }

    fn is_full(&self, producer: &TransactionalProducer) -> bool {
        self.aborted.len() >= MAX_ENTRIES
            || producer.ended.is_none() && self.producers.len() >= MAX_ENTRIES
    }

    fn check_marker(&self, marker: Marker) -> Result<Placement, AppendError> {
        let known = self.latest(marker.producer_id);
        let Some(number) = marker.number else {
            known.open.ok_or(TransactionError::NotOpen)?;
            check_epoch(marker.producer_epoch, known.epoch)?;
            return Ok(Placement::Append);
        };
        #[cfg(feature = "mutants")]
        if sq_replication::mutants::Mutant::StaleMarkerEnds.is_planted() {
            return Ok(Placement::Append);
        }
        Ok(if !known.has_ended(number) {
            Placement::Append
        } else if self.staged.contains_key(&marker.producer_id) {
            Placement::InFlight(known.last_offset)
        } else {
            Placement::Committed(known.last_offset)
        })
    }

    /// Records a batch that was admitted at `offset`.
    pub(super) fn stage(&mut self, origin: &Origin, offset: u64) {
        if let Some(id) = origin.transactional_producer() {
            self.staged
                .insert(id, self.latest(id).after(origin, offset, 0));
        }
    }

    /// Forgets the staged batches below `offset`, which have been applied or have failed.
    pub(super) fn unstage_below(&mut self, offset: u64) {
        self.staged.retain(|_, staged| staged.last_offset >= offset);
    }

    pub(super) fn apply(&mut self, origin: &Origin, offset: u64, now_ms: u64) {
        let Some(producer_id) = origin.transactional_producer() else {
            return;
        };
        let producer = self.producers.entry(producer_id).or_default();
        let was_open = producer.open;
        *producer = producer.after(origin, offset, now_ms);
        match (origin.role, was_open) {
            (Role::Marker(marker), _) => {
                let open = was_open.map(|(first_offset, _)| first_offset);
                if let Some(first_offset) = open {
                    self.open.remove(&first_offset);
                }
                let first = self.doubts.end(marker, offset).or(open);
                if let Some(first_offset) = first.filter(|_| !marker.is_commit) {
                    self.aborted.push_back(AbortedRange {
                        producer_id,
                        first_offset,
                        marker_offset: offset,
                    });
                }
            }
            (Role::Data, None) => drop(self.open.insert(offset, now_ms)),
            _ => {}
        }
    }
}

/// Damage.
impl Transactions {
    /// Passes offsets that a replay could not read.
    pub(super) fn skip(&mut self, unread: Range<u64>) {
        if !std::mem::take(&mut self.open).is_empty() {
            for (id, producer) in &mut self.producers {
                let Some((first_offset, _)) = producer.open.take() else {
                    continue;
                };
                // A producer's first transaction has number 1.
                let number = producer.ended.unwrap_or(0).wrapping_add(1) & Marker::MAX_NUMBER;
                let part = Interrupted {
                    end: unread.start,
                    number: Some(number),
                    next_marker: None,
                };
                self.doubts.interrupted.insert((*id, first_offset), part);
            }
        }
        self.doubts.add_unread(unread);
    }

    /// Takes note that a producer's `missing` records follow its batch at `offset`. If they leave no
    /// room for a marker, the transactions that were interrupted since then go on.
    pub(super) fn resume(&mut self, offset: u64, missing: u64) {
        for (key, part) in self.doubts.interrupted_by_records(offset, missing) {
            let (producer_id, first_offset) = key;
            if let Some((marker, marker_offset)) = part.next_marker {
                self.note_marker(marker, first_offset..marker_offset);
            } else if part.number.is_some()
                && let Some(producer) = self.producers.get_mut(&producer_id)
            {
                self.doubts.interrupted.remove(&key);
                let mut open = (first_offset, producer.active_ms);
                if let Some(other) = producer.open {
                    self.open.remove(&other.0);
                    open = open.min(other);
                }
                producer.open = Some(open);
                self.open.extend(producer.open);
            }
        }
    }

    /// Records that `marker`, at `offsets.end`, ends its producer's batches in `offsets`.
    pub(super) fn note_marker(&mut self, marker: Marker, offsets: Range<u64>) {
        let found = AbortedRange {
            producer_id: marker.producer_id,
            first_offset: offsets.start,
            marker_offset: offsets.end,
        };
        self.doubts.note_found(marker.producer_id, offsets);
        if marker.is_commit {
            return;
        }
        let aborted = &mut self.aborted;
        let at = aborted.partition_point(|range| range.marker_offset < found.marker_offset);
        match aborted.get_mut(at) {
            Some(known) if known.marker_offset == found.marker_offset => {
                known.first_offset = known.first_offset.min(found.first_offset);
            }
            _ => aborted.insert(at, found),
        }
    }

    pub fn has_doubts(&self) -> bool {
        !self.doubts.is_empty()
    }

    /// The doubt about a producer's batch at `offset`. An aborted range over it takes precedence.
    pub(crate) fn doubt_at(&self, producer_id: i64, offset: u64) -> Option<Doubt> {
        self.doubts.at(producer_id, offset)
    }

    /// The producer and the offsets of each interrupted transaction.
    pub(super) fn interrupted(&self) -> impl Iterator<Item = (i64, Range<u64>)> {
        let parts = self.doubts.interrupted.iter();
        parts.map(|((producer_id, first_offset), part)| (*producer_id, *first_offset..part.end))
    }

    pub(crate) fn search_lock(&self) -> &Arc<tokio::sync::Mutex<()>> {
        &self.doubts.search
    }
}

fn check_epoch(found: i16, current: i16) -> Result<(), AppendError> {
    if found < current {
        return Err(AppendError::StaleEpoch { found, current });
    }
    Ok(())
}

/// The committed state.
impl Transactions {
    pub(crate) fn first_open_offset(&self) -> Option<u64> {
        self.open.keys().next().copied()
    }

    /// Whether the producer has an open transaction, or an interrupted one that may still be open.
    pub fn has_open(&self, producer_id: i64) -> bool {
        self.latest(producer_id).open.is_some()
            || self.doubts.awaiting_marker(producer_id).is_some()
    }

    /// When the oldest open transaction began.
    pub fn oldest_open_ms(&self) -> Option<u64> {
        self.open.values().next().copied()
    }

    pub fn producers(&self) -> &BTreeMap<i64, TransactionalProducer> {
        &self.producers
    }

    pub fn aborted_count(&self) -> usize {
        self.aborted.len()
    }

    pub(crate) fn pruned_to(&self) -> u64 {
        self.pruned_to
    }

    /// The aborted transactions that overlap `offsets`; `None` if some may have been pruned.
    pub(super) fn aborted_in(&self, offsets: &Range<u64>) -> Option<Vec<AbortedRange>> {
        let first = self
            .aborted
            .partition_point(|range| range.marker_offset < offsets.start);
        let overlapping = self
            .aborted
            .range(first..)
            .filter(|range| range.first_offset < offsets.end);
        let is_complete = offsets.start >= self.pruned_to.max(self.doubts.pruned_to);
        is_complete.then(|| overlapping.copied().collect())
    }

    /// The offset from which no ended transaction has aborted, is in doubt or is forgotten.
    pub(crate) fn clean_from(&self) -> u64 {
        if self.has_doubts() {
            return u64::MAX;
        }
        let after_abort = self.aborted.back().map_or(0, |last| last.marker_offset + 1);
        after_abort.max(self.pruned_to).max(self.doubts.pruned_to)
    }

    /// Forgets the aborted transactions and the doubts that end before the live log's start.
    pub fn prune_below(&mut self, live_start: u64) {
        while let Some(range) = self.aborted.pop_front_if(|r| r.marker_offset < live_start) {
            self.pruned_to = self.pruned_to.max(range.marker_offset + 1);
        }
        self.pruned_to = self.pruned_to.max(self.doubts.prune_below(live_start));
    }

    /// Removes the producers that have been idle for `idle_ms`, unless `is_known` keeps them.
    pub fn expire(&mut self, now_ms: u64, idle_ms: u64, is_known: impl Fn(i64) -> bool) {
        if now_ms.abs_diff(self.expired_at_ms) < EXPIRY_INTERVAL_MS {
            return;
        }
        self.expired_at_ms = now_ms;
        self.verified
            .retain(|_, verified| now_ms.abs_diff(verified.at_ms) < EXPIRY_INTERVAL_MS);
        self.producers.retain(|id, producer| {
            producer.open.is_some()
                || now_ms.saturating_sub(producer.active_ms) < idle_ms
                || is_known(*id)
        });
        self.aborted.shrink_to(2 * self.aborted.len());
    }

    #[cfg(feature = "mutants")]
    pub(crate) fn forget_aborted(&mut self) {
        self.aborted.clear();
    }
}
