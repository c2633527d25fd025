//! Writes and syncs the active segment, and handles failures.
//!
//! Rules:
//! - Never write or sync a file again after its sync failed, because the kernel may have marked the lost pages clean.
//!   The exception is rewriting every unsynced byte from another copy, as recovery and journal checkpoints do.
//!   Checked by `a_sync_that_is_retried_on_the_same_file_is_noticed`.

use std::io;

use bytes::{Bytes, BytesMut};
use sq_sim::{DurableWriteError, FileSystem};

use super::WalWriter;
use crate::error::{Error, Result};
use crate::frame::{FRAME_HEADER_LEN, FrameHeader, FrameKind};
use crate::reserve::is_out_of_space;
use crate::wal::cache::write_buffer::Buffers;
use crate::wal::segment::{ZEROS, end_of_zeros};

/// Writes are zero-padded to a multiple of this. An uncached partial page would have to be read first.
const PAGE_LEN: usize = 4096;

/// The end of the zeros after a write that ends at `end`.
pub(super) fn padded_end(end: u64, is_recycled: bool) -> u64 {
    if is_recycled {
        // Stale data follows directly, so the padding must mark the end.
        end_of_zeros(end)
    } else {
        end.next_multiple_of(PAGE_LEN as u64)
    }
}

impl<F: FileSystem> WalWriter<F> {
    /// Writes `bytes` bytes at the write position, padded to a page boundary, and advances the position. The padding is
    /// in `buffers` only during the write.
    pub(super) async fn write(
        &mut self,
        buffers: &mut Buffers,
        bytes: u64,
        sync: bool,
    ) -> Result<()> {
        let (Some(file), Some(segment)) = (&self.active_segment, &self.segment) else {
            return Ok(());
        };
        let position = self.segment_position;
        let end = position + bytes;
        let count = buffers.len();
        let padded = padded_end(end, segment.recycled.is_some());
        if let Some(zeros) = usize::try_from(padded - end)
            .ok()
            .and_then(|len| ZEROS.get(..len))
            && !zeros.is_empty()
        {
            buffers.push(Bytes::from_static(zeros));
        }
        self.write_under_way = true;
        let written = if !self.backlog.space().begin_write(segment.id, padded).await {
            let cause = io::Error::other("a cancelled truncation of the file may still run");
            Err(DurableWriteError::Write(cause))
        } else if sync {
            file.write_and_sync_at(position, buffers).await
        } else {
            file.write_at(position, buffers)
                .await
                .map_err(DurableWriteError::Write)
        };
        buffers.truncate(count);
        let error = match written {
            Ok(()) => {
                self.write_under_way = false;
                self.has_unsynced_write = !sync;
                self.segment_position += bytes;
                return Ok(());
            }
            Err(error) => error,
        };
        let path = segment.path.clone();
        self.unsynced.leave_remains();
        match error {
            DurableWriteError::Write(source) => {
                // The next frame overwrites the partial write. Truncate too, in case that frame is shorter.
                let cut = is_out_of_space(&source) && file.set_len(position).await.is_ok();
                self.backlog.ahead().cut(position);
                self.write_under_way = false;
                if !cut {
                    self.poison();
                }
                Err(Error::Write {
                    path,
                    position,
                    source,
                })
            }
            DurableWriteError::Sync(source) => {
                self.write_under_way = false;
                self.poison();
                Err(Error::Sync { path, source })
            }
        }
    }

    /// Writes a sync marker if no frame records the last commit yet. Call it when the partition goes
    /// idle, so that recovery can tell damage from a torn write. The marker itself is not synced.
    ///
    /// # Errors
    /// As for [`append`](Self::append), and with the same consequences for the file.
    pub async fn mark(&mut self) -> Result<()> {
        self.catch_up();
        // A marker must not hasten the sync of cached writes.
        if self.caching_interval().is_some() && !self.is_synced() {
            return Ok(());
        }
        self.write_mark(false).await
    }

    /// Syncs any unsynced frames or sync marker.
    pub(super) async fn sync_file(&mut self) -> Result<()> {
        let (Some(file), Some(segment)) = (&self.active_segment, &self.segment) else {
            return Ok(());
        };
        if !self.has_unsynced_write {
            return Ok(());
        }
        self.write_under_way = true;
        let synced = file.sync_data().await;
        self.write_under_way = false;
        let path = segment.path.clone();
        if let Err(source) = synced {
            self.poison();
            return Err(Error::Sync { path, source });
        }
        self.has_unsynced_write = false;
        Ok(())
    }

    pub(super) async fn write_mark(&mut self, sync: bool) -> Result<()> {
        self.retire_if_abandoned();
        self.sync().await?;
        let Some(segment) = self.segment.clone() else {
            return Ok(());
        };
        if self.recorded_commit >= self.next_offset || self.segment_is_empty() {
            return Ok(());
        }
        let header = FrameHeader {
            segment_id: segment.id,
            base_offset: self.next_offset,
            committed_before: self.next_offset,
            max_timestamp_ms: -1,
            append_time_ms: self.clock.wall_ms(),
            record_count: 0,
            leader_epoch: 0,
            ordinal: segment.ordinal,
            kind: FrameKind::Mark,
        };
        let end = self.segment_position + FRAME_HEADER_LEN as u64;
        if !self.backlog.make_way(end).await {
            self.finish_active();
            return Ok(());
        }
        let mut buffer = BytesMut::with_capacity(FRAME_HEADER_LEN);
        header
            .encode(&[], &mut buffer)
            .map_err(|e| Error::TooLarge {
                bytes: e.0,
                limit: u32::MAX as usize,
            })?;
        let mut buffers = Buffers::from_iter([buffer.freeze()]);
        self.write(&mut buffers, FRAME_HEADER_LEN as u64, sync)
            .await?;
        self.recorded_commit = self.next_offset;
        Ok(())
    }
}
