//! Lets the active segment grow without its writer, for a [`Bypass`](crate::journal::Bypass).

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use sq_sim::{FileHandle, FileSystem, Instant};

use super::WalWriter;
use super::batch::Batch;
use super::file::padded_end;
use super::framed::Framed;
use crate::error::Result;
use crate::frame::{FRAME_HEADER_LEN, FrameHeader};
use crate::wal::cache::write_buffer::WriteBuffer;
use crate::wal::config::{MAX_UNSYNCED_BYTES, SyncPolicy};
use crate::wal::segment::Extent;
use crate::wal::state::{LogState, Segment};
use crate::wal::write_cache::MAX_OFFSETS;

/// The next bytes of the active segment, which the writer has made ready for appends.
#[derive(Debug)]
pub(crate) struct Extension {
    /// The end of all frames, and of those that readers see.
    end: Extent,
    shown: Extent,
    limit: Extent,
    start: Extent,
    // Copies, so that laying out a frame reads no other memory.
    segment_id: u64,
    ordinal: u32,
    is_recycled: bool,
    max_frame_bytes: u64,
    /// Set if the frames are acknowledged from the cache.
    cached: Option<Cached>,
    committed_before: u64,
    keeps_tail: bool,
    segment: Arc<Segment>,
    state: Arc<LogState>,
}

#[derive(Debug)]
struct Cached {
    durable_offset: u64,
    /// The end of each frame, and when it was acknowledged.
    writes: Vec<(Extent, Instant)>,
}

/// A frame's place in the segment.
#[derive(Debug)]
pub(crate) struct Placed {
    pub(crate) position: u64,
    pub(crate) end: u64,
    header: FrameHeader,
}

impl Extension {
    pub(crate) fn is_cached(&self) -> bool {
        self.cached.is_some()
    }

    pub(crate) fn next_offset(&self) -> u64 {
        self.end.end_offset
    }

    pub(crate) fn shown_offset(&self) -> u64 {
        self.shown.end_offset
    }

    /// The bytes and records that readers have been shown.
    pub(crate) fn size(&self) -> (u64, u64) {
        let (start, shown) = (self.start, self.shown);
        let records = shown.end_offset - start.end_offset;
        (shown.bytes - start.bytes, records)
    }

    /// Lays out the next frame, if it fits: puts its header before the payload, and returns its place and padding.
    pub(crate) fn lay_out(&self, batch: &mut Batch, now_ms: u64) -> Option<(Placed, u16)> {
        let (position, of) = (self.end.bytes, batch.summary());
        let end = position + batch.frame_len() as u64;
        let room_offsets = self.limit.end_offset - self.end.end_offset;
        // A checkpoint may write the frames that are in flight, and recovery searches no further for a torn write.
        let fits = end
            <= self
                .limit
                .bytes
                .min(self.shown.bytes + self.max_frame_bytes);
        if !fits || !(1..=room_offsets).contains(&of.record_count.into()) {
            return None;
        }
        let durable_offset = self.cached.as_ref().map(|cached| cached.durable_offset);
        let header = FrameHeader {
            segment_id: self.segment_id,
            base_offset: self.end.end_offset,
            committed_before: durable_offset.unwrap_or(self.shown.end_offset),
            max_timestamp_ms: of.max_timestamp_ms,
            append_time_ms: now_ms,
            record_count: of.record_count,
            leader_epoch: of.leader_epoch,
            ordinal: self.ordinal,
            kind: of.kind,
        };
        let mut encoded = BytesMut::with_capacity(FRAME_HEADER_LEN);
        header.encode(&batch.payload, &mut encoded).ok()?;
        batch.payload.insert(0, encoded.freeze());
        let padding = u16::try_from(padded_end(end, self.is_recycled) - end).ok()?;
        let placed = Placed {
            position,
            end,
            header,
        };
        Some((placed, padding))
    }

    /// Records that a frame is on its way to the disk.
    pub(crate) fn extend(&mut self, frame: &Placed) {
        self.end = frame.extent();
    }

