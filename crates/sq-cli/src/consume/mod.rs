//! `sq consume`: prints a topic's records, without joining a consumer group.

mod visible;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::{Args, ValueEnum};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{FetchRequest, FetchResponse};
use serde_json::{Value, json};
use sq_protocol::batch::Record;
use sq_sim::{Clock, SystemClock};

use super::cluster_client::{
    Broker, ClusterClient, CommandError, Isolation, Route, check, first, is_transient, topic_name,
};
use super::finish;

const EARLIEST: i64 = -2;
const LATEST: i64 = -1;
/// How often `--follow` checks for added partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `sq consume`.
#[derive(Clone, Debug, Args)]
pub struct ConsumeArgs {
    /// Topic name.
    topic: String,
    /// Read only this partition.
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Start position in each partition: earliest, latest, an offset, -N (the last N records) or
    /// @TIME (Unix milliseconds or 2026-01-31T12:00:00Z).
    #[arg(long, value_name = "POSITION", default_value = "earliest", allow_negative_numbers = true, value_parser = position)]
    from: Position,
    /// Wait for new records instead of exiting at the end.
    #[arg(short, long)]
    follow: bool,
    /// Which records of transactions to print.
    #[arg(
        long,
        value_name = "LEVEL",
        default_value = "read-uncommitted",
        ignore_case = true
    )]
    isolation: Isolation,
    /// Exit after this many records.
    #[arg(short = 'n', long)]
    count: Option<u64>,
    /// Comma-separated fields to print, as tab-separated columns.
    #[arg(
        long,
        value_name = "FIELDS",
        ignore_case = true,
        value_delimiter = ',',
        default_value = "value"
    )]
    print: Vec<Field>,
    /// Print each record as a line of JSON. Bytes that are not UTF-8 become {"base64": "..."}.
    #[arg(long, conflicts_with = "print")]
    json: bool,
    #[command(flatten)]
    broker: Broker,
}

#[derive(Clone, Copy, Debug)]
enum Position {
    Earliest,
    Offset(i64),
    BeforeEnd(i64),
    Timestamp(i64),
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Field {
    Partition,
    Offset,
    Timestamp,
    Key,
    Headers,
    Value,
}

fn position(text: &str) -> Result<Position, &'static str> {
    let text = &*text.trim().to_ascii_lowercase();
    let number = |digits: &str| digits.parse().ok().filter(|number: &i64| *number >= 0);
    let position = match (text, text.split_at_checked(1)) {
        ("earliest" | "beginning", _) => Some(Position::Earliest),
        ("latest" | "end", _) => Some(Position::BeforeEnd(0)),
        (_, Some(("-", digits))) => number(digits).map(Position::BeforeEnd),
        (_, Some(("@", time))) => Some(Position::Timestamp(super::flags::time_ms(time)?)),
        _ => number(text).map(Position::Offset),
    };
    position.ok_or("expected earliest, latest, an offset, -N or @TIME")
}

impl ConsumeArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let result = async {
            let mut consumer = Consumer {
                client: ClusterClient::connect(&self.broker).await?,
                args: &self,
                unread: BTreeMap::new(),
                remaining: self.count.unwrap_or(u64::MAX),
            };
            consumer.run(&mut BufWriter::new(io::stdout())).await
        };
        match result.await {
            // The pipe was closed, as with `| head`.
            Err(error)
                if error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) =>
            {
                ExitCode::SUCCESS
            }
            result => finish(&[], result),
        }
    }

    fn print(&self, partition: i32, record: &Record, out: &mut impl Write) -> io::Result<()> {
        if self.json {
            return writeln!(out, "{}", record_json(partition, record));
        }
        for (column, field) in self.print.iter().enumerate() {
            out.write_all(if column == 0 { b"" } else { b"\t" })?;
            match field {
                Field::Partition => write!(out, "{partition}")?,
                Field::Offset => write!(out, "{}", record.offset)?,
                Field::Timestamp => write!(out, "{}", record.timestamp)?,
                Field::Key => out.write_all(record.key.as_deref().unwrap_or_default())?,
                Field::Value => out.write_all(record.value.as_deref().unwrap_or_default())?,
                Field::Headers => {
                    let pairs = record.headers.iter().map(|(key, value)| {
                        [&**key, value.as_deref().unwrap_or_default()].join(&b'=')
                    });
                    out.write_all(&pairs.collect::<Vec<_>>().join(&b','))?;
                }
            }
        }
        writeln!(out)
    }
}

fn record_json(partition: i32, record: &Record) -> Value {
    let text = |bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": BASE64_STANDARD.encode(bytes) }),
    };
    let headers = record
        .headers
        .iter()
        .map(|(key, value)| json!({ "key": text(key), "value": value.as_deref().map(text) }));
    json!({
        "partition": partition,
        "offset": record.offset,
        "timestamp_ms": record.timestamp,
        "key": record.key.as_deref().map(text),
        "headers": headers.collect::<Value>(),
        "value": record.value.as_deref().map(text),
    })
}

struct Consumer<'a> {
    client: ClusterClient,
    args: &'a ConsumeArgs,
    /// The offsets still to print, by partition.
    unread: BTreeMap<i32, Range<i64>>,
    remaining: u64,
}

