//! The content of one frame, before it has an offset.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};

use crate::error::{Error, Result};
use crate::record::{Header, RecordError, encode_record, put_record, record_len};
use crate::wal::{Batch, FrameContent, Framed, Summary};

/// Payloads of at least this size are checksummed by the submitter, while the disk is busy with other writes. For
/// smaller ones, combining two CRCs costs as much as checksumming them with the header.
const SUM_EARLY_BYTES: usize = 4096;

/// Encoded records up to this size share a per-thread buffer.
const SHARED_RECORD_BYTES: usize = 4096;

/// The size of that buffer. One queued record may pin all of it, so it does not exceed the default minimum weight of a
/// queue entry.
const SHARED_BYTES: usize = 16 << 10;

thread_local! {
    /// The buffer for this thread's small records. An allocation per record, freed by another thread, would cost both
    /// threads more than copying a 1 KiB record.
    static SHARED: RefCell<BytesMut> = RefCell::new(BytesMut::new());
}

/// The content of one frame, before it has an offset.
#[derive(Debug)]
pub struct Append(FrameContent);

/// Bytes with a precomputed checksum, which spares the writer thread a pass over them.
#[derive(Clone, Debug)]
pub struct ChecksummedBytes {
    bytes: Bytes,
    /// `None` for small payloads.
    crc: Option<u32>,
}

impl ChecksummedBytes {
    /// Computes the checksum of `bytes`.
    pub fn new(bytes: Bytes) -> Self {
        let crc = sum_early(&bytes);
        Self { bytes, crc }
    }
}

impl Append {
    /// A frame of one record. `timestamp_ms` counts from the Unix epoch.
    ///
    /// # Errors
    /// [`Error::Record`], [`Error::Timestamp`].
    pub fn record(
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[Header],
        timestamp_ms: u64,
    ) -> Result<Self> {
        let max_timestamp_ms =
            i64::try_from(timestamp_ms).map_err(|_| Error::Timestamp(timestamp_ms))?;
        let payload = encoded(key, value, headers)?;
        let crc = sum_early(&payload);
        Ok(Self(FrameContent::record(payload, max_timestamp_ms, crc)))
    }

    /// Creates the frame of a batch whose payload continues with `rest`.
    pub fn batch_with(mut batch: Batch, rest: ChecksummedBytes) -> Self {
        let ChecksummedBytes { bytes, crc } = rest;
        let crc = crc.map(|crc| {
            let mut all = sum(&batch.payload);
            let rest = crc32fast::Hasher::new_with_initial_len(crc, bytes.len() as u64);
            all.combine(&rest);
            all.finalize()
        });
        batch.payload.push(bytes);
        Self(FrameContent::batch(batch, crc))
    }

    /// The parts of the payload, in order.
    pub fn payload(&self) -> &[Bytes] {
        self.0.parts()
    }

    /// The number of records.
    pub fn record_count(&self) -> u32 {
        self.0.summary().record_count
    }

    /// The encoded frame length in bytes.
    pub fn frame_len(&self) -> usize {
        self.0.frame_len()
    }
}

impl From<Batch> for Append {
    fn from(batch: Batch) -> Self {
        let sums = batch.frame_len() >= SUM_EARLY_BYTES;
        let crc = sums.then(|| sum(&batch.payload).finalize());
        Self(FrameContent::batch(batch, crc))
    }
}

fn sum_early(bytes: &[u8]) -> Option<u32> {
    (bytes.len() >= SUM_EARLY_BYTES).then(|| crc32fast::hash(bytes))
}

fn sum(parts: &[Bytes]) -> crc32fast::Hasher {
    let mut crc = crc32fast::Hasher::new();
    for part in parts {
        crc.update(part);
    }
    crc
}

fn encoded(
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[Header],
) -> Result<Bytes, RecordError> {
    let len = record_len(key, value, headers);
    if len > SHARED_RECORD_BYTES {
        return encode_record(key, value, headers);
    }
    let shared = SHARED.try_with(|shared| {
        let mut shared = shared.borrow_mut();
        if shared.capacity() < len {
            *shared = BytesMut::with_capacity(SHARED_BYTES);
        }
        let put = put_record(&mut shared, key, value, headers);
        let record = shared.split().freeze();
        put.map(|()| record)
    });
    // Thread-locals may already be destroyed while the thread exits.
    shared.unwrap_or_else(|_| encode_record(key, value, headers))
}

impl Framed for Append {
    fn parts(&self) -> &[Bytes] {
        self.0.parts()
    }

    fn frame_len(&self) -> usize {
        self.0.frame_len()
    }

    fn summary(&self) -> Summary {
        self.0.summary()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FRAME_HEADER_LEN;
    use crate::record::Record;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn batch(payload: Vec<Bytes>) -> Batch {
        Batch {
            payload,
            record_count: 1,
            max_timestamp_ms: 0,
            leader_epoch: 0,
        }
    }

    proptest! {
        #[test]
        fn records_sharing_a_buffer_decode_independently(
            lens in vec((0..3_000_usize, 0..3_000_usize), 1..60),
        ) {
            let records: Vec<_> = lens.iter().zip(0_u8..).map(|((key, value), n)| {
                let (key, value) = (vec![n; *key], vec![!n; *value]);
                let headers = [Header::new("n", vec![n])];
                let append = Append::record(Some(&key), Some(&value), &headers, 7).unwrap();
                (append, Record { key: Some(key.into()), value: Some(value.into()), headers: headers.to_vec() })
            }).collect();
            for (append, record) in records {
                let [payload] = append.payload() else { panic!("one part") };
                prop_assert_eq!(append.frame_len(), FRAME_HEADER_LEN + payload.len());
                prop_assert_eq!(Record::decode(payload.clone()).unwrap(), record);
            }
        }

        #[test]
        fn precomputed_batch_checksum_covers_the_whole_payload(
            front in vec(any::<u8>(), 0..50), rest in vec(any::<u8>(), 3_900..4_300),
        ) {
            let (front, rest) = (Bytes::from(front), Bytes::from(rest));
            let append = Append::batch_with(batch(vec![front.clone()]), ChecksummedBytes::new(rest.clone()));
            let all = [&front[..], &rest].concat();
            prop_assert_eq!(append.payload().concat(), all.clone());
            prop_assert_eq!(append.frame_len(), FRAME_HEADER_LEN + all.len());
            let sum = (rest.len() >= SUM_EARLY_BYTES).then(|| crc32fast::hash(&all));
            prop_assert_eq!(append.summary().payload_crc, sum);
        }
    }
}
