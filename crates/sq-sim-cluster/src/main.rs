//! Runs whole sq clusters under deterministic simulation. Start it through `.ci/simulate`, which
//! sets the build flag that makes a seed reproducible.

mod applications;
mod bucket;
mod client;
mod consumer;
mod faults;
mod handovers;
mod history;
mod host;
mod invariants;
mod mirror;
mod mistakes;
mod producer;
mod queues;
mod reassignments;
mod saturation;
mod scenarios;
mod seed;
mod slow;
mod spread;
mod tiering;
mod trace;
mod workload;
mod world;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use sq_replication::mutants::{self, Mutant};
use sq_sim::{Clock, SystemClock};
use sq_storage::wal::mutants::Mutant::StopWhileFull;

use crate::seed::{Family, Seed};

const FULL_LOG: &str = "info,openraft=off,turmoil=off,sq_sim_cluster=debug";
/// Planted bugs, with the first seed and the step of the seeds that look for each.
const BUGS: [(Mutant, Seed, usize); 19] = [
    (Mutant::ReadLocalEnd, Seed::fault(3), 7),
    (Mutant::EarlyDuplicateAck, Seed::fault(3), 7),
    (Mutant::SealAtSwitch, Seed::fault(3), 7),
    (Mutant::WipedReplicaVotes, Seed::fault(1), 50),
    (Mutant::FenceInMemory, Seed::fault(0), 50),
    (Mutant::InclusiveStableOffset, Seed::fault(4), 7),
    (Mutant::ForgetAbortedRanges, Seed::fault(4), 7),
    (Mutant::StaleMarkerEnds, Seed::fault(25), 50),
    (Mutant::EarlyTombstoneDrop, Seed::fault(4), 7),
    (Mutant::DeleteBeforeUpload, Seed::fault(8), 7),
    (Mutant::EvictUnseen, Seed::mistake(0), 16),
    (Mutant::IgnoreLostMarker, Seed::mistake(46), 32),
    (Mutant::TrustOldMetadata, Seed::mistake(2), 32),
    (Mutant::TrustCopiedOffsets, Seed(Family::Mirrors, 1), 4),
    (Mutant::HandOverEarlyEnd, Seed(Family::Handovers, 0), 1),
    (Mutant::TrustCachedReplica, Seed(Family::Caching, 0), 1),
    (Mutant::SealUnsynced, Seed(Family::Caching, 0), 1),
    (Mutant::TrustFailedFile, Seed(Family::Caching, 0), 1),
    (Mutant::LateForwardRuns, Seed(Family::Handovers, 3), 9),
];
/// The index of the bug that is planted in the journal.
const JOURNAL_BUG: usize = BUGS.len();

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
        /// Run the seeds of one family instead of all
        #[arg(long)]
        only: Option<Family>,
    },
    /// Run one seed and print its log
    Replay {
        /// A number, with `m` in front for a mistake, `s` for a slow broker, `r` for a rollout, `c` for a mirror, `x` for a switch,
        /// `d` for saturated disks, `h` for handovers or `w` for write caching
        seed: Seed,
        #[arg(long, default_value = FULL_LOG)]
        filter: String,
        /// Plant the bug with this index
        #[arg(long)]
        bug: Option<usize>,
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
            only,
        } => seeds(first, count, seconds.unwrap_or(u64::MAX), only),
        Command::Replay { seed, filter, bug } => {
            trace::install(&filter);
            if bug == Some(JOURNAL_BUG) {
                return StopWhileFull.planted(|| replay(seed, None));
            }
            let bug = bug
                .map(|index| BUGS.get(index).context("no such bug"))
                .transpose()?
                .map(|bug| bug.0);
            replay(seed, bug)
        }
        Command::SelfTest => self_test(),
    }
}

fn replay(Seed(family, seed): Seed, bug: Option<Mutant>) -> Result<()> {
    let run = match family {
        Family::Faults => return replay_faults(seed, bug),
        Family::Mistakes => mistakes::run,
        Family::Slow => slow::run,
        Family::Rollouts => mistakes::rollouts::run,
        Family::Mirrors => mirror::run,
        Family::Switches => mirror::switch::run,
        Family::Saturation => saturation::run,
        Family::Handovers => handovers::run,
        Family::Caching => mistakes::power::run,
    };
    mutants::plant(bug.into_iter().collect());
    println!("checked {} records", run(seed)?);
    Ok(())
}

