//! Schedules recovery points and captures their state snapshots.

use std::time::Duration;

use sq_sim::FileSystem;

use super::WalWriter;
use crate::wal::format::snapshot::{MAX_CONTENT_BYTES, StateSnapshot};
use crate::wal::maintenance::MaintenanceJob;
use crate::wal::state::recovery_points::Reached;

/// A recovery point by age, or at a close, must spare recovery at least this many bytes, about one read. For less, the
/// extra files save nothing.
const MAX_LEFT_BYTES: u64 = 1 << 20;
/// Many slow logs would otherwise each leave up to `recovery_point_bytes` to scan.
const MAX_POINT_AGE: Duration = Duration::from_mins(1);
/// The most by which a segment's first point by age is later.
const MAX_STAGGER: Duration = Duration::from_secs(15);

impl<F: FileSystem> WalWriter<F> {
    /// Counts toward the active segment's next recovery point from `position`, which is that of its last one or of its first frame.
    ///
    /// Each segment starts a little late, in time and in bytes. Logs with equal load would otherwise write their points all at once,
    /// which holds up appends on a slow disk.
    pub(super) fn begin_points(&mut self, segment_id: u64, position: u64) {
        let share = crc32fast::hash(&segment_id.to_be_bytes()) % 1024;
        self.last_point = (position, self.clock.now() + MAX_STAGGER * share / 1024);
        self.schedule_point_check(position + MAX_LEFT_BYTES * u64::from(share) / 1024);
    }

    /// The age is checked only every [`MAX_LEFT_BYTES`], so that appends read no clock for it.
    fn schedule_point_check(&mut self, position: u64) {
        self.next_point_check = match self.config.recovery_point_bytes {
            0 | u64::MAX => u64::MAX,
            bytes => (self.last_point.0.saturating_add(bytes)).min(position + MAX_LEFT_BYTES),
        };
    }

    fn bytes_since_point(&self) -> u64 {
        self.segment_position.saturating_sub(self.last_point.0)
    }

    /// Queues a recovery point if one is due, all appends are durable, and the snapshot source has caught up. Call it
    /// wherever one of these may have become true.
    pub(super) fn reach_point(&mut self) {
        let durable = self.durable_offset();
        let is_durable = |point: &mut Reached| point.extent.end_offset <= durable;
        if let Some(point) = self
            .cache
            .as_mut()
            .and_then(|c| c.point.take_if(is_durable))
        {
            self.request_point(point);
        }
        if self.segment_position < self.next_point_check {
            return;
        }
        let is_old = self.clock.now() >= self.last_point.1 + MAX_POINT_AGE;
        if is_old || self.bytes_since_point() >= self.config.recovery_point_bytes {
            self.leave_point();
        } else {
            self.schedule_point_check(self.segment_position);
        }
    }

    /// Queues the recovery point that an idle log is due, since no append will. Returns when to call again.
    #[doc(hidden)]
    pub fn reach_idle_point(&mut self) -> Option<Duration> {
        self.catch_up();
        self.reach_point();
        let is_large = |log: &Self| {
            let is_on = log.next_point_check < u64::MAX && log.segment.is_some();
            is_on && log.bytes_since_point() >= MAX_LEFT_BYTES
        };
        let age_left =
            (self.last_point.1 + MAX_POINT_AGE).saturating_duration_since(self.clock.now());
        if is_large(self) {
            if !age_left.is_zero() {
                return Some(age_left);
            }
            self.leave_point();
        }
        let awaits_sync = self.cache.as_ref().is_some_and(|c| c.point.is_some());
        (awaits_sync || is_large(self)).then_some(MAX_POINT_AGE)
    }

    /// Like `reach_point`, with the lower threshold that applies at a close.
    pub(super) fn reach_last_point(&mut self) {
        let least = self.config.recovery_point_bytes.min(MAX_LEFT_BYTES);
        if self.next_point_check < u64::MAX && self.bytes_since_point() >= least {
            self.leave_point();
        }
    }

    fn leave_point(&mut self) {
        // A busy log that caches writes is never wholly durable, so its point waits for the write-back.
        let may_wait = self.unsynced.lent_to.is_some()
            && self.cache.as_ref().is_some_and(|c| c.point.is_none());
        let is_durable = self.is_durable();
        let Some(segment) = self.segment.clone().filter(|_| is_durable || may_wait) else {
            return;
        };
        // The extent excludes a trailing sync marker, which may not be durable.
        let extent = segment.extent();
        let sidecar = self.sidecar(extent.end_offset);
        if self.snapshot_source.is_some() && sidecar.is_none() {
            return;
        }
        match (segment.reached(extent, sidecar), &mut self.cache) {
            (point, Some(cache)) if !is_durable => cache.point = point,
            (Some(point), _) => self.request_point(point),
            (None, _) => {}
        }
        self.has_jobs = true;
        self.last_point = (extent.bytes, self.clock.now());
        self.schedule_point_check(extent.bytes);
    }

    /// The point must be durable. It replaces one that is still queued.
    fn request_point(&mut self, point: Reached) {
        if let Some(segment) = &self.segment
            && segment.points.due.lock().replace(point).is_none()
        {
            self.backlog
                .push(MaintenanceJob::WritePoint(segment.clone()));
        }
        self.has_jobs = true;
    }

    /// The application state at `end_offset`, if the source is at that offset.
    pub(super) fn sidecar(&mut self, end_offset: u64) -> Option<StateSnapshot> {
        let content = self.snapshot_source.as_mut()?(end_offset)?;
        (content.len() <= MAX_CONTENT_BYTES).then_some(StateSnapshot {
            end_offset,
            content,
        })
    }

    /// Whether all records of the active segment are durable.
    fn is_durable(&self) -> bool {
        #[cfg(feature = "mutants")]
        if crate::wal::mutants::lacks(crate::wal::mutants::Guard::PointsSync) {
            return true;
        }
        self.is_synced()
    }
}
