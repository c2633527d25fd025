//! Advances the log start, for retention and for explicit deletion.
//!
//! 1. The **leader** stores a state snapshot on the replicas of the open segments.
//! 2. It commits `SetLogStart`, which drops the sealed segments below the new start. If no record
//!    remains, it also rolls the active segment, so that this can be dropped too.
//! 3. **Every broker** deletes its replicas of the dropped segments in garbage collection.
//!
//! Invariant: a failover needs no deleted entry to rebuild the state.

use std::time::Duration;

use sq_macros::boxed;
use sq_meta::Operation;
use sq_roll::internal::expiry_clock;
use sq_storage::Retention;
use sq_storage::wal::manifest::SegmentTimes;
use sq_storage::wal::retention::{Candidate, Moments};
use tokio::sync::oneshot;

use super::ReplicatedLog;
use super::api::LogError;
use super::shared::{CachedSummary, Command};
use crate::model::health::Condition;
use crate::model::segment::Location;

const SNAPSHOT_TRIES: u32 = 10;
const SNAPSHOT_BACKOFF: Duration = Duration::from_millis(100);

impl ReplicatedLog {
    /// Deletes the records below `offset`, and returns the log start once that is committed.
    ///
    /// # Errors
    /// [`LogError::OutOfRange`] above the high watermark. After other errors the deletion may
    /// still take effect.
    #[boxed]
    pub async fn delete_before(&self, offset: u64) -> Result<u64, LogError> {
        let (status, _) = self.locate(offset, 0)?;
        if offset > status.high_watermark {
            return Err(LogError::OutOfRange);
        }
        if offset <= status.log_start {
            return Ok(status.log_start);
        }
        // A failover must not need the deleted entries to rebuild its state.
        self.store_snapshot().await?;
        let operation = Operation::SetLogStart {
            partition: self.shared.id,
            epoch: status.epoch,
            log_start: offset,
        };
        self.shared
            .context
            .cluster
            .propose(operation)
            .await
            .map_err(|_| LogError::NotLeader)?;
        self.shared
            .view
            .send_modify(|view| view.status.log_start = view.status.log_start.max(offset));
        self.roll_if_emptied();
        Ok(offset)
    }

    /// Asks for a roll of the active segment.
    pub fn end_segment(&self) {
        if let Some(chain) = self.shared.chain() {
            self.roll(chain.active.segment.id.0);
        }
    }

    /// Only sealed segments are removed from disk.
    fn roll_if_emptied(&self) {
        let status = self.status();
        if let Some(chain) = self.shared.chain()
            && status.log_start == status.high_watermark
            && status.log_start > chain.active.base
        {
            self.roll(chain.active.segment.id.0);
        }
    }

    /// Retries because a failed state snapshot rolls the log onto healthy brokers.
    async fn store_snapshot(&self) -> Result<(), LogError> {
        let mut tries = 1;
        loop {
            let (reply, outcome) = oneshot::channel();
            self.send(Command::StoreSnapshot(reply));
            match outcome.await.map_err(|_| LogError::NotLeader)? {
                Err(_) if tries < SNAPSHOT_TRIES => tries += 1,
                outcome => return outcome,
            }
            self.shared.context.clock.sleep(SNAPSHOT_BACKOFF).await;
        }
    }

    /// The end of the segments that [`retain`](Self::retain) would delete if the log began at `start`.
    #[boxed]
    pub async fn expired_from(&self, retention: Retention, start: u64) -> Result<u64, LogError> {
        let (_, locations) = self.locate(start, usize::MAX)?;
        let sealed_end = self.shared.chain().map_or(0, |chain| chain.active.base);
        let mut segments = Vec::new();
        for location in locations
            .iter()
            .filter(|_| retention.max_age.is_some() || retention.max_bytes.is_some())
        {
            let cached = self.summary_if_readable(location).await?;
            segments.push(Candidate {
                end_offset: location.offsets.end,
                bytes: cached.map_or(0, |cached| cached.summary.bytes),
                age: cached.map(|cached| self.age(cached)),
                is_active: location.offsets.end > sealed_end,
                is_empty: false,
            });
        }
        let expiry = retention.expiry(&segments);
        Ok(expiry.map_or(0, |expiry| expiry.purge_to))
    }

