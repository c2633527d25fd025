//! Header checks for produced batches.

use bytes::Bytes;
use kafka_protocol::ResponseError;

use super::codec::Compression;
use super::header::{BatchHeader, HEADER_LEN, MAGIC_AT, checksum};

/// The first Produce version in which zstd may be used (KIP-110).
const ZSTD_SINCE: i16 = 7;

/// The length field of a batch that is only a header.
const MIN_LENGTH: i32 = 49;

/// Why a produced batch is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The request has no record data.
    #[error("the request has no record batch for this partition")]
    Missing,
    /// A message format other than version 2.
    #[error("message format {magic} is not supported; use format 2 (Kafka 0.11 or later)")]
    Magic {
        /// The value in the header.
        magic: i8,
    },
    /// Fewer bytes than a header.
    #[error("{length} bytes are too short for a record batch header")]
    NoHeader {
        /// The number of bytes received.
        length: usize,
    },
    /// A batch that is longer than its bytes, or has a negative length.
    #[error("batch length {announced} does not match the {held} bytes received")]
    Length {
        /// The value in the header.
        announced: i32,
        /// The number of bytes received.
        held: usize,
    },
    /// Extra bytes after the batch.
    #[error("{left} bytes follow the record batch; send one batch per partition")]
    Trailing {
        /// The number of extra bytes.
        left: usize,
    },
    /// The batch exceeds `max.message.bytes`.
    #[error("a record batch of {length} bytes is larger than max.message.bytes, {max}")]
    TooLarge {
        /// The batch's size in bytes.
        length: usize,
        /// The topic's bound in bytes.
        max: usize,
    },
    /// The checksum is wrong.
    #[error("record batch CRC mismatch: stored {stored:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The value in the header.
        stored: u32,
        /// The computed checksum.
        computed: u32,
    },
    /// The base offset is not zero.
    #[error("the base offset of a produced batch must be 0, found {base_offset}")]
    BaseOffset {
        /// The value in the header.
        base_offset: i64,
    },
    /// No records, or a negative number of them.
    #[error("the record count must be positive, found {count}")]
    Count {
        /// The value in the header.
        count: i32,
    },
    /// The last offset delta does not match the record count.
    #[error("last offset delta {delta} does not match the record count {count}")]
    OffsetDelta {
        /// The record count in the header.
        count: i32,
        /// The last offset, less the first.
        delta: i32,
    },
    /// An unknown codec.
    #[error("unknown compression codec {codec}")]
    Codec {
        /// The codec's number.
        codec: i16,
    },
    /// The request version does not support zstd.
    #[error("zstd needs Produce version {ZSTD_SINCE}, this is version {version}")]
    ZstdTooEarly {
        /// The request's version.
        version: i16,
    },
    /// The producer set the log append time flag.
    #[error("producers must not set the LogAppendTime timestamp type")]
    LogAppendTime,
    /// A timestamp is too far ahead of the broker's clock.
    #[error(
        "a record's timestamp is {ahead_ms} ms ahead of the broker's clock, more than \
         message.timestamp.after.max.ms, {max_ms}"
    )]
    TooLate {
        /// How far ahead it is, in ms.
        ahead_ms: u64,
        /// The topic's bound, in ms.
        max_ms: u64,
    },
    /// A control batch, which only a broker may write.
    #[error("producers must not write control batches")]
    Control,
    /// A transactional batch outside a transaction.
    #[error("a transactional batch needs a producer id, and a transactional id in its request")]
    Transactional,
    /// A producer id without a sequence or an epoch.
    #[error("producer {producer_id} sent a negative sequence ({sequence}) or epoch ({epoch})")]
    Sequence {
        /// The producer's id.
        producer_id: i64,
        /// The producer's epoch.
        epoch: i16,
        /// The first record's sequence number.
        sequence: i32,
    },
}

impl BatchError {
    /// The error code for the response.
    pub fn response(&self) -> ResponseError {
        match self {
            // As in Kafka, a header that no format allows is corrupt, and a cut batch is invalid.
            Self::Magic { magic: ..0 | 3.. }
            | Self::Length {
                announced: ..MIN_LENGTH,
                ..
            }
            | Self::Checksum { .. } => ResponseError::CorruptMessage,
            Self::Missing
            | Self::Magic { .. }
            | Self::NoHeader { .. }
            | Self::Length { .. }
            | Self::Trailing { .. }
            | Self::BaseOffset { .. }
            | Self::Count { .. }
            | Self::OffsetDelta { .. }
            | Self::Control
            | Self::Sequence { .. } => ResponseError::InvalidRecord,
            Self::TooLarge { .. } => ResponseError::MessageTooLarge,
            Self::Codec { .. } | Self::ZstdTooEarly { .. } => {
                ResponseError::UnsupportedCompressionType
            }
            Self::LogAppendTime | Self::TooLate { .. } => ResponseError::InvalidTimestamp,
            Self::Transactional => ResponseError::InvalidTxnState,
        }
    }
}

