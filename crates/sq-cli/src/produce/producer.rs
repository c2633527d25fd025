//! Compresses and sends batches.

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
use sq_protocol::batch::{Compression, recompress, records};

use super::backlog::{Batch, Chunk};
use super::resume::Position;
use crate::cluster_client::{ClusterClient, CommandError, Route, check, topic_name};

/// An idempotent producer, so that retries store no duplicates.
pub(super) struct Producer<'a> {
    client: ClusterClient,
    topic: &'a str,
    compression: Compression,
    /// The batches not yet acknowledged, by partition. The next one to send comes last.
    pending: BTreeMap<i32, Vec<Encoded>>,
    /// The highest line that is stored, or may be.
    last_sent: u64,
    pub(super) id: i64,
    epoch: i16,
    sequences: BTreeMap<i32, i32>,
}

struct Encoded {
    plain: Bytes,
    compressed: Bytes,
    sequence: i32,
    lines: Vec<Position>,
}

impl Encoded {
    fn last_line(&self) -> u64 {
        self.lines.last().map_or(0, |position| position.line)
    }
}

/// Whether a smaller batch may be accepted.
fn is_invalid(code: i16) -> bool {
    let error = ResponseError::try_from_code(code);
    matches!(
        error,
        Some(MessageTooLarge | InvalidRecord | InvalidTimestamp)
    )
}

/// Whether the batch is certainly not stored.
fn is_refused(code: i16) -> bool {
    let error = ResponseError::try_from_code(code);
    is_invalid(code)
        || matches!(
            error,
            Some(InvalidTopicException | PolicyViolation | TopicAuthorizationFailed)
        )
}

