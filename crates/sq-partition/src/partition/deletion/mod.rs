//! Deletion and retention across the tier, the archive and the live log.

mod erase;
mod hide;
mod slow_clock;
mod tier;

use std::time::Duration;

use sq_config::Tiering;
use sq_macros::boxed;
use sq_meta::{ArchiveChange, NewSegment, ProposeError, TierChange};
use sq_replication::LiveSegment;
use sq_storage::Retention;
use sq_storage::wal::retention::{Candidate, MAX_TIMESTAMP_AHEAD_MS};
use tokio::sync::MutexGuard;

pub use erase::Remains;
pub use hide::Piece;

use super::archive::PartitionArchive;
use super::view::{LocalSegment, PartitionView};
use super::{DeleteError, DeleteTo, Partition, PartitionReader, ReadError, StoredBatch};

/// The most that one retention check reads of a partly expired segment.
const SCAN_BYTES: usize = 64 << 20;

impl StoredBatch {
    /// The time from which retention counts the batch's age.
    pub(crate) fn retention_time_ms(&self) -> u64 {
        let corrected_ms = self.archived.and_then(|known| known.corrected_ms);
        corrected_ms.unwrap_or_else(|| self.stamped_ms())
    }

    /// Like [`retention_time_ms`](Self::retention_time_ms), for a clock that shows `now_ms`.
    fn retention_time_at(&self, now_ms: u64) -> u64 {
        slow_clock::choose(self.stamped_ms(), self.retention_time_ms(), now_ms)
    }

    fn stamped_ms(&self) -> u64 {
        let latest_ms = self.append_time_ms.saturating_add(MAX_TIMESTAMP_AHEAD_MS);
        let timestamp = u64::try_from(self.max_timestamp_ms).ok();
        timestamp
            .filter(|ms| *ms <= latest_ms)
            .unwrap_or(self.append_time_ms)
    }
}

/// Deletion and retention. These run after queued appends, and may complete even if cancelled.
impl Partition {
    /// Advances the log start offset durably and returns it. It never moves backwards.
    ///
    /// # Errors
    /// The target is beyond the end, the log is not open, or storage failed.
    #[boxed]
    pub async fn delete_records(&self, to: DeleteTo) -> Result<u64, DeleteError> {
        let Some(archive) = self.archive() else {
            return self.delete_live(to, "request").await;
        };
        let _guard = archive.deleting.lock().await;
        if archive.view.current().is_none() && archive.view.tier().is_none() {
            return self.delete_live(to, "request").await;
        }
        let failed = |error: &dyn ToString| DeleteError::Storage(error.to_string().into());
        let offset = to.within(self.wait_readable().await?.high_watermark())?;
        // After a power loss the log must still reach its start.
        Box::pin(self.sync())
            .await
            .map_err(|error| failed(&error))?;
        let trimming = async {
            archive.trim_tier(offset).await?;
            archive.trim(offset).await
        };
        if let Err(error) = Box::pin(trimming).await {
            self.try_readable()?;
            return Err(failed(&error));
        }
        let live_start = self
            .delete_live(DeleteTo::Offset(offset), "request")
            .await?;
        Ok(archive.view.start_offset(live_start))
    }

    /// Applies retention if the log is open. An expired active segment is emptied and, if
    /// `may_roll`, a roll is requested.
    #[boxed]
    pub async fn retain(&self, retention: Retention, may_roll: bool) {
        self.retain_with(retention, Tiering::Unconfigured, may_roll)
            .await;
    }

    pub async fn retain_with(&self, mut retention: Retention, tiering: Tiering, may_roll: bool) {
        let Some(archive) = self.archive() else {
            return self.retain_live(retention, may_roll).await;
        };
        let _guard = archive.deleting.lock().await;
        if tiering.uploads()
            || archive
                .view
                .tier()
                .is_some_and(|tier| !tier.objects.is_empty())
        {
            if let Err(error) = Box::pin(self.retain_tier(archive, retention, tiering)).await {
                tracing::warn!(id = %self.id(), %error, "retention failed; the next check retries");
            }
            retention = Retention::default();
        }
        if archive.view.current().is_some() {
            if let Ok(reader) = self.try_stored()
                && retention != Retention::default()
                && let Err(error) = Box::pin(archive.retain(&reader, retention)).await
            {
                tracing::warn!(id = %self.id(), %error, "retention failed; the next check retries");
            }
            // In this order, because a commit turns the pending segment into a listed one.
            if archive.view.has_pending()
                || archive
                    .view
                    .current()
                    .is_some_and(|a| !a.segments.is_empty())
            {
                retention = Retention::default();
            }
        }
        self.retain_live(retention, may_roll).await;
    }

