//! Streaming parser and validator for the records of a batch.
//!
//! A record is: length, attributes (one byte), timestamp delta, offset delta, key, value, header
//! count, then each header's key and value. Numbers are zigzag varints. Byte fields have a length
//! prefix, which is -1 for null.

use std::io::{self, BufRead};

use bytes::{Buf, Bytes};

use super::codec::{Compression, Decoder};
use super::header::{BatchHeader, HEADER_LEN, checksum};

/// The most bytes of records that an uncompressed batch can hold.
pub(super) const MAX_RECORDS_BYTES: usize = i32::MAX as usize;

/// A decoded record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Offset in the partition.
    pub offset: i64,
    /// Milliseconds since the Unix epoch; -1 for none.
    pub timestamp: i64,
    /// The key; `None` for null.
    pub key: Option<Bytes>,
    /// The value; `None` for null.
    pub value: Option<Bytes>,
    /// Header keys and values, in order.
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

/// A record within the decompressed bytes of its batch.
#[derive(Clone, Copy, Debug)]
pub struct RawRecord<'a> {
    pub offset: i64,
    pub timestamp: i64,
    pub key: Option<&'a [u8]>,
    pub is_tombstone: bool,
    pub(super) encoded: &'a [u8],
}

/// What the validation of a batch has found. Both timestamps are -1 if no record has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordSummary {
    /// The smallest timestamp other than -1, in milliseconds.
    pub min_timestamp: i64,
    /// The largest timestamp, in milliseconds; at least -1.
    pub max_timestamp: i64,
    /// Whether every record has a key.
    pub has_keys: bool,
    /// The size of the records without compression.
    pub decompressed_bytes: usize,
}

/// Why the records of a batch cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The batch as a whole is invalid.
    #[error("invalid record batch: {0}")]
    Batch(&'static str),
    /// A record is malformed or missing.
    #[error("invalid record {index} of the batch: {reason}")]
    Record {
        /// Position in the batch, from zero.
        index: i32,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The compressed stream is invalid.
    #[error("cannot decompress the record batch: {0}")]
    Compression(String),
    /// A size limit was reached. The batch may be valid.
    #[error("the record batch decompresses to more than {max} bytes")]
    TooLarge {
        /// The limit in bytes.
        max: usize,
    },
}

impl From<io::Error> for RecordError {
    #[cold]
    fn from(error: io::Error) -> Self {
        let own = error.downcast::<Self>();
        own.unwrap_or_else(|error| Self::Compression(error.to_string()))
    }
}

/// Iterates over the records of a batch, ending after the first error. Does not check the CRC.
///
/// # Errors
/// The batch is malformed, or decompresses to more than `max_decompressed_bytes`.
pub fn records(
    batch: &Bytes,
    max_decompressed_bytes: usize,
) -> Result<impl Iterator<Item = Result<Record, RecordError>> + Send + use<>, RecordError> {
    Ok(Parser::open(batch, max_decompressed_bytes)?.records(Parser::bytes))
}

/// Like [`records`], without a copy of each field. It decompresses the whole batch first, and each field keeps that in memory.
///
/// # Errors
/// As for [`records`].
pub fn shared_records(
    batch: &Bytes,
    max_decompressed_bytes: usize,
) -> Result<impl Iterator<Item = Result<Record, RecordError>> + Send + use<>, RecordError> {
    let (header, codec, body) = parts(batch)?;
    let plain = codec.decompress(body, max_decompressed_bytes)?.reader();
    Ok(
        Parser::new(header, plain, max_decompressed_bytes).records(|parser| {
            let mut length = 0;
            let mut rest = parser.source.get_ref().clone();
            let is_present = parser.field(|field| length = field.len())?;
            rest.truncate(rest.len() - parser.source.get_ref().len());
            rest.advance(rest.len() - length);
            Ok(is_present.then_some(rest))
        }),
    )
}

/// Checks a stored batch: its length, its checksum and [every record](validate_records).
///
/// # Errors
/// The first fault found.
pub fn verify(batch: &Bytes, max_block_bytes: usize) -> Result<RecordSummary, RecordError> {
    let (header, ..) = parts(batch)?;
    if header.size() != Some(batch.len()) {
        return Err(RecordError::Batch("bytes follow the batch"));
    }
    if header.crc != checksum(batch) {
        return Err(RecordError::Batch("CRC mismatch"));
    }
    validate_records(batch, max_block_bytes)
}

/// Checks that a batch holds exactly the records its header declares, well formed and with
/// consecutive offsets.
///
/// Records are streamed. Memory use is the codec's window, or one Snappy block of at most
/// `max_block_bytes`.
///
/// # Errors
/// The first fault found.
pub fn validate_records(
    batch: &Bytes,
    max_block_bytes: usize,
) -> Result<RecordSummary, RecordError> {
    validate_within(batch, max_block_bytes, MAX_RECORDS_BYTES)
}

/// [`validate_records`] that gives up after decompressing `max_bytes`.
pub(super) fn validate_within(
    batch: &Bytes,
    max_block_bytes: usize,
    max_bytes: usize,
) -> Result<RecordSummary, RecordError> {
    let (header, codec, body) = parts(batch)?;
    if header.record_count <= 0 || header.last_offset_delta != header.record_count - 1 {
        return Err(RecordError::Batch(
            "the record count does not match the offset range",
        ));
    }
    if codec == Compression::None {
        return Parser::new(header, &*body, usize::MAX).validate();
    }
    let decoder = codec.strict_decoder(body, max_block_bytes, max_bytes)?;
    Parser::new(header, decoder, max_bytes).validate()
}

/// Splits a batch into its header, codec and encoded records.
pub(super) fn parts(batch: &Bytes) -> Result<(BatchHeader, Compression, Bytes), RecordError> {
    let header = BatchHeader::parse(batch).filter(|header| header.magic == 2);
    let header = header.ok_or(RecordError::Batch("not format version 2"))?;
    let size = header
        .size()
        .filter(|size| (HEADER_LEN..=batch.len()).contains(size));
    let size = size.ok_or(RecordError::Batch("wrong batch length"))?;
    let codec = header.attributes.compression();
    let codec = codec.ok_or(RecordError::Batch("unknown compression codec"))?;
    Ok((header, codec, batch.slice(HEADER_LEN..size)))
}

/// Generic over its source, so that an uncompressed batch is parsed in place without dynamic calls.
pub(super) struct Parser<R> {
    header: BatchHeader,
    source: R,
    /// Index of the current record.
    index: i32,
    /// Unread bytes of the current record.
    remaining: usize,
    total_bytes: usize,
    max_bytes: usize,
}

impl Parser<Decoder> {
    pub(super) fn open(batch: &Bytes, max_bytes: usize) -> Result<Self, RecordError> {
        let (header, codec, body) = parts(batch)?;
        Ok(Self::new(
            header,
            codec.decoder(body, max_bytes, max_bytes)?,
            max_bytes,
        ))
    }
}

impl<'a> Parser<&'a [u8]> {
    pub(super) fn over(header: BatchHeader, plain: &'a [u8]) -> Self {
        Self::new(header, plain, usize::MAX)
    }

    /// Parses the next record up to its value, without copying.
    pub(super) fn raw(&mut self) -> Result<RawRecord<'a>, RecordError> {
        let all = self.source;
        let (delta, timestamp) = self.begin_record()?;
        let (before, mut length) = (self.source, 0);
        let has_key = self.field(|key| length = key.len())?;
        let end = before.len() - self.source.len();
        let has_value = self.field(|_| {})?;
        self.read(self.remaining, |_| {})?;
        self.end_record()?;
        Ok(RawRecord {
            offset: self.header.base_offset.saturating_add(delta),
            timestamp,
            key: before.get(end - length..end).filter(|_| has_key),
            is_tombstone: !has_value,
            encoded: all.get(..all.len() - self.source.len()).unwrap_or_default(),
        })
    }
}