fn sequence_after(sequence: i32, count: usize) -> Result<i32, CommandError> {
    Ok(sequence.wrapping_add(i32::try_from(count)?) & i32::MAX)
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

    /// An error comes with the first line that is not acknowledged.
    pub(super) async fn write(&mut self, chunk: Chunk) -> Result<(), (CommandError, Position)> {
        let lines = chunk
            .batches
            .values()
            .filter_map(|batch| batch.lines.first());
        let start = lines.min().copied().unwrap_or(Position::START);
        for (partition, batch) in chunk.batches {
            let encoded = self
                .number(partition, batch)
                .map_err(|error| (error, start))?;
            self.pending.insert(partition, vec![encoded]);
        }
        self.flush().await.map_err(|error| {
            let lines = self
                .pending
                .values()
                .flatten()
                .filter_map(|b| b.lines.first());
            (error, lines.min().copied().unwrap_or(start))
        })
    }

    /// What has been written, and how to go on. `next` is the first line that is not acknowledged.
    pub(super) fn progress(&self, next: Position) -> String {
        next.advice(self.last_sent)
    }

    fn number(&mut self, partition: i32, batch: Batch) -> Result<Encoded, CommandError> {
        let next = self.sequences.entry(partition).or_default();
        let sequence = std::mem::replace(next, sequence_after(*next, batch.lines.len())?);
        self.encode(batch, sequence)
    }

    fn encode(&self, mut batch: Batch, sequence: i32) -> Result<Encoded, CommandError> {
        batch.records.set_producer(self.id, self.epoch, sequence);
        let plain = batch.records.finish();
        Ok(Encoded {
            compressed: recompress(&plain, self.compression, plain.len())?,
            plain,
            sequence,
            lines: batch.lines,
        })
    }

    /// The second half comes first.
    fn split(&self, batch: &Encoded) -> Result<[Encoded; 2], CommandError> {
        let (mut first, mut second) = (Batch::default(), Batch::default());
        for (record, line) in records(&batch.plain, usize::MAX)?.zip(&batch.lines) {
            let is_early = first.lines.len() < batch.lines.len() / 2;
            let (record, half) = (record?, if is_early { &mut first } else { &mut second });
            let (key, value) = (record.key.as_deref(), record.value.as_deref());
            half.records
                .push(record.timestamp, key, value, &record.headers);
            half.lines.push(*line);
        }
        let middle = sequence_after(batch.sequence, first.lines.len())?;
        Ok([
            self.encode(second, middle)?,
            self.encode(first, batch.sequence)?,
        ])
    }

    async fn flush(&mut self) -> Result<(), CommandError> {
        let mut by_leader = BTreeMap::<_, Vec<_>>::new();
        for partition in self.pending.keys() {
            let leader = self.client.cached_leader(self.topic, *partition);
            by_leader.entry(leader).or_default().push(*partition);
        }
        for partitions in by_leader.into_values().filter(|all| all.len() > 1) {
            self.send_together(&partitions).await?;
        }
        while let Some((partition, mut batches)) = self.pending.pop_first() {
            if let Err(error) = self.send(partition, &mut batches).await {
                self.pending.insert(partition, batches);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Sends one request for partitions of one leader. Those that fail stay pending.
    async fn send_together(&mut self, partitions: &[i32]) -> Result<(), CommandError> {
        let (mut batches, mut last_lines) = (Vec::new(), BTreeMap::new());
        for partition in partitions {
            if let Some(batch) = self.pending.get(partition).and_then(|all| all.last()) {
                batches.push((*partition, batch.compressed.clone()));
                last_lines.insert(*partition, batch.last_line());
            }
        }
        let results = self.send_batches(batches).await;
        for result in results.iter().flatten() {
            if result.error_code == 0 {
                self.pending.remove(&result.index);
            } else if is_refused(result.error_code) {
                last_lines.remove(&result.index);
            }
        }
        self.last_sent = last_lines.into_values().fold(self.last_sent, u64::max);
        results.map(drop)
    }

    /// Sends and removes batches in order. A batch that is refused for its size or for a record is split, until it
    /// fits or the line at fault is found.
    async fn send(
        &mut self,
        partition: i32,
        batches: &mut Vec<Encoded>,
    ) -> Result<(), CommandError> {
        let mut max_records = usize::MAX;
        while let Some(batch) = batches.last() {
            let count = batch.lines.len();
            if count > max_records {
                let halves = self.split(batch)?;
                batches.splice(batches.len() - 1.., halves);
                continue;
            }
            let stored = self.last_sent;
            self.last_sent = stored.max(batch.last_line());
            let mut result = self.send_batch(partition, &batch.compressed).await?;
            // A record that does not compress may fit the topic's limit only as it is.
            let has_grown = batch.compressed.len() > batch.plain.len();
            if result.error_code == MessageTooLarge.code() && count == 1 && has_grown {
                result = self.send_batch(partition, &batch.plain).await?;
            }
            if is_refused(result.error_code) {
                self.last_sent = stored;
            }
            if is_invalid(result.error_code) && count > 1 {
                max_records = count.div_ceil(2);
                continue;
            }
            self.check(partition, batch, &result)?;
            batches.pop();
        }
        Ok(())
    }

    fn check(
        &self,
        partition: i32,
        batch: &Encoded,
        result: &PartitionProduceResponse,
    ) -> Result<(), CommandError> {
        let line = batch.lines.first().map_or(0, |position| position.line);
        let subject = format!("line {line}: {}/{partition}", self.topic);
        let first = || records(&batch.plain, usize::MAX).ok()?.next()?.ok();
        let lacks_key = result.error_code == InvalidRecord.code()
            && first().is_some_and(|record| record.key.is_none());
        let remedy = if lacks_key {
            "; give it a key with -k or -K, or in the JSON"
        } else {
            ""
        };
        check(&subject, result.error_code, result.error_message.as_deref())
            .map_err(|error| anyhow!("{error}{remedy}"))
    }

    async fn send_batch(
        &mut self,
        partition: i32,
        batch: &Bytes,
    ) -> Result<PartitionProduceResponse, CommandError> {
        let mut results = self.send_batches(vec![(partition, batch.clone())]).await?;
        results.pop().context("empty Produce response")
    }

    /// Routes and retries the request for its first partition.
    async fn send_batches(
        &mut self,
        batches: Vec<(i32, Bytes)>,
    ) -> Result<Vec<PartitionProduceResponse>, CommandError> {
        let routed = batches.first().map_or(0, |(partition, _)| *partition);
        let data = batches.into_iter().map(|(partition, batch)| {
            PartitionProduceData::default()
                .with_index(partition)
                .with_records(Some(batch))
        });
        let data = TopicProduceData::default()
            .with_name(topic_name(self.topic))
            .with_partition_data(data.collect());
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(self.client.timeout_ms())
            .with_topic_data(vec![data]);
        let code = |response: &ProduceResponse| {
            let mut results = response
                .responses
                .iter()
                .flat_map(|t| &t.partition_responses);
            results
                .find(|p| p.index == routed)
                .map_or(0, |p| p.error_code)
        };
        let mut response = self
            .client
            .call(Route::Leader(self.topic, routed), 9, &request, code)
            .await?;
        self.client.allow_for_throttle(response.throttle_time_ms);
        let topic = response.responses.pop();
        Ok(topic.map_or_default(|t| t.partition_responses))
    }
}
