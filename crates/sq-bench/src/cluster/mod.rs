//! `cluster`: rolls, failover, balancing and steady load on local brokers with replication factor 3.

mod balance;
pub(crate) mod brokers;
mod failover;
#[cfg(target_os = "linux")]
mod restart;
mod rolls;
mod steady;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::{ValueEnum, value_parser};

use crate::broker;
use crate::run::{self, Run};
use crate::table::{Row, Table, Target, Unit};
use failover::Fault;

pub(crate) const TOPIC: &str = "bench";
const RECORD_BYTES: usize = 1024;

/// Arguments of `cluster`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Jobs to run [default: all].
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<Job>,
    /// Rolls per series (40 at most in reactive mode); each takes about 250 ms.
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u64).range(1..))]
    rolls: u64,
    /// Roll series, as metadata commit delay and one-way peer delay in milliseconds.
    #[arg(
        long,
        value_name = "COMMIT:PEER",
        value_delimiter = ',',
        default_value = "0:0,50:0,0:5"
    )]
    delays: Vec<rolls::Delays>,
    /// Rounds of each failure job, on a fresh cluster each time.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Partitions in the kill-wide and idle jobs.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(i32).range(1..))]
    partitions: i32,
    /// Seconds of saturating load.
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u64).range(1..))]
    load_seconds: u64,
    /// Seconds per latency, idle and single-node measurement.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Mebibytes that the balance jobs write.
    #[arg(long, default_value_t = 512, value_parser = value_parser!(u32).range(64..))]
    balance_mib: u32,
    /// Each broker's copy rate in the balance jobs.
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u64).range(1..=1 << 20))]
    balance_mib_per_second: u64,
    /// Output path of the roll plot.
    #[arg(long, value_name = "FILE", default_value = "roll.svg")]
    svg: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Job {
    /// Client latency during rolls, reactive and anticipatory.
    Roll,
    /// Write pause after kill -9 of a partition leader.
    KillLeader,
    /// Write pause after kill -9 of a leader that also leads Raft.
    KillController,
    /// Write pause after kill -9 of a broker that leads many partitions.
    KillWide,
    /// Write pause after kill -9 of a follower.
    KillFollower,
    /// Write pause during the event `restart`, on the local disk.
    #[cfg(target_os = "linux")]
    Restart,
    /// Throughput and false failovers under saturating load.
    Saturate,
    /// Latency with one record in flight.
    Latency,
    /// Memory and CPU of idle brokers.
    Idle,
    /// Balancing five and then six brokers, with one busy partition.
    BalanceOne,
    /// The same with a skewed mix of 100 partitions.
    BalanceMix,
}

struct Bench<'a> {
    args: &'a Args,
    sq: PathBuf,
    run: Run,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let jobs = if args.jobs.is_empty() {
        Job::value_variants()
    } else {
        &args.jobs
    };
    let (sq, run) = args.broker.begin(jobs.len() as u64)?;
    let bench = Bench { args, sq, run };
    let mut table = Table::new("cluster: brokers on one disk, replication factor 3");
    let mut failures = Vec::new();
    for &job in jobs {
        bench.run.step(format!("{job:?}"));
        // One failed job must not discard the results of the others.
        match bench.job(job) {
            Ok(rows) => rows.into_iter().for_each(|row| table.push(row)),
            Err(error) => failures.push(format!("{job:?}: {error:#}")),
        }
    }
    run::print(&table, &bench.run.finish()?)?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

impl Bench<'_> {
    fn job(&self, job: Job) -> Result<Vec<Row>> {
        match job {
            Job::Roll => rolls::run(self),
            Job::KillLeader => failover::run(self, Fault::Leader),
            Job::KillController => failover::run(self, Fault::Controller),
            Job::KillWide => failover::run(self, Fault::Wide),
            Job::KillFollower => failover::run(self, Fault::Follower),
            #[cfg(target_os = "linux")]
            Job::Restart => restart::run(self),
            Job::Saturate => steady::saturate(self),
            Job::Latency => steady::latency(self),
            Job::Idle => steady::idle(self),
            Job::BalanceOne => balance::run(self, 1),
            Job::BalanceMix => balance::run(self, 100),
        }
    }
}

pub(crate) fn at_most(name: impl Into<String>, value: f64, unit: Unit, limit: f64) -> Row {
    Row::new(name)
        .figure(value, unit)
        .judge(value, unit, Target::AtMost(limit))
}
