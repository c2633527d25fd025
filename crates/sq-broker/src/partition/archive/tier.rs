//! A partition's tier: a copy of its log in a bucket, which may reach further back than the brokers'.
//!
//! Invariants:
//! - Only synced records below the last stable offset are uploaded.
//! - While the tier has objects, it reaches the start of the brokers' copy.
//! - Deleted records never return: a deletion trims the tier first, and a commit carries the start offset.

use std::ops::Range;
use std::sync::Arc;

use sq_meta::ProposeError;
use sq_meta::internal::{Archive, Change, Tier, TierChange, TierObject};
use sq_remote::Remote;
use sq_sim::FileSystem;

use super::{PartitionArchive, decode, entry};
use crate::partition::{Partition, ReadError, StoredBatch};

/// Identifies the archive segments that hold `offsets`. It changes when compaction rewrites one.
pub(crate) fn digest(archive: &Archive, offsets: Range<u64>) -> u64 {
    let segments = archive
        .from(offsets.start)
        .iter()
        .map(|archived| &archived.sealed);
    let holding = segments.take_while(|sealed| sealed.base < offsets.end);
    holding.fold(0, |digest, sealed| digest ^ sealed.segment.id.0)
}

/// The objects from `offset` on, starting with the first whose records were compacted since its upload.
pub(crate) fn stale<'a>(tier: &'a Tier, archive: &Archive, offset: u64) -> &'a [TierObject] {
    let objects = tier.from(offset);
    let mut cleaned = objects
        .iter()
        .take_while(|object| object.base < archive.cleaned);
    let first = cleaned.position(|object| {
        object.base.max(tier.start) >= archive.start
            && object.source != digest(archive, object.base..object.end)
    });
    first
        .and_then(|first| objects.get(first..))
        .unwrap_or_default()
}

impl<F: FileSystem> Partition<F> {
    /// Lists an uploaded object.
    pub(crate) async fn commit_object(
        &self,
        archive: &PartitionArchive<F>,
        epoch: u32,
        object: TierObject,
    ) -> anyhow::Result<()> {
        let _guard = self.exclude_deletions(archive).await;
        let start = self.try_readable()?.start_offset();
        Ok(archive
            .change_tier(epoch, TierChange::Commit { object, start })
            .await?)
    }
}

impl<F: FileSystem> PartitionArchive<F> {
    pub(crate) async fn change_tier(
        &self,
        epoch: u32,
        change: TierChange,
    ) -> Result<(), ProposeError> {
        let partition = self.view.id;
        let operation = Change::Tier {
            partition,
            epoch,
            change,
        };
        self.metadata.propose(operation.into()).await.map(drop)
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

    /// Reads from the object that holds `offset`. The brokers' copy starts at `local_start`.
    pub(in crate::partition) async fn read_tier(
        &self,
        tier: &Tier,
        (offset, local_start): (u64, u64),
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        if offset < tier.start {
            return Err(ReadError::OutOfRange(offset));
        }
        if offset >= tier.end() {
            // An operator has accepted the loss of these records.
            return Ok(vec![entry::gap(offset..local_start, -1, 0)]);
        }
        let objects = within(tier, &(offset..local_start.max(offset + 1)));
        let entries = self
            .remote()?
            .read(self.view.id, objects, offset, max_bytes)
            .await;
        let entries = entries.map_err(|error| failure(&error))?;
        let intact = entries.iter().take_while(|entry| !entry.payload.is_empty());
        let batches: Vec<_> = intact.map(decode).collect::<Result<_, _>>()?;
        if batches.is_empty() {
            let end = entries.first().map_or(offset, sq_replication::Entry::end);
            let reason = format!("offsets {offset}..{end} were lost before their upload");
            return Err(ReadError::Damaged(reason.into()));
        }
        Ok(batches)
    }

    pub(in crate::partition) async fn find_in_tier(
        &self,
        tier: &Tier,
        offsets: &Range<u64>,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        for object in within(tier, offsets) {
            if object.max_timestamp_ms >= timestamp_ms {
                let found =
                    self.remote()?
                        .find_by_timestamp(self.view.id, object, offsets, timestamp_ms);
                if let Some(entry) = found.await.map_err(|error| failure(&error))? {
                    return decode(&entry).map(Some);
                }
            }
        }
        Ok(None)
    }

    /// The first batch with the largest timestamp within `offsets`, unless that is below `least_ms`.
    pub(in crate::partition) async fn find_max_in_tier(
        &self,
        tier: &Tier,
        offsets: &Range<u64>,
        least_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        let mut largest = -1;
        for object in within(tier, offsets) {
            if object.max_timestamp_ms >= least_ms.max(largest) {
                let own = self.remote()?.max_timestamp(self.view.id, object, offsets);
                largest = own.await.map_err(|error| failure(&error))?.max(largest);
            }
        }
        if largest < least_ms {
            return Ok(None);
        }
        let found = self.find_in_tier(tier, offsets, largest).await?;
        Ok(found.filter(|batch| !batch.is_empty()))
    }
}

fn within<'a>(tier: &'a Tier, offsets: &Range<u64>) -> &'a [TierObject] {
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
