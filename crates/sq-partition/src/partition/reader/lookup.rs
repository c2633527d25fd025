//! Lookups by time.
//!
//! A search of the brokers' files passes over damaged and lost batches without an error. So where
//! an object may have an earlier match, the lookup checks whether the brokers' copy is intact.
//!
//! Rules:
//! - An offset for a time lies before the damage that `damage_before` finds, or a read, reset or trim would pass over it.
//!   Checked by `a_time_does_not_pass_over_damage`.

use std::ops::Range;

use sq_macros::boxed;
use sq_meta::TierObject;

use super::{Access, PartitionReader};
use crate::partition::archive::tier::within;
use crate::partition::live::LiveLog;
use crate::partition::view::{PartitionView, Store};
use crate::partition::{ReadError, StoredBatch};

/// About how much a lookup reads before its result, to find damage that hides an earlier one.
const CHECK_BYTES: usize = 256 << 10;

type Found = Result<Option<StoredBatch>, ReadError>;

impl PartitionReader {
    /// Finds the first batch whose max timestamp is at least `timestamp_ms`.
    ///
    /// # Errors
    /// The log cannot be read.
    #[boxed]
    pub async fn find_by_timestamp(
        &self,
        timestamp_ms: i64,
    ) -> Result<Option<StoredBatch>, ReadError> {
        let attempt = |view: PartitionView| async move {
            let end = self.high_watermark();
            let mut found = self.first_since(&view, 0, timestamp_ms).await?;
            while let Some(passed) = self
                .batch_before(&view, found.as_ref().map_or(end, |b| b.base_offset))
                .await
                && passed.max_timestamp_ms >= timestamp_ms
            {
                found = Some(passed);
            }
            Ok(found)
        };
        self.with_view(Access::Search, attempt).await
    }

    /// Where the damaged offsets begin that lie just before a search's result, or at the log's end if it had none.
    #[boxed]
    pub async fn damage_before(&self, found: Option<&StoredBatch>) -> Option<u64> {
        // A search of the bucket reports its damage.
        let start = self.start_offset().max(self.local_start_offset());
        let end = found.map_or(self.high_watermark(), |batch| batch.base_offset);
        let (mut first, mut lowest, mut step) = (end, start, 1);
        while lowest < first {
            let probe = first.saturating_sub(step).max(lowest.midpoint(first));
            let read = Box::pin(self.read_segment(probe, 1)).await;
            if !read.is_err_and(|error| error.is_damage()) {
                lowest = probe + 1;
                continue;
            }
            // The step may have passed an intact batch, and reached older damage.
            match Box::pin(self.first_since(&self.view(), probe, i64::MIN)).await {
                Ok(Some(intact)) if intact.base_offset < first => {
                    lowest = intact.end_offset.max(probe + 1);
                }
                _ => (first, step) = (probe, step * 2),
            }
        }
        (first < end).then_some(first)
    }

    /// Finds the first batch with the largest max timestamp, among those that end after `from`.
    ///
    /// # Errors
    /// The log cannot be read.
    #[boxed]
    pub async fn find_max_timestamp(&self, from: u64) -> Result<Option<StoredBatch>, ReadError> {
        self.with_view(Access::Search, |view| self.greatest(view, from))
            .await
    }

    /// In a cluster, the batch that ends at `end`. Unlike a search, its read turns to another
    /// replica if the leader's is damaged.
    async fn batch_before(&self, view: &PartitionView, end: u64) -> Option<StoredBatch> {
        let is_replicated = matches!(self.live, LiveLog::Replicated(_));
        if !is_replicated || end <= view.local_start() || self.is_remote(end - 1) {
            return None;
        }
        let batches = Box::pin(self.read_store(view, end - 1, 1)).await.ok()?;
        batches
            .into_iter()
            .next()
            .filter(|batch| batch.base_offset < end && !batch.is_empty())
    }