/// The error that a batch gets because its producer is too old, if any. Reads only the header.
pub fn too_old(records: &[u8], version: i16) -> Option<BatchError> {
    if let magic @ (0 | 1) = records.get(MAGIC_AT)?.cast_signed() {
        return Some(BatchError::Magic { magic });
    }
    let is_early = version < ZSTD_SINCE
        && BatchHeader::parse(records)?.attributes.compression() == Some(Compression::Zstd);
    is_early.then_some(BatchError::ZstdTooEarly { version })
}

/// Checks that `records` is exactly one version 2 batch with a valid header and checksum.
///
/// The size is checked last, so the header of a [`BatchError::TooLarge`] batch can be trusted.
/// [`validate_records`](super::validate_records) checks the records.
///
/// # Errors
/// The first check that fails.
pub fn validate_produced(
    records: &Bytes,
    max_message_bytes: usize,
    produce_version: i16,
) -> Result<BatchHeader, BatchError> {
    validate(records, max_message_bytes, produce_version, false)
}

/// Like [`validate_produced`], for a request that has a transactional id.
pub fn validate_in_transaction(
    records: &Bytes,
    max_message_bytes: usize,
    produce_version: i16,
) -> Result<BatchHeader, BatchError> {
    validate(records, max_message_bytes, produce_version, true)
}

fn validate(
    records: &Bytes,
    max_message_bytes: usize,
    produce_version: i16,
    has_transaction: bool,
) -> Result<BatchHeader, BatchError> {
    let header = check_frame(records)?;
    let computed = checksum(records);
    if computed != header.crc {
        return Err(BatchError::Checksum {
            stored: header.crc,
            computed,
        });
    }
    check_offsets(&header)?;
    check_attributes(&header, produce_version)?;
    if header.attributes.is_transactional() && !(has_transaction && header.is_idempotent()) {
        return Err(BatchError::Transactional);
    }
    check_producer(&header)?;
    let (length, max) = (records.len(), max_message_bytes);
    if length > max {
        return Err(BatchError::TooLarge { length, max });
    }
    Ok(header)
}

/// Checks that the header's max timestamp is at most `max_ms` ahead of `now_ms`.
///
/// # Errors
/// [`BatchError::TooLate`].
pub fn check_timestamp(header: &BatchHeader, now_ms: u64, max_ms: u64) -> Result<(), BatchError> {
    let latest = u64::try_from(header.max_timestamp).unwrap_or(0);
    let ahead_ms = latest.saturating_sub(now_ms);
    if ahead_ms > max_ms {
        return Err(BatchError::TooLate { ahead_ms, max_ms });
    }
    Ok(())
}

/// Checks that `records` is one format 2 batch of exactly its declared length.
fn check_frame(records: &[u8]) -> Result<BatchHeader, BatchError> {
    let length = records.len();
    if length == 0 {
        return Err(BatchError::Missing);
    }
    // Checked first, because other formats have a different layout.
    let magic = records
        .get(MAGIC_AT)
        .copied()
        .map(|byte| i8::from_be_bytes([byte]));
    if let Some(magic) = magic.filter(|magic| *magic != 2) {
        return Err(BatchError::Magic { magic });
    }
    let header = BatchHeader::parse(records).ok_or(BatchError::NoHeader { length })?;
    let announced = header.batch_length;
    let wrong = BatchError::Length {
        announced,
        held: length,
    };
    match header.size() {
        Some(size) if size < HEADER_LEN || size > length => Err(wrong),
        Some(size) if size < length => Err(BatchError::Trailing {
            left: length - size,
        }),
        Some(_) => Ok(header),
        None => Err(wrong),
    }
}

fn check_offsets(header: &BatchHeader) -> Result<(), BatchError> {
    let (count, delta) = (header.record_count, header.last_offset_delta);
    if header.base_offset != 0 {
        return Err(BatchError::BaseOffset {
            base_offset: header.base_offset,
        });
    }
    if count <= 0 {
        return Err(BatchError::Count { count });
    }
    if delta != count - 1 {
        return Err(BatchError::OffsetDelta { count, delta });
    }
    Ok(())
}

fn check_attributes(header: &BatchHeader, produce_version: i16) -> Result<(), BatchError> {
    let attributes = header.attributes;
    match attributes.compression() {
        None => {
            return Err(BatchError::Codec {
                codec: attributes.0 & Compression::BITS,
            });
        }
        Some(Compression::Zstd) if produce_version < ZSTD_SINCE => {
            return Err(BatchError::ZstdTooEarly {
                version: produce_version,
            });
        }
        Some(_) => {}
    }
    if attributes.is_log_append_time() {
        return Err(BatchError::LogAppendTime);
    }
    if attributes.is_control() {
        return Err(BatchError::Control);
    }
    Ok(())
}

/// An idempotent producer needs an epoch and a sequence. Other producers put arbitrary values there.
fn check_producer(header: &BatchHeader) -> Result<(), BatchError> {
    let (epoch, sequence) = (header.producer_epoch, header.base_sequence);
    if header.is_idempotent() && (epoch < 0 || sequence < 0) {
        return Err(BatchError::Sequence {
            producer_id: header.producer_id,
            epoch,
            sequence,
        });
    }
    Ok(())
}
