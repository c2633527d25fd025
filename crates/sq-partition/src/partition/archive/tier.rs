//! A partition's tier: a copy of its log in a bucket, which may reach further back than the brokers'.
//!
//! Invariants:
//! - Only synced records below the last stable offset are uploaded.
//! - While the tier has objects, it reaches the start of the brokers' copy.
//! - Deleted records never return: a deletion trims the tier first, and a commit carries the start offset.

use std::ops::Range;
use std::sync::Arc;

use sq_macros::boxed;
use sq_meta::{Operation, ProposeError, Tier, TierChange, TierObject};
use sq_remote::Remote;
use sq_replication::Entry;

use super::{PartitionArchive, decode, entry};
use crate::partition::{ReadError, StoredBatch};

impl PartitionArchive {
    #[boxed]
    pub async fn change_tier(&self, epoch: u32, change: TierChange) -> Result<(), ProposeError> {
        let partition = self.view.id;
        let operation = Operation::Tier {
            partition,
            epoch,
            change,
        };
        self.metadata.propose(operation).await.map(drop)
    }

    fn remote(&self) -> Result<&Arc<Remote>, ReadError> {
        let unset = "the records are in a bucket, but this broker has no remote.url";
        self.metadata
            .remote()
            .ok_or_else(|| ReadError::Storage(unset.into()))
    }

    pub(in crate::partition) fn is_cached(&self, tier: &Tier, offset: u64) -> bool {
        let found = self.metadata.remote().zip(tier.from(offset).first());
        found.is_some_and(|(remote, object)| remote.is_cached(self.view.id, object, offset))
    }

    /// Reads the start of `offsets` from the object that holds it.
    pub(in crate::partition) async fn read_tier(
        &self,
        tier: &Tier,
        offsets: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let (offset, objects) = (offsets.start, within(tier, &offsets));
        if offset < tier.start || objects.is_empty() {
            return Err(ReadError::OutOfRange(offset));
        }
        let entries = self
            .remote()?
            .read(self.view.id, objects, offset, max_bytes);
        let entries = entries.await.map_err(|error| failure(&error))?;
        let intact = entries.iter().take_while(|entry| !entry.payload.is_empty());
        let mut batches: Vec<_> = intact.map(decode).collect::<Result<_, _>>()?;
        if batches.is_empty() {
            let end = entries.first().map_or(offset, Entry::end);
            let reason = format!("offsets {offset}..{end} were lost before their upload");
            return Err(ReadError::Damaged(reason.into()));
        }
        // The rest of the object may be outdated.
        batches.retain(|batch| batch.base_offset < offsets.end);
        if batches.is_empty() {
            batches.push(entry::gap(offsets, -1, 0));
        }
        Ok(batches)
    }

    pub(in crate::partition) async fn find_in_object(
        &self,
        object: &TierObject,
        offsets: &Range<u64>,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        let found = self
            .remote()?
            .find_by_timestamp(self.view.id, object, offsets, timestamp_ms);
        let found = found.await.map_err(|error| failure(&error))?;
        let found = found.filter(|entry| !entry.payload.is_empty());
        let batch = found.as_ref().map(decode).transpose()?;
        Ok(batch.filter(|batch| batch.base_offset < offsets.end))
    }

    /// The end of the entry that holds `offset`, or of the block or object if that is damaged.
    pub(in crate::partition) async fn object_damage_end(
        &self,
        object: &TierObject,
        offset: u64,
    ) -> Result<u64, ReadError> {
        let (remote, id) = (self.remote()?, self.view.id);
        match remote
            .read(id, std::slice::from_ref(object), offset, 1)
            .await
        {
            Ok(entries) => Ok(entries.first().map_or(object.end, Entry::end)),
            Err(error @ sq_remote::Error::Failed(_)) => Err(failure(&error)),
            Err(_) => remote
                .block_end(id, object, offset)
                .await
                .map_err(|e| failure(&e)),
        }
    }
}

/// The objects that overlap `offsets`.
pub(in crate::partition) fn within<'a>(tier: &'a Tier, offsets: &Range<u64>) -> &'a [TierObject] {
    let objects = tier.from(offsets.start);
    let count = objects.partition_point(|object| object.base.max(offsets.start) < offsets.end);
    objects.get(..count).unwrap_or_default()
}

/// Converts an error of the bucket.
fn failure(error: &sq_remote::Error) -> ReadError {
    match error {
        sq_remote::Error::Failed(reason) => ReadError::Storage(reason.as_str().into()),
        damage => ReadError::Damaged(damage.to_string().into()),
    }
}
