//! `wal`: sq-storage compared with the raw disk and other logs.

mod appends;
mod fair;
mod hand_over;
mod okaywal;
mod open;
mod raft_engine;
mod read;
mod roll;
mod rolling;
mod sq;
mod subject;
mod turning;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;

use crate::batch::value;
use crate::run::Run;
use crate::table::Table;

pub(crate) use open::{FillArgs, fill};

/// The size of a record's value.
const RECORD_BYTES: usize = 1024;

/// Arguments of `wal`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Scratch directory [default: the target directory].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Jobs to run.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Job::ALL)]
    jobs: Vec<Job>,
    /// Rounds per job.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 0.5)]
    seconds: f64,
    /// Log size in MiB for the open and read jobs.
    #[arg(long, default_value_t = 1024)]
    mebibytes: u32,
    /// Smoke test: run each job briefly and check only that its results are plausible.
    #[arg(long)]
    quick: bool,
}

/// A benchmark job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Job {
    /// Single, concurrent, batched, pipelined and large appends.
    Appends,
    /// Fairness between logs.
    Fair,
    /// Recovery after a crash.
    Open,
    /// Appends while a successor is prepared, and while a segment is removed.
    Roll,
    /// Sequential read.
    Read,
    /// Appends and reads through sq-roll's `RollingLog`.
    Rolling,
}

impl Job {
    const ALL: [Self; 6] = [
        Self::Appends,
        Self::Fair,
        Self::Open,
        Self::Roll,
        Self::Read,
        Self::Rolling,
    ];
}

/// Settings shared by all jobs.
struct Bench {
    run: Run,
    rounds: usize,
    time: Duration,
    /// The log size for the open and read jobs.
    bytes: u64,
    value: Vec<u8>,
    quick: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (rounds, seconds, mebibytes) = if args.quick {
        (1, 0.05, 16)
    } else {
        (args.rounds, args.seconds, args.mebibytes)
    };
    let steps = args.jobs.iter().map(|job| match job {
        Job::Appends => appends::STEPS * rounds as u64,
        Job::Fair => fair::STEPS_BEFORE + fair::STEPS * rounds as u64,
        Job::Open => open::STEPS * rounds as u64,
        Job::Roll => roll::STEPS * rounds as u64,
        Job::Read => read::STEPS * rounds as u64,
        Job::Rolling => rolling::STEPS * rounds as u64,
    });
    let bench = Bench {
        run: Run::new(args.dir.clone(), steps.sum())?,
        rounds,
        time: Duration::from_secs_f64(seconds),
        bytes: u64::from(mebibytes) << 20,
        value: value(RECORD_BYTES),
        quick: args.quick,
    };
    let mut table = Table::new("wal: records of 1 KiB, every append synced");
    for job in &args.jobs {
        match job {
            Job::Appends => appends::run(&bench, &mut table)?,
            Job::Fair => fair::run(&bench, &mut table)?,
            Job::Open => open::run(&bench, &mut table)?,
            Job::Roll => roll::run(&bench, &mut table)?,
            Job::Read => read::run(&bench, &mut table)?,
            Job::Rolling => rolling::run(&bench, &mut table)?,
        }
    }
    let load = bench.run.finish()?;
    if args.quick {
        table.check_plausible()?;
        table = table.without_verdicts();
    }
    crate::run::print(&table, &load)
}

impl Bench {
    /// An empty directory of that name.
    fn dir(&self, name: &str) -> Result<tempfile::TempDir> {
        Ok(tempfile::Builder::new()
            .prefix(name)
            .tempdir_in(self.run.dir())?)
    }
}
