//! A record batch, as a client sends it.

use anyhow::Result;
use bytes::{Bytes, BytesMut};
use kafka_protocol::records::{
    Compression, NO_PARTITION_LEADER_EPOCH, NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE, Record,
    RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};

/// A timestamp in November 2023.
pub(crate) const OLD_TIMESTAMP_MS: i64 = 1_700_000_000_000;

/// One uncompressed batch of the values, without keys.
pub(crate) fn batch(values: &[&[u8]]) -> Result<Bytes> {
    let records = values
        .iter()
        .map(|value| (None, Bytes::copy_from_slice(value)));
    keyed_batch(records, OLD_TIMESTAMP_MS)
}

/// One uncompressed batch of keys and values.
pub(crate) fn keyed_batch(
    records: impl Iterator<Item = (Option<Bytes>, Bytes)>,
    timestamp_ms: i64,
) -> Result<Bytes> {
    // The encoder puts records in one batch if their sequences rise with their offsets.
    let records: Vec<_> = (0_i64..)
        .zip(NO_SEQUENCE..)
        .zip(records)
        .map(|((offset, sequence), (key, value))| Record {
            transactional: false,
            control: false,
            partition_leader_epoch: NO_PARTITION_LEADER_EPOCH,
            producer_id: NO_PRODUCER_ID,
            producer_epoch: NO_PRODUCER_EPOCH,
            timestamp_type: TimestampType::Creation,
            offset,
            sequence,
            delete_horizon: false,
            timestamp: timestamp_ms,
            key,
            value: Some(value),
            headers: [].into_iter().collect(),
        })
        .collect();
    let options = RecordEncodeOptions {
        version: 2,
        compression: Compression::None,
    };
    let mut out = BytesMut::new();
    RecordBatchEncoder::encode(&mut out, &records, &options)?;
    Ok(out.freeze())
}

/// An incompressible value of `bytes` bytes.
pub(crate) fn value(bytes: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    (0..bytes)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[0]
        })
        .collect()
}
