//! `sq consume`: prints the records of topics, on its own or as a member of a share group.

mod consumer;
mod damage;
mod decode;
mod fetch;
mod format;
mod group;
mod json;
mod last_records;
mod plan;
mod position;
mod print;
mod share;
mod visible;

use std::io::{self, BufWriter};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::cluster_client::{Broker, Isolation};
use consumer::Consumer;
#[cfg(fuzzing)]
pub use format::fuzz_format;
use position::Position;
use print::PrintFlags;

/// As much as a pipe holds. Each fetch is flushed.
const OUTPUT_BYTES: usize = 256 << 10;

/// A topic and the index of one of its partitions.
type Partition<'a> = (&'a str, i32);

/// Arguments of `sq consume`.
#[derive(Clone, Debug, Args)]
pub struct ConsumeArgs {
    /// Topic names.
    #[arg(value_name = "TOPIC", required = true, value_delimiter = ',', value_parser = topic)]
    topics: Vec<String>,
    /// Read only this partition of each topic.
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Start position in each partition: earliest, latest, an offset, -N (the last N records) or
    /// @TIME, such as @2026-01-31T12:00:00Z or @-1h.
    #[arg(long, value_name = "POSITION", default_value = "earliest",
        allow_hyphen_values = true, value_parser = position::parse)]
    from: Position,
    /// Stop each partition before this offset, or before its first record at or after @TIME. A stop
    /// beyond the end is waited for only with --follow.
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, value_parser = position::parse)]
    until: Option<Position>,
    /// Resume from this group's offsets, and commit what is printed. --from applies only where the
    /// group has no offset. The group must have no members.
    #[arg(short, long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Join this share group, and accept the records that are printed. The group's settings decide where
    /// it starts.
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new(),
        conflicts_with_all = ["partition", "from", "until", "group", "isolation", "skip_damaged"])]
    share_group: Option<String>,
    /// Wait for new records instead of exiting at the end.
    #[arg(short, long)]
    follow: bool,
    /// Which records of transactions to print.
    #[arg(
        long,
        value_name = "LEVEL",
        default_value = "read-committed",
        ignore_case = true
    )]
    isolation: Isolation,
    /// Warn about damaged offsets and read on, instead of failing.
    #[arg(long)]
    skip_damaged: bool,
    /// Exit after this many records.
    #[arg(short = 'n', long)]
    count: Option<u64>,
    #[command(flatten)]
    output: PrintFlags,
    #[command(flatten)]
    broker: Broker,
    #[command(flatten)]
    schemas: Box<decode::DecodeFlags>,
}

/// kcat and rpk take the format string after `-f`, where it would pass for a topic.
fn topic(name: &str) -> Result<String, &'static str> {
    if name.contains('%') {
        return Err("a format string goes after -F or --format; -f means --follow");
    }
    Ok(name.to_owned())
}

impl ConsumeArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let context = self.broker.context();
        match Box::pin(self.execute()).await {
            // The pipe was closed, as with `| head`.
            Err(error)
                if error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) =>
            {
                ExitCode::SUCCESS
            }
            result => context.finish(&[], result).await,
        }
    }

    async fn execute(&self) -> Result<()> {
        let out = &mut BufWriter::with_capacity(OUTPUT_BYTES, io::stdout());
        if let Some(group) = &self.share_group {
            return Box::pin(share::run(self, group, out)).await;
        }
        Consumer::connect(self).await?.run(out).await
    }
}
