//! Removes records from a stored batch, for compaction.
//!
//! A thinned batch keeps its offset range, base timestamp, producer fields and codec, so the
//! remaining records are copied byte for byte.

use bytes::Bytes;

use super::builder::{BatchBuilder, assemble};
use super::codec::Compression;
use super::header::BatchHeader;
use super::record::{Parser, RawRecord, RecordError, parts};

/// A batch whose records are decompressed.
#[derive(Debug)]
pub struct Unpacked {
    batch: Bytes,
    header: BatchHeader,
    codec: Compression,
    plain: Bytes,
}

/// What is left of a batch.
#[derive(Debug)]
pub struct Thinned {
    pub batch: Bytes,
    /// The largest timestamp of the remaining records, or -1.
    pub max_timestamp: i64,
}

impl Unpacked {
    pub fn new(batch: Bytes, max_decompressed_bytes: usize) -> Result<Self, RecordError> {
        let (header, codec, body) = parts(&batch)?;
        Ok(Self {
            plain: codec.decompress(body, max_decompressed_bytes)?,
            batch,
            header,
            codec,
        })
    }

    /// Calls `visit` for each record, in order.
    pub fn for_each<'a>(&'a self, mut visit: impl FnMut(RawRecord<'a>)) -> Result<(), RecordError> {
        let mut parser = Parser::over(self.header, &self.plain);
        while parser.has_next() {
            visit(parser.raw()?);
        }
        Ok(())
    }

    /// Keeps the records that `keep` accepts. `None` if there are none.
    pub fn retain(
        &self,
        mut keep: impl FnMut(&RawRecord<'_>) -> bool,
    ) -> Result<Option<Thinned>, RecordError> {
        let mut header = BatchHeader {
            record_count: 0,
            max_timestamp: -1,
            ..self.header
        };
        // Nothing is copied until a record is dropped.
        let (mut prefix_len, mut body) = (0, None);
        self.for_each(|record| {
            if !keep(&record) {
                body.get_or_insert_with(|| {
                    let mut body = Vec::with_capacity(self.plain.len());
                    body.extend_from_slice(&self.plain.slice(..prefix_len));
                    body
                });
                return;
            }
            header.record_count += 1;
            header.max_timestamp = header.max_timestamp.max(record.timestamp);
            match &mut body {
                Some(body) => body.extend_from_slice(record.encoded),
                None => prefix_len += record.encoded.len(),
            }
        })?;
        let batch = match body {
            _ if header.record_count == 0 => return Ok(None),
            Some(body) => assemble(header, &self.codec.compress(body.into())?),
            None => self.batch.clone(),
        };
        Ok(Some(Thinned {
            batch,
            max_timestamp: header.max_timestamp,
        }))
    }
}

/// A batch without records. It moves a consumer past `count` offsets.
pub fn empty_batch(base_offset: i64, count: i32, leader_epoch: i32) -> Bytes {
    empty(base_offset, count, leader_epoch).finish()
}

/// Like [`empty_batch`], for offsets that were compacted rather than [lost](BatchHeader::is_loss).
pub fn compacted_batch(count: i32) -> Bytes {
    let mut builder = empty(0, count, -1);
    let header = builder.header_mut();
    (header.base_timestamp, header.max_timestamp) = (0, 0);
    builder.finish()
}

/// Like [`empty_batch`], for [cached writes that may be lost](BatchHeader::is_unsynced_gap).
pub fn unsynced_batch(base_offset: i64, count: i32, leader_epoch: i32) -> Bytes {
    let mut builder = empty(base_offset, count, leader_epoch);
    let header = builder.header_mut();
    (header.base_timestamp, header.max_timestamp) = super::header::UNSYNCED_TIMESTAMPS;
    builder.finish()
}

fn empty(base_offset: i64, count: i32, leader_epoch: i32) -> BatchBuilder {
    let mut builder = BatchBuilder::new();
    let header = builder.header_mut();
    header.base_offset = base_offset;
    header.last_offset_delta = count - 1;
    header.leader_epoch = leader_epoch;
    builder
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{checksum, recompress, records};

    #[test]
    fn every_subset_survives_unchanged_in_every_codec() {
        let mut builder = BatchBuilder::new();
        builder.set_producer(7, 1, 40);
        let header = [(Bytes::from("h"), Some(Bytes::from("v")))];
        builder.push(500, Some(b"a"), Some(b"1"), &header);
        builder.push(900, None, Some(b""), &[]);
        builder.push(100, Some(b""), None, &header);
        builder.push(700, Some(&[9; 300]), Some(&[8; 300]), &[]);
        let plain = builder.finish();
        let decode = |batch: &Bytes| -> Vec<_> {
            records(batch, 1 << 20)
                .unwrap()
                .map(Result::unwrap)
                .collect()
        };
        for bits in 0..5 {
            let codec = Compression::from_bits(bits).unwrap();
            let batch = recompress(&plain, codec, 1 << 20).unwrap();
            let unpacked = Unpacked::new(batch.clone(), 1 << 20).unwrap();
            for subset in 0..16 {
                let mut expected = decode(&batch);
                let thinned = unpacked.retain(|raw| {
                    let record = &expected[usize::try_from(raw.offset).unwrap()];
                    assert_eq!(raw.key, record.key.as_deref());
                    assert_eq!(raw.is_tombstone, record.value.is_none());
                    subset >> raw.offset & 1 == 1
                });
                expected.retain(|record| subset >> record.offset & 1 == 1);
                let Some(thinned) = thinned.unwrap() else {
                    assert_eq!(expected, []);
                    continue;
                };
                assert_eq!(decode(&thinned.batch), expected);
                let newest = expected.iter().map(|record| record.timestamp).max();
                assert_eq!(Some(thinned.max_timestamp), newest);
                let header = BatchHeader::parse(&thinned.batch).unwrap();
                assert_eq!(header.crc, checksum(&thinned.batch));
                assert_eq!(header.attributes.compression(), Some(codec));
                assert_eq!((header.last_offset(), header.last_sequence()), (3, 43));
            }
        }
    }
}
