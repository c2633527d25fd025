//! The transactional batches whose outcome is unknown, because a replay could not read some offsets.
//!
//! Unread offsets may hold the marker of any open transaction, so they interrupt them all. An
//! interrupted transaction no longer holds back the last stable offset, since no marker may come.
//! Its batches are in doubt until one of these shows its outcome:
//!
//! - The producer's next marker has the number after that of its last one, so none was lost.
//! - The sequence numbers of any one producer show that the unread offsets held only its records.
//! - A reader finds the marker, in a repaired segment or in the bucket.
//!
//! The unread offsets are in doubt too, in case they become readable.
//!
//! Rules:
//! - A replay passes unread offsets with `PartitionState::skip_to`, and no batch in doubt gets an outcome. A guess
//!   could show aborted records.
//!   Checked by `a_replay_past_damage_guesses_no_outcome_and_leaves_no_transaction_open` and
//!   the planted bug `IgnoreLostMarker`.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use sq_protocol::batch::Marker;

/// The part of a transaction that lies before unread offsets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Interrupted {
    /// The first unread offset.
    pub(super) end: u64,
    /// The number that its producer's next marker has if none was lost. `None` after that marker.
    pub(super) number: Option<u32>,
    /// That marker and its offset, if it had another number. Snapshots omit it.
    pub(super) next_marker: Option<(Marker, u64)>,
}

/// Why a batch is in doubt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the transactional records of producer {producer_id} in offsets {offsets:?} are in doubt: \
     damage hides whether they were committed"
)]
pub struct Doubt {
    pub producer_id: i64,
    /// The batches in doubt start within these offsets.
    pub offsets: Range<u64>,
    /// Whether `offsets` were unread themselves. Otherwise the unread ones follow.
    pub(crate) is_unread: bool,
}

#[derive(Debug, Default)]
pub(super) struct Doubts {
    /// The end of each range of unread offsets, by its start.
    pub(super) unread: BTreeMap<u64, u64>,
    /// By producer id and first offset.
    pub(super) interrupted: BTreeMap<(i64, u64), Interrupted>,
    /// By producer id and marker offset: from where a reader has read the log up to that marker.
    found: BTreeMap<(i64, u64), u64>,
    /// `unread` is complete from this offset on.
    pub(super) pruned_to: u64,
    /// Held by the one background search for a marker that may run.
    pub(super) search: Arc<tokio::sync::Mutex<()>>,
}

fn keys_of(producer_id: i64, offsets: RangeInclusive<u64>) -> RangeInclusive<(i64, u64)> {
    (producer_id, *offsets.start())..=(producer_id, *offsets.end())
}

impl Doubts {
    pub(super) fn is_empty(&self) -> bool {
        self.unread.is_empty() && self.interrupted.is_empty()
    }

    pub(super) fn add_unread(&mut self, offsets: Range<u64>) {
        let last = self.unread.last_key_value();
        let adjacent = last.filter(|(_, end)| **end == offsets.start);
        let start = adjacent.map_or(offsets.start, |(start, _)| *start);
        self.unread.insert(start, offsets.end);
    }

    /// The first offset and the end of the producer's last interrupted part, if no marker follows it.
    pub(super) fn awaiting_marker(&self, producer_id: i64) -> Option<Range<u64>> {
        let all = keys_of(producer_id, 0..=u64::MAX);
        let (key, part) = self.interrupted.range(all).next_back()?;
        part.number.map(|_| key.1..part.end)
    }

    /// The parts that were interrupted after `offset`, if `records` fill all the unread offsets there.
    pub(super) fn interrupted_by_records(
        &self,
        offset: u64,
        records: u64,
    ) -> Vec<((i64, u64), Interrupted)> {
        let unread = self.unread.range(offset..);
        let unread = unread.map(|(start, end)| end.saturating_sub(*start));
        if records == 0 || records != unread.sum::<u64>() {
            return Vec::new();
        }
        let later = self
            .interrupted
            .iter()
            .filter(|(_, part)| part.end > offset);
        later.map(|(key, part)| (*key, *part)).collect()
    }

    /// Applies a marker. Returns the first offset of the interrupted parts that it is known to end.
    pub(super) fn end(&mut self, marker: Marker, offset: u64) -> Option<u64> {
        let is_ended = |_: &_, part: &mut Interrupted| {
            let Some(expected) = part.number.take() else {
                return false;
            };
            part.next_marker = Some((marker, offset));
            marker.number == Some(expected)
        };
        let all = keys_of(marker.producer_id, 0..=u64::MAX);
        let ended = self.interrupted.extract_if(all, is_ended);
        ended.map(|(key, _)| key.1).min()
    }

    /// Records that the producer's first marker after `offsets.start` is at `offsets.end`.
    pub(super) fn note_found(&mut self, producer_id: i64, offsets: Range<u64>) {
        let ended = keys_of(producer_id, offsets.start..=offsets.end);
        self.interrupted
            .extract_if(ended, |_, _| true)
            .for_each(drop);
        let from = self.found.entry((producer_id, offsets.end));
        let from = from.or_insert(offsets.start);
        *from = offsets.start.min(*from);
    }

    /// The doubt about the producer's batch at `offset`, if there is one.
    pub(super) fn at(&self, producer_id: i64, offset: u64) -> Option<Doubt> {
        let mut later = self.found.range(keys_of(producer_id, offset..=u64::MAX));
        if later.next().is_some_and(|(_, from)| *from <= offset) {
            return None;
        }
        let unread = self.unread.range(..=offset).next_back();
        let unread = unread.map(|(start, end)| (*start..*end, true));
        let mut earlier = self.interrupted.range(keys_of(producer_id, 0..=offset));
        let part = earlier.next_back();
        let part = part.map(|(key, part)| (key.1..part.end, false));
        let mut candidates = unread.into_iter().chain(part);
        let (offsets, is_unread) = candidates.find(|(offsets, _)| offsets.contains(&offset))?;
        Some(Doubt {
            producer_id,
            offsets,
            is_unread,
        })
    }

    /// Forgets what lies before the live log. Returns the end of the interrupted parts among it.
    pub(super) fn prune_below(&mut self, live_start: u64) -> u64 {
        self.found.retain(|key, _| key.1 >= live_start);
        let unread = self.unread.extract_if(.., |_, end| *end <= live_start);
        self.pruned_to = unread.map(|(_, end)| end).fold(self.pruned_to, u64::max);
        let is_deleted = |_: &_, part: &mut Interrupted| part.end <= live_start;
        let parts = self.interrupted.extract_if(.., is_deleted);
        parts.map(|(_, part)| part.end).max().unwrap_or(0)
    }
}
