//! `produce`: start-up time. With `fetch`, it is also a short name for some jobs of `kafka` on one sq broker.

mod start_up;

use std::ffi::OsString;
use std::io::Write as _;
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
    /// A second sq binary to compare with.
    #[arg(long, value_name = "PATH")]
    beside: Option<PathBuf>,
    /// Jobs to run.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [Job::Single, Job::Batched, Job::StartUp])]
    jobs: Vec<Job>,
    /// Rounds per job.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    #[command(flatten)]
    ignored: Ignored,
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

/// Arguments of `fetch`.
#[derive(Debug, clap::Args)]
pub(crate) struct FetchArgs {
    #[command(flatten)]
    broker: broker::Args,
    /// Rounds per measurement.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[command(flatten)]
    ignored: Ignored,
}

/// Released flags that the jobs of `kafka` have no use for.
#[derive(Debug, clap::Args)]
struct Ignored {
    #[arg(long, hide = true)]
    records: Option<u64>,
    #[arg(short = 'X', hide = true)]
    settings: Vec<String>,
}

/// A benchmark job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Job {
    /// One record in flight.
    Single,
    /// Batched throughput, and memory.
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
    let jobs = args.jobs.iter().filter_map(|job| match job {
        Job::Single => Some("single"),
        Job::Batched => Some("wide-1,memory"),
        Job::StartUp => None,
    });
    let mut words: Vec<OsString> = jobs.map(|job| format!("--jobs={job}").into()).collect();
    if !words.is_empty() {
        words.push(format!("--seconds={}", args.seconds).into());
        words.extend(
            args.beside
                .iter()
                .flat_map(|path| ["--beside".into(), path.into()]),
        );
        on_one_broker(&args.broker, args.rounds, &args.ignored, words)?;
    }
    if !args.jobs.contains(&Job::StartUp) {
        return Ok(());
    }
    let (sq, run) = args.broker.begin(2 * args.rounds as u64 + 1)?;
    let bench = Bench {
        args,
        sq,
        run,
        value: value(RECORD_BYTES),
    };
    let mut table = Table::new("produce: records of 1 KiB, every acknowledgement synced");
    start_up::run(&bench, &mut table)?;
    let load = bench.run.finish()?;
    crate::run::print(&table, &load)
}

pub(crate) fn fetch(args: &FetchArgs) -> Result<()> {
    let words = vec!["--jobs=catch-up".into()];
    on_one_broker(&args.broker, args.rounds, &args.ignored, words)
}

fn on_one_broker(
    broker: &broker::Args,
    rounds: usize,
    ignored: &Ignored,
    mut words: Vec<OsString>,
) -> Result<()> {
    if ignored.records.is_some() || !ignored.settings.is_empty() {
        writeln!(
            std::io::stderr(),
            "warning: --records and -X have no effect; `sq-bench kafka --help` lists the options"
        )?;
    }
    words.extend(["--subjects=sq", "--modes=standalone"].map(OsString::from));
    // The chart of a full comparison must not be overwritten.
    words.push("--plot=/dev/null".into());
    words.push(format!("--rounds={rounds}").into());
    words.extend(broker.words());
    run_kafka(words)
}

#[cfg(target_os = "linux")]
fn run_kafka(words: Vec<OsString>) -> Result<()> {
    use clap::{Args as _, FromArgMatches as _};
    let command = crate::kafka::Args::augment_args(clap::Command::new("kafka"));
    let matches = command.no_binary_name(true).try_get_matches_from(words)?;
    crate::kafka::run(&crate::kafka::Args::from_arg_matches(&matches)?)
}

#[cfg(not(target_os = "linux"))]
fn run_kafka(_: Vec<OsString>) -> Result<()> {
    anyhow::bail!("only `produce --jobs start-up` runs on this system; the other jobs need Linux")
}

impl Bench<'_> {
    /// Starts a broker in the named scratch directory.
    fn broker(&self, name: &str) -> Result<Broker> {
        Broker::start(&self.sq, &self.run.dir().join(name))
    }
}