#[expect(
    clippy::inline_always,
    reason = "these run for every field of every produced record"
)]
impl<R: BufRead> Parser<R> {
    fn new(header: BatchHeader, source: R, max_bytes: usize) -> Self {
        Self {
            header,
            source,
            index: 0,
            remaining: 0,
            total_bytes: 0,
            max_bytes,
        }
    }

    pub(super) fn has_next(&self) -> bool {
        self.index < self.header.record_count
    }

    /// Returns the next record's offset and timestamp and skips the rest of it.
    pub(super) fn position(&mut self) -> Result<(i64, i64), RecordError> {
        let (delta, timestamp) = self.begin_record()?;
        self.read(self.remaining, |_| {})?;
        self.end_record()?;
        Ok((self.header.base_offset.saturating_add(delta), timestamp))
    }

    /// `bytes` reads a field.
    fn records(
        mut self,
        bytes: impl Fn(&mut Self) -> Result<Option<Bytes>, RecordError>,
    ) -> impl Iterator<Item = Result<Record, RecordError>> {
        let mut failed = false;
        std::iter::from_fn(move || {
            (!failed && self.has_next()).then(|| self.record(&bytes).inspect_err(|_| failed = true))
        })
    }

    fn record(
        &mut self,
        bytes: impl Fn(&mut Self) -> Result<Option<Bytes>, RecordError>,
    ) -> Result<Record, RecordError> {
        let (delta, timestamp) = self.begin_record()?;
        let (key, value) = (bytes(self)?, bytes(self)?);
        let mut headers = Vec::new();
        for _ in 0..self.count("negative header count")? {
            // An empty header is two bytes encoded but far more decoded.
            self.charge(size_of::<(Bytes, Option<Bytes>)>())?;
            let key = bytes(self)?.ok_or_else(|| self.invalid("null header key"))?;
            headers.push((key, bytes(self)?));
        }
        self.total_bytes -= size_of_val(headers.as_slice());
        self.end_record()?;
        let offset = self.header.base_offset.saturating_add(delta);
        Ok(Record {
            offset,
            timestamp,
            key,
            value,
            headers,
        })
    }

