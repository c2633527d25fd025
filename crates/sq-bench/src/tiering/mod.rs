//! `tiering`: the cost of tiered storage to producers and to the broker, and the speed of reads from a bucket.

mod bucket;
mod catch_up;
mod footprint;
mod latency;
mod topic;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{ValueEnum, value_parser};

use crate::broker;
use crate::run::{self, Run};
use crate::table::Table;
use crate::time::now;
use bucket::Location;

const GIGABYTE: u64 = 1_000_000_000;

/// Arguments of `tiering`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Jobs to run [default: all].
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<Job>,
    /// The bucket, as `remote.url`. Each broker gets a new folder there, which is deleted afterwards
    /// [default: the scratch directory].
    #[arg(long)]
    url: Option<String>,
    /// The server of an s3 URL. The keys come from the `AWS_*` variables.
    #[arg(long, value_name = "URL", requires = "url")]
    endpoint: Option<String>,
    /// Rounds of the latency and catch-up jobs.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per latency and idle measurement.
    #[arg(long, default_value_t = 12, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// The load of the latency job, in MB/s.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    /// The amount that the memory job compares with 1 GB. The bucket needs room for it.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(2..))]
    gigabytes: u32,
    /// One small round, to check that the jobs work. The figures are not meaningful.
    #[arg(long)]
    quick: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Job {
    /// Producer latency at a steady load, compared with a broker without a bucket.
    Latency,
    /// Reading 1 GB from the bucket with a cold cache, compared with a plain download.
    CatchUp,
    /// Writes to the bucket for an idle topic.
    Idle,
    /// Resident memory after tiering --gigabytes, compared with 1 GB.
    Memory,
}

struct Bench<'a> {
    args: &'a Args,
    sq: PathBuf,
    location: Location,
    run: Run,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let jobs = if args.jobs.is_empty() {
        Job::value_variants()
    } else {
        &args.jobs
    };
    let (sq, run) = args.broker.begin(jobs.len() as u64)?;
    let scratch = run.dir().to_string_lossy();
    let location = Location::new(
        args.url.as_deref().unwrap_or(&scratch),
        args.endpoint.as_deref(),
    )?;
    let bench = Bench {
        args,
        sq,
        location,
        run,
    };
    let bucket = args.url.as_deref().unwrap_or("a directory");
    let mut table = Table::new(format!(
        "tiering: one broker, records of 1 KiB, acks=all, bucket in {bucket}"
    ));
    let (mut times, mut failures) = (Vec::new(), Vec::new());
    for job in jobs {
        bench.run.step(format!("{job:?}"));
        let began = now();
        let rows = match job {
            Job::Latency => latency::run(&bench),
            Job::CatchUp => catch_up::run(&bench),
            Job::Idle => footprint::idle(&bench),
            Job::Memory => footprint::memory(&bench),
        };
        match rows {
            Ok(rows) => rows.into_iter().for_each(|row| table.push(row)),
            Err(error) => failures.push(format!("{job:?}: {error:#}")),
        }
        times.push(format!("{job:?} {} s", (now() - began).as_secs()));
    }
    if args.quick {
        table = table.without_verdicts();
    }
    let footer = format!("{}\n{}", times.join(", "), bench.run.finish()?);
    run::print(&table, &footer)?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

impl Bench<'_> {
    fn scale<T>(&self, quick: T, full: T) -> T {
        if self.args.quick { quick } else { full }
    }

    fn rounds(&self) -> u32 {
        self.scale(1, self.args.rounds)
    }

    fn period(&self) -> Duration {
        Duration::from_secs(self.scale(1, self.args.seconds))
    }
}
