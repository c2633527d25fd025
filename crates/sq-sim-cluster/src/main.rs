//! Runs whole sq clusters under deterministic simulation. Start it through `.ci/simulate`, which
//! sets the build flag that makes a seed reproducible.

mod client;
mod faults;
mod host;
mod invariants;
mod scenarios;
mod trace;
mod workload;
mod world;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use sq_replication::mutants::{self, Mutant};
use sq_sim::{Clock, SystemClock};

const FULL_LOG: &str = "info,openraft=off,sq_sim_cluster=debug";

#[derive(Parser)]
enum Command {
    /// Run a range of seeds on all cores
    Seeds {
        #[arg(long, default_value_t = 0)]
        first: u64,
        #[arg(long, default_value_t = 10_000)]
        count: u64,
        /// Start no seed after this many seconds
        #[arg(long)]
        seconds: Option<u64>,
    },
    /// Run one seed and print its log
    Replay {
        seed: u64,
        #[arg(long, default_value = FULL_LOG)]
        filter: String,
    },
    /// Check that seeds reproduce their runs and that planted bugs are caught
    SelfTest,
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Seeds {
            first,
            count,
            seconds,
        } => seeds(first, count, seconds.unwrap_or(u64::MAX)),
        Command::Replay { seed, filter } => {
            trace::install(&filter);
            let (log, outcome) = run(seed, None);
            print!("{log}");
            outcome.map(drop)
        }
        Command::SelfTest => self_test(),
    }
}

/// Runs a seed, and returns its log and outcome.
fn run(seed: u64, bug: Option<Mutant>) -> (String, Result<(usize, usize)>) {
    let endless_session = seed.is_multiple_of(5).then_some(Mutant::EndlessSession);
    mutants::plant(bug.into_iter().chain(endless_session).collect());
    let outcome = std::panic::catch_unwind(|| scenarios::run(seed));
    match (trace::take(), outcome) {
        ((log, None), Ok(outcome)) => (log, outcome),
        ((log, panic), _) => (log, Err(anyhow!(panic.unwrap_or_default()))),
    }
}

fn seeds(first: u64, count: u64, seconds: u64) -> Result<()> {
    trace::install("off");
    let (next, began) = (AtomicU64::new(0), SystemClock.now());
    let [passed, failed, records, segments] = [0; 4].map(AtomicUsize::new);
    let work = || {
        while (SystemClock.now() - began).as_secs() < seconds
            && let index = next.fetch_add(1, Relaxed)
            && index < count
        {
            let seed = first.wrapping_add(index);
            match run(seed, None).1 {
                Ok(totals) => {
                    passed.fetch_add(1, Relaxed);
                    records.fetch_add(totals.0, Relaxed);
                    segments.fetch_add(totals.1, Relaxed);
                }
                Err(error) => {
                    failed.fetch_add(1, Relaxed);
                    println!("{error:#}; reproduce with: bash .ci/simulate replay {seed}");
                }
            }
        }
    };
    std::thread::scope(|scope| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        (0..threads).try_for_each(|_| {
            std::thread::Builder::new()
                .stack_size(64 << 20)
                .spawn_scoped(scope, work)
                .map(drop)
        })
    })?;
    println!(
        "{records:?} records, {segments:?} sealed segments\n{passed:?} passed, {failed:?} failed"
    );
    ensure!(failed.into_inner() == 0, "some seeds failed");
    Ok(())
}

fn self_test() -> Result<()> {
    trace::install(FULL_LOG);
    for seed in 0..20 {
        let (first, second) = (run(seed, None).0, run(seed, None).0);
        let difference = first.lines().zip(second.lines()).find(|(a, b)| a != b);
        ensure!(
            !first.is_empty() && first == second,
            "seed {seed} is not reproducible: {difference:#?}"
        );
    }
    println!("20 seeds reproduce their logs byte for byte");
    for (bug, first, step) in [
        (Mutant::ReadLocalEnd, 2, 1),
        (Mutant::EarlyDuplicateAck, 2, 1),
        (Mutant::SealAtSwitch, 2, 1),
        (Mutant::WipedReplicaVotes, 1, 50),
        (Mutant::FenceInMemory, 0, 50),
    ] {
        let violation = |seed| {
            Some((
                seed,
                run(seed, Some(bug))
                    .1
                    .err()
                    .filter(|error| error.to_string().starts_with("safety"))?,
            ))
        };
        let (seed, error) = (first..)
            .step_by(step)
            .take(300)
            .find_map(violation)
            .with_context(|| format!("{bug:?} was not caught"))?;
        run(seed, None)
            .1
            .with_context(|| format!("seed {seed} also fails without {bug:?}"))?;
        println!("{bug:?} caught by seed {seed}: {error}");
    }
    Ok(())
}