    /// Makes the oldest frame in flight readable.
    pub(crate) fn show(&mut self, frame: &Placed, bytes: &Bytes, now: Instant) {
        let headers = [(frame.position, frame.header)];
        (self.shown, self.committed_before) = (frame.extent(), frame.header.committed_before);
        self.segment.note(&headers);
        self.segment.append(self.shown, now);
        if let Some(cached) = &mut self.cached {
            cached.writes.push((self.shown, now));
        }
        let tail = self.state.tail();
        // Asking costs a cache miss. Until the next bypass, a first reader is served from the pending bytes.
        self.keeps_tail = self.keeps_tail && tail.admit_if_read() && tail.is_on();
        if self.keeps_tail {
            // A slice would pin the frames of other logs.
            let (copy, len) = ([Bytes::copy_from_slice(bytes)], bytes.len() as u64);
            let (buffers, headers) = (copy.into_iter().collect(), headers.into_iter().collect());
            tail.push(WriteBuffer::new(buffers, headers, len));
        }
        self.state.publish(self.shown.end_offset);
    }
}

impl Placed {
    fn extent(&self) -> Extent {
        Extent {
            end_offset: self.header.end_offset(),
            bytes: self.end,
        }
    }
}

impl<F: FileSystem> WalWriter<F> {
    pub(crate) fn active_file(&self) -> Option<&dyn FileHandle> {
        self.active_segment.as_deref()
    }

    /// Makes up to `bytes` ready, unless the next append needs the writer. Only [`end_extension`](Self::end_extension)
    /// and [`sync_extension`](Self::sync_extension) may follow.
    pub(crate) fn begin_extension(&mut self, bytes: u64) -> Option<Extension> {
        let segment = Arc::clone(self.segment.as_ref()?);
        let is_steady = self.previous.is_none() && !self.has_jobs && !self.unsynced.has_remains;
        let is_synced = self.config.sync == SyncPolicy::Always && !self.has_unsynced_write;
        let start = segment.extent();
        let mut limit = Extent {
            end_offset: u64::MAX,
            bytes: start.bytes.saturating_add(bytes),
        };
        let cached = match self.caching_interval() {
            _ if !is_steady => return None,
            None if is_synced => None,
            Some(_) if self.is_caching_now() => {
                let durable = self.unsynced.durable.unwrap_or(start);
                limit.end_offset = durable.end_offset.saturating_add(MAX_OFFSETS);
                limit.bytes = limit.bytes.min(durable.bytes + MAX_UNSYNCED_BYTES);
                Some(Cached {
                    durable_offset: durable.end_offset,
                    writes: Vec::new(),
                })
            }
            _ => return None,
        };
        let padded = padded_end(limit.bytes, segment.recycled.is_some());
        let is_free = limit.end_offset > start.end_offset
            && self.backlog.ahead().try_pass(padded)
            && self.backlog.space().try_begin_write(segment.id, padded) == Some(true);
        is_free.then(|| Extension {
            end: start,
            shown: start,
            limit,
            start,
            segment_id: segment.id,
            ordinal: segment.ordinal,
            is_recycled: segment.recycled.is_some(),
            max_frame_bytes: self.config.max_frame_bytes as u64,
            cached,
            committed_before: self.recorded_commit,
            keeps_tail: true,
            segment,
            state: Arc::clone(&self.state),
        })
    }

    /// Takes over the frames that were shown.
    pub(crate) fn end_extension(&mut self, extension: &mut Extension) {
        let (space, shown) = (self.backlog.space(), extension.shown);
        let written = padded_end(extension.end.bytes, extension.is_recycled);
        space.end_write(extension.segment_id, written);
        if shown.bytes > self.segment_position {
            let bytes = shown.bytes - self.segment_position;
            space.record_append(bytes, shown.bytes, self.clock.now());
        }
        if let Some((cached, file)) = extension.cached.as_mut().zip(self.cached_file().cloned()) {
            for (end, at) in cached.writes.drain(..) {
                (self.unsynced).lend(Arc::clone(&file), extension.start..end, at);
                self.has_unsynced_write = true;
            }
        }
        (self.segment_position, self.next_offset) = (shown.bytes, shown.end_offset);
        self.recorded_commit = extension.committed_before;
    }

    /// Syncs the frames that were not shown, or else gives up the segment like a failed write.
    pub(crate) async fn sync_extension(&mut self) -> Result<()> {
        self.has_unsynced_write = true;
        let synced = self.sync_file().await;
        if synced.is_err() {
            self.unsynced.leave_remains();
            self.rescue_unsynced().await;
        }
        synced
    }
}