    /// Deletes whole segments that exceed the size or age limit, by the rules of a standalone log.
    ///
    /// # Errors
    /// [`LogError`]; nothing is deleted while a segment's size and age are unknown.
    #[boxed]
    pub async fn retain(&self, retention: Retention) -> Result<(), LogError> {
        let (status, _) = self.locate(0, 0)?;
        let expired = self.expired_from(retention, 0).await?;
        let start = self.delete_before(expired).await?;
        let Some(chain) = self.shared.chain() else {
            return Ok(());
        };
        self.roll_if_emptied();
        if chain
            .sealed
            .front()
            .is_some_and(|sealed| sealed.end <= start)
        {
            // It was sealed after the log start had passed it.
            let operation = Operation::SetLogStart {
                partition: self.shared.id,
                epoch: status.epoch,
                log_start: start,
            };
            self.shared
                .context
                .cluster
                .propose(operation)
                .await
                .map_err(|_| LogError::NotLeader)?;
        }
        Ok(())
    }

    /// The age by which retention would judge the segment that holds `offset`, if that is known.
    #[boxed]
    pub async fn age_at(&self, offset: u64) -> Option<Duration> {
        Some(self.age(self.summary_at(offset).await?))
    }

    /// The stored time of the last append to the segment that holds `offset`, and how long ago a
    /// replica saw it.
    #[boxed]
    pub async fn last_append(&self, offset: u64) -> Option<(u64, Duration)> {
        let cached = self.summary_at(offset).await?;
        let since = self
            .shared
            .context
            .node
            .now()
            .saturating_sub(cached.taken_at)
            + Duration::from_millis(cached.summary.since_append_ms?);
        Some((cached.summary.last_append_ms, since))
    }

    async fn summary_at(&self, offset: u64) -> Option<CachedSummary> {
        let location = self.locate(offset, 1).ok()?.1.pop()?;
        let cached = self.summary_if_readable(&location).await.ok()??;
        (location.offsets.start <= offset).then_some(cached)
    }

    /// `None` for a segment without an intact replica, which then expires with a later one.
    async fn summary_if_readable(
        &self,
        location: &Location,
    ) -> Result<Option<CachedSummary>, LogError> {
        let health = self.shared.context.health();
        if location
            .replicas
            .iter()
            .all(|broker| health.of(broker) == Condition::Lost)
        {
            return Ok(None);
        }
        self.summary(location, location.offsets.start).await
    }

    /// The age of a segment's newest record. The segment counts as opened at its last append, or
    /// when its summary was taken if no replica has timed that append.
    fn age(&self, cached: CachedSummary) -> Duration {
        let (context, summary) = (&self.shared.context, cached.summary);
        let since = context.node.now().saturating_sub(cached.taken_at)
            + Duration::from_millis(summary.since_append_ms.unwrap_or(0));
        let since_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        let opened_ms = expiry_clock(&context.node)
            .steady_ms()
            .saturating_sub(since_ms);
        // An append time after the opening came from a clock that was ahead, and must not be trusted.
        let is_timed = summary.since_append_ms.is_some() || summary.last_append_ms > opened_ms;
        let moments = Moments {
            opened_ms,
            appended_before_ms: 0,
            since_opened: since,
            since_append: is_timed.then_some(since),
            now_ms: context.clock.wall_ms(),
        };
        moments.age_of(SegmentTimes {
            max_timestamp_ms: summary.max_timestamp_ms,
            last_append_ms: summary.last_append_ms,
        })
    }
}
