//! `sq produce`: writes each line of standard input as a record.

mod backlog;
mod encode;
mod expiry;
mod input;
mod json;
mod placement;
mod producer;
mod resume;
mod unused;

use std::borrow::Cow;
use std::process::ExitCode;
use std::sync::Arc;
use std::{io, thread};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use clap::builder::{NonEmptyStringValueParser, TypedValueParser as _};
use clap::{Args, ValueEnum};
use sq_protocol::batch::Compression;
use sq_sim::{Clock, SystemClock};
use tokio::sync::oneshot;

use super::cluster_client::{Broker, ClusterClient, CommandError};
use super::delimiter::{self, Delimiter};
use super::output::note;
use super::{key_value, topic};
use backlog::Backlog;
use encode::{EncodeFlags, Encoders};
use expiry::Expiry;
use input::{Input, NOT_TEXT};
use placement::Placement;
use producer::Producer;
use resume::{Position, Probes};
use unused::Seen;

const READ_BYTES: usize = 256 << 10;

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
struct Record<'a> {
    /// Whether it has an offset, as the lines of `sq consume --json` do.
    is_copy: bool,
    partition: Option<i32>,
    /// That of the topic that it was read from.
    partition_count: Option<u32>,
    timestamp_ms: Option<i64>,
    key: Option<Cow<'a, [u8]>>,
    value: Option<Cow<'a, [u8]>>,
    headers: Vec<(Bytes, Option<Bytes>)>,
}

/// How far the input was read, and why no further.
struct Ending {
    /// The first line that is not in the backlog.
    next: Position,
    /// The warnings that are due once everything is written.
    result: Result<Seen, CommandError>,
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
        let mut producer = Producer::start(client, &self.topic, compression).await?;
        let (backlog, (done, mut ending)) = (Arc::new(Backlog::default()), oneshot::channel());
        let (args, shared, id) = (self.clone(), Arc::clone(&backlog), producer.id);
        let read = move || {
            let expiry = checks_expiry.then(|| Expiry::new(&args.topic, &settings));
            let placement = Placement::new(&args, count, id);
            let _ = done.send(placement.and_then(|p| args.read(&encoders, p, expiry, &shared)));
        };
        // It is not joined, because an error must not wait for more input.
        thread::Builder::new().name("input".into()).spawn(read)?;
        let failed = |error, progress| anyhow!("{error}\nsq: {progress}");
        loop {
            let ending = tokio::select! {
                biased;
                ending = &mut ending => Some(ending.context("can't read standard input")??),
                () = backlog.ready.notified() => None,
            };
            // After a bad line too, so that the user knows where to resume.
            let written = producer.write(backlog.take()).await;
            written.map_err(|(error, line)| failed(error, producer.progress(line)))?;
            if let Some(Ending { next, result }) = ending {
                let error = |error| anyhow!("line {}: {error}", next.line);
                let seen = result.map_err(|e| failed(error(e), producer.progress(next)))?;
                seen.warn(self);
                return Ok(());
            }
        }
    }

    /// Fails if the input is refused as a whole.
    fn read(
        &self,
        encoders: &Encoders,
        placement: Placement<'_>,
        expiry: Option<Expiry<'_>>,
        backlog: &Backlog,
    ) -> Result<Ending, CommandError> {
        placement.check_file()?;
        let mut input = Input::new(io::stdin(), &self.delimiter, self.raw);
        let mut next = self.resume.unwrap_or(Position::START);
        next.seek(&mut input)?;
        let result = self.queue(input, &mut next, encoders, (placement, expiry), backlog);
        Ok(Ending { next, result })
    }

    /// Keeps `next` at the first line that is not in the backlog.
    fn queue(
        &self,
        mut input: Input<'_>,
        next: &mut Position,
        encoders: &Encoders,
        (mut placement, expiry): (Placement<'_>, Option<Expiry<'_>>),
        backlog: &Backlog,
    ) -> Result<Seen, CommandError> {
        let (mut has_warned, mut seen, mut probes) = (false, Seen::default(), Probes::default());
        let start_ms = i64::try_from(SystemClock.wall_ms())?;
        let (mut now_ms, mut may_rotate) = (start_ms, false);
        loop {
            // Send before any read that could block.
            let may_block = !input.has_line();
            if may_block && seen.lines > 0 {
                backlog.ready.notify_one();
            }
            let Some(line) = input.read_line()? else {
                seen.has_delimiter = input.has_delimiter;
                return Ok(seen);
            };
            if may_block {
                (now_ms, may_rotate) = (i64::try_from(SystemClock.wall_ms())?, true);
            }
            let (position, after) = (*next, next.after(line));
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
                self.line_end_warning(line)
                    .filter(|_| encoders.value.is_none()),
            );
            let record = self.record(line, encoders)?;
            if let Some(expiry) = &expiry {
                expiry.check(record.timestamp_ms, start_ms)?;
            }
            let is_alone = placement.has_several() && probes.is_needed(&record, start_ms);
            if is_alone {
                backlog.open().close();
            }
            let mut chunk = backlog.open();
            if chunk.is_empty() && std::mem::take(&mut may_rotate) {
                placement.rotate();
            }
            let partition = placement.choose(&record, position.line)?;
            seen.record(&record);
            let is_odd = record.timestamp_ms.is_some_and(crate::time::is_other_unit);
            warn(is_odd.then_some(
                "has a timestamp_ms that looks like another unit; it is written as it is",
            ));
            chunk.push(partition, position, &record, now_ms);
            *next = after;
            if is_alone {
                chunk.close();
            }
        }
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

    fn record<'a>(
        &'a self,
        line: &'a [u8],
        encoders: &Encoders,
    ) -> Result<Record<'a>, CommandError> {
        let has_nul = |part: &[u8]| !self.raw && memchr::memchr(0, part).is_some();
        let mut record = if self.json {
            ensure!(!has_nul(line), NOT_TEXT);
            json::parse(line, encoders)?
        } else {
            let split = self.key_separator.as_ref().and_then(|separator| {
                let (key, rest) = line.split_at(memchr::memmem::find(line, separator)?);
                Some((Some(key), rest.get(separator.len()..)?))
            });
            let (key, value) = split.unwrap_or((self.key.as_deref().map(str::as_bytes), line));
            ensure!(!key.is_some_and(has_nul) && !has_nul(value), NOT_TEXT);
            Record {
                key: match (key, &encoders.key) {
                    (Some(key), Some(encoder)) => Some(encoder.encode_word(key)?.into()),
                    (key, _) => key.map(Cow::from),
                },
                value: Some(match &encoders.value {
                    Some(encoder) => encoder.encode(value)?.into(),
                    None => value.into(),
                }),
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
