//! Schedules recovery points and captures their state snapshots.

use sq_sim::FileSystem;

use super::WalWriter;
use crate::wal::format::snapshot::{MAX_CONTENT_BYTES, StateSnapshot};
use crate::wal::maintenance::MaintenanceJob;

/// A close leaves at most so much to be read behind a recovery point, in bytes: about what opening reads at a
/// time. For less, a file or two more would save nothing.
const MAX_LEFT_BYTES: u64 = 1 << 20;

impl<F: FileSystem> WalWriter<F> {
    /// Where the next recovery point is due, if the last one is at `position`, or else the first frame.
    pub(super) fn next_point(&self, position: u64) -> u64 {
        match self.config.recovery_point_bytes {
            0 => u64::MAX,
            bytes => position.saturating_add(bytes),
        }
    }

    /// Leaves a recovery point to be written if one is due, all that was appended is durable, and the layer
    /// above has heard of it: called where any of that may have come about.
    pub(super) fn reach_point(&mut self) {
        if self.segment_position >= self.point_due {
            self.leave_point();
        }
    }

    /// The same at the end of a log, for less.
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
        // Without a mark behind the last record, which may not be synced.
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

    /// What the layer above knows of all records below an offset, if it stands there.
    pub(super) fn sidecar(&mut self, end_offset: u64) -> Option<StateSnapshot> {
        let content = self.snapshot_source.as_mut()?(end_offset)?;
        (content.len() <= MAX_CONTENT_BYTES).then_some(StateSnapshot {
            end_offset,
            content,
        })
    }

    /// Whether all records of the active segment are.
    fn is_durable(&self) -> bool {
        #[cfg(feature = "mutants")]
        if crate::wal::mutants::lacks(crate::wal::mutants::Guard::PointsSync) {
            return true;
        }
        self.is_synced()
    }
}
