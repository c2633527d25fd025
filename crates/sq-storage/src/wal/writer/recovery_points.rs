//! Schedules recovery points and captures their state snapshots.

use sq_sim::FileSystem;

use super::WalWriter;
use crate::wal::format::snapshot::{MAX_CONTENT_BYTES, StateSnapshot};
use crate::wal::maintenance::MaintenanceJob;

/// A close writes a recovery point only if recovery would otherwise scan at least this many bytes, about one read. For
/// less, the extra files save nothing.
const MAX_LEFT_BYTES: u64 = 1 << 20;

impl<F: FileSystem> WalWriter<F> {
    /// Where the next recovery point is due. `position` is that of the last one, or of the first frame.
    pub(super) fn next_point(&self, position: u64) -> u64 {
        match self.config.recovery_point_bytes {
            0 => u64::MAX,
            bytes => position.saturating_add(bytes),
        }
    }

    /// Queues a recovery point if one is due, all appends are durable, and the snapshot source has caught up. Call it
    /// wherever one of these may have become true.
    pub(super) fn reach_point(&mut self) {
        if self.segment_position >= self.point_due {
            self.leave_point();
        }
    }

    /// Like `reach_point`, with the lower threshold that applies at a close.
    pub(super) fn reach_last_point(&mut self) {
        let spared = self.config.recovery_point_bytes;
        let spared = spared.saturating_sub(MAX_LEFT_BYTES);
        if self.point_due < u64::MAX && self.segment_position >= self.point_due - spared {
            self.leave_point();
        }
    }

    fn leave_point(&mut self) {
        let Some(segment) = self.segment.clone().filter(|_| self.is_durable()) else {
            return;
        };
        // The extent excludes a trailing sync marker, which may not be durable.
        let extent = segment.extent();
        let sidecar = self.sidecar(extent.end_offset);
        if self.snapshot_source.is_some() && sidecar.is_none() {
            return;
        }
        if segment.reached(extent, sidecar) {
            self.backlog.push(MaintenanceJob::WritePoint(segment));
        }
        self.has_jobs = true;
        self.point_due = self.next_point(extent.bytes);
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
