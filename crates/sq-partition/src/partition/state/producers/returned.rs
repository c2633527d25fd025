//! Producers that have not written since their topic was deleted and has returned.
//!
//! Such a producer may have gone on in another topic of that name, or have started again at 0. So its next batch may have
//! any sequence number, and only its records tell whether it is a retry.

use super::table::Producer;
use super::{ProducerStamp, ProducerTable, sequence};

/// How long later batches wait for the retry of a refused one, which another broker may have answered.
const RETRY_WAIT_MS: u64 = 10_000;

/// What this broker has learned since a producer's last batch. Another leader learns it anew.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SinceLast {
    /// Whether a batch with the sequence numbers of a stored one also had its records.
    is_retrying: Option<bool>,
    /// The first batch that was refused, and when.
    refused: Option<(i32, u64)>,
}

impl SinceLast {
    pub(super) fn note_failure(&mut self, first_sequence: i32, now_ms: u64) {
        if !self.holds_up(first_sequence, now_ms) {
            self.refused = Some((first_sequence, now_ms));
        }
    }

    fn holds_up(&self, first_sequence: i32, now_ms: u64) -> bool {
        self.refused.is_some_and(|(refused, at_ms)| {
            now_ms.saturating_sub(at_ms) < RETRY_WAIT_MS
                && !sequence::precedes(first_sequence, refused)
        })
    }
}

/// What to do with a batch after a return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterReturn {
    /// Check its sequence number as usual.
    Check,
    Append,
    /// Refuse it for now.
    Wait,
}

/// `returned_at` is the end offset of the log at its return.
impl ProducerTable {
    fn returning(&self, batch: &ProducerStamp, returned_at: u64) -> Option<&Producer> {
        self.producers.get(&batch.producer_id).filter(|producer| {
            let last = producer.batches.back();
            producer.epoch <= batch.epoch && last.is_some_and(|b| b.base_offset < returned_at)
        })
    }

    /// The offset of the stored batch that must be compared with this one, before that can be admitted.
    pub(crate) fn to_compare(&self, batch: &ProducerStamp, returned_at: u64) -> Option<u64> {
        let producer = self.returning(batch, returned_at)?;
        let stored = producer.original_of(batch)?;
        producer.since_last.is_retrying.is_none().then_some(stored)
    }

    /// Records whether `batch` has the records of the one at `offset`.
    pub(crate) fn compared(&mut self, batch: &ProducerStamp, offset: u64, is_same: bool) {
        if let Some(producer) = self.producers.get_mut(&batch.producer_id)
            && producer.original_of(batch) == Some(offset)
        {
            producer.since_last.is_retrying = Some(is_same);
        }
    }

    pub(crate) fn after_return(
        &mut self,
        batch: &ProducerStamp,
        returned_at: u64,
        now_ms: u64,
    ) -> AfterReturn {
        let is_returning = self.returning(batch, returned_at).is_some();
        let producer = self.producers.get_mut(&batch.producer_id);
        let Some(producer) = producer.filter(|_| is_returning) else {
            return AfterReturn::Check;
        };
        let has_original = producer.original_of(batch).is_some();
        let since = &mut producer.since_last;
        let is_held_up = since.holds_up(batch.first_sequence, now_ms);
        match since.is_retrying.filter(|_| has_original) {
            Some(true) => {
                since.refused = since.refused.filter(|_| is_held_up);
                AfterReturn::Check
            }
            None if has_original => {
                since.note_failure(batch.first_sequence, now_ms);
                AfterReturn::Wait
            }
            _ if is_held_up => AfterReturn::Wait,
            _ => AfterReturn::Append,
        }
    }

    /// Forgets the batches that were refused or compared before a return. Another topic may have taken them.
    pub(crate) fn forget_attempts(&mut self) {
        let ids: Vec<_> = self.iter().map(|(id, _)| id).collect();
        for id in ids {
            match self.producers.get_mut(&id).filter(|p| p.awaited.is_none()) {
                Some(producer) => producer.since_last = SinceLast::default(),
                None => self.forget(id),
            }
        }
    }
}

impl Producer {
    /// The offset of the remembered batch with the same epoch and sequence numbers.
    fn original_of(&self, batch: &ProducerStamp) -> Option<u64> {
        let entry = self.find(batch.first_sequence, batch.last_sequence())?;
        (self.epoch == batch.epoch).then_some(entry.base_offset)
    }
}
