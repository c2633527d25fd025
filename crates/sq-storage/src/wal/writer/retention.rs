//! Applies a retention policy to the log.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::{FileSystem, Instant};

use super::WalWriter;
use super::truncate::Uncommitted;
use crate::error::Result;
use crate::wal::reader::LogReader;
use crate::wal::retention::{Candidate, Expiry, Moments, Retention, is_far_ahead};
use crate::wal::state::Segment;

impl<F: FileSystem> WalWriter<F> {
    /// Removes expired segments and those below the log start offset. Returns whether there were any.
    /// [`removal`](Self::removal) deletes their files.
    ///
    /// The active segment is closed and removed if all its records are too old. The log keeps its
    /// offsets even when it becomes empty.
    ///
    /// # Errors
    /// As for [`purge_to`](Self::purge_to) and [`close_active_segment`](Self::close_active_segment). The
    /// next call resumes the work.
    pub async fn apply_retention(&mut self, retention: &Retention) -> Result<bool> {
        let expiry = self.expiry(retention).await;
        self.expire(expiry).await
    }

    /// Returns what [`apply_retention`](Self::apply_retention) would remove now, so that the caller can
    /// roll first.
    pub async fn expiry(&mut self, retention: &Retention) -> Option<Expiry> {
        self.expiry_from(retention, None).await
    }

    /// Like [`expiry`](Self::expiry), as if the log began at `start`.
    #[doc(hidden)]
    pub async fn expiry_from(
        &mut self,
        retention: &Retention,
        start: Option<u64>,
    ) -> Option<Expiry> {
        self.retire_if_abandoned();
        let segments = self.state.segments();
        let mut candidates = Vec::with_capacity(segments.len());
        // Skip the segments after the first unexpired one, since their age may be unknown.
        let mut by_age = retention.max_age.is_some();
        for segment in segments.iter() {
            let extent = segment.extent();
            if Some(extent.end_offset) <= start {
                continue;
            }
            let is_empty = extent.end_offset == segment.name.base_offset;
            let age = if by_age && !is_empty {
                self.age_of(segment).await
            } else {
                None
            };
            by_age &= age.is_none_or(|age| Some(age) > retention.max_age);
            candidates.push(Candidate {
                end_offset: extent.end_offset,
                bytes: extent.bytes,
                age,
                is_active: self.segment.as_ref().is_some_and(|s| s.id == segment.id),
                is_empty,
            });
        }
        retention.expiry(&candidates)
    }

    /// Applies the result of [`expiry`](Self::expiry).
    ///
    /// # Errors
    /// As for [`apply_retention`](Self::apply_retention).
    pub async fn expire(&mut self, expiry: Option<Expiry>) -> Result<bool> {
        if expiry.is_none() && !self.has_leftovers() {
            // An earlier purge may have failed to write the manifest. Commit only then, as it waits for a roll's jobs.
            if self.uncommitted != Uncommitted::Nothing {
                self.commit().await?;
            }
            return Ok(false);
        }
        if expiry.is_some_and(|expiry| expiry.closes_active) {
            self.close_active_segment().await?;
        }
        // Any purge also removes what earlier ones left, whatever its offset.
        self.purge_to(expiry.map_or(0, |expiry| expiry.purge_to))
            .await?;
        Ok(true)
    }

    /// The age of a segment's newest record; `None` if its file does not provide it.
    async fn age_of(&self, segment: &Arc<Segment>) -> Option<Duration> {
        let times = if let Some(times) = segment.times() {
            times
        } else {
            // The writer must not wait for the background thread pool.

            let reader = LogReader::new(Arc::clone(&self.fs), Arc::clone(&self.state));
            reader.times_of(segment).await?
        };
        if is_far_ahead(times) && segment.timestamp_warning.set(()).is_ok() {
            tracing::warn!(path = %segment.path.display(), timestamp = times.max_timestamp_ms,
                "segment has a timestamp over 100 years ahead; retention uses its append time");
        }
        let now = self.clock.now();
        let since = |then: Instant| now.saturating_duration_since(then);
        let moments = Moments {
            opened_ms: self.opened_ms,
            appended_before_ms: self.appended_before_ms,
            since_opened: since(self.opened_at),
            since_append: segment.appended_at().map(since),
            now_ms: self.clock.wall_ms(),
        };
        Some(moments.age_of(times))
    }
}
