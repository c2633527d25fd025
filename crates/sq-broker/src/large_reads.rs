//! Limits the reads of topics that allow large batches. A read returns its first batch whole, and
//! only then shows how much memory it needs.

use sq_partition::{PartitionReader, ReadError, StoredBatch};
use sq_util::budget::Budget;

/// Twice the default of `max.message.bytes`.
pub(crate) const LARGE_BYTES: usize = 2 << 20;

/// What the running reads may find beyond their reservations.
#[derive(Debug)]
pub(crate) struct LargeReads {
    local: Budget,
    /// Apart, so that a slow broker or bucket delays no other read.
    remote: Budget,
    bucket: Budget,
}

impl LargeReads {
    pub(crate) fn new(fetch_memory_bytes: usize) -> Self {
        Self {
            local: Budget::new(fetch_memory_bytes),
            remote: Budget::new(fetch_memory_bytes),
            bucket: Budget::new(fetch_memory_bytes),
        }
    }

    /// The caller must charge or drop the batches before it waits again.
    pub(crate) async fn read(
        &self,
        reader: &PartitionReader,
        offset: u64,
        room: usize,
        max_batch_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let _held = if max_batch_bytes > room.max(LARGE_BYTES) {
            let budget = if reader.needs_download(offset) {
                &self.bucket
            } else if reader.is_remote(offset) {
                &self.remote
            } else {
                &self.local
            };
            Some(Box::pin(budget.take(max_batch_bytes)).await)
        } else {
            None
        };
        reader.read(offset, room).await
    }
}