    async fn greatest(&self, view: PartitionView, from: u64) -> Found {
        let from = from.max(view.hidden_end());
        let (live_from, uploaded) = (from.max(view.archive().end()), view.tier().end());
        let mut best = match self.live.find_max_timestamp(live_from).await {
            Err(_) if uploaded > live_from => self.live.find_max_timestamp(uploaded).await?,
            found => found?,
        };
        let Some(mut high) = view.max_timestamp_ms(from) else {
            return Ok(best);
        };
        // The metadata's bound is the answer, unless its record is deleted. Then this bisects.
        let (mut low, mut probe) = (best.as_ref().map_or(-1, |b| b.max_timestamp_ms), high);
        while low <= high {
            if let Some(batch) = Box::pin(self.first_since(&view, from, probe)).await? {
                let next = batch.max_timestamp_ms.checked_add(1);
                best = Some(batch).filter(|batch| !batch.is_empty()).or(best);
                let Some(next) = next else { break };
                low = next;
            } else {
                let Some(next) = probe.checked_sub(1) else {
                    break;
                };
                high = next;
            }
            probe = low.midpoint(high);
        }
        Ok(best)
    }

    /// The first batch that ends after `from` and reaches `time_ms`.
    async fn first_since(&self, view: &PartitionView, from: u64, time_ms: i64) -> Found {
        let from = from.max(view.start());
        let mut next = from;
        while let Some((store, offsets)) = view.store(next).filter(|_| next < u64::MAX) {
            next = offsets.end;
            let local = match store {
                Store::Archive(segment) if segment.max_timestamp_ms < time_ms => continue,
                Store::Archive(segment) => {
                    Box::pin(
                        self.stores()?
                            .find_in_segment(segment, offsets.start, time_ms),
                    )
                    .await
                }
                Store::Live => {
                    let found = self.live.find_by_timestamp(offsets.start, time_ms).await;
                    found.map(|found| found.filter(|batch| batch.end_offset > from))
                }
                Store::Tier | Store::Lost => Ok(None),
            };
            let found = Box::pin(self.complete(view, (from, offsets), local, time_ms)).await?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Corrects the brokers' answer for `offsets` by the bucket's, in a search that began at `from`.
    async fn complete(
        &self,
        view: &PartitionView,
        (from, mut offsets): (u64, Range<u64>),
        local: Found,
        time_ms: i64,
    ) -> Found {
        if let Ok(Some(batch)) = &local {
            offsets.end = offsets.end.min(batch.base_offset);
        }
        let is_local = offsets.start >= view.local_start();
        let objects = within(view.tier(), &offsets).iter();
        for object in objects.filter(|object| object.max_timestamp_ms >= time_ms) {
            let part = object.base.max(offsets.start)..object.end.min(offsets.end);
            // The search has passed all of this object's offsets, and should have found its match.
            let is_missed = object.base >= from
                && object.end <= offsets.end
                && view
                    .copy(part.start, None)
                    .is_some_and(|copy| copy.is_exact);
            if is_local && !is_missed {
                let checked = match &local {
                    Ok(_) => self.is_intact(view, object, &part).await,
                    Err(error) => Err(error.clone()),
                };
                if checked == Ok(true) {
                    continue;
                }
                self.fall_back(view, part.start, checked.err().as_ref())?;
            }
            match self.stores()?.find_in_object(object, &part, time_ms).await {
                Ok(None) => {}
                Err(ReadError::Damaged(_)) if is_local && local.is_ok() => {}
                found => return found.map_err(|error| error.after(local.err().as_ref())),
            }
        }
        match local {
            Err(ReadError::Damaged(_) | ReadError::Storage(_))
                if offsets.end <= view.tier().end() =>
            {
                Ok(None)
            }
            local => local,
        }
    }

    /// Whether the brokers have the records at the end of `part`, which lies in `object`.
    async fn is_intact(
        &self,
        view: &PartitionView,
        object: &TierObject,
        part: &Range<u64>,
    ) -> Result<bool, ReadError> {
        let count = (object.end - object.base).saturating_mul(CHECK_BYTES as u64);
        let first = part.end.saturating_sub(count.div_ceil(object.bytes.max(1)));
        let (mut next, mut room) = (first.max(part.start), CHECK_BYTES);
        while next < part.end {
            let batches = self.read_store(view, next, room).await?;
            if batches.iter().any(|batch| view.is_lost(batch, next)) {
                return Ok(false);
            }
            room = room.saturating_sub(batches.iter().map(StoredBatch::size_bytes).sum());
            next = batches.last().map_or(part.end, |last| last.end_offset);
            if room == 0 {
                next = next.max(part.end - 1);
            }
        }
        Ok(true)
    }
}