    fn validate(mut self) -> Result<RecordSummary, RecordError> {
        let (mut min, mut max, mut has_keys) = (i64::MAX, -1, true);
        while self.has_next() {
            let (delta, timestamp) = self.begin_record()?;
            if delta != i64::from(self.index) {
                return Err(self.invalid("offsets are not consecutive"));
            }
            if timestamp != -1 {
                (min, max) = (min.min(timestamp), max.max(timestamp));
            }
            has_keys &= self.field(|_| {})?;
            self.field(|_| {})?;
            for _ in 0..self.count("negative header count")? {
                if !self.field(|_| {})? {
                    return Err(self.invalid("null header key"));
                }
                self.field(|_| {})?;
            }
            self.end_record()?;
        }
        // Reading to the end also makes the codec check its trailer.
        if !self.source.fill_buf()?.is_empty() {
            return Err(RecordError::Batch(
                "data remains after the declared number of records",
            ));
        }
        Ok(RecordSummary {
            min_timestamp: min.min(max),
            max_timestamp: max,
            has_keys,
            decompressed_bytes: self.total_bytes,
        })
    }

    /// Reads up to the key. Returns the offset delta and the timestamp.
    #[inline(always)]
    fn begin_record(&mut self) -> Result<(i64, i64), RecordError> {
        self.remaining = usize::MAX;
        let length = self.count("negative record length")?;
        self.charge(length.saturating_add(usize::MAX - self.remaining))?;
        self.remaining = length;
        let _attributes = self.byte()?;
        let timestamp = self.header.base_timestamp.checked_add(self.varint(64)?);
        let timestamp = timestamp.ok_or_else(|| self.invalid("timestamp overflow"))?;
        let delta = self.varint(32)?;
        if delta < 0 || delta > i64::from(self.header.last_offset_delta) {
            return Err(self.invalid("offset is outside the batch"));
        }
        if self.header.attributes.is_log_append_time() {
            return Ok((delta, self.header.max_timestamp));
        }
        Ok((delta, timestamp))
    }

    #[inline(always)]
    fn end_record(&mut self) -> Result<(), RecordError> {
        if self.remaining > 0 {
            return Err(self.invalid("record length exceeds its fields"));
        }
        self.index += 1;
        Ok(())
    }

    #[inline(always)]
    fn charge(&mut self, bytes: usize) -> Result<(), RecordError> {
        self.total_bytes = self.total_bytes.saturating_add(bytes);
        if self.total_bytes > self.max_bytes {
            return Err(RecordError::TooLarge {
                max: self.max_bytes,
            });
        }
        Ok(())
    }

    fn bytes(&mut self) -> Result<Option<Bytes>, RecordError> {
        let mut bytes = Vec::new();
        let is_present = self.field(|chunk| bytes.extend_from_slice(chunk))?;
        Ok(is_present.then(|| bytes.into()))
    }

    /// Passes a length-prefixed field to `sink`. Returns false if it is null.
    #[inline(always)]
    fn field(&mut self, sink: impl FnMut(&[u8])) -> Result<bool, RecordError> {
        let length = self.varint(32)?;
        if length == -1 {
            return Ok(false);
        }
        let length = usize::try_from(length).map_err(|_| self.invalid("negative field length"))?;
        self.read(length, sink)?;
        Ok(true)
    }

    #[inline(always)]
    fn count(&mut self, if_negative: &'static str) -> Result<usize, RecordError> {
        usize::try_from(self.varint(32)?).map_err(|_| self.invalid(if_negative))
    }

    #[inline(always)]
    fn varint(&mut self, bits: u32) -> Result<i64, RecordError> {
        let (mut value, mut shift) = (0_u64, 0);
        loop {
            let byte = self.byte()?;
            if shift + 7 > bits && byte >> (bits - shift) != 0 {
                return Err(self.invalid("varint is too long"));
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok((value >> 1).cast_signed() ^ -(value & 1).cast_signed());
            }
            shift += 7;
        }
    }

    #[inline(always)]
    fn byte(&mut self) -> Result<u8, RecordError> {
        let mut byte = 0;
        self.read(1, |chunk| byte = chunk.first().copied().unwrap_or(0))?;
        Ok(byte)
    }

    #[inline(always)]
    fn read(&mut self, mut length: usize, mut sink: impl FnMut(&[u8])) -> Result<(), RecordError> {
        if length > self.remaining {
            return Err(self.invalid("fields exceed the record length"));
        }
        self.remaining -= length;
        loop {
            let buffer = self.source.fill_buf()?;
            if let Some(last) = buffer.get(..length) {
                sink(last);
                self.source.consume(length);
                return Ok(());
            }
            let taken = buffer.len();
            if taken == 0 {
                return Err(self.invalid("the batch ends before the declared number of records"));
            }
            sink(buffer);
            self.source.consume(taken);
            length -= taken;
        }
    }

    #[inline(always)]
    fn invalid(&self, reason: &'static str) -> RecordError {
        RecordError::Record {
            index: self.index,
            reason,
        }
    }
}
