//! Validates the record batch in a frame.

use std::path::Path;

use bytes::Bytes;
use sq_protocol::batch::{self, BatchHeader, RecordError, checksum};
use sq_storage::frame::{Frame, FrameKind};

use crate::cluster::metadata::META_LOG_DIR;
use crate::data_dir::layout::SEGMENTS_DIR;

/// The broker's default decompression limit. A larger block is left unchecked.
const MAX_BLOCK_BYTES: usize = 128 << 20;

/// A fault in a batch whose frame is valid.
#[derive(Debug, thiserror::Error)]
pub(super) enum BatchProblem {
    /// The batch is not format 2, or its length differs from the frame's.
    #[error("the frame holds no whole record batch of format 2")]
    NoBatch,
    /// The records do not match the header or cannot be decoded.
    #[error("the record batch is malformed: {0}")]
    Records(RecordError),
    /// The batch and frame offsets differ.
    #[error("the record batch starts at offset {base_offset} and holds {count} records")]
    Offsets {
        /// The value in the batch header.
        base_offset: i64,
        /// The value in the batch header.
        count: i32,
    },
    /// The batch's own checksum is wrong.
    #[error("the record batch's CRC-32C is {stored:08x}, over its bytes {computed:08x}")]
    Checksum {
        /// The value in the batch header.
        stored: u32,
        /// The computed checksum.
        computed: u32,
    },
}

/// The content of a log's frames, known from its location.
#[derive(Clone, Copy, Debug)]
pub(super) enum LogKind {
    Partition,
    /// Each batch follows an envelope, and gets its base offset only when fetched.
    Replica,
    /// The metadata log or the replica catalog, which hold no record batches.
    Internal,
}

impl LogKind {
    pub(super) fn of(segment: &Path) -> Self {
        let path = std::path::absolute(segment).unwrap_or_else(|_| segment.to_owned());
        let is_under = |dir: &Path| path.ancestors().any(|parent| parent.ends_with(dir));
        let replicas = Path::new(SEGMENTS_DIR);
        if is_under(Path::new(META_LOG_DIR)) || is_under(&replicas.join("catalog")) {
            Self::Internal
        } else if is_under(replicas) {
            Self::Replica
        } else {
            Self::Partition
        }
    }

    /// Validates a frame's batch and returns its header, or `None` if the frame holds no batch.
    pub(super) fn batch_in(self, frame: &Frame) -> Option<Result<BatchHeader, BatchProblem>> {
        let header = &frame.header;
        match self {
            _ if header.kind != FrameKind::Batch => None,
            Self::Internal => None,
            Self::Partition => Some(check(
                &frame.body,
                Some(header.base_offset),
                header.record_count,
            )),
            Self::Replica => {
                let Some((entry, _)) = sq_replication::decode_envelope(&frame.clone().into())
                else {
                    return Some(Err(BatchProblem::NoBatch));
                };
                let base_offset = entry.offset.cast_signed();
                (!entry.payload.is_empty()).then(|| {
                    check(&entry.payload, None, entry.record_count).map(|batch| BatchHeader {
                        base_offset,
                        ..batch
                    })
                })
            }
        }
    }
}

fn check(bytes: &Bytes, offset: Option<u64>, records: u32) -> Result<BatchHeader, BatchProblem> {
    let batch = BatchHeader::parse(bytes)
        .filter(|batch| batch.magic == 2 && batch.size() == Some(bytes.len()))
        .ok_or(BatchProblem::NoBatch)?;
    let base = u64::try_from(batch.base_offset);
    let count = u32::try_from(batch.record_count);
    if offset.is_some_and(|offset| base != Ok(offset)) || count != Ok(records) {
        let (base_offset, count) = (batch.base_offset, batch.record_count);
        return Err(BatchProblem::Offsets { base_offset, count });
    }
    let computed = checksum(bytes);
    if computed != batch.crc {
        return Err(BatchProblem::Checksum {
            stored: batch.crc,
            computed,
        });
    }
    match batch::validate_records(bytes, MAX_BLOCK_BYTES) {
        Ok(_) | Err(RecordError::TooLarge { .. }) => Ok(batch),
        Err(error) => Err(BatchProblem::Records(error)),
    }
}
