//! Timestamp lookups within one batch.

use std::io;

use bytes::Bytes;

use super::header::BatchHeader;
use super::record::{Parser, RecordError};

/// Why a stored batch cannot be searched.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The bytes are not a batch of format version 2.
    #[error("not a record batch of format 2")]
    NoBatch,
    /// The attributes name an unknown codec.
    #[error("unknown compression codec")]
    Codec,
    /// The records exceed the decompression limit.
    #[error("the record batch decompresses to more than {max} bytes")]
    TooLarge {
        /// The limit in bytes.
        max: usize,
    },
    /// The records are malformed.
    #[error("cannot read the records: {0}")]
    Corrupt(#[from] io::Error),
}

/// Returns the offset and timestamp of the first record at or after both `timestamp` (ms) and the
/// offset `from`. Decompression stops at that record.
///
/// # Errors
/// The records up to it are malformed or exceed `max_decompressed_bytes`.
pub fn lookup_timestamp(
    batch: &Bytes,
    timestamp: i64,
    from: i64,
    max_decompressed_bytes: usize,
) -> Result<Option<(i64, i64)>, LookupError> {
    let header = header(batch)?;
    if header.attributes.is_log_append_time() {
        let first = header.base_offset.max(from);
        let is_match = first <= header.last_offset() && header.max_timestamp >= timestamp;
        return Ok(is_match.then_some((first, header.max_timestamp)));
    }
    let mut parser = Parser::open(batch, max_decompressed_bytes).map_err(lookup_error)?;
    while parser.has_next() {
        let (offset, found) = parser.position().map_err(lookup_error)?;
        if found >= timestamp && offset >= from {
            return Ok(Some((offset, found)));
        }
    }
    Ok(None)
}

/// Returns the offset and timestamp of the first record with the largest timestamp, among those at
/// or after the offset `from`.
///
/// # Errors
/// The records are malformed or exceed `max_decompressed_bytes`.
pub fn lookup_greatest(
    batch: &Bytes,
    from: i64,
    max_decompressed_bytes: usize,
) -> Result<Option<(i64, i64)>, LookupError> {
    if header(batch)?.attributes.is_log_append_time() {
        return lookup_timestamp(batch, i64::MIN, from, max_decompressed_bytes);
    }
    let mut parser = Parser::open(batch, max_decompressed_bytes).map_err(lookup_error)?;
    let mut greatest = None;
    while parser.has_next() {
        let (offset, found) = parser.position().map_err(lookup_error)?;
        if offset >= from && greatest.is_none_or(|(_, before)| found > before) {
            greatest = Some((offset, found));
        }
    }
    Ok(greatest)
}

/// Returns the largest record timestamp (ms), or `i64::MIN` for an empty batch.
///
/// # Errors
/// The records are malformed or exceed `max_decompressed_bytes`.
pub fn greatest_timestamp(
    batch: &Bytes,
    max_decompressed_bytes: usize,
) -> Result<i64, LookupError> {
    let greatest = lookup_greatest(batch, i64::MIN, max_decompressed_bytes)?;
    Ok(greatest.map_or(i64::MIN, |(_, timestamp)| timestamp))
}

fn header(batch: &[u8]) -> Result<BatchHeader, LookupError> {
    let header = BatchHeader::parse(batch).filter(|header| header.magic == 2);
    let header = header.ok_or(LookupError::NoBatch)?;
    header.attributes.compression().ok_or(LookupError::Codec)?;
    Ok(header)
}

fn lookup_error(error: RecordError) -> LookupError {
    match error {
        RecordError::Batch(_) => LookupError::NoBatch,
        RecordError::TooLarge { max } => LookupError::TooLarge { max },
        other => io::Error::new(io::ErrorKind::InvalidData, other).into(),
    }
}
