//! `produce`: a broker's produce path, memory and start-up.

mod bare;
mod batched;
mod single;
mod start_up;

use std::path::PathBuf;

use anyhow::Result;
use clap::ValueEnum;

use crate::batch::value;
use crate::broker::{self, Broker};
use crate::run::Run;
use crate::table::Table;

/// The size of a record's value.
const RECORD_BYTES: usize = 1024;

/// Arguments of `produce`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// A second sq binary to compare single-record latency with.
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
    /// Jobs to run.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [Job::Single, Job::Batched, Job::StartUp])]
    jobs: Vec<Job>,
    /// Rounds per job.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per latency measurement.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Records per batched round.
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
    /// Bytes stored for the start-up job.
    #[arg(long, default_value_t = 10 << 30)]
    start_up_bytes: u64,
    /// Total segments for the start-up job.
    #[arg(long, default_value_t = 1_000)]
    start_up_segments: u64,
    /// Partitions for the start-up job.
    #[arg(long, default_value_t = 10)]
    start_up_partitions: u32,
}

/// A benchmark job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Job {
    /// One record in flight.
    Single,
    /// Batched throughput and memory, with and without a tailing consumer.
    Batched,
    /// Start-up, empty and after a crash.
    StartUp,
}

/// The settings and scratch space of a run.
struct Bench<'a> {
    args: &'a Args,
    sq: PathBuf,
    run: Run,
    value: Vec<u8>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let rounds = args.rounds as u64;
    let steps = args.jobs.iter().map(|job| match job {
        Job::Single => 3 * rounds,
        Job::Batched => 7 * rounds,
        Job::StartUp => 2 * rounds + 1,
    });
    let (sq, run) = args.broker.begin(steps.sum())?;
    let bench = Bench {
        args,
        sq,
        run,
        value: value(RECORD_BYTES),
    };
    let mut table = Table::new("produce: records of 1 KiB, every acknowledgement synced");
    for job in &args.jobs {
        match job {
            Job::Single => single::run(&bench, &mut table)?,
            Job::Batched => batched::run(&bench, &mut table)?,
            Job::StartUp => start_up::run(&bench, &mut table)?,
        }
    }
    let load = bench.run.finish()?;
    crate::run::print(&table, &load)
}

impl Bench<'_> {
    /// Starts a broker in the named scratch directory.
    fn broker(&self, name: &str) -> Result<Broker> {
        Broker::start(&self.sq, &self.run.dir().join(name))
    }
}
