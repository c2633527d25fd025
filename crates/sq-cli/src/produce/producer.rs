//! Compresses and sends batches.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use kafka_protocol::error::ResponseError::{
    self, InvalidRecord, InvalidTimestamp, InvalidTopicException, MessageTooLarge,
    OutOfOrderSequenceNumber, PolicyViolation, TopicAuthorizationFailed,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::produce_response::PartitionProduceResponse;
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest, ProduceResponse};
use sq_protocol::batch::{Compression, recompress, records};

use super::backlog::{Batch, Chunk};
use super::resume::Position;
use crate::cluster_client::{ClusterClient, CommandError, Route, check, topic_name};

/// A broker recognizes a retry of this many batches of a partition.
const MAX_IN_FLIGHT: usize = 5;

/// An idempotent producer, so that retries store no duplicates.
pub(super) struct Producer<'a> {
    client: ClusterClient,
    topic: &'a str,
    compression: Compression,
    /// The batches not yet acknowledged, by partition. The next one to send comes last.
    pending: BTreeMap<i32, Vec<Encoded>>,
    /// The highest line that is stored, or may be.
    last_sent: u64,
    /// The bytes that may be pipelined: twice what the broker has just taken without throttling. A throttle is not
    /// seen while requests are being sent, so it must end before their timeout.
    window_bytes: usize,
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
            window_bytes: 0,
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
            .filter_map(|batches| batches.first()?.lines.first());
        let start = lines.min().copied().unwrap_or(Position::START);
        for (partition, batches) in chunk.batches {
            let encoded = batches.into_iter().map(|b| self.number(partition, b));
            let encoded: Result<Vec<_>, _> = encoded.collect();
            let mut encoded = encoded.map_err(|error| (error, start))?;
            encoded.reverse();
            self.pending.insert(partition, encoded);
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
        let pending = Vec::from_iter(self.pending.keys().map(|index| (self.topic, *index)));
        let by_leader = self.client.by_leader(&pending, usize::MAX).await;
        for partitions in by_leader.into_iter().filter(|all| all.len() > 1) {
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

    /// Sends one request with the first batch of each of one leader's partitions. Those that fail stay pending.
    async fn send_together(&mut self, partitions: &[(&str, i32)]) -> Result<(), CommandError> {
        let (mut batches, mut last_lines) = (Vec::new(), BTreeMap::new());
        for (_, partition) in partitions {
            if let Some(batch) = self.pending.get(partition).and_then(|all| all.last()) {
                batches.push((*partition, batch.compressed.clone()));
                last_lines.insert(*partition, batch.last_line());
            }
        }
        let results = self.send_requests(&[batches]).await;
        for result in results.iter().flatten() {
            if result.error_code == 0 {
                self.pending.get_mut(&result.index).and_then(Vec::pop);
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
            if let in_flight @ 2.. = self.in_flight(batches, max_records) {
                self.send_pipelined(partition, batches, in_flight).await?;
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

    /// How many of the next batches may be pipelined. Their sequences keep a broker from storing one after a refusal,
    /// but only once it knows the producer.
    fn in_flight(&self, batches: &[Encoded], max_records: usize) -> usize {
        let mut bytes = 0;
        let next = batches.iter().rev().take(MAX_IN_FLIGHT);
        let next = next.take_while(|batch| {
            bytes += batch.compressed.len();
            batch.sequence != 0 && batch.lines.len() <= max_records && bytes <= self.window_bytes
        });
        next.count()
    }

    /// Sends the next `count` batches, and removes those before the first failure.
    async fn send_pipelined(
        &mut self,
        partition: i32,
        batches: &mut Vec<Encoded>,
        count: usize,
    ) -> Result<(), CommandError> {
        let sent = || batches.iter().rev().take(count);
        let requests = sent().map(|batch| vec![(partition, batch.compressed.clone())]);
        let results = self.send_requests(&Vec::from_iter(requests)).await;
        let mut codes = results.iter().flatten().map(|result| result.error_code);
        let acknowledged = codes.clone().take_while(|code| *code == 0).count();
        let is_unstored = |code| is_refused(code) || code == OutOfOrderSequenceNumber.code();
        let in_doubt = sent().filter(|_| !codes.next().is_some_and(is_unstored));
        self.last_sent = (in_doubt.map(Encoded::last_line)).fold(self.last_sent, u64::max);
        batches.truncate(batches.len() - acknowledged);
        results.map(drop)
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
        let request = vec![(partition, batch.clone())];
        let mut results = self.send_requests(&[request]).await?;
        results.pop().context("empty Produce response")
    }

    /// Each request has batches by partition. They are routed and retried for the first partition.
    async fn send_requests(
        &mut self,
        requests: &[Vec<(i32, Bytes)>],
    ) -> Result<Vec<PartitionProduceResponse>, CommandError> {
        let batches = || requests.iter().flatten();
        let routed = batches().next().map_or(0, |(partition, _)| *partition);
        let code = |response: &ProduceResponse| {
            let mut results = response
                .responses
                .iter()
                .flat_map(|t| &t.partition_responses);
            results
                .find(|p| p.index == routed)
                .map_or(0, |p| p.error_code)
        };
        let requests = Vec::from_iter(requests.iter().map(|batches| self.request(batches)));
        let route = Route::Leader(self.topic, routed);
        let responses = self.client.pipeline(route, 9, &requests, &code).await?;
        let throttle_ms = responses.iter().map(|r| r.throttle_time_ms).max();
        self.client.allow_for_throttle(throttle_ms.unwrap_or(0));
        let topics = responses.into_iter().flat_map(|r| r.responses);
        let results = Vec::from_iter(topics.flat_map(|t| t.partition_responses));
        ensure!(
            results.len() == batches().count(),
            "the Produce response has other partitions than its request"
        );
        let is_clear = throttle_ms <= Some(0) && results.iter().all(|p| p.error_code == 0);
        let bytes: usize = batches().map(|(_, batch)| batch.len()).sum();
        self.window_bytes = if is_clear { 2 * bytes } else { 0 };
        Ok(results)
    }

    fn request(&self, batches: &[(i32, Bytes)]) -> ProduceRequest {
        let data = batches.iter().map(|(partition, batch)| {
            PartitionProduceData::default()
                .with_index(*partition)
                .with_records(Some(batch.clone()))
        });
        let data = TopicProduceData::default()
            .with_name(topic_name(self.topic))
            .with_partition_data(data.collect());
        ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(self.client.timeout_ms())
            .with_topic_data(vec![data])
    }
}
