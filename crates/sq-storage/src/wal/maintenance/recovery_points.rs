//! Writes the recovery points of the active segment.
//!
//! Rules:
//! - Recovery trusts a recovery point. So it may cover only synced bytes, and its state snapshot must be durable first.
//!   Checked by `recovery_point_covering_unsynced_data_is_noticed` and
//!   `snapshot_is_synced_in_the_background_before_the_recovery_point`.

use std::io;
use std::sync::atomic::Ordering;

use sq_sim::{FileHandle, FileSystem};

use crate::frame::{FRAME_HEADER_LEN, stored_crc};
use crate::wal::format::companion::Companion;
use crate::wal::format::index::{Index, Subject};
use crate::wal::format::recovery_point::{LastFrame, RecoveryPointFile};
use crate::wal::format::scan::{Expected, Window, header_at};
use crate::wal::format::snapshot::{self, StateSnapshot};
use crate::wal::segment::{Extent, SEGMENT_HEADER_LEN};
use crate::wal::state::recovery_points::Reached;
use crate::wal::state::{Segment, dir};

impl Segment {
    /// Describes a recovery point at `extent`, the segment's current end.
    pub(crate) fn reached(
        &self,
        extent: Extent,
        sidecar: Option<StateSnapshot>,
    ) -> Option<Reached> {
        Some(Reached {
            extent,
            times: self.in_live_index(Index::times).flatten()?,
            sidecar,
        })
    }
}

/// Writes the segment's pending recovery point. A failure is not retried, since the next point supersedes it.
pub(crate) async fn write<F: FileSystem>(fs: &F, segment: &Segment) {
    let due = segment.points.due.lock().take();
    let Some(reached) = due else { return };
    let written = async {
        let file = segment.open_read_only(fs).await?;
        let Some(point) = RecoveryPointFile::of(segment, &*file, &reached).await? else {
            return Ok(());
        };
        let (dir, name) = (dir(segment), &segment.name);
        if let Some(sidecar) = &reached.sidecar {
            // Make the snapshot durable first: recovery cannot use one that is older than the point.
            snapshot::write(fs, dir, name, segment.id, sidecar).await?;
        }
        segment.points.is_there.store(true, Ordering::Release);
        // Without the point, the application would replay the whole segment after a power loss.
        let sync = reached.sidecar.is_some();
        Companion::RecoveryPoint
            .write(fs, dir, name, point.encode(), sync)
            .await
    };
    if let Err::<(), io::Error>(error) = written.await {
        tracing::debug!(segment = %segment.path.display(), %error,
            "failed to write the recovery point");
    }
}

impl RecoveryPointFile {
    /// Builds the point at `reached`; `None` if the segment's frames do not read back as expected.
    async fn of(
        segment: &Segment,
        file: &dyn FileHandle,
        reached: &Reached,
    ) -> io::Result<Option<Self>> {
        let Extent { end_offset, bytes } = reached.extent;
        let start = (segment.name.base_offset, SEGMENT_HEADER_LEN as u64);
        let Some(index) = segment.in_live_index(|index| index.up_to(bytes, reached.times)) else {
            return Ok(None);
        };
        let window = || Window::new(file, bytes).with_piece_len(FRAME_HEADER_LEN);
        let Some((first, _)) = header_at(&mut window(), start.1).await? else {
            return Ok(None);
        };
        let fits = |header, offset| {
            let id = Some(segment.id);
            Expected { id, offset }.check(&header).is_ok()
        };
        let (mut offset, mut next) = index.before_offset(end_offset).unwrap_or(start);
        let (mut frames, mut last) = (Window::new(file, bytes), None);
        while next < bytes {
            let found = header_at(&mut frames, next).await?;
            let Some((header, len)) = found.filter(|(header, _)| fits(*header, offset)) else {
                return Ok(None);
            };
            last = Some((next, offset));
            (offset, next) = (header.end_offset(), next + len as u64);
        }
        let Some((position, base_offset)) = last.filter(|_| offset == end_offset) else {
            return Ok(None);
        };
        let Some(crc) = stored_crc(&window().at(position, FRAME_HEADER_LEN).await?) else {
            return Ok(None);
        };
        Ok(fits(first, start.0).then_some(Self {
            subject: Subject {
                extent: reached.extent,
                ..segment.subject()
            },
            last: LastFrame {
                position,
                base_offset,
                crc,
            },
            first_append_ms: first.append_time_ms,
            index,
        }))
    }
}
