//! The content of one frame, before it has an offset.

use bytes::Bytes;

use super::batch::Batch;
use crate::frame::{FRAME_HEADER_LEN, Frame, FrameKind};

/// Parts up to this size are copied after their header, so that small frames share a buffer. The copy costs less than a
/// separate buffer in the system call. Callers therefore pass them as slices of buffers of any size.
pub(super) const COPY_BYTES: usize = 4096;

/// Content that the writer stores as one frame.
pub(crate) trait Framed {
    /// The payload, in consecutive parts.
    fn parts(&self) -> &[Bytes];

    /// The encoded frame length in bytes.
    fn frame_len(&self) -> usize {
        FRAME_HEADER_LEN + self.parts().iter().map(Bytes::len).sum::<usize>()
    }

    /// The payload's frame header fields.
    fn summary(&self) -> Summary;
}

/// The frame header fields that depend only on the payload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub(crate) record_count: u32,
    pub(crate) max_timestamp_ms: i64,
    pub(crate) leader_epoch: u32,
    pub(crate) kind: FrameKind,
    /// The payload's CRC-32, if already computed.
    pub(crate) payload_crc: Option<u32>,
}

impl Framed for Batch {
    fn parts(&self) -> &[Bytes] {
        &self.payload
    }

    fn summary(&self) -> Summary {
        Summary {
            record_count: self.record_count,
            max_timestamp_ms: self.max_timestamp_ms,
            leader_epoch: self.leader_epoch,
            kind: FrameKind::Batch,
            payload_crc: None,
        }
    }
}

/// An owned record or batch. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct FrameContent {
    payload: Parts,
    frame_len: usize,
    summary: Summary,
}

/// A record has one part, which avoids a `Vec`.
#[derive(Clone, Debug)]
enum Parts {
    One(Bytes),
    Several(Vec<Bytes>),
}

impl FrameContent {
    /// Wraps an encoded record.
    pub(crate) fn record(payload: Bytes, max_timestamp_ms: i64, payload_crc: Option<u32>) -> Self {
        Self {
            frame_len: FRAME_HEADER_LEN + payload.len(),
            payload: Parts::One(payload),
            summary: Summary {
                record_count: 1,
                max_timestamp_ms,
                leader_epoch: 0,
                kind: FrameKind::Record,
                payload_crc,
            },
        }
    }

    pub(crate) fn batch(batch: Batch, payload_crc: Option<u32>) -> Self {
        Self {
            frame_len: batch.frame_len(),
            summary: Summary {
                payload_crc,
                ..batch.summary()
            },
            payload: Parts::Several(batch.payload),
        }
    }

    /// Clones `frame`, sharing its buffers.
    pub(crate) fn of<B: Framed>(frame: &B) -> Self {
        Self {
            payload: Parts::Several(frame.parts().to_vec()),
            frame_len: frame.frame_len(),
            summary: frame.summary(),
        }
    }

    /// The content of a decoded frame. `None` for a sync marker.
    pub(super) fn stored(frame: Frame) -> Option<Self> {
        let header = frame.header;
        (header.kind != FrameKind::Mark).then(|| Self {
            frame_len: frame.encoded_len(),
            payload: Parts::One(frame.body),
            summary: Summary {
                record_count: header.record_count,
                max_timestamp_ms: header.max_timestamp_ms,
                leader_epoch: header.leader_epoch,
                kind: header.kind,
                payload_crc: None,
            },
        })
    }
}

impl Framed for FrameContent {
    fn parts(&self) -> &[Bytes] {
        match &self.payload {
            Parts::One(part) => std::slice::from_ref(part),
            Parts::Several(parts) => parts,
        }
    }

    fn frame_len(&self) -> usize {
        self.frame_len
    }

    fn summary(&self) -> Summary {
        self.summary
    }
}