    /// Keeps the start offset where it is.
    async fn exclude_deletions<'a>(&self, archive: &'a PartitionArchive) -> MutexGuard<'a, ()> {
        let guard = archive.deleting.lock().await;
        if let Ok(local) = self.local() {
            local.finish_deleting().await;
        }
        guard
    }

    /// Names the pending segment of the archive, or abandons it.
    #[boxed]
    pub async fn begin_archive(
        &self,
        archive: &PartitionArchive,
        epoch: u32,
        segment: Option<NewSegment>,
    ) -> anyhow::Result<()> {
        let _guard = self.exclude_deletions(archive).await;
        let start = self.try_stored()?.local_start_offset();
        // After a power loss the log must still hold what the job reads.
        self.sync().await?;
        Ok(archive
            .change(epoch, ArchiveChange::Begin { start, segment })
            .await?)
    }
}

impl PartitionArchive {
    async fn trim_tier(&self, start: u64) -> Result<(), ProposeError> {
        if self.view.tier().is_none_or(|tier| start <= tier.start) {
            return Ok(());
        }
        self.change_tier(self.view.epoch(), TierChange::Trim(start))
            .await
    }

    async fn trim(&self, start: u64) -> Result<(), ProposeError> {
        if self
            .view
            .current()
            .is_none_or(|current| start <= current.start)
        {
            return Ok(());
        }
        self.change(self.view.epoch(), ArchiveChange::Trim(start))
            .await
    }

    async fn retain(
        &self,
        reader: &crate::StoredReader,
        retention: Retention,
    ) -> anyhow::Result<()> {
        if reader.view().archive().segments.is_empty() {
            return Ok(());
        }
        let live = match retention.max_bytes {
            Some(_) => reader.live_segments().await?,
            None => Vec::new(),
        };
        let (start, scanned) = self.expire(&reader.view(), live, reader, retention).await;
        self.trim(start).await?;
        Ok(scanned?)
    }

    /// The start offset after `retention`, and whether the scan for a later one failed.
    async fn expire(
        &self,
        view: &PartitionView,
        live: Vec<LiveSegment>,
        reader: &PartitionReader,
        retention: Retention,
    ) -> (u64, Result<(), ReadError>) {
        let now_ms = self.clock.earliest_ms();
        let age = |ms: u64| Duration::from_millis(now_ms.saturating_sub(ms));
        let candidate = |segment: LocalSegment<'_>| Candidate {
            end_offset: segment.offsets.end,
            bytes: segment.bytes,
            age: segment.archived.map(|archived| age(archived.newest_ms)),
            // Keeps the live segments, which have their own check.
            is_active: segment.archived.is_none(),
            is_empty: false,
        };
        let all: Vec<_> = view.segments(live).into_iter().map(candidate).collect();
        let expiry = retention.expiry(&all);
        let start = expiry.map_or(view.archive().start, |expiry| expiry.purge_to);
        let mut start = start.max(view.hidden_end());
        // A merged segment may span any time, so its batches expire one by one.
        let scanned = match retention.max_age {
            Some(max_age) => {
                skip_expired(reader, &mut start, view.archive().end(), |batch| {
                    age(batch.retention_time_at(now_ms)) > max_age
                })
                .await
            }
            None => Ok(()),
        };
        (start, scanned)
    }
}

async fn skip_expired(
    reader: &PartitionReader,
    start: &mut u64,
    end: u64,
    is_expired: impl Fn(&StoredBatch) -> bool,
) -> Result<(), ReadError> {
    let (mut next, mut scanned) = (*start, 0);
    while next < end && scanned < SCAN_BYTES {
        let batches = Box::pin(reader.read_segment(next, scanned.min(1 << 20))).await?;
        next = batches.last().map_or(end, |last| last.end_offset);
        for batch in batches.iter().filter(|batch| batch.base_offset < end) {
            scanned += batch.size_bytes();
            if batch.is_empty() {
                continue;
            }
            if !is_expired(batch) {
                return Ok(());
            }
            *start = batch.end_offset;
        }
    }
    Ok(())
}
