//! Reads in and around damage.

use std::ops::Range;

use sq_macros::boxed;

use super::{Access, PartitionReader};
use crate::partition::view::{PartitionView, Store};
use crate::partition::{ReadError, StoredBatch};

impl PartitionReader {
    /// Gives the compactor some time to replace the damaged segment that holds `offset`.
    pub(super) async fn read_after_repair(
        &self,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        self.stores()?.wait_for_repair().await;
        self.read_segment(offset, max_bytes).await
    }

    /// Reads the start of `offsets` from the bucket, even if compaction has outdated the object.
    #[boxed]
    pub async fn read_uploaded(
        &self,
        offsets: &Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let attempt = |view: PartitionView| async move {
            let stores = self.stores()?;
            stores
                .read_tier(view.tier(), offsets.clone(), max_bytes)
                .await
        };
        self.with_view(Access::Read, attempt).await
    }

    /// The next offset at which a read may succeed, after one at `offset` found damage. No store has
    /// an exact copy of the offsets in between.
    ///
    /// # Errors
    /// A replica or the bucket did not answer.
    #[boxed]
    pub async fn damage_end(&self, offset: u64) -> Result<u64, ReadError> {
        let attempt = |view: PartitionView| async move {
            let (store, offsets) = view.store(offset).ok_or(ReadError::OutOfRange(offset))?;
            let local = match (self.read_store(&view, offset, 1).await, store) {
                // The outcome of its transaction is unknown, or it is a gap.
                (Ok(batches), _) => batches.first().map_or(offsets.end, |b| b.end_offset),
                (Err(error), _) if !error.is_damage() => return Err(error),
                (_, Store::Archive(segment)) => self.stores()?.damage_end(segment, offset).await?,
                (_, Store::Live) => self.live.damage_end(offset).await?,
                (_, Store::Tier | Store::Lost) => offsets.end,
            };
            let earlier = self.stores()?.uploaded_version();
            let uploaded = match view.copy(offset, earlier.as_deref()) {
                Some(copy) if copy.is_exact => self.uploaded_damage_end(offset).await?,
                Some(copy) => copy.offsets.end,
                None => u64::MAX,
            };
            Ok(local.min(uploaded).max(offset + 1))
        };
        self.with_view(Access::Search, attempt).await
    }

    /// Like [`damage_end`](Self::damage_end), for the bucket alone.
    #[boxed]
    pub async fn uploaded_damage_end(&self, offset: u64) -> Result<u64, ReadError> {
        match self.view().tier().from(offset).first() {
            Some(object) => self.stores()?.object_damage_end(object, offset).await,
            None => Ok(offset + 1),
        }
    }
}
