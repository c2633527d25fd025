//! Reads committed entries from whichever brokers hold them.
//!
//! Rules:
//! - Serve nothing beyond the high watermark or a sealed end. Replicas keep uncommitted entries there.
//!   Checked by the planted bug `ReadLocalEnd`.

use std::ops::Range;

use sq_meta::ReplicaSet;

use super::ReplicatedLog;
use super::api::{LogError, Role, Status};
use super::shared::{CachedSummary, View};
use crate::model::entry::Entry;
use crate::model::messages::{Query, ReplicaError, Response};
use crate::model::segment::Location;

/// A segment of a live log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveSegment {
    /// Its committed offsets, including any deleted ones.
    pub offsets: Range<u64>,
    /// Its size, or zero if no replica is intact.
    pub bytes: u64,
    /// Whether it takes no more records.
    pub is_sealed: bool,
}

impl ReplicatedLog {
    /// The segments that hold readable offsets, in order.
    ///
    /// # Errors
    /// [`LogError`].
    pub async fn live_segments(&self) -> Result<Vec<LiveSegment>, LogError> {
        let sealed_end = self.shared.chain().map_or(0, |chain| chain.active.base);
        let mut segments = Vec::new();
        for location in self.locate(0, usize::MAX)?.1 {
            let cached = self.summary(&location, location.offsets.start).await?;
            segments.push(LiveSegment {
                bytes: cached.map_or(0, |cached| cached.summary.bytes),
                is_sealed: location.offsets.end <= sealed_end,
                offsets: location.offsets,
            });
        }
        Ok(segments)
    }

    /// Reads from the entry that holds `offset`: at least one entry, then up to `max_bytes`, and
    /// none at or past the high watermark.
    ///
    /// # Errors
    /// [`LogError`].
    pub async fn read(&self, offset: u64, max_bytes: usize) -> Result<Vec<Entry>, LogError> {
        /// Bounds the work of one read over very small segments.
        const MAX_SEGMENTS: usize = 16;
        if let Some(committed) = &self.followed {
            Box::pin(self.await_seal(committed, offset)).await;
        }
        let (status, locations) = self.locate(offset, MAX_SEGMENTS)?;
        if !(status.log_start..=status.high_watermark).contains(&offset) {
            return Err(LogError::OutOfRange);
        }
        let (mut found, mut next, mut room) = (Vec::new(), offset, max_bytes);
        let me = self.shared.context.cluster.id();
        let is_local = |location: &Location| location.replicas.contains(me);
        let starts_local = locations.first().is_some_and(is_local);
        for location in locations {
            // Local entries do not wait for another broker.
            if !location.offsets.contains(&next) || starts_local && !is_local(&location) {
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

    /// The next offset after the damaged `offset` that any replica can read, or its segment's end.
    ///
    /// # Errors
    /// [`LogError`], also if a replica does not answer.
    pub async fn damage_end(&self, offset: u64) -> Result<u64, LogError> {
        let location = self.locate(offset, 1)?.1.pop();
        let location = location.filter(|location| location.offsets.contains(&offset));
        let location = location.ok_or(LogError::OutOfRange)?;
        Ok(self.shared.context.damage_end(&location, offset).await?)
    }

    /// Whether a read at `offset`, in the live log or the archive, needs another broker.
    pub fn is_remote(&self, offset: u64) -> bool {
        let me = self.shared.context.cluster.id();
        self.replicas_at(offset)
            .is_some_and(|replicas| !replicas.contains(me))
    }

    /// The replicas of the segment that holds `offset`. `None` for a leader's open segments, which it holds.
    pub(super) fn replicas_at(&self, offset: u64) -> Option<ReplicaSet> {
        let (id, state) = (self.shared.id, self.shared.context.cluster.applied());
        let archived = state.archive(id).and_then(|a| a.from(offset).first());
        let sealed = archived
            .map(|archived| &archived.sealed)
            .or_else(|| state.partition(id)?.sealed_with(offset));
        let open = || {
            let open = self.followed_view(self.followed.as_ref()?)?.open;
            let found = open.into_iter().find(|l| l.offsets.contains(&offset));
            found.map(|location| location.replicas)
        };
        sealed
            .map(|sealed| sealed.segment.replicas.clone())
            .or_else(open)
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
                && let Some(cached) = self.summary(&location, base).await?
                && cached.summary.max_timestamp_ms < timestamp_ms
            {
                continue;
            }
            let from = from.max(status.log_start).max(base);
            let found = self
                .query(&location, from, Query::Timestamp(timestamp_ms))
                .await?;
            if let Some(entry) = found.and_then(|mut found| found.entries.pop()) {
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
        let (status, mut locations) = self.locate(from, usize::MAX)?;
        // A cached summary may outlive its segment.
        let is_removed = |id| self.shared.context.cluster.applied().is_removed(id);
        locations.retain(|location| !location.replicas.iter().all(is_removed));
        let mut largest = i64::MIN;
        for location in locations {
            let from = from.max(status.log_start).max(location.offsets.start);
            if let Some(cached) = self.summary(&location, from).await? {
                largest = largest.max(cached.summary.max_timestamp_ms);
            }
        }
        self.find_by_timestamp(from, largest).await
    }

    /// Up to `limit` segments that hold readable offsets at or after `from`, in order.
    pub(super) fn locate(
        &self,
        from: u64,
        limit: usize,
    ) -> Result<(Status, Vec<Location>), LogError> {
        let found = if let Some(committed) = &self.followed {
            self.followed_view(committed).zip(self.chain_in(committed))
        } else {
            // The view first: a segment leaves it only after the metadata lists it as sealed.
            let view = self.shared.view.borrow().clone();
            let chain = self.shared.chain();
            let leads = view.status.role == Role::Leader && self.status().role == Role::Leader;
            leads.then_some(view).zip(chain)
        };
        let (View { mut status, open }, chain) = found.ok_or(LogError::NotLeader)?;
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

    /// `None` if no replica is intact. Lookups skip such offsets, as on a standalone broker.
    async fn query(
        &self,
        location: &Location,
        from: u64,
        query: Query,
    ) -> Result<Option<Response>, LogError> {
        match self.shared.context.query(location, from, query).await {
            Err(ReplicaError::Damaged(_)) => Ok(None),
            response => Ok(Some(response?)),
        }
    }

    /// `None` if no replica is intact.
    pub(super) async fn summary(
        &self,
        location: &Location,
        from: u64,
    ) -> Result<Option<CachedSummary>, LogError> {
        let cached = self.shared.summaries.lock().get(&from).copied();
        if let Some(cached) = cached.filter(|cached| cached.end == location.offsets.end) {
            return Ok(Some(cached));
        }
        let Some(response) = self.query(location, from, Query::Summary(())).await? else {
            return Ok(None);
        };
        let summary = response.summary.unwrap_or_default();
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
        Ok(Some(cached))
    }
}
