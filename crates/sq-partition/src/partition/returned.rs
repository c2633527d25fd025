//! Tells a retry from a new batch with the same sequence numbers, after a deleted topic has returned.

use sq_protocol::batch::{BatchHeader, HEADER_LEN};

use super::{NewBatch, Partition, ReadError, StoredBatch};

impl Partition {
    /// Makes the comparison that the admission of `batch` needs, if any. Without it, the producer has to retry.
    pub(super) async fn compare_if_returned(&self, batch: &NewBatch) -> Option<()> {
        let (returned_in, stamp) = (self.returned_in()?, batch.producer?);
        let offset = self.with_state(|state, _| {
            let returned_at = state.returned_at(returned_in);
            state.producers.to_compare(&stamp, returned_at)
        })??;
        let reader = self.try_stored().ok()?;
        let is_same = match Box::pin(reader.read(offset, 1)).await {
            Ok(stored) => stored.first().is_some_and(|s| is_original(s, batch)),
            // A second copy is better than none.
            Err(ReadError::OutOfRange(_) | ReadError::Damaged(_)) => false,
            Err(_) => return None,
        };
        self.with_state(|state, _| state.producers.compared(&stamp, offset, is_same))
    }
}

/// The checksums can differ, because they cover the log append time.
fn is_original(stored: &StoredBatch, batch: &NewBatch) -> bool {
    let (Some(old), Some(new)) = (stored.header(), BatchHeader::parse(&batch.bytes)) else {
        return false;
    };
    let is_compacted = old.record_count < new.record_count;
    let identity = |h: &BatchHeader| (h.producer_id, h.base_sequence, h.base_timestamp);
    identity(&old) == identity(&new)
        && (is_compacted || stored.to_bytes().get(HEADER_LEN..) == batch.bytes.get(HEADER_LEN..))
}
