//! Advances the log start. Each broker deletes its own replicas once the metadata drops them.

use std::time::Duration;

use sq_meta::Operation;
use sq_storage::Retention;
use tokio::sync::oneshot;

use super::ReplicatedLog;
use super::api::LogError;
use super::shared::Command;
use crate::model::health::Condition;
use crate::model::messages::{ReplicaError, Summary};

/// A timestamp this far past its append is taken to be in the wrong unit.
const CENTURY_MS: u64 = 100 * 365 * 24 * 60 * 60 * 1000;
const CHECKPOINT_TRIES: u32 = 10;
const CHECKPOINT_BACKOFF: Duration = Duration::from_millis(100);

impl ReplicatedLog {
    /// Deletes the records below `offset`, and returns the log start once that is committed.
    ///
    /// # Errors
    /// [`LogError::OutOfRange`] above the high watermark. After other errors the deletion may
    /// still take effect.
    pub async fn delete_before(&self, offset: u64) -> Result<u64, LogError> {
        let (status, _) = self.locate(offset, 0)?;
        if offset > status.high_watermark {
            return Err(LogError::OutOfRange);
        }
        if offset <= status.log_start {
            return Ok(status.log_start);
        }
        // A failover must not need the deleted entries to rebuild its state.
        self.checkpoint().await?;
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
        Ok(offset)
    }

    /// Retries because a failed checkpoint rolls the log onto healthy brokers.
    async fn checkpoint(&self) -> Result<(), LogError> {
        let mut tries = 1;
        loop {
            let (reply, outcome) = oneshot::channel();
            self.send(Command::Checkpoint(reply));
            match outcome.await.map_err(|_| LogError::NotLeader)? {
                Err(_) if tries < CHECKPOINT_TRIES => tries += 1,
                outcome => return outcome,
            }
            self.shared.context.clock.sleep(CHECKPOINT_BACKOFF).await;
        }
    }

    /// Deletes whole segments that exceed the size or age limit.
    ///
    /// # Errors
    /// [`LogError`]; nothing is deleted while a segment's size and age are unknown.
    pub async fn retain(&self, retention: Retention) -> Result<(), LogError> {
        let (status, locations) = self.locate(0, usize::MAX)?;
        let mut segments = Vec::new();
        for location in locations
            .iter()
            .filter(|_| retention.max_age.is_some() || retention.max_bytes.is_some())
        {
            let health = self.shared.context.health();
            if location
                .replicas
                .iter()
                .all(|broker| health.of(broker) == Condition::Lost)
            {
                continue;
            }
            match self.summary(location, location.offsets.start).await {
                // A segment without an intact replica goes with the next one.
                Err(LogError::Replica(ReplicaError::Damaged(_))) => {}
                summary => segments.push((location.offsets.end, summary?)),
            }
        }
        let expired = expired_before(&segments, retention, self.shared.context.clock.wall_ms());
        let start = self.delete_before(expired).await?;
        let Some(chain) = self.shared.chain() else {
            return Ok(());
        };
        if start == status.high_watermark && start > chain.active.base {
            self.roll(chain.active.segment.id.0);
        }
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
}

/// The end of the last segment to delete, or 0. `segments` are end offsets and summaries, in order.
fn expired_before(segments: &[(u64, Summary)], retention: Retention, now_ms: u64) -> u64 {
    let mut remaining: u64 = segments.iter().map(|(_, summary)| summary.bytes).sum();
    let expired = segments.iter().take_while(|(_, summary)| {
        remaining -= summary.bytes;
        let plausible = u64::try_from(summary.max_timestamp_ms)
            .ok()
            .filter(|ms| ms.saturating_sub(summary.last_append_ms) <= CENTURY_MS);
        let age = Duration::from_millis(
            now_ms.saturating_sub(plausible.unwrap_or(summary.last_append_ms)),
        );
        retention.max_age.is_some_and(|limit| age > limit)
            || retention
                .max_bytes
                .is_some_and(|limit| remaining >= limit.max(1))
    });
    expired.last().map_or(0, |(end, _)| *end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expired(timestamps: [i64; 3], max_bytes: Option<u64>, age_ms: Option<u64>) -> u64 {
        let summary = |max_timestamp_ms| Summary {
            bytes: 100,
            max_timestamp_ms,
            last_append_ms: 500,
        };
        let segments: Vec<_> = (1..).zip(timestamps.map(summary)).collect();
        expired_before(
            &segments,
            Retention {
                max_bytes,
                max_age: age_ms.map(Duration::from_millis),
            },
            1000,
        )
    }

    #[test]
    fn size_retention_keeps_the_limit_and_the_last_segment() {
        assert_eq!(expired([0; 3], Some(201), None), 0);
        assert_eq!(expired([0; 3], Some(200), None), 1);
        assert_eq!(expired([0; 3], Some(0), None), 2);
    }

    #[test]
    fn age_retention_stops_at_the_first_young_segment() {
        assert_eq!(expired([0, 950, 0], None, Some(100)), 1);
    }

    #[test]
    fn missing_and_implausible_timestamps_count_as_the_append_time() {
        assert_eq!(expired([-1, i64::MAX, 0], None, Some(100)), 3);
        assert_eq!(expired([-1, i64::MAX, 0], None, Some(600)), 0);
    }
}
