//! `sq produce`: writes each line of standard input as a record.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::process::ExitCode;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest, ProduceResponse};
use sq_protocol::batch::BatchBuilder;
use sq_sim::{Clock, SystemClock};

use super::cluster_client::{Broker, ClusterClient, CommandError, Route, check, topic_name};
use super::{finish, key_value};

const BATCH_BYTES: usize = 256 << 10;
const MAX_LINE_BYTES: usize = 96 << 20;

/// Arguments of `sq produce`.
#[derive(Clone, Debug, Args)]
pub struct ProduceArgs {
    /// Topic name.
    topic: String,
    /// Key of every record.
    #[arg(short, long, conflicts_with = "key_separator")]
    key: Option<String>,
    /// Split each line into key and value at the first SEP. Lines without it have no key.
    #[arg(short = 'K', long, value_name = "SEP", value_parser = NonEmptyStringValueParser::new())]
    key_separator: Option<String>,
    /// Header of every record (repeatable).
    #[arg(short = 'H', long, value_name = "KEY=VALUE", value_parser = key_value)]
    header: Vec<(String, String)>,
    /// Partition [default: by key hash, as in the Java client; in rotation without a key].
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    #[command(flatten)]
    broker: Broker,
}

struct Line {
    number: u64,
    key: Option<Vec<u8>>,
    value: Vec<u8>,
}

impl ProduceArgs {
    /// Runs the command. It succeeds only if every record was acknowledged.
    pub async fn run(self) -> ExitCode {
        finish(&[], self.execute(io::stdin()).await)
    }

    async fn execute(&self, input: impl Read) -> Result<(), CommandError> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        let count = i32::try_from(client.topic(&self.topic, true).await?.partitions.len())?;
        let wanted = self.partition.unwrap_or(0);
        ensure!(
            wanted < count,
            "{} has no partition {wanted} (partition count: {count})",
            self.topic
        );
        let mut producer = Producer::start(client, self).await?;
        let mut input = BufReader::with_capacity(BATCH_BYTES, input);
        let mut pending = BTreeMap::<i32, Vec<Line>>::new();
        let mut unkeyed = i32::try_from(producer.id.rem_euclid(count.into()))?;
        for number in 1_u64.. {
            let Some(line) = self.read_line(&mut input, number)? else {
                break;
            };
            let by_key = line
                .key
                .as_deref()
                .map(|key| (murmur2(key) & i32::MAX) % count);
            pending
                .entry(self.partition.or(by_key).unwrap_or(unkeyed))
                .or_default()
                .push(line);
            // Send before any read that could block, including the one that finds the end.
            if !input.buffer().contains(&b'\n') {
                while let Some((partition, lines)) = pending.pop_first() {
                    producer.send(partition, &lines).await?;
                }
                unkeyed = (unkeyed + 1) % count;
            }
        }
        Ok(())
    }

    fn read_line(&self, input: impl BufRead, number: u64) -> Result<Option<Line>, CommandError> {
        let mut value = Vec::new();
        let read = input
            .take(MAX_LINE_BYTES as u64 + 1)
            .read_until(b'\n', &mut value);
        if read.map_err(|error| anyhow!("can't read standard input: {error}"))? == 0 {
            return Ok(None);
        }
        value.pop_if(|last| *last == b'\n');
        ensure!(
            value.len() <= MAX_LINE_BYTES,
            "line {number} is longer than {MAX_LINE_BYTES} bytes"
        );
        let mut key = self.key.clone().map(String::into_bytes);
        if let Some(separator) = &self.key_separator
            && let Some(at) = memchr::memmem::find(&value, separator.as_bytes())
        {
            key = Some(value.drain(..at + separator.len()).take(at).collect());
        }
        Ok(Some(Line { number, key, value }))
    }
}

/// An idempotent producer, so that retries store no duplicates.
struct Producer<'a> {
    client: ClusterClient,
    topic: &'a str,
    headers: Vec<(Bytes, Option<Bytes>)>,
    id: i64,
    epoch: i16,
    sequences: BTreeMap<i32, i32>,
}

impl<'a> Producer<'a> {
    async fn start(mut client: ClusterClient, args: &'a ProduceArgs) -> Result<Self, CommandError> {
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        let response = client
            .call(Route::Any, 4, &request, |r| r.error_code)
            .await?;
        check("producer id", response.error_code, None)?;
        let headers = args.header.iter().cloned();
        Ok(Self {
            client,
            topic: &args.topic,
            headers: headers
                .map(|(key, value)| (key.into(), Some(value.into())))
                .collect(),
            id: response.producer_id.0,
            epoch: response.producer_epoch,
            sequences: BTreeMap::new(),
        })
    }

    /// Sends lines in order, splitting batches that exceed the topic's `max.message.bytes`.
    async fn send(&mut self, partition: i32, mut lines: &[Line]) -> Result<(), CommandError> {
        let mut max_records = lines.len();
        while let Some(first) = lines.first() {
            let sequence = self.sequences.get(&partition).copied().unwrap_or(0);
            let now = i64::try_from(SystemClock.wall_ms())?;
            let (mut batch, mut count) = (BatchBuilder::new(), 0);
            batch.set_producer(self.id, self.epoch, sequence);
            while let Some(line) = lines.get(count)
                && count < max_records
                && batch.size_bytes() < BATCH_BYTES
            {
                batch.push(now, line.key.as_deref(), Some(&line.value), &self.headers);
                count += 1;
            }
            let data = PartitionProduceData::default()
                .with_index(partition)
                .with_records(Some(batch.finish()));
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
            let result = result(&response).context("empty Produce response")?;
            if result.error_code == ResponseError::MessageTooLarge.code() && count > 1 {
                max_records = count / 2;
                continue;
            }
            let subject = format!("line {}: {}/{partition}", first.number, self.topic);
            check(&subject, result.error_code, result.error_message.as_deref())?;
            self.sequences.insert(
                partition,
                sequence.wrapping_add(i32::try_from(count)?) & i32::MAX,
            );
            lines = lines.split_at(count).1;
        }
        Ok(())
    }
}

/// `MurmurHash2` with the seed of Kafka's default partitioner.
fn murmur2(key: &[u8]) -> i32 {
    let mix = |word: u32| word.wrapping_mul(0x5bd1_e995);
    let mut hash = 0x9747_b28c ^ u32::try_from(key.len()).unwrap_or(u32::MAX);
    let (words, tail) = key.as_chunks();
    for word in words {
        let word = mix(u32::from_le_bytes(*word));
        hash = mix(hash) ^ mix(word ^ (word >> 24));
    }
    if !tail.is_empty() {
        hash = mix(hash
            ^ tail
                .iter()
                .rfold(0, |word, byte| (word << 8) | u32::from(*byte)));
    }
    hash = mix(hash ^ (hash >> 13));
    (hash ^ (hash >> 15)).cast_signed()
}

#[cfg(test)]
mod tests {
    #[test]
    fn keys_hash_as_in_the_java_client() {
        let hashes = ["21", "abc", "foobar"].map(|key| super::murmur2(key.as_bytes()));
        assert_eq!(hashes, [-973_932_308, 479_470_107, -790_332_482]);
    }

    #[test]
    fn limits_match_the_manual() {
        sq_util::testing::assert_limit("`sq produce` line, bytes", super::MAX_LINE_BYTES);
    }
}
