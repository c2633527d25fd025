//! Puts a partition's tier in front of what the brokers have.

use std::sync::Arc;

use sq_meta::internal::Tier;
use sq_sim::FileSystem;

use super::PartitionReader;
use crate::partition::archive::PartitionArchive;
use crate::partition::archive::tier::stale;
use crate::partition::{ReadError, StoredBatch};

/// A tier with objects, at one moment.
struct Tiered<'a, F: FileSystem> {
    archive: &'a PartitionArchive<F>,
    tier: Arc<Tier>,
    local_start: u64,
}

impl<F: FileSystem> Tiered<'_, F> {
    async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<StoredBatch>, ReadError> {
        Box::pin(
            self.archive
                .read_tier(&self.tier, (offset, self.local_start), max_bytes),
        )
        .await
    }

    /// Replaces what a `local` read lacks by the bucket's copy: unreadable records, and those that a
    /// recovery gave up.
    async fn complete(
        &self,
        local: Result<Vec<StoredBatch>, ReadError>,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let mut batches = match local {
            Err(ReadError::Damaged(_) | ReadError::Storage(_)) if self.has_copy(offset) => {
                return self.read(offset, max_bytes).await.or(local);
            }
            local => local?,
        };
        // The gaps in the archive are compaction's.
        let is_given_up = |batch: &StoredBatch| {
            let first = batch.base_offset.max(offset);
            batch.is_empty()
                && self
                    .archive
                    .view
                    .current()
                    .is_none_or(|archive| first >= archive.end())
                && self.has_copy(first)
        };
        match batches.iter().position(is_given_up) {
            Some(0) => return self.read(offset, max_bytes).await,
            Some(intact) => batches.truncate(intact),
            None => {}
        }
        Ok(batches)
    }

    /// Whether an object has the same records at `offset` as the brokers.
    fn has_copy(&self, offset: u64) -> bool {
        let archive = self.archive.view.current().unwrap_or_default();
        let first_stale = stale(&self.tier, &archive, offset).first();
        offset < first_stale.map_or(self.tier.end(), |object| object.base)
    }
}

impl<F: FileSystem> PartitionReader<F> {
    fn tiered(&self) -> Option<Tiered<'_, F>> {
        let archive = self.archive.as_deref()?;
        archive.view.tier()?;
        // Read before the tier, which is committed first.
        let local_start = self.local_start_offset();
        let tier = archive
            .view
            .tier()
            .filter(|tier| !tier.objects.is_empty())?;
        Some(Tiered {
            archive,
            tier,
            local_start,
        })
    }

    /// Whether a read may need the bucket.
    pub(crate) fn has_objects(&self) -> bool {
        self.tiered().is_some()
    }

    /// Whether a read at `offset` has to wait for the bucket.
    pub(crate) fn needs_download(&self, offset: u64) -> bool {
        let tiered = self.tiered().filter(|tiered| offset < tiered.local_start);
        tiered.is_some_and(|tiered| !tiered.archive.is_cached(&tiered.tier, offset))
    }

    /// The offset after the last record in the bucket, if that has any.
    pub(crate) fn tiered_end(&self) -> Option<u64> {
        Some(self.tiered()?.tier.end())
    }

    /// Whether an operation must be repeated, because its records have left the brokers or its
    /// object has been replaced.
    fn is_outdated<T>(
        &self,
        before: Option<&Tiered<'_, F>>,
        outcome: &Result<T, ReadError>,
    ) -> bool {
        match (before, self.tiered()) {
            (None, None) => false,
            (Some(before), Some(now)) => {
                let is_damaged = matches!(outcome, Err(ReadError::Damaged(_)));
                before.local_start != now.local_start
                    || is_damaged && !Arc::ptr_eq(&before.tier, &now.tier)
            }
            _ => true,
        }
    }

    /// Reads from one segment or object.
    pub(super) async fn read_segment(
        &self,
        offset: u64,
        max_bytes: usize,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        loop {
            let tiered = self.tiered();
            let read = match &tiered {
                Some(tiered) if offset < tiered.local_start => tiered.read(offset, max_bytes).await,
                Some(tiered) => {
                    tiered
                        .complete(self.read_local(offset, max_bytes).await, offset, max_bytes)
                        .await
                }
                None => self.read_local(offset, max_bytes).await,
            };
            if read.is_ok() || !self.is_outdated(tiered.as_ref(), &read) {
                return read;
            }
        }
    }

    /// Finds the first batch whose max timestamp is at least `timestamp_ms`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn find_by_timestamp(
        &self,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        loop {
            let (tiered, mut found) = (self.tiered(), Ok(None));
            if let Some(Tiered {
                archive,
                tier,
                local_start,
            }) = &tiered
            {
                found =
                    Box::pin(archive.find_in_tier(tier, &(tier.start..*local_start), timestamp_ms))
                        .await;
                if let Ok(Some(_)) = found {
                    return found;
                }
            }
            if found.is_ok() {
                found = self.find_local_by_timestamp(timestamp_ms).await;
            }
            if !self.is_outdated(tiered.as_ref(), &found) {
                return found;
            }
        }
    }

    /// Finds the first batch with the largest max timestamp, among those that end after `from`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub async fn find_max_timestamp(&self, from: u64) -> Result<Option<StoredBatch>, ReadError> {
        loop {
            let tiered = self.tiered();
            let mut found = self.find_local_max_timestamp(from).await;
            if self.is_outdated(tiered.as_ref(), &found) {
                continue;
            }
            if let (
                Some(Tiered {
                    archive,
                    tier,
                    local_start,
                }),
                Ok(local),
            ) = (&tiered, &mut found)
            {
                let least_ms = local
                    .as_ref()
                    .map_or(0, |batch| batch.max_timestamp_ms.max(0));
                let offsets = from.max(tier.start)..*local_start;
                let older = Box::pin(archive.find_max_in_tier(tier, &offsets, least_ms)).await;
                found = older.map(|older| older.or(local.take()));
            }
            if found.is_ok() || !self.is_outdated(tiered.as_ref(), &found) {
                return found;
            }
        }
    }
}
