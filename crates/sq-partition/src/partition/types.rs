//! Value types of the partition interface.

use std::fmt;

use bytes::{BufMut, Bytes};
use sq_protocol::batch::{BatchHeader, HEADER_LEN, PREFIX_LEN};
use sq_storage::{Payload, TopicName};

use super::DeleteError;

/// A topic name and partition index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// The topic.
    pub topic: TopicName,
    /// The partition index.
    pub partition: u32,
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.partition)
    }
}

/// The leader of a partition, as this broker sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's broker id; `None` while the partition is offline.
    pub leader: Option<i32>,
    /// The leader epoch.
    pub epoch: i32,
    /// Whether this broker is the leader and accepts reads and appends now.
    pub is_serving: bool,
}

/// A committed record batch.
#[derive(Clone, Debug)]
pub struct StoredBatch {
    /// The offset of the first record.
    pub base_offset: u64,
    /// The offset after the last record.
    pub end_offset: u64,
    /// The largest record timestamp; -1 for none.
    pub max_timestamp_ms: i64,
    /// Comes before the payload. It is inline, because an allocation would cost more than reading a small batch.
    pub(super) prefix: Option<[u8; PREFIX_LEN]>,
    pub(super) payload: Payload,
    pub append_time_ms: u64,
    /// Set for a batch from the archive.
    pub archived: Option<Annotations>,
}

impl StoredBatch {
    /// The encoded batch, without copying: a few bytes, and the buffers that follow them.
    pub fn parts(&self) -> (&[u8], &[Bytes]) {
        let prefix = self.prefix.as_ref().map_or(&[][..], |prefix| prefix);
        (prefix, self.payload.parts())
    }

    /// Copies as much of the encoded batch as fits.
    pub fn copy_to(&self, out: &mut impl BufMut) {
        let (prefix, rest) = self.parts();
        for part in std::iter::once(prefix).chain(rest.iter().map(AsRef::as_ref)) {
            out.put_slice(part.get(..out.remaining_mut()).unwrap_or(part));
        }
    }

    /// The encoded batch as one buffer.
    pub fn to_bytes(&self) -> Bytes {
        if self.prefix.is_none() {
            return self.payload.to_bytes();
        }
        let mut bytes = Vec::with_capacity(self.size_bytes());
        self.copy_to(&mut bytes);
        bytes.into()
    }

    pub fn header(&self) -> Option<BatchHeader> {
        let mut head = [0; HEADER_LEN];
        self.copy_to(&mut head.as_mut_slice());
        BatchHeader::parse(head.get(..self.size_bytes()).unwrap_or(&head))
    }

    /// Whether it only covers offsets whose records are compacted or lost.
    pub fn is_empty(&self) -> bool {
        self.size_bytes() == HEADER_LEN
    }

    /// The encoded size.
    pub fn size_bytes(&self) -> usize {
        self.prefix.map_or(0, |prefix| prefix.len()) + self.payload.len()
    }
}

/// What the archive knows about a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Annotations {
    /// The first offset of its transaction, if that aborted.
    pub aborted_from: Option<u64>,
    /// When its tombstones, or the marker that it is, may be removed.
    pub deadline_ms: Option<u64>,
    /// The time from which retention counts its age, if the clock was behind at its append. It is
    /// not stored for an aborted batch.
    pub corrected_ms: Option<u64>,
}

/// The target of a record deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteTo {
    /// Delete the records below this offset.
    Offset(u64),
    /// Delete up to the high watermark.
    End,
}

impl DeleteTo {
    /// Resolves the target in a log that ends at `end`.
    pub(super) fn within(self, end: u64) -> Result<u64, DeleteError> {
        match self {
            Self::End => Ok(end),
            Self::Offset(offset) if offset <= end => Ok(offset),
            Self::Offset(offset) => Err(DeleteError::BeyondEnd { offset, end }),
        }
    }
}
