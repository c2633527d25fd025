//! Batches, compresses and sends records.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use kafka_protocol::error::ResponseError::{
    self, InvalidRecord, InvalidTimestamp, InvalidTopicException, MessageTooLarge, PolicyViolation,
    TopicAuthorizationFailed,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest, ProduceResponse};
use sq_protocol::batch::{BatchBuilder, Compression, recompress};
use sq_sim::{Clock, SystemClock};

use super::resume::Position;
use super::{BATCH_BYTES, Line};
use crate::cluster_client::{ClusterClient, CommandError, Route, check, topic_name};

/// An idempotent producer, so that retries store no duplicates.
pub(super) struct Producer<'a> {
    client: ClusterClient,
    topic: &'a str,
    compression: Compression,
    /// The lines not yet acknowledged, by partition.
    pub(super) pending: BTreeMap<i32, Vec<Line>>,
    /// The highest line that is stored, or may be.
    last_sent: u64,
    pub(super) id: i64,
    epoch: i16,
    sequences: BTreeMap<i32, i32>,
}

impl<'a> Producer<'a> {
    pub(super) async fn start(
        mut client: ClusterClient,
        topic: &'a str,
        compression: Compression,
    ) -> Result<Self, CommandError> {
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        let response = client
            .call(Route::Any, 4, &request, |r| r.error_code)
            .await?;
        check("producer id", response.error_code, None)?;
        Ok(Self {
            client,
            topic,
            compression,
            pending: BTreeMap::new(),
            last_sent: 0,
            id: response.producer_id.0,
            epoch: response.producer_epoch,
            sequences: BTreeMap::new(),
        })
    }

    pub(super) async fn flush(&mut self) -> Result<(), CommandError> {
        while let Some((partition, mut lines)) = self.pending.pop_first() {
            if let Err(error) = self.send(partition, &mut lines).await {
                self.pending.insert(partition, lines);
                return Err(error);
            }
        }
        Ok(())
    }

    /// What has been written, and how to go on. `next` is the first line that was not queued.
    pub(super) fn progress(&self, next: Position) -> String {
        let waiting = self.pending.values().flatten().map(|line| line.position);
        waiting.min().unwrap_or(next).advice(self.last_sent)
    }

    /// Sends and removes lines in order. A batch that is refused for its size or for a record is split, until it
    /// fits or the line at fault is found.
    async fn send(&mut self, partition: i32, lines: &mut Vec<Line>) -> Result<(), CommandError> {
        let mut max_records = lines.len();
        while let Some(first) = lines.first() {
            let sequence = self.sequences.get(&partition).copied().unwrap_or(0);
            let now = i64::try_from(SystemClock.wall_ms())?;
            let (mut batch, mut count) = (BatchBuilder::new(), 0);
            batch.set_producer(self.id, self.epoch, sequence);
            while let Some(Line { record, .. }) = lines.get(count)
                && count < max_records
                && batch.size_bytes() < BATCH_BYTES
            {
                let (key, value) = (record.key.as_deref(), record.value.as_deref());
                batch.push(
                    record.timestamp_ms.unwrap_or(now),
                    key,
                    value,
                    &record.headers,
                );
                count += 1;
            }
            let plain = batch.finish();
            let compressed = recompress(&plain, self.compression, plain.len())?;
            let has_grown = compressed.len() > plain.len();
            let (stored, last) = (
                self.last_sent,
                lines.iter().take(count).next_back().unwrap_or(first),
            );
            self.last_sent = stored.max(last.position.line);
            let mut result = self.send_batch(partition, compressed).await?;
            // A record that does not compress may fit the topic's limit only as it is.
            if result.error_code == MessageTooLarge.code() && count == 1 && has_grown {
                result = self.send_batch(partition, plain).await?;
            }
            let error = ResponseError::try_from_code(result.error_code);
            let is_invalid = matches!(
                error,
                Some(MessageTooLarge | InvalidRecord | InvalidTimestamp)
            );
            if is_invalid
                || matches!(
                    error,
                    Some(InvalidTopicException | PolicyViolation | TopicAuthorizationFailed)
                )
            {
                self.last_sent = stored;
            }
            if is_invalid && count > 1 {
                max_records = count / 2;
                continue;
            }
            let subject = format!("line {}: {}/{partition}", first.position.line, self.topic);
            let remedy = match error {
                Some(InvalidRecord) if first.record.key.is_none() => {
                    "; give it a key with -k or -K, or in the JSON"
                }
                _ => "",
            };
            check(&subject, result.error_code, result.error_message.as_deref())
                .map_err(|error| anyhow!("{error}{remedy}"))?;
            self.sequences.insert(
                partition,
                sequence.wrapping_add(i32::try_from(count)?) & i32::MAX,
            );
            lines.drain(..count);
        }
        Ok(())
    }

    async fn send_batch(
        &mut self,
        partition: i32,
        batch: Bytes,
    ) -> Result<PartitionProduceResponse, CommandError> {
        let data = PartitionProduceData::default()
            .with_index(partition)
            .with_records(Some(batch));
        let data = TopicProduceData::default()
            .with_name(topic_name(self.topic))
            .with_partition_data(vec![data]);
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(self.client.timeout_ms())
            .with_topic_data(vec![data]);
        let result =
            |r: &ProduceResponse| r.responses.first()?.partition_responses.first().cloned();
        let code = |r: &ProduceResponse| result(r).map_or(0, |p| p.error_code);
        let response = self
            .client
            .call(Route::Leader(self.topic, partition), 9, &request, code)
            .await?;
        self.client.allow_for_throttle(response.throttle_time_ms);
        result(&response).context("empty Produce response")
    }
}
