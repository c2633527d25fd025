//! Reads committed entries from whichever brokers hold them.

use super::ReplicatedLog;
use super::api::{LogError, Role, Status};
use super::shared::{CachedSummary, View};
use crate::model::entry::Entry;
use crate::model::messages::Query;
use crate::model::segment::Location;

impl ReplicatedLog {
    /// Reads from the entry that holds `offset`: at least one entry, then up to `max_bytes`, and
    /// none at or past the high watermark.
    ///
    /// # Errors
    /// [`LogError`].
    pub async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<Entry>, LogError> {
        /// Bounds the work of one read over very small segments.
        const MAX_SEGMENTS: usize = 16;
        let (status, locations) = self.locate(offset, MAX_SEGMENTS)?;
        if !(status.log_start..=status.high_watermark).contains(&offset) {
            return Err(LogError::OutOfRange);
        }
        let (mut found, mut next, mut room) = (Vec::new(), offset, max_bytes);
        for location in locations {
            if !location.offsets.contains(&next) {
                break;
            }
            let entries = match self.shared.context.read(&location, next, room as u64).await {
                Err(_) if !found.is_empty() => break,
                Err(_) if offset < self.status().log_start => return Err(LogError::OutOfRange),
                entries => entries?,
            };
            for entry in entries {
                if entry.payload.len() > room && !found.is_empty() {
                    return Ok(found);
                }
                (next, room) = (entry.end(), room.saturating_sub(entry.payload.len()));
                found.push(entry);
            }
        }
        Ok(found)
    }

    /// The first entry at or after offset `from` with a timestamp of at least `timestamp_ms`.
    ///
    /// # Errors
    /// [`LogError`].
    pub async fn find_by_timestamp(
        &self,
        from: u64,
        timestamp_ms: i64,
    ) -> Result<Option<Entry>, LogError> {
        let (status, locations) = self.locate(from, usize::MAX)?;
        for location in locations {
            let base = location.offsets.start;
            if location.offsets.end < status.high_watermark
                && self
                    .summary(&location, base)
                    .await?
                    .summary
                    .max_timestamp_ms
                    < timestamp_ms
            {
                continue;
            }
            let from = from.max(status.log_start).max(base);
            if let Some(entry) = self
                .shared
                .context
                .query(&location, from, Query::Timestamp(timestamp_ms))
                .await?
                .entries
                .pop()
            {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// The first entry with the largest timestamp at or after offset `from`.
    ///
    /// # Errors
    /// [`LogError`].
    pub async fn find_max_timestamp(&self, from: u64) -> Result<Option<Entry>, LogError> {
        let (status, locations) = self.locate(from, usize::MAX)?;
        let mut largest = i64::MIN;
        for location in locations {
            let from = from.max(status.log_start).max(location.offsets.start);
            largest = largest.max(
                self.summary(&location, from)
                    .await?
                    .summary
                    .max_timestamp_ms,
            );
        }
        self.find_by_timestamp(from, largest).await
    }

    /// Up to `limit` segments that hold readable offsets at or after `from`, in order.
    pub(super) fn locate(
        &self,
        from: u64,
        limit: usize,
    ) -> Result<(Status, Vec<Location>), LogError> {
        // The view first: a segment leaves it only after the metadata lists it as sealed.
        let View { mut status, open } = self.shared.view.borrow().clone();
        let chain = self
            .shared
            .chain()
            .filter(|_| status.role == Role::Leader && self.status().role == Role::Leader)
            .ok_or(LogError::NotLeader)?;
        status.log_start = chain.log_start;
        let (from, open_from) = (
            from.max(chain.log_start),
            open.first().map_or(0, |first| first.offsets.start),
        );
        let sealed = chain
            .sealed
            .range(chain.sealed.partition_point(|sealed| sealed.end <= from)..);
        let sealed = sealed
            .take_while(|sealed| sealed.end <= open_from)
            .map(|sealed| Location::sealed(self.shared.id, sealed));
        let readable = sealed.chain(open).filter_map(|mut location| {
            location.offsets.end = location.offsets.end.min(status.high_watermark);
            (location.offsets.end > from.max(location.offsets.start)).then_some(location)
        });
        Ok((status, readable.take(limit).collect()))
    }

    pub(super) async fn summary(
        &self,
        location: &Location,
        from: u64,
    ) -> Result<CachedSummary, LogError> {
        let cached = self.shared.summaries.lock().get(&from).copied();
        if let Some(cached) = cached.filter(|cached| cached.end == location.offsets.end) {
            return Ok(cached);
        }
        let summary = self
            .shared
            .context
            .query(location, from, Query::Summary(()))
            .await?
            .summary
            .unwrap_or_default();
        let start = self.status().log_start;
        let mut summaries = self.shared.summaries.lock();
        while let Some(deleted) = summaries
            .first_entry()
            .filter(|first| first.get().end <= start)
        {
            deleted.remove();
        }
        let cached = CachedSummary {
            end: location.offsets.end,
            summary,
            taken_at: self.shared.context.node.now(),
        };
        summaries.insert(from, cached);
        Ok(cached)
    }
}