impl Consumer<'_> {
    async fn run(&mut self, out: &mut impl Write) -> Result<(), CommandError> {
        self.add_partitions(self.args.from).await?;
        let mut refreshed = SystemClock.now();
        for round in 0_usize.. {
            let mut by_leader = BTreeMap::<_, Vec<_>>::new();
            for (&partition, unread) in self.unread.iter().filter(|(_, unread)| !unread.is_empty())
            {
                let leader = self.client.cached_leader(&self.args.topic, partition);
                by_leader
                    .entry(leader)
                    .or_default()
                    .push((partition, unread.start));
            }
            if by_leader.is_empty() || self.remaining == 0 {
                break;
            }
            // Leaders are polled in turn, so an idle one must not delay the others.
            let wait_ms = if by_leader.len() == 1 { 500 } else { 20 };
            for mut partitions in by_leader.into_values() {
                // Only a fetch's first partition is sure to make progress or report its error.
                let first = round % partitions.len();
                partitions.rotate_left(first);
                for data in self.fetch(&partitions, wait_ms).await? {
                    self.print(data, out)?;
                }
                out.flush()?;
            }
            if self.args.follow && SystemClock.now() >= refreshed + METADATA_INTERVAL {
                self.add_partitions(Position::Earliest).await?;
                refreshed = SystemClock.now();
            }
        }
        Ok(())
    }

    async fn add_partitions(&mut self, from: Position) -> Result<(), CommandError> {
        let described = self.client.topic(&self.args.topic, false).await?;
        let count = i32::try_from(described.partitions.len())?;
        for partition in self
            .args
            .partition
            .map_or(0..=count - 1, |only| only..=only)
        {
            if !self.unread.contains_key(&partition) {
                let unread = self.range(partition, from).await?;
                self.unread.insert(partition, unread);
            }
        }
        Ok(())
    }

    /// The offsets of a partition to print.
    async fn range(&mut self, partition: i32, from: Position) -> Result<Range<i64>, CommandError> {
        let (client, topic) = (&mut self.client, &self.args.topic);
        let earliest = client.list_offset(topic, partition, EARLIEST).await?;
        let latest = client.list_offset(topic, partition, LATEST).await?;
        let end = match self.args.isolation {
            Isolation::ReadUncommitted => latest,
            level @ Isolation::ReadCommitted => {
                client
                    .list_offset_with(level, topic, partition, LATEST)
                    .await?
            }
        };
        let start = match from {
            Position::Earliest => earliest,
            Position::BeforeEnd(records) => {
                self.start_of_last(records, partition, earliest..end.max(earliest))
                    .await?
            }
            Position::Timestamp(ms) => match client.list_offset(topic, partition, ms).await? {
                ..0 => latest,
                offset => offset,
            },
            Position::Offset(offset) => {
                ensure!(
                    (earliest..=latest).contains(&offset),
                    "{topic}/{partition}: offset {offset} is out of range ({earliest} to {latest})"
                );
                offset
            }
        };
        Ok(start..if self.args.follow { i64::MAX } else { end })
    }

    /// Where the last `records` records of `stored` begin. Markers, aborted transactions and
    /// compaction leave offsets without a record, so it counts backward in growing steps.
    async fn start_of_last(
        &mut self,
        records: i64,
        partition: i32,
        stored: Range<i64>,
    ) -> Result<i64, CommandError> {
        let (mut missing, mut end, mut step) = (records, stored.end, records);
        while missing > 0 {
            if end - stored.start <= missing {
                return Ok(stored.start);
            }
            let start = end.saturating_sub(step).max(stored.start);
            let (mut unread, mut last) = (start..end, VecDeque::new());
            let limit = usize::try_from(missing)?;
            while !unread.is_empty() {
                for data in self.fetch(&[(partition, unread.start)], 500).await? {
                    visible::read(&self.args.topic, data, &mut unread, |record| {
                        if last.len() == limit {
                            last.pop_front();
                        }
                        last.push_back(record.offset);
                        Ok(())
                    })?;
                }
            }
            missing -= i64::try_from(last.len())?;
            end = last
                .front()
                .filter(|_| missing == 0)
                .map_or(start, |at| *at);
            step = step.saturating_mul(2);
        }
        Ok(end)
    }

    async fn fetch(
        &mut self,
        positions: &[(i32, i64)],
        wait_ms: i32,
    ) -> Result<Vec<PartitionData>, CommandError> {
        let topic = &self.args.topic;
        let &(routed, _) = first(topic, positions)?;
        let partitions = positions.iter().map(|&(partition, offset)| {
            FetchPartition::default()
                .with_partition(partition)
                .with_fetch_offset(offset)
                .with_partition_max_bytes(1 << 20)
        });
        let wanted = FetchTopic::default()
            .with_topic(topic_name(topic))
            .with_partitions(partitions.collect());
        let request = FetchRequest::default()
            .with_max_wait_ms(wait_ms.min(self.client.timeout_ms() / 2))
            .with_min_bytes(1)
            .with_isolation_level(self.args.isolation as i8)
            .with_max_bytes(16 << 20)
            .with_topics(vec![wanted]);
        let code = |response: &FetchResponse| {
            let mut all = response
                .responses
                .iter()
                .flat_map(|topic| &topic.partitions);
            all.find(|p| p.partition_index == routed)
                .map_or(response.error_code, |p| p.error_code)
        };
        let response = self
            .client
            .call(Route::Leader(topic, routed), 12, &request, code)
            .await?;
        check(&format!("{topic}/{routed}"), code(&response), None)?;
        let mut partitions = first(topic, response.responses)?.partitions;
        partitions.retain(|data| !is_transient(data.error_code));
        Ok(partitions)
    }

    fn print(&mut self, data: PartitionData, out: &mut impl Write) -> Result<(), CommandError> {
        let partition = data.partition_index;
        let unread = self.unread.entry(partition).or_default();
        visible::read(&self.args.topic, data, unread, |record| {
            if self.remaining > 0 {
                self.args.print(partition, record, out)?;
                self.remaining -= 1;
            }
            Ok(())
        })
    }
}
