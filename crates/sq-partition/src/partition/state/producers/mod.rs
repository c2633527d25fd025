//! Deduplication for idempotent producers (KIP-98, KIP-360).
//!
//! [`ProducerTable`] holds each producer's last committed batches. [`Admission`] overlays the
//! batches in flight. Neither has a clock or does I/O.

mod admission;
mod returned;
mod sequence;
mod snapshot;
mod table;

pub use admission::{Admission, Verdict};
pub(crate) use returned::AfterReturn;
pub use snapshot::SnapshotDamage;
pub use table::{BatchEntry, ProducerLimits, ProducerTable};

use sq_protocol::batch::BatchHeader;

/// The producer fields of an idempotent batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerStamp {
    /// The producer's id, not negative.
    pub producer_id: i64,
    /// The producer's epoch, not negative.
    pub epoch: i16,
    /// The sequence of the batch's first record, not negative.
    pub first_sequence: i32,
    /// How many records it has, at least one.
    pub record_count: u32,
}

impl ProducerStamp {
    /// Reads the fields, or returns `None` if the batch has no producer id.
    pub fn of(header: &BatchHeader) -> Option<Self> {
        header.is_idempotent().then_some(Self {
            producer_id: header.producer_id,
            epoch: header.producer_epoch,
            first_sequence: header.base_sequence,
            // Records that compaction removed have used their sequence numbers.
            record_count: u32::try_from(header.last_offset_delta.saturating_add(1)).unwrap_or(0),
        })
    }

    /// The sequence of the last record. Sequences go from `i32::MAX` on to 0.
    pub fn last_sequence(&self) -> i32 {
        sequence::advance(self.first_sequence, self.record_count.saturating_sub(1))
    }
}

#[cfg(test)]
mod tests;
