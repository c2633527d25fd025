//! The unit of replication.

use bytes::Bytes;

/// An opaque batch of records with the fields that replication needs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Entry {
    /// The partition offset of the first record. Assigned by the leader.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// The number of offsets the entry takes; at least one.
    #[prost(uint32, tag = "2")]
    pub record_count: u32,
    /// The largest record timestamp, or -1.
    #[prost(sint64, tag = "3")]
    pub max_timestamp_ms: i64,
    /// The leader's wall clock at the append.
    #[prost(uint64, tag = "4")]
    pub append_time_ms: u64,
    /// The epoch of the leader that assigned the offset. Copies keep it.
    #[prost(uint32, tag = "5")]
    pub leader_epoch: u32,
    /// The batch, stored byte for byte.
    #[prost(bytes = "bytes", tag = "6")]
    pub payload: Bytes,
}

impl Entry {
    /// An entry that has no offset yet.
    pub fn new(payload: Bytes, record_count: u32, max_timestamp_ms: i64) -> Self {
        Self {
            record_count,
            max_timestamp_ms,
            payload,
            ..Self::default()
        }
    }

    /// The offset after the last record.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.record_count.into())
    }
}

/// Whether these entries together should let small appends to other partitions go first. The journal draws the same line.
pub(crate) fn are_large<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> bool {
    let bytes = entries.into_iter().map(|entry| entry.payload.len());
    bytes.sum::<usize>() > 8 << 10
}

/// A snapshot of the state derived from all entries below a committed offset.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct StateSnapshot {
    #[prost(uint64, tag = "1")]
    pub(crate) offset: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) state: Bytes,
}
