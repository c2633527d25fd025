//! Benchmarks of sq against the raw disk, other logs and real clients.
//!
//! Subjects run in alternating rounds, and each ratio is the median over the rounds, because absolute
//! figures drift from hour to hour.

mod batch;
mod broker;
mod cluster;
#[cfg(target_os = "linux")]
mod disk;
#[cfg(target_os = "linux")]
mod events;
mod floor;
mod groups;
mod interrupt;
#[cfg(target_os = "linux")]
mod kafka;
#[cfg(target_os = "linux")]
mod launcher;
mod librdkafka;
mod machine;
mod metrics;
mod pairs;
mod plot;
mod produce;
mod roll;
mod run;
mod scale;
#[cfg(target_os = "linux")]
mod stalls;
mod state;
mod stats;
mod subprocess;
mod table;
mod tiering;
mod time;
mod wal;
mod wire;
mod writes;

use anyhow::Result;
use clap::{Parser, Subcommand};

/// Benchmarks for sq. Run them in a release build on an idle machine.
#[derive(Debug, Parser)]
#[command(name = "sq-bench", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// The same jobs on sq and Apache Kafka, or on any running brokers. Needs python3, Java and Maven.
    #[cfg(target_os = "linux")]
    Kafka(kafka::Args),
    /// Mounts a modelled network disk until Ctrl-C, for the --dir of another command. Needs root.
    #[cfg(target_os = "linux")]
    Disk(disk::Args),
    /// Client latency during background work and planned events, on modelled disks. Needs root.
    #[cfg(target_os = "linux")]
    Events(events::Args),
    /// The produce and memory jobs of `kafka` on one sq broker, and its start-up time.
    Produce(produce::Args),
    /// Writes to many partitions, the shared journal, closed-loop rolls and the cost of metrics.
    Writes(writes::Args),
    /// The catch-up job of `kafka` on one sq broker.
    Fetch(produce::FetchArgs),
    /// Client latency during segment rolls.
    Roll(roll::Args),
    /// Consumer groups: first record, commit cost, idle members and state log growth.
    Groups(groups::Args),
    /// Compaction and transactions, and their cost to clients that use neither.
    State(state::Args),
    /// Rolls, failover and load on a local cluster of four brokers.
    Cluster(cluster::Args),
    /// Write latency with a slow broker, a one-way cut or a burst of rolls.
    #[cfg(target_os = "linux")]
    Stalls(stalls::Args),
    /// How costs grow with the number of partitions, topics, users, ACLs and segments.
    Scale(scale::Args),
    /// Tiered storage: producer latency, catch-up reads, idle requests and memory.
    Tiering(tiering::Args),
    /// The storage engine compared with the raw disk and other logs.
    Wal(wal::Args),
    /// Subprocess of `wal`: writes a log until it is killed.
    #[command(hide = true)]
    Fill(wal::FillArgs),
    /// Subprocess: serves a modelled disk.
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    DiskServer(disk::server::Args),
    /// Subprocess of `events`: the steady clients.
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    SteadyClients(events::steady::Args),
}

fn main() -> Result<()> {
    match Cli::parse().command {
        #[cfg(target_os = "linux")]
        Command::Kafka(args) => kafka::run(&args),
        #[cfg(target_os = "linux")]
        Command::Disk(args) => disk::run(&args),
        #[cfg(target_os = "linux")]
        Command::DiskServer(args) => disk::server::run(&args),
        #[cfg(target_os = "linux")]
        Command::Events(args) => events::run(&args),
        #[cfg(target_os = "linux")]
        Command::SteadyClients(args) => events::steady::run(&args),
        Command::Produce(args) => produce::run(&args),
        Command::Writes(args) => writes::run(&args),
        Command::Fetch(args) => produce::fetch(&args),
        Command::Roll(args) => roll::run(&args),
        Command::Groups(args) => groups::run(&args),
        Command::State(args) => state::run(&args),
        Command::Cluster(args) => cluster::run(&args),
        #[cfg(target_os = "linux")]
        Command::Stalls(args) => stalls::run(&args),
        Command::Scale(args) => scale::run(&args),
        Command::Tiering(args) => tiering::run(&args),
        Command::Wal(args) => wal::run(&args),
        Command::Fill(args) => wal::fill(&args),
    }
}
