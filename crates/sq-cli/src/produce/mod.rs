//! `sq produce`: writes each line of standard input as a record.

mod encode;
mod expiry;
mod input;
mod json;
mod placement;
mod producer;
mod resume;
mod unused;

use std::io;
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use clap::builder::{NonEmptyStringValueParser, TypedValueParser as _};
use clap::{Args, ValueEnum};
use sq_protocol::batch::Compression;
use sq_sim::{Clock, SystemClock};

use super::cluster_client::{Broker, ClusterClient, CommandError};
use super::delimiter::{self, Delimiter};
use super::output::note;
use super::{key_value, topic};
use encode::{EncodeFlags, Encoders};
use expiry::Expiry;
use input::{Input, NOT_TEXT};
use placement::Placement;
use producer::Producer;
use resume::{Position, Probes};
use unused::Seen;

const BATCH_BYTES: usize = 256 << 10;

/// Arguments of `sq produce`.
#[derive(Clone, Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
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
    /// Treat the input as bytes: keep a byte order mark and carriage returns, and take what is not UTF-8.
    #[arg(long)]
    raw: bool,
    /// Read each line as a record in the JSON of `sq consume --json`.
    #[arg(long, conflicts_with_all = ["key", "key_separator", "delimiter", "raw"])]
    json: bool,
    /// Ignore the partitions in the JSON, and place the records by key.
    #[arg(long, requires = "json", conflicts_with = "partition")]
    repartition: bool,
    /// Also write records that are older than the topic's retention.
    #[arg(long, requires = "json")]
    allow_expired: bool,
    /// Skip the lines that a failed run has written. Its error gives the value.
    #[arg(long, value_name = "LINE:CHECKSUM", overrides_with = "resume")]
    resume: Option<Position>,
    /// Header of every record (repeatable).
    #[arg(short = 'H', long, value_name = "KEY=VALUE", value_parser = key_value)]
    header: Vec<(String, String)>,
    /// Partition [default: by key hash, as in the Java client; in rotation without a key].
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Compress each batch. The topic's max.message.bytes applies to the compressed size.
    #[arg(
        short = 'z',
        long,
        value_name = "CODEC",
        default_value = "none",
        ignore_case = true
    )]
    compression: Codec,
    #[command(flatten)]
    broker: Broker,
    #[command(flatten)]
    schemas: Box<EncodeFlags>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Codec {
    #[value(alias = "uncompressed")]
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl From<Codec> for Compression {
    fn from(codec: Codec) -> Self {
        match codec {
            Codec::None => Self::None,
            Codec::Gzip => Self::Gzip,
            Codec::Snappy => Self::Snappy,
            Codec::Lz4 => Self::Lz4,
            Codec::Zstd => Self::Zstd,
        }
    }
}

#[derive(Default)]
struct Record {
    /// Whether it has an offset, as the lines of `sq consume --json` do.
    is_copy: bool,
    partition: Option<i32>,
    /// That of the topic that it was read from.
    partition_count: Option<u32>,
    timestamp_ms: Option<i64>,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Bytes, Option<Bytes>)>,
}

struct Line {
    position: Position,
    record: Record,
}

impl ProduceArgs {
    /// Runs the command. It succeeds only if every record was acknowledged.
    pub async fn run(self) -> ExitCode {
        let context = self.broker.context();
        context.finish(&[], Box::pin(self.execute()).await).await
    }

