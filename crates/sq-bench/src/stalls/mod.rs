//! `stalls`: write latency with a slow broker, a one-way cut or a burst of rolls.

mod burst;
mod cut;
mod links;
pub(crate) mod load;
mod slow;
pub(crate) mod syncs;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{ValueEnum, value_parser};

use crate::cluster::brokers::Cluster;
use crate::plot::{self, Panel};
use crate::run::{self, Run};
use crate::table::{Row, Table};
use crate::{broker, machine};
use slow::{Part, Role};
use syncs::Syncs;

/// Two for each broker to lead.
const PARTITIONS: i32 = 8;

/// Arguments of `stalls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Jobs to run [default: all].
    #[arg(long, value_delimiter = ',')]
    jobs: Vec<Job>,
    /// Another sq binary, on which each job runs first.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    /// Records per second, over all partitions.
    #[arg(long, default_value_t = 500, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds with a slow broker, or at most with rolls. The load without them runs a third as long.
    #[arg(long, default_value_t = 36, value_parser = value_parser!(u32).range(6..))]
    seconds: u32,
    /// What a slow broker adds to each sync, or to each round trip, in milliseconds.
    #[arg(long, default_value_t = 300)]
    slow_ms: u64,
    /// Partitions in the burst jobs.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(i32).range(1..))]
    partitions: i32,
    /// Records that each partition gets before it rolls, in the burst jobs.
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u64).range(1..=100_000))]
    segment_records: u64,
    /// What the burst jobs add to each sync, in milliseconds.
    #[arg(long, default_value_t = 10)]
    sync_ms: u64,
    /// Where the slow-broker jobs draw JOB.svg.
    #[arg(long, value_name = "DIR", default_value = ".")]
    plots: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Job {
    /// Slow syncs on a broker that leads none of the written partitions.
    SlowFollower,
    /// Slow syncs on a broker that leads a quarter of them.
    SlowLeader,
    /// Slow syncs on a leader that is also the controller.
    SlowController,
    /// Slow peer connections of a broker that leads none of the written partitions.
    SlowLinkFollower,
    /// Slow peer connections of a broker that leads a quarter of them.
    SlowLinkLeader,
    /// Write pause when a leader is cut off from its peers in one direction.
    CutLeader,
    /// The same for a leader that is also the controller.
    CutController,
    /// The event `rolls` on a standalone broker, on the local disk.
    Burst,
    /// The same with replication factor 3.
    BurstCluster,
}

/// One binary under test.
struct Bench<'a> {
    args: &'a Args,
    sq: &'a Path,
    /// The binary's name in tables and plots.
    name: String,
    run: &'a Run,
    syncs: &'a Syncs,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let jobs = if args.jobs.is_empty() {
        Job::value_variants()
    } else {
        &args.jobs
    };
    let steps = jobs.len() * (1 + args.baseline.iter().len());
    let (sq, run) = args.broker.begin(steps as u64)?;
    let syncs = Syncs::intercept()?;
    let (mut tables, mut failures) = (Vec::new(), Vec::new());
    for &job in jobs {
        let value = job.to_possible_value().context("the job has no name")?;
        let (job_name, mut panels) = (value.get_name(), Vec::new());
        for sq in args.baseline.iter().chain([&sq]) {
            let name = sq.file_name().unwrap_or_default().display().to_string();
            let title = format!("{job_name} on {}", sq.display());
            run.step(title.clone());
            let bench = Bench {
                args,
                sq,
                name,
                run: &run,
                syncs: &syncs,
            };
            // One failed job must not discard the results of the others.
            match bench.job(job, &mut panels) {
                Ok(rows) => {
                    let mut table = Table::new(title);
                    for row in rows {
                        table.push(row);
                    }
                    tables.push((table, machine::load()?));
                }
                Err(error) => failures.push(format!("{title}: {error:#}")),
            }
        }
        if !panels.is_empty()
            && let Err(error) = plot::draw(&args.plots.join(format!("{job_name}.svg")), &panels)
        {
            failures.push(format!("{job_name}: {error:#}"));
        }
    }
    run.finish()?;
    for (table, load) in tables {
        run::print(&table, &format!("load {load}\n"))?;
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

impl Bench<'_> {
    fn job(&self, job: Job, panels: &mut Vec<Panel>) -> Result<Vec<Row>> {
        let mut slow = |part, role| slow::run(self, part, role, panels);
        match job {
            Job::SlowFollower => slow(Part::Disk, Role::Follower),
            Job::SlowLeader => slow(Part::Disk, Role::Leader),
            Job::SlowController => slow(Part::Disk, Role::Controller),
            Job::SlowLinkFollower => slow(Part::Link, Role::Follower),
            Job::SlowLinkLeader => slow(Part::Link, Role::Leader),
            Job::CutLeader => cut::run(self, false),
            Job::CutController => cut::run(self, true),
            Job::Burst => burst::run(self, false),
            Job::BurstCluster => burst::run(self, true),
        }
    }

    /// Starts a cluster with a topic whose segments do not fill during a job.
    fn cluster(&self, links: Option<&links::Links>) -> Result<Cluster> {
        let flags = links.map_or_default(links::Links::flags);
        let cluster = Cluster::start_with_flags(self.sq, self.run.dir(), "", &flags)?;
        cluster.create_topic(PARTITIONS, &[("segment.bytes", (64 << 20).to_string())])?;
        Ok(cluster)
    }
}

/// The controller, or else the first other broker that leads a partition.
fn choose_leader(cluster: &Cluster, is_controller: bool) -> Result<u32> {
    let controller = cluster.status()?.controller;
    let controller = controller.context("the cluster has no controller")?;
    let leaders = cluster.partitions()?.into_iter().filter_map(|p| p.leader);
    let suitable = leaders.filter(|id| (*id == controller) == is_controller);
    suitable.min().context("no partition has a suitable leader")
}