fn replay_faults(seed: u64, bug: Option<Mutant>) -> Result<()> {
    let endless_session = seed.is_multiple_of(5).then_some(Mutant::EndlessSession);
    mutants::plant(bug.into_iter().chain(endless_session).collect());
    let (records, segments, moves) = scenarios::run(seed)?;
    println!("checked {records} records, {segments} sealed segments and {moves} moves");
    Ok(())
}

/// Runs a seed and returns its log. Each run is a process of its own, because tokio numbers tasks
/// per process and drops those of a crashed host in an order that depends on their numbers.
fn run(seed: Seed, filter: &str, bug: Option<usize>) -> Result<Vec<u8>> {
    let output = std::process::Command::new(std::env::current_exe()?)
        .args(["replay", &seed.to_string(), "--filter", filter])
        .args(bug.map(|bug| format!("--bug={bug}")))
        .env("RUST_BACKTRACE", "0")
        .output()?;
    let error = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
    ensure!(
        output.status.success() && error.is_empty(),
        "{error}({})",
        output.status
    );
    Ok(output.stdout)
}

fn seeds(first: u64, count: u64, seconds: u64, only: Option<Family>) -> Result<()> {
    let families = only.map_or(Family::value_variants().to_vec(), |only| vec![only]);
    let period = |family: &Family| only.map_or(family.period(), |_| 1);
    let (next, began) = (AtomicU64::new(0), SystemClock.now());
    let [passed, failed] = [0; 2].map(AtomicUsize::new);
    let work = || {
        while (SystemClock.now() - began).as_secs() < seconds
            && let index = next.fetch_add(1, Relaxed)
            && index < count
        {
            let round = first.wrapping_add(index);
            for family in families.iter().filter(|f| round.is_multiple_of(period(f))) {
                let seed = Seed(*family, round / period(family));
                if let Err(error) = run(seed, "off", None) {
                    failed.fetch_add(1, Relaxed);
                    println!("{error:#}; reproduce with: bash .ci/simulate replay {seed}");
                } else {
                    passed.fetch_add(1, Relaxed);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    println!("{passed:?} passed, {failed:?} failed");
    ensure!(failed.into_inner() == 0, "some seeds failed");
    Ok(())
}

fn self_test() -> Result<()> {
    // A step of 19 meets other mistakes on other kinds of brokers.
    let mistakes = (0..8).map(|index| Seed::mistake(19 * index));
    let others = [
        Family::Slow,
        Family::Rollouts,
        Family::Mirrors,
        Family::Switches,
        Family::Saturation,
        Family::Handovers,
        Family::Caching,
    ]
    .map(|family| Seed(family, 0));
    for seed in (0..14).map(Seed::fault).chain(mistakes).chain(others) {
        ensure!(
            run(seed, FULL_LOG, None)? == run(seed, FULL_LOG, None)?,
            "seed {seed} is not reproducible"
        );
    }
    println!("28 seeds reproduce their logs byte for byte");
    for (index, (bug, first, step)) in BUGS.into_iter().enumerate() {
        catch(&bug, index, first, step, "safety:")?;
    }
    catch(
        &StopWhileFull,
        JOURNAL_BUG,
        Seed(Family::Saturation, 0),
        1,
        "healthy brokers gave up",
    )
}

/// Finds a seed that fails with `symptom` only when the bug with this index is planted.
fn catch(
    bug: &dyn std::fmt::Debug,
    index: usize,
    Seed(family, first): Seed,
    step: usize,
    symptom: &str,
) -> Result<()> {
    let violation = |seed| {
        let error = run(seed, "off", Some(index)).err()?;
        error.to_string().contains(symptom).then_some((seed, error))
    };
    let (seed, error) = (first..)
        .step_by(step)
        .take(300)
        .map(|number| Seed(family, number))
        .find_map(violation)
        .with_context(|| format!("{bug:?} was not caught"))?;
    run(seed, "off", None).with_context(|| format!("seed {seed} also fails without {bug:?}"))?;
    println!("{bug:?} caught by seed {seed}: {error}");
    Ok(())
}
