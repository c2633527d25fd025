//! `roll`: the effect of segment rolls on a producer and a tailing consumer.
//!
//! A steady load runs against small segments in reactive and anticipatory mode, with metadata commits
//! delayed by a fixed time. Segment boundaries come from the broker's roll records.

mod drive;
mod plot;
mod records;
mod report;
mod windows;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::broker::{self, Broker};
use crate::run::Run;
use crate::wire::Connection;
use drive::Load;
use report::Series;

const TOPIC: &str = "rolls";

/// Bytes of a record's value, such that four frames make a page or so.
const RECORD_BYTES: usize = 1000;

/// What a record takes in a segment, in bytes, with the header of its batch and frame.
const FRAME_BYTES: u64 = 1160;

/// Arguments of `roll`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Rolls per series; a tenth as many for delays of 500 ms or more.
    #[arg(long, default_value_t = 1_000, default_value_if("quick", "true", "40"))]
    rolls: u64,
    /// Metadata commit delays, in milliseconds.
    #[arg(long, value_delimiter = ',', default_values_t = [0, 5, 50, 500], default_value_if("quick", "true", "50"))]
    delays: Vec<u64>,
    /// Records per second.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Output path of the plot.
    #[arg(long, value_name = "FILE", default_value = "roll.svg")]
    svg: PathBuf,
    /// Run for about 30 seconds (40 rolls, 50 ms delay) and print a short summary.
    #[arg(long)]
    quick: bool,
}

/// Who asks for the next segment when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Reactive,
    Anticipatory,
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::Reactive => "reactive",
            Self::Anticipatory => "anticipatory",
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (sq, run) = args.broker.begin(2 * args.delays.len() as u64)?;
    let mut all = Vec::new();
    for &delay in &args.delays {
        for mode in [Mode::Reactive, Mode::Anticipatory] {
            run.step(format!("{}, commits {delay} ms late", mode.name()));
            all.push(series(args, &sq, &run, mode, delay)?);
        }
    }
    let load = run.finish()?;
    plot::draw(&args.svg, &all)?;
    if args.quick {
        return report::print_summary(&all, &load, &args.svg);
    }
    report::print(&all, &load, &args.svg)
}

fn series(args: &Args, sq: &Path, run: &Run, mode: Mode, delay_ms: u64) -> Result<Series> {
    let dir = run.dir().join(format!("{}-{delay_ms}", mode.name()));
    let settings = format!(
        "[roll]\nmode = \"{}\"\n[meta]\ncommit_delay_ms = {delay_ms}\n",
        mode.name()
    );
    let broker = Broker::start_with(sq, &dir, &settings)?;
    let bootstrap = broker.address().to_string();
    // Longer than two commits and a preparation, and no less than two windows and what is between.
    let fill = Duration::from_millis(3 * delay_ms).max(Duration::from_millis(250));
    let records = args.rate * u64::try_from(fill.as_millis())? / 1000;
    let bytes = records * FRAME_BYTES;
    let settings = [("segment.bytes", bytes.to_string())];
    Connection::open(broker.address())?.create_topic(TOPIC, 1, &settings)?;
    let rolls = if delay_ms >= 500 {
        args.rolls.div_ceil(10)
    } else {
        args.rolls
    };
    let load = Load {
        records: records * (rolls + 1),
        rate: args.rate,
    };
    let seen = drive::run(&bootstrap, TOPIC, load)?;
    drop(broker);
    let rolls = records::parse(&read(&broker::log(&dir))?)?;
    Ok(Series {
        mode,
        delay_ms,
        seen,
        rolls,
    })
}

#[expect(clippy::disallowed_methods, reason = "a scratch file of a benchmark")]
fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::{Cli, Command};

    #[test]
    fn quick_changes_only_the_defaults() {
        let parse = |line: &str| match Cli::parse_from(line.split(' ')).command {
            Command::Roll(args) => (args.rolls, args.delays),
            other => panic!("{other:?}"),
        };
        assert_eq!(parse("sq-bench roll"), (1_000, vec![0, 5, 50, 500]));
        assert_eq!(parse("sq-bench roll --quick"), (40, vec![50]));
        assert_eq!(parse("sq-bench roll --quick --delays 5"), (40, vec![5]));
    }
}
