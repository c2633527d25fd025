//! Input and result of an append.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sq_protocol::batch::{BatchHeader, HEADER_LEN, assign, stamp_append_time};
use sq_protocol::frame::READ_CHUNK;
use sq_storage::Batch;
use sq_storage::log::{Append, ChecksummedBytes};
use sq_util::budget::MemoryPermit;

use super::state::producers::ProducerStamp;
use super::state::{Origin, Role};

/// A batch in the tail cache may pin a buffer of at most this many times its size.
const MAX_PINNED: usize = 4;

/// A local log copies batches up to this size, so they pin no buffer.
const COPIED_BY_LOG: usize = 4 * 1024;

/// A validated record batch that has no offsets yet.
#[derive(Clone, Debug)]
pub struct NewBatch {
    /// The encoded batch.
    pub bytes: Bytes,
    /// The part that is stored unchanged, once it has been checksummed to keep that work off the writer.
    rest: Option<ChecksummedBytes>,
    log_append_time: bool,
    role: Role,
    /// The log refuses the batch unless it ends here. That rules out duplicates, so no producer state is checked.
    pub expected_offset: Option<u64>,
    /// The number of records.
    pub record_count: u32,
    /// The largest record timestamp.
    pub max_timestamp_ms: i64,
    /// Set for an idempotent producer.
    pub producer: Option<ProducerStamp>,
    /// Request memory, held until the append completes.
    pub memory: Option<Arc<MemoryPermit>>,
}

/// An acknowledged batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Committed {
    pub base_offset: u64,
    pub log_start_offset: u64,
    /// The log append time; `None` if the batch may be a duplicate.
    pub append_time_ms: Option<u64>,
}

impl NewBatch {
    /// Wraps a validated batch. `header.max_timestamp` must be that of the records.
    pub fn new(bytes: Bytes, header: &BatchHeader) -> Self {
        Self::with_timestamp_type(bytes, header, false)
    }

    /// With `log_append_time`, the writer stamps the batch, so that times follow offset order.
    pub fn with_timestamp_type(bytes: Bytes, header: &BatchHeader, log_append_time: bool) -> Self {
        let log_append_time = log_append_time && bytes.len() >= HEADER_LEN;
        let Origin { producer, role } = Origin::with(header, &bytes);
        Self {
            bytes,
            role,
            rest: None,
            log_append_time,
            expected_offset: None,
            record_count: u32::try_from(header.record_count).unwrap_or(0),
            max_timestamp_ms: header.max_timestamp,
            producer,
            memory: None,
        }
    }

    /// Wraps a checked batch of another cluster, which must get exactly `offsets`. It may lack records.
    pub fn copied(bytes: Bytes, offsets: &Range<u64>, max_timestamp_ms: i64) -> Option<Self> {
        let header = BatchHeader::parse(&bytes)?;
        Some(Self {
            expected_offset: Some(offsets.start),
            record_count: u32::try_from(offsets.end.checked_sub(offsets.start)?).ok()?,
            max_timestamp_ms,
            ..Self::new(bytes, &header)
        })
    }

    /// Holds `memory` until the batch is stored or rejected.
    #[must_use]
    pub fn holding(self, memory: &Arc<MemoryPermit>) -> Self {
        Self {
            memory: Some(Arc::clone(memory)),
            ..self
        }
    }

    /// Copies it if the tail cache would otherwise pin much more of its request.
    pub(super) fn detach(&mut self) {
        if let Some(memory) = &self.memory {
            self.bytes = detached(std::mem::take(&mut self.bytes), memory.bytes());
        }
    }

    /// Does the work on a large batch that a local log's writer should not have to.
    pub(super) fn prepare_for_queue(&mut self) {
        if self.bytes.len() > COPIED_BY_LOG {
            self.detach();
            self.rest = Some(ChecksummedBytes::new(self.parts(0, 0, 0).1));
        }
    }