    async fn execute(&self) -> Result<(), CommandError> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        let encoders = Encoders::load(self).await?;
        let count = i32::try_from(client.topic(&self.topic, true).await?.partitions.len())?;
        let compression = self.compression.into();
        let checks_expiry = self.json && !self.allow_expired;
        let mut settings = Vec::new();
        if checks_expiry || compression != Compression::None {
            // A producer need not be allowed to describe them.
            settings = topic::settings(&self.topic, &mut client)
                .await
                .unwrap_or_default();
        }
        unused::warn_of_recompression(&settings, &self.topic, compression);
        let expiry = checks_expiry.then(|| Expiry::new(&self.topic, &settings));
        let mut producer = Producer::start(client, &self.topic, compression).await?;
        let placement = Placement::new(self, count, producer.id)?;
        placement.check_file()?;
        let mut input = Input::new(io::stdin(), &self.delimiter, self.raw);
        let mut next = self.resume.unwrap_or(Position::START);
        next.seek(&mut input)?;
        let written = self
            .write(
                input,
                &mut next,
                &encoders,
                (placement, expiry),
                &mut producer,
            )
            .await;
        written.map_err(|error| anyhow!("{error}\nsq: {}", producer.progress(next)))
    }

    /// Keeps `next` at the first line that the producer has not got.
    async fn write(
        &self,
        mut input: Input<'_>,
        next: &mut Position,
        encoders: &Encoders,
        (mut placement, expiry): (Placement<'_>, Option<Expiry<'_>>),
        producer: &mut Producer<'_>,
    ) -> Result<(), CommandError> {
        let (mut has_warned, mut seen, mut probes) = (false, Seen::default(), Probes::default());
        let start_ms = i64::try_from(SystemClock.wall_ms())?;
        let result = loop {
            // Send before any read that could block.
            if !input.has_line() {
                producer.flush().await?;
                placement.rotate();
            }
            let line = match input.read_line() {
                Ok(Some(line)) => line,
                end => break end.map(drop),
            };
            let (position, after) = (*next, next.after(&line));
            if (self.json || encoders.value.is_some()) && line.trim_ascii().is_empty() {
                *next = after;
                continue;
            }
            let mut warn = |warning: Option<&str>| {
                if let Some(warning) = warning.filter(|_| !has_warned) {
                    has_warned = true;
                    note(format_args!("line {} {warning}", position.line));
                }
            };
            warn(
                self.line_end_warning(&line)
                    .filter(|_| encoders.value.is_none()),
            );
            let placed = self.record(line, encoders).and_then(|record| {
                if let Some(expiry) = &expiry {
                    expiry.check(record.timestamp_ms, start_ms)?;
                }
                Ok((placement.choose(&record, position.line)?, record))
            });
            let (partition, record) = match placed {
                Ok(placed) => placed,
                Err(error) => break Err(error),
            };
            seen.record(&record);
            let is_odd = record.timestamp_ms.is_some_and(crate::time::is_other_unit);
            warn(is_odd.then_some(
                "has a timestamp_ms that looks like another unit; it is written as it is",
            ));
            let is_alone = placement.has_several() && probes.is_needed(&record, start_ms);
            if is_alone {
                producer.flush().await?;
            }
            producer
                .pending
                .entry(partition)
                .or_default()
                .push(Line { position, record });
            *next = after;
            if is_alone {
                producer.flush().await?;
            }
        };
        // After a bad line too, so that the user knows where to resume.
        producer.flush().await?;
        if result.is_ok() {
            seen.warn(self, input.has_delimiter);
        }
        result.map_err(|error| anyhow!("line {}: {error}", next.line))
    }

    fn line_end_warning(&self, line: &[u8]) -> Option<&'static str> {
        match &*self.delimiter {
            _ if self.raw || self.json => None,
            b"\r\n" if line.contains(&b'\n') => Some(
                "has a line feed without a carriage return, which does not end its record; \
                 pass --raw to keep it without this warning",
            ),
            _ => None,
        }
    }

    fn record(&self, mut line: Vec<u8>, encoders: &Encoders) -> Result<Record, CommandError> {
        let mut record = if self.json {
            ensure!(!line.contains(&0), NOT_TEXT);
            json::parse(&line, encoders)?
        } else {
            let mut key = self.key.clone().map(String::into_bytes);
            if let Some(separator) = &self.key_separator
                && let Some(at) = memchr::memmem::find(&line, separator)
            {
                key = Some(line.drain(..at + separator.len()).take(at).collect());
            }
            let has_nul = |part: &Vec<u8>| memchr::memchr(0, part).is_some();
            ensure!(
                self.raw || !key.iter().chain([&line]).any(has_nul),
                NOT_TEXT
            );
            if let Some(encoder) = &encoders.key {
                key = key.map(|key| encoder.encode_word(&key)).transpose()?;
            }
            if let Some(encoder) = &encoders.value {
                line = encoder.encode(&line)?;
            }
            Record {
                key,
                value: Some(line),
                ..Record::default()
            }
        };
        let headers = self.header.iter().cloned();
        let headers = headers.map(|(key, value)| (key.into(), Some(value.into())));
        record.headers.extend(headers);
        Ok(record)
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
