//! Sequence checks against committed and in-flight batches.

use std::collections::HashMap;

use super::table::{BatchEntry, Producer};
use super::{AfterReturn, ProducerStamp, ProducerTable};

/// The result of a sequence check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The batch is new.
    Append,
    /// A duplicate of a committed batch.
    Duplicate {
        /// The offset of the original.
        base_offset: u64,
    },
    /// A duplicate of an in-flight batch, whose outcome it shares.
    DuplicateInGroup {
        /// The offset assigned to the original.
        base_offset: u64,
    },
    /// It is neither the next batch nor a remembered one: `OUT_OF_ORDER_SEQUENCE_NUMBER`.
    OutOfOrder {
        /// The sequence it should have begun with.
        expected: i32,
    },
    /// A later epoch of this producer has written: `INVALID_PRODUCER_EPOCH`.
    StaleEpoch {
        /// That epoch.
        current: i16,
    },
}

/// Producer state of uncommitted batches. Report commits with [`ProducerTable::record`].
#[derive(Debug, Default)]
pub struct Admission {
    now_ms: u64,
    /// The producers of this group, as they will be if all of it is stored.
    staged: HashMap<i64, Staged>,
}

#[derive(Debug)]
struct Staged {
    producer: Producer,
    /// Batches at or above this offset are not in the log yet.
    group_starts_at: u64,
}

impl Admission {
    /// Starts a group commit and discards the state of the previous one.
    pub fn begin(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        self.staged.clear();
    }

    /// Sets the time used for producer expiry.
    pub(crate) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Replaces [`begin`](Self::begin) for a writer with several groups in flight. Call it once the
    /// table has recorded every batch below `committed_offset`; later batches stay in flight.
    pub fn advance(&mut self, committed_offset: u64, now_ms: u64) {
        self.now_ms = now_ms;
        self.staged.retain(|_, staged| {
            staged.group_starts_at = staged.group_starts_at.max(committed_offset);
            let last = staged.producer.batches.back();
            last.is_some_and(|last| last.base_offset >= committed_offset)
        });
    }

    /// Checks a batch against `table` and the batches in flight. A new one takes `next_offset`.
    pub fn admit(
        &mut self,
        table: &ProducerTable,
        batch: &ProducerStamp,
        next_offset: u64,
    ) -> Verdict {
        if let Some(staged) = self.staged.get_mut(&batch.producer_id) {
            return match decide(&staged.producer, batch) {
                Verdict::Append => {
                    staged.producer.push(batch.epoch, entry(batch, next_offset));
                    Verdict::Append
                }
                Verdict::Duplicate { base_offset } if base_offset >= staged.group_starts_at => {
                    Verdict::DuplicateInGroup { base_offset }
                }
                other => other,
            };
        }
        let known = table.get(batch.producer_id, self.now_ms);
        let verdict = match known.map_or(Verdict::Append, |producer| decide(producer, batch)) {
            Verdict::OutOfOrder { expected } if table.may_skip_to(batch, expected) => {
                Verdict::Append
            }
            verdict => verdict,
        };
        if verdict == Verdict::Append {
            self.stage(known, batch, next_offset);
        }
        verdict
    }

    /// Like [`admit`](Self::admit), in a log that returned at offset `returned_at`. `None` if the batch has to wait.
    pub(crate) fn admit_after_return(
        &mut self,
        table: &mut ProducerTable,
        batch: &ProducerStamp,
        returned_at: u64,
        next_offset: u64,
    ) -> Option<Verdict> {
        if self.staged.contains_key(&batch.producer_id) {
            return Some(self.admit(table, batch, next_offset));
        }
        match table.after_return(batch, returned_at, self.now_ms) {
            AfterReturn::Check => Some(self.admit(table, batch, next_offset)),
            AfterReturn::Wait => None,
            AfterReturn::Append => {
                self.stage(
                    table.get(batch.producer_id, self.now_ms),
                    batch,
                    next_offset,
                );
                Some(Verdict::Append)
            }
        }
    }

    fn stage(&mut self, known: Option<&Producer>, batch: &ProducerStamp, next_offset: u64) {
        let mut producer = known.cloned().unwrap_or_else(|| Producer::new(batch.epoch));
        producer.push(batch.epoch, entry(batch, next_offset));
        let staged = Staged {
            producer,
            group_starts_at: next_offset,
        };
        self.staged.insert(batch.producer_id, staged);
    }
}

fn entry(batch: &ProducerStamp, base_offset: u64) -> BatchEntry {
    BatchEntry {
        first_sequence: batch.first_sequence,
        last_sequence: batch.last_sequence(),
        base_offset,
    }
}

fn decide(producer: &Producer, batch: &ProducerStamp) -> Verdict {
    if batch.epoch < producer.epoch {
        return Verdict::StaleEpoch {
            current: producer.epoch,
        };
    }
    if batch.epoch > producer.epoch {
        return match batch.first_sequence {
            0 => Verdict::Append,
            _ => Verdict::OutOfOrder { expected: 0 },
        };
    }
    if let Some(entry) = producer.find(batch.first_sequence, batch.last_sequence()) {
        return Verdict::Duplicate {
            base_offset: entry.base_offset,
        };
    }
    match producer.expected() {
        _ if producer.awaits(batch.first_sequence) => Verdict::Append,
        Some(expected) if expected != batch.first_sequence => Verdict::OutOfOrder { expected },
        _ => Verdict::Append,
    }
}
