//! Input and result of an append.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use sq_protocol::batch::{BatchHeader, HEADER_LEN, assign, stamp_append_time};
use sq_storage::Batch;
use sq_storage::log::{Append, ChecksummedBytes};
use sq_util::budget::MemoryPermit;

use super::state::producers::ProducerStamp;
use super::state::{Origin, Role};

/// A validated record batch that has no offsets yet.
#[derive(Clone, Debug)]
pub struct NewBatch {
    /// The encoded batch.
    pub bytes: Bytes,
    /// The part that is stored unchanged, checksummed here to keep that work off the writer.
    rest: ChecksummedBytes,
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
        let rest = if log_append_time {
            bytes.slice(HEADER_LEN..)
        } else {
            let [_, rest] = assign(&bytes, 0, 0);
            rest
        };
        let Origin { producer, role } = Origin::with(header, &bytes);
        Self {
            bytes,
            role,
            rest: ChecksummedBytes::new(rest),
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

    /// The log entry for this batch when appended at `base_offset` at the time `now_ms`.
    pub(super) fn at(&self, base_offset: u64, leader_epoch: i32, now_ms: u64) -> Append {
        let [base_offset, now_ms] =
            [base_offset, now_ms].map(|n| i64::try_from(n).unwrap_or(i64::MAX));
        let (payload, max_timestamp_ms) = if self.log_append_time
            && let Some(header) = stamp_append_time(&self.bytes, now_ms)
        {
            (assign(&header, base_offset, leader_epoch).into(), now_ms)
        } else {
            let [front, _] = assign(&self.bytes, base_offset, leader_epoch);
            // `batch_with` adds `self.rest`, which should not reallocate.
            let mut payload = Vec::with_capacity(2);
            payload.push(front);
            (payload, self.max_timestamp_ms)
        };
        let batch = Batch {
            payload,
            record_count: self.record_count,
            max_timestamp_ms,
            leader_epoch: leader_epoch.cast_unsigned(),
        };
        Append::batch_with(batch, self.rest.clone())
    }
}
