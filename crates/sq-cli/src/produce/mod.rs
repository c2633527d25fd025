//! `sq produce`: writes each line of standard input as a record.

mod input;
mod json;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::process::ExitCode;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use clap::builder::{NonEmptyStringValueParser, TypedValueParser as _};
use kafka_protocol::error::ResponseError::{
    self, InvalidRecord, InvalidTimestamp, MessageTooLarge,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest, ProduceResponse};
use sq_protocol::batch::BatchBuilder;
use sq_sim::{Clock, SystemClock};

use super::cluster_client::{Broker, ClusterClient, CommandError, Route, check, topic_name};
use super::delimiter::{self, Delimiter};
use super::output::note;
use super::{finish, key_value};
use input::Input;

const BATCH_BYTES: usize = 256 << 10;

/// Arguments of `sq produce`.
#[derive(Clone, Debug, Args)]
pub struct ProduceArgs {
    /// Topic name.
    topic: String,
    /// Key of every record.
    #[arg(short, long, conflicts_with = "key_separator")]
    key: Option<String>,
    /// Split each line into key and value at the first SEP, such as : or \t. Lines without it have
    /// no key.
    #[arg(short = 'K', long, value_name = "SEP",
        value_parser = NonEmptyStringValueParser::new().try_map(|text| delimiter::parse(&text)))]
    key_separator: Option<Delimiter>,
    /// What ends a line, such as \r\n or \0. If empty, the whole input is one record.
    #[arg(short = 'D', long, value_name = "SEP", default_value = r"\n", value_parser = delimiter::parse)]
    delimiter: Delimiter,
    /// Treat the input as bytes: keep a byte order mark, and check neither encoding nor line ends.
    #[arg(long)]
    raw: bool,
    /// Read each line as a record in the JSON of `sq consume --json`.
    #[arg(long, conflicts_with_all = ["key", "key_separator", "delimiter", "raw"])]
    json: bool,
    /// Ignore the partitions in the JSON, and place the records by key.
    #[arg(long, requires = "json", conflicts_with = "partition")]
    repartition: bool,
    /// Header of every record (repeatable).
    #[arg(short = 'H', long, value_name = "KEY=VALUE", value_parser = key_value)]
    header: Vec<(String, String)>,
    /// Partition [default: by key hash, as in the Java client; in rotation without a key].
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    #[command(flatten)]
    broker: Broker,
}

#[derive(Default)]
struct Record {
    partition: Option<i32>,
    timestamp_ms: Option<i64>,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Bytes, Option<Bytes>)>,
}

struct Line {
    number: u64,
    record: Record,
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
        let mut producer = Producer::start(client, &self.topic).await?;
        let mut input = Input::new(input, &self.delimiter, self.raw);
        let mut unkeyed = i32::try_from(producer.id.rem_euclid(count.into()))?;
        let mut has_warned = false;
        let result = loop {
            // Send before any read that could block.
            if !input.has_line() && !producer.pending.is_empty() {
                producer.flush().await?;
                unkeyed = (unkeyed + 1) % count;
            }
            let line = match input.read_line() {
                Ok(Some(line)) if self.json && line.trim_ascii().is_empty() => continue,
                Ok(Some(line)) => line,
                end => break end.map(drop),
            };
            let number = input.number;
            let mut warn = |warning: Option<&str>| {
                if let Some(warning) = warning.filter(|_| !has_warned) {
                    has_warned = true;
                    note(format_args!("line {number} {warning}"));
                }
            };
            warn(self.line_end_warning(&line));
            match self.record(line, count) {
                Ok(record) => {
                    let is_odd = record.timestamp_ms.is_some_and(crate::time::is_other_unit);
                    warn(is_odd.then_some(
                        "has a timestamp_ms that looks like another unit; it is written as it is",
                    ));
                    let by_key = |key| (murmur2(key) & i32::MAX) % count;
                    let partition = record.partition.or(record.key.as_deref().map(by_key));
                    let lines = producer.pending.entry(partition.unwrap_or(unkeyed));
                    lines.or_default().push(Line { number, record });
                }
                Err(error) => break Err(error),
            }
        };
        // After a bad line too, so that the user knows where to resume.
        producer.flush().await?;
        result.map_err(|error| match input.number {
            1 => anyhow!("line 1: {error}"),
            number => anyhow!("line {number}: {error} (the lines before it were written)"),
        })
    }

    fn line_end_warning(&self, line: &[u8]) -> Option<&'static str> {
        match &*self.delimiter {
            _ if self.raw || self.json => None,
            b"\n" if line.ends_with(b"\r") => Some(
                "ends in CRLF, and its record keeps the carriage return; \
                 pass -D '\\r\\n' to drop it, or --raw to keep it without this warning",
            ),
            b"\r\n" if line.contains(&b'\n') => Some(
                "has a line feed without a carriage return, which does not end its record; \
                 pass --raw to keep it without this warning",
            ),
            _ => None,
        }
    }

    fn record(&self, mut line: Vec<u8>, partition_count: i32) -> Result<Record, CommandError> {
        let mut record = if self.json {
            json::parse(&line)?
        } else {
            let mut key = self.key.clone().map(String::into_bytes);
            if let Some(separator) = &self.key_separator
                && let Some(at) = memchr::memmem::find(&line, separator)
            {
                key = Some(line.drain(..at + separator.len()).take(at).collect());
            }
            Record {
                key,
                value: Some(line),
                ..Record::default()
            }
        };
        let own = record.partition.filter(|_| !self.repartition);
        record.partition = self.partition.or(own);
        let partition = record.partition.unwrap_or(0);
        ensure!(
            partition < partition_count,
            "{} has no partition {partition} (partition count: {partition_count}); \
             pass --repartition to place the records by key",
            self.topic
        );
        let headers = self.header.iter().cloned();
        let headers = headers.map(|(key, value)| (key.into(), Some(value.into())));
        record.headers.extend(headers);
        Ok(record)
    }
}

/// An idempotent producer, so that retries store no duplicates.
struct Producer<'a> {
    client: ClusterClient,
    topic: &'a str,
    /// The lines not yet sent, by partition.
    pending: BTreeMap<i32, Vec<Line>>,
    id: i64,
    epoch: i16,
    sequences: BTreeMap<i32, i32>,
}

impl<'a> Producer<'a> {
    async fn start(mut client: ClusterClient, topic: &'a str) -> Result<Self, CommandError> {
        let request = InitProducerIdRequest::default().with_transactional_id(None);
        let response = client
            .call(Route::Any, 4, &request, |r| r.error_code)
            .await?;
        check("producer id", response.error_code, None)?;
        Ok(Self {
            client,
            topic,
            pending: BTreeMap::new(),
            id: response.producer_id.0,
            epoch: response.producer_epoch,
            sequences: BTreeMap::new(),
        })
    }

    async fn flush(&mut self) -> Result<(), CommandError> {
        while let Some((partition, lines)) = self.pending.pop_first() {
            self.send(partition, &lines).await?;
        }
        Ok(())
    }

    /// Sends lines in order. A batch that is refused for its size or for a record is split, until it
    /// fits or the line at fault is found.
    async fn send(&mut self, partition: i32, mut lines: &[Line]) -> Result<(), CommandError> {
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
            let error = ResponseError::try_from_code(result.error_code);
            if matches!(
                error,
                Some(MessageTooLarge | InvalidRecord | InvalidTimestamp)
            ) && count > 1
            {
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
}
