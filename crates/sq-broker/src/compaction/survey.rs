//! Finds a partition's next work, and publishes its backlog.

use std::time::Duration;

use anyhow::Result;
use sq_partition::archive::PartitionArchive;
use sq_partition::{Partition, ReadError, StoredReader};

use super::Env;
use super::overdue::{Cause, grace};
use super::plan::{self, Layout, Work};
use super::schedule::Demand;
use crate::topics::{TRANSACTIONS_KIND, Topic};

impl Env {
    /// The offset from which a restore may leave out a partition's transactions.
    fn cut_end(&self, id: sq_meta::PartitionId) -> u64 {
        let Some(topics) = self.topics.upgrade() else {
            return 0;
        };
        let state = topics.metadata().applied();
        let cut = state.cuts().complete.as_ref().or(state.cuts().begun());
        let has_transactions = topics.current().internal(TRANSACTIONS_KIND).is_some();
        cut.filter(|_| has_transactions)
            .map_or(u64::MAX, |cut| cut.end(id))
    }

    pub(super) async fn survey(
        &self,
        topic: &Topic,
        partition: &Partition,
    ) -> Result<(Layout, Option<(Work, Demand)>)> {
        let (reader, archive) = (
            partition.try_stored()?,
            partition.archive().ok_or(ReadError::NotLeader)?,
        );
        let (live, view) = (reader.live_segments().await?, reader.view());
        let (start, tier) = (view.local_start(), view.tier());
        let stable = reader.stable_offset(start, reader.high_watermark());
        // A value may go only once a restore has what replaces it.
        let is_paused = matches!(topic.tiering, sq_config::Tiering::Off { .. });
        let stable_offset = if topic.tiering.uploads() || !tier.objects.is_empty() && !is_paused {
            stable
                .min(tier.end())
                .min(self.cut_end(archive.view.id))
                .max(start)
        } else {
            stable
        };
        let mut layout = Layout::new(&view, live, stable_offset);
        let mut has_reached_max_lag = false;
        let to_erase = *archive.to_erase.lock();
        let erase = || layout.erase(to_erase?, stable);
        let mut work = archive.damaged().map(Work::Repair).or_else(erase);
        if work.is_none() {
            let delay = self.delay(topic, &reader, &layout).await?;
            self.publish(
                archive.view.id,
                topic,
                &layout,
                (delay, self.cause(&layout, stable)),
            );
            has_reached_max_lag = delay.is_some() && layout.cleaned < stable_offset;
            let waits = !has_reached_max_lag && waits_for_window(archive, &reader, &layout).await?;
            if let Some(policy) = topic
                .compaction
                .filter(|_| !waits && !self.are_deletions_paused())
            {
                let mut boundaries = layout.boundaries();
                // Only an append rolls a segment by age, so an idle one is cleaned while it is active.
                if has_reached_max_lag && boundaries.is_empty() {
                    boundaries.push(stable_offset);
                }
                let now_ms = self.expiry_clock.earliest_ms();
                let end = old_enough(&reader, &boundaries, policy.min_lag_ms, now_ms).await?;
                let end = end.unwrap_or(layout.cleaned);
                let now_ms = self.tombstone_time_ms(Some(tier), layout.cleaned);
                work = plan::download(tier, start, topic.config.segment_bytes)
                    .or_else(|| layout.work(&policy, end, has_reached_max_lag, now_ms));
            }
        }
        if work.is_none() && self.has_many_aborts(partition) {
            layout.stable_offset = stable;
            work = layout.offload();
        }
        let next = work.map(|work| {
            let demand = Demand {
                bytes: layout.input_bytes(&work, tier),
                has_reached_max_lag,
            };
            (work, demand)
        });
        Ok((layout, next))
    }

    fn are_deletions_paused(&self) -> bool {
        let topics = self.topics.upgrade();
        topics.is_none_or(|topics| topics.are_deletions_paused())
    }

    /// How long ago the oldest uncompacted record reached `max.compaction.lag.ms`, if it has.
    async fn delay(
        &self,
        topic: &Topic,
        reader: &StoredReader,
        layout: &Layout,
    ) -> Result<Option<Duration>, ReadError> {
        let max_lag_ms = topic.compaction.and_then(|policy| policy.max_lag_ms);
        let Some(max_lag_ms) = max_lag_ms.filter(|_| layout.cleaned < reader.high_watermark())
        else {
            return Ok(None);
        };
        match age_ms(reader, layout.cleaned, self.expiry_clock.earliest_ms()).await {
            // No pass needs that record yet.
            Err(_) if layout.cleaned >= layout.stable_offset => Ok(None),
            age_ms => Ok(age_ms?.checked_sub(max_lag_ms).map(Duration::from_millis)),
        }
    }

    /// What the oldest uncompacted record waits for. Transactions are open from `stable` on.
    fn cause(&self, layout: &Layout, stable: u64) -> Cause {
        if self.are_deletions_paused() {
            Cause::Paused
        } else if layout.cleaned >= stable {
            Cause::Transaction
        } else if layout.cleaned >= layout.stable_offset {
            Cause::Upload
        } else {
            Cause::Passes
        }
    }

    fn publish(
        &self,
        id: sq_meta::PartitionId,
        topic: &Topic,
        layout: &Layout,
        (delay, cause): (Option<Duration>, Cause),
    ) {
        let last_sealed = layout.inputs.iter().rfind(|input| input.is_sealed);
        let dirty = layout.cleaned..last_sealed.map_or(0, |last| last.offsets.end);
        let max_lag_ms = topic.compaction.and_then(|policy| policy.max_lag_ms);
        let grace = grace(max_lag_ms.unwrap_or(0), self.interval());
        self.update(id, |backlog| {
            backlog.bytes = topic.compaction.map_or(0, |_| layout.bytes_in(&dirty));
            backlog.delay = delay.unwrap_or_default();
            backlog.overdue = (backlog.delay > grace).then_some(cause);
        });
    }
}

/// Whether the topic has become compacted within its undo window, and the partition has records from before.
async fn waits_for_window(
    archive: &PartitionArchive,
    reader: &StoredReader,
    layout: &Layout,
) -> Result<bool, ReadError> {
    let id = archive.view.id.topic;
    let delay = archive.metadata.applied().undo().delays.get(&id).copied();
    let Some(delay) = delay else { return Ok(false) };
    // The bucket has older records, which compaction would download.
    if reader.start_offset() < layout.start {
        return Ok(true);
    }
    let is_dirty = layout.cleaned < reader.high_watermark();
    Ok(is_dirty && age_ms(reader, layout.cleaned, delay.time_ms).await? > 0)
}

/// The time since the batch at `offset` was appended.
async fn age_ms(reader: &StoredReader, offset: u64, now_ms: u64) -> Result<u64, ReadError> {
    let batches = reader.read_segment(offset, 1).await?;
    Ok(batches
        .first()
        .map_or(0, |batch| now_ms.saturating_sub(batch.append_time_ms)))
}

/// The last of `boundaries` before which every record is at least `lag_ms` old.
async fn old_enough(
    reader: &StoredReader,
    mut boundaries: &[u64],
    lag_ms: u64,
    now_ms: u64,
) -> Result<Option<u64>, ReadError> {
    if lag_ms == 0 {
        return Ok(boundaries.last().copied());
    }
    let mut found = None;
    while let (before, [middle, after @ ..]) = boundaries.split_at(boundaries.len() / 2) {
        if age_ms(reader, middle - 1, now_ms).await? >= lag_ms {
            (found, boundaries) = (Some(*middle), after);
        } else {
            boundaries = before;
        }
    }
    Ok(found)
}