    pub(super) fn origin(&self) -> Origin {
        Origin {
            producer: self.producer,
            role: self.role,
        }
    }

    /// The batch without offsets and its max timestamp, when appended at `now_ms`.
    pub(super) fn stamped(&self, now_ms: u64) -> (Bytes, i64) {
        let now_ms = i64::try_from(now_ms).unwrap_or(i64::MAX);
        if self.log_append_time
            && let Some(header) = stamp_append_time(&self.bytes, now_ms)
        {
            return (
                [header, self.bytes.slice(HEADER_LEN..)].concat().into(),
                now_ms,
            );
        }
        (self.bytes.clone(), self.max_timestamp_ms)
    }

    /// The changed front of the batch when appended at `base_offset` at the time `now_ms`, and the rest.
    fn parts(&self, base_offset: u64, leader_epoch: i32, now_ms: u64) -> (Batch, Bytes) {
        let [base_offset, now_ms] =
            [base_offset, now_ms].map(|n| i64::try_from(n).unwrap_or(i64::MAX));
        // With room for the rest, and for a frame's header.
        let mut payload = Vec::with_capacity(4);
        let (rest, max_timestamp_ms) = if self.log_append_time
            && let Some(header) = stamp_append_time(&self.bytes, now_ms)
        {
            payload.extend(assign(&header, base_offset, leader_epoch));
            (self.bytes.slice(HEADER_LEN..), now_ms)
        } else {
            let [front, rest] = assign(&self.bytes, base_offset, leader_epoch);
            payload.push(front);
            (rest, self.max_timestamp_ms)
        };
        let front = Batch {
            payload,
            record_count: self.record_count,
            max_timestamp_ms,
            leader_epoch: leader_epoch.cast_unsigned(),
        };
        (front, rest)
    }

    /// The batch as it is stored when appended at `base_offset` at the time `now_ms`.
    pub(super) fn stored_at(&self, base_offset: u64, leader_epoch: i32, now_ms: u64) -> Batch {
        let (mut batch, rest) = self.parts(base_offset, leader_epoch, now_ms);
        batch.payload.push(rest);
        batch
    }

    /// Like [`stored_at`](Self::stored_at), as an entry of the log.
    pub(super) fn at(&self, base_offset: u64, leader_epoch: i32, now_ms: u64) -> Append {
        let (front, rest) = self.parts(base_offset, leader_epoch, now_ms);
        let summed = self.rest.clone();
        Append::batch_with(front, summed.unwrap_or_else(|| ChecksummedBytes::new(rest)))
    }
}

/// Copies a batch that is a small part of its read buffer, which the tail cache would otherwise pin.
fn detached(records: Bytes, request_bytes: usize) -> Bytes {
    let pinned = if records.len() > COPIED_BY_LOG {
        request_bytes.max(READ_CHUNK)
    } else {
        request_bytes
    };
    if records.len() < pinned / MAX_PINNED {
        Bytes::copy_from_slice(&records)
    } else {
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_keeps_no_more_than_four_times_its_size() {
        // Regression: one small batch in the tail cache pinned its whole large request.
        let request = Bytes::from(vec![7; 4_000]);
        let (small, large) = (request.slice(10..1_009), request.slice(10..1_010));
        assert_eq!(detached(small.clone(), request.len()), small);
        assert_ne!(
            detached(small.clone(), request.len()).as_ptr(),
            small.as_ptr()
        );
        assert_eq!(
            detached(large.clone(), request.len()).as_ptr(),
            large.as_ptr()
        );
        // Regression: a lone 5 KB batch pinned its 64 KiB read buffer.
        let request = Bytes::from(vec![7; 17_000]);
        let (small, large) = (request.slice(..5_000), request.slice(..16_500));
        assert_ne!(detached(small.clone(), 5_100).as_ptr(), small.as_ptr());
        assert_eq!(detached(large.clone(), 17_000).as_ptr(), large.as_ptr());
    }
}
