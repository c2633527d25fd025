//! Validates a produced batch and applies the topic's timestamp and compression settings.

use std::ops::RangeInclusive;

use bytes::Bytes;
use sq_config::{CompressionType, TimestampType};
use sq_protocol::ResponseError;
use sq_protocol::batch::{
    BatchError, BatchHeader, Compression, RawRecord, RecordError, Unpacked, check_timestamp,
    validate_in_transaction, validate_produced,
};
use sq_storage::wal::retention::MAX_TIMESTAMP_AHEAD_MS;

use super::Rejection;
use crate::broker::Broker;
use crate::cluster::membership::MAX_REPLICATED_BATCH_BYTES;
use crate::topics::Topic;

/// The most records that the error of one batch lists.
const MAX_RECORD_ERRORS: usize = 100;

/// Returns the bytes to store, and a header whose max timestamp comes from the records.
pub(super) async fn validate(
    broker: &Broker,
    topic: &Topic,
    version: i16,
    batch: &Bytes,
    has_transaction: bool,
) -> Result<(Bytes, BatchHeader), Rejection> {
    let mut max = topic.config.max_message_bytes as usize;
    if broker.topics.is_clustered() {
        max = max.min(MAX_REPLICATED_BATCH_BYTES);
    }
    let max_decompressed = broker.settings.limits.max_decompressed_bytes;
    let panicked = || Rejection::new(ResponseError::UnknownServerError, "batch validation failed");

    let mut header = if has_transaction {
        validate_in_transaction(batch, max, version)?
    } else {
        validate_produced(batch, max, version)?
    };
    let summary = broker.decoding.validate(batch, max_decompressed).await;
    let summary = summary.ok_or_else(panicked)??;
    header.max_timestamp = summary.max_timestamp;
    if topic.timestamp_type == TimestampType::CreateTime {
        let now_ms = broker.clock.wall_ms();
        if let Err(rejection) =
            check_create_time(broker, topic, &header, summary.min_timestamp, now_ms)
        {
            let (batch, allowed) = (batch.clone(), allowed_times(topic, now_ms));
            let search = broker.decoding.run(move || {
                find_records(batch, max_decompressed, |record| {
                    record.timestamp != -1 && !allowed.contains(&record.timestamp.into())
                })
            });
            let records = Box::pin(search)
                .await
                .and_then(Result::ok)
                .unwrap_or_default();
            return Err(Rejection {
                records,
                ..rejection
            });
        }
    }

    let mut batch = batch.clone();
    let is_compactable = summary.has_keys && summary.decompressed_bytes <= max_decompressed;
    if topic.compaction.is_some() && !is_compactable {
        let batch = batch.clone();
        let check = (broker.decoding).run(move || check_keys(batch, max_decompressed));
        Box::pin(check).await.ok_or_else(panicked)??;
    }
    if let Some(codec) = codec(topic.compression)
        && header.attributes.compression() != Some(codec)
    {
        let job = broker
            .decoding
            .recompress((batch, &summary), codec, max_decompressed);
        batch = job.await.ok_or_else(panicked)??;
        let length = batch.len();
        if length > max {
            return Err(BatchError::TooLarge { length, max }.into());
        }
    }
    Ok((batch, header))
}

/// The indexes of the records that an error is about (KIP-467).
fn find_records(
    batch: Bytes,
    max_decompressed_bytes: usize,
    is_invalid: impl Fn(&RawRecord<'_>) -> bool,
) -> Result<Vec<i32>, RecordError> {
    let (mut records, mut index) = (Vec::new(), 0);
    Unpacked::new(batch, max_decompressed_bytes)?.for_each(|record| {
        if is_invalid(&record) && records.len() < MAX_RECORD_ERRORS {
            records.push(index);
        }
        index += 1;
    })?;
    Ok(records)
}

/// Names the records without a key. Also refuses a batch that is too large for compaction to decompress.
fn check_keys(batch: Bytes, max_decompressed_bytes: usize) -> Result<(), Rejection> {
    let records = find_records(batch, max_decompressed_bytes, |record| record.key.is_none())?;
    if records.is_empty() {
        return Ok(());
    }
    let message = "a compacted topic needs a key in every record";
    Err(Rejection {
        records,
        ..Rejection::new(ResponseError::InvalidRecord, message)
    })
}

fn allowed_times(topic: &Topic, now_ms: u64) -> RangeInclusive<i128> {
    let (now_ms, before_ms) = (i128::from(now_ms), topic.timestamp_before_max_ms);
    let earliest = before_ms.map_or(i128::MIN, |ms| now_ms - i128::from(ms));
    earliest..=now_ms + i128::from(topic.config.timestamp_after_max_ms)
}

fn check_create_time(
    broker: &Broker,
    topic: &Topic,
    header: &BatchHeader,
    min_timestamp: i64,
    now_ms: u64,
) -> Result<(), Rejection> {
    check_timestamp(header, now_ms, topic.config.timestamp_after_max_ms)?;
    let age_ms = i128::from(now_ms) - i128::from(min_timestamp);
    if let Some(max_ms) = topic.timestamp_before_max_ms
        && min_timestamp != -1
        && age_ms > max_ms.into()
    {
        let message = format!(
            "a record timestamp is {age_ms} ms before the broker's clock; \
             message.timestamp.before.max.ms is {max_ms}"
        );
        return Err(Rejection::new(ResponseError::InvalidTimestamp, message));
    }
    if check_timestamp(header, now_ms, MAX_TIMESTAMP_AHEAD_MS).is_err()
        && let Some(suppressed) = broker.future_timestamps.should_log(broker.clock.now())
    {
        tracing::warn!(topic = %topic.record.name, timestamp = header.max_timestamp, suppressed,
            "record timestamp is over 100 years ahead, so retention will use the append time; \
             producers must send milliseconds");
    }
    Ok(())
}

fn codec(setting: CompressionType) -> Option<Compression> {
    match setting {
        CompressionType::Uncompressed => Some(Compression::None),
        CompressionType::Gzip => Some(Compression::Gzip),
        CompressionType::Snappy => Some(Compression::Snappy),
        CompressionType::Lz4 => Some(Compression::Lz4),
        CompressionType::Zstd => Some(Compression::Zstd),
        CompressionType::Producer => None,
    }
}

impl From<BatchError> for Rejection {
    fn from(error: BatchError) -> Self {
        Self::new(error.response(), error)
    }
}

impl From<RecordError> for Rejection {
    /// The checksum matched, so a retry cannot help: never the retriable `CORRUPT_MESSAGE`.
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::TooLarge { .. } => Self::new(ResponseError::MessageTooLarge, error),
            RecordError::Record { index, .. } => Self {
                records: vec![index],
                ..Self::new(ResponseError::InvalidRecord, error)
            },
            _ => Self::new(ResponseError::InvalidRecord, error),
        }
    }
}
