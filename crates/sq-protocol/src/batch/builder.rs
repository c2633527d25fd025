//! Builds and recompresses record batches.

use bytes::Bytes;

use super::codec::Compression;
use super::header::{Attributes, BatchHeader, HEADER_LEN, LENGTH_OVERHEAD, TRANSACTIONAL};
use super::record::{RecordError, parts};

/// Builds an uncompressed batch as a producer sends it. A valid batch has at least one record.
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    header: BatchHeader,
    body: Vec<u8>,
    /// The last record, whose length goes before it.
    record: Vec<u8>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl BatchBuilder {
    /// Creates an empty batch without a producer id.
    pub fn new() -> Self {
        let header = BatchHeader {
            base_offset: 0,
            batch_length: 0,
            leader_epoch: -1,
            magic: 2,
            crc: 0,
            attributes: Attributes(0),
            last_offset_delta: -1,
            base_timestamp: -1,
            max_timestamp: -1,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            record_count: 0,
        };
        Self {
            header,
            body: Vec::new(),
            record: Vec::new(),
        }
    }

    /// Marks the batch as sent by an idempotent producer.
    pub fn set_producer(&mut self, id: i64, epoch: i16, base_sequence: i32) {
        self.header.producer_id = id;
        self.header.producer_epoch = epoch;
        self.header.base_sequence = base_sequence;
    }

    /// Marks the batch as part of a transaction.
    pub fn set_transactional(&mut self) {
        self.header.attributes.0 |= TRANSACTIONAL;
    }

    pub(super) fn header_mut(&mut self) -> &mut BatchHeader {
        &mut self.header
    }

    /// Adds a record.
    pub fn push(
        &mut self,
        timestamp_ms: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(Bytes, Option<Bytes>)],
    ) {
        let header = &mut self.header;
        if header.record_count == 0 {
            header.base_timestamp = timestamp_ms;
        }
        header.max_timestamp = header.max_timestamp.max(timestamp_ms);
        header.last_offset_delta = header.record_count;
        header.record_count = header.record_count.saturating_add(1);

        let record = &mut self.record;
        record.clear();
        record.push(0);
        put_varint(record, timestamp_ms.wrapping_sub(header.base_timestamp));
        put_varint(record, header.last_offset_delta.into());
        put_field(record, key);
        put_field(record, value);
        put_varint(record, (headers.len() as u64).cast_signed());
        for (key, value) in headers {
            put_field(record, Some(key));
            put_field(record, value.as_deref());
        }
        put_field(&mut self.body, Some(record));
    }

    /// Whether no record was added.
    pub fn is_empty(&self) -> bool {
        self.body.is_empty()
    }

    /// The number of records.
    pub fn record_count(&self) -> usize {
        self.header.record_count.cast_unsigned() as usize
    }

    /// The encoded size, header included.
    pub fn size_bytes(&self) -> usize {
        HEADER_LEN + self.body.len()
    }

    /// Encodes the batch.
    pub fn finish(self) -> Bytes {
        assemble(self.header, &self.body)
    }
}

/// Re-encodes a batch with another codec. Records and producer fields are unchanged.
///
/// # Errors
/// The batch cannot be decompressed within `max_decompressed_bytes`.
pub fn recompress(
    batch: &Bytes,
    target: Compression,
    max_decompressed_bytes: usize,
) -> Result<Bytes, RecordError> {
    let (mut header, codec, body) = parts(batch)?;
    if codec == target {
        return Ok(batch.clone());
    }
    let body = codec.decompress(body, max_decompressed_bytes)?;
    header.attributes.0 = header.attributes.0 & !Compression::BITS | target as i16;
    Ok(assemble(header, &target.compress(body)?))
}

pub(super) fn assemble(mut header: BatchHeader, body: &[u8]) -> Bytes {
    let length = HEADER_LEN - LENGTH_OVERHEAD + body.len();
    header.batch_length = i32::try_from(length).unwrap_or(i32::MAX);
    [&header.encode(body), body].concat().into()
}

fn put_field(out: &mut Vec<u8>, field: Option<&[u8]>) {
    put_varint(
        out,
        field.map_or(-1, |bytes| (bytes.len() as u64).cast_signed()),
    );
    out.extend_from_slice(field.unwrap_or_default());
}

fn put_varint(out: &mut Vec<u8>, value: i64) {
    let mut rest = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while rest >= 0x80 {
        out.push((rest & 0x7f) as u8 | 0x80);
        rest >>= 7;
    }
    out.push((rest & 0x7f) as u8);
}
