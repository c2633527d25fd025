//! A verified frame as readers receive it.

use super::payload::Payload;
use crate::frame::{Frame, FrameHeader, FrameKind};

/// A frame as it is stored, with its checksum verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredFrame {
    /// The offset of its first record.
    pub base_offset: u64,
    /// The number of records.
    pub record_count: u32,
    /// The greatest timestamp of its records in milliseconds since the epoch, -1 for none.
    pub max_timestamp_ms: i64,
    /// The wall clock at its append, milliseconds since the epoch.
    pub append_time_ms: u64,
    /// The epoch of the leader that appended it.
    pub leader_epoch: u32,
    /// Whether the payload is a record of [`crate::record`] or an opaque batch.
    pub kind: FrameKind,
    /// The appended bytes, unchanged.
    pub payload: Payload,
}

impl StoredFrame {
    /// The offset after the last record.
    pub fn end_offset(&self) -> u64 {
        self.base_offset
            .saturating_add(u64::from(self.record_count))
    }

    pub(crate) fn new(header: &FrameHeader, payload: Payload) -> Self {
        Self {
            base_offset: header.base_offset,
            record_count: header.record_count,
            max_timestamp_ms: header.max_timestamp_ms,
            append_time_ms: header.append_time_ms,
            leader_epoch: header.leader_epoch,
            kind: header.kind,
            payload,
        }
    }
}

impl From<Frame> for StoredFrame {
    fn from(frame: Frame) -> Self {
        Self::new(&frame.header, frame.body.into())
    }
}
