//! The `sq` binary.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use sq_broker::cli::{
    AlterTopicArgs, ClusterArgs, ConfigArgs, ConsumeArgs, DevArgs, GroupCommand, LogLines,
    ProduceArgs, RollCommand, SegmentCommand, SegmentsArgs, ServeArgs, TopicCommand,
};
use sq_sim::OsFileSystem;
use tracing_subscriber::EnvFilter;

/// Threads that may block in the file system at a time.
const BLOCKING_THREADS: usize = 64;

/// How long such a thread is kept for further work. For as long as there is one, work waits for it where the system has
/// no more threads; with none left, whoever has some panics.
const THREAD_KEEP_ALIVE: Duration = Duration::from_hours(24 * 365);

/// The environment variable that says what is logged.
const LOG_VARIABLE: &str = "SQ_LOG";

const DEFAULT_LOG_FILTER: &str = "info";

/// A segmented log broker that speaks the Kafka protocol.
#[derive(Debug, Parser)]
#[command(name = "sq", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a broker.
    Serve(ServeArgs),
    /// Show or check the settings that `sq serve` would use.
    Config(ConfigArgs),
    /// Run a cluster of brokers on this machine.
    Dev(DevArgs),
    /// Show the cluster; drain and decommission brokers.
    Cluster(ClusterArgs),
    /// Create, list, describe, alter and delete topics.
    #[command(subcommand)]
    Topic(TopicSubcommand),
    /// Write each line of standard input to a topic.
    Produce(ProduceArgs),
    /// Print the records of a topic.
    Consume(ConsumeArgs),
    /// Inspect segment rolls.
    #[command(subcommand)]
    Roll(RollCommand),
    /// List, describe, reset and delete consumer groups.
    #[command(subcommand)]
    Group(GroupCommand),
    /// Inspect segment files.
    #[command(subcommand)]
    Segment(SegmentCommand),
}

#[derive(Debug, Subcommand)]
enum TopicSubcommand {
    #[command(flatten)]
    Basic(TopicCommand),
    /// Add partitions or change settings.
    Alter(AlterTopicArgs),
    /// Show each partition's segments with their offsets and replicas.
    Segments(SegmentsArgs),
}

/// Adds `topic create --replication-factor`, for which the public `TopicCommand` has no field.
fn parse_arguments() -> Cli {
    const FLAG: &str = "replication-factor";
    let flag = clap::Arg::new(FLAG)
        .long(FLAG)
        .value_name("N")
        .value_parser(clap::value_parser!(u8))
        .help("Replicas of each partition [default: 3, or the number of brokers if fewer]");
    let matches = Cli::command()
        .mut_subcommand("topic", |topic| {
            topic.mut_subcommand("create", |create| create.arg(flag))
        })
        .get_matches();
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let Command::Topic(TopicSubcommand::Basic(TopicCommand::Create { config, .. })) =
        &mut cli.command
        && let Some((_, create)) = matches
            .subcommand()
            .and_then(|(_, topic)| topic.subcommand())
        && let Some(factor) = create.get_one::<u8>(FLAG)
    {
        config.push(("replication.factor".into(), factor.to_string()));
    }
    cli
}

fn main() -> ExitCode {
    let cli = parse_arguments();
    let log = match LogLines::start(io::stderr()) {
        Ok(log) => log,
        Err(error) => {
            let _ = writeln!(io::stderr(), "sq: can't start a thread: {error}");
            return ExitCode::FAILURE;
        }
    };
    let asked = std::env::var(LOG_VARIABLE).unwrap_or_else(|_| DEFAULT_LOG_FILTER.to_owned());
    // openraft logs every failed heartbeat as an error. A later directive overrides this one.
    let filter = match EnvFilter::try_new(format!("openraft=off,{asked}")) {
        Ok(filter) => filter,
        Err(error) => {
            let _ = writeln!(io::stderr(), "sq: {LOG_VARIABLE}: {error}");
            return ExitCode::FAILURE;
        }
    };
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(Arc::clone(&log))
        .with_ansi(io::stderr().is_terminal())
        .init();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .build();
    let code = match runtime {
        Ok(runtime) => runtime.block_on(run(cli.command, &log)),
        Err(error) => {
            tracing::error!(%error, "the runtime can't be started");
            ExitCode::FAILURE
        }
    };
    log.finish();
    code
}

async fn run(command: Command, log: &Arc<LogLines>) -> ExitCode {
    match command {
        Command::Serve(args) => args.run(log).await,
        Command::Config(args) => args.run().await,
        Command::Dev(args) => args.run(log).await,
        Command::Cluster(args) => args.run().await,
        Command::Topic(TopicSubcommand::Segments(args)) => args.run().await,
        Command::Topic(TopicSubcommand::Basic(command)) => command.run().await,
        Command::Topic(TopicSubcommand::Alter(args)) => args.run().await,
        Command::Produce(args) => args.run().await,
        Command::Consume(args) => args.run().await,
        Command::Group(command) => command.run().await,
        Command::Roll(command) => command.run().await,
        Command::Segment(command) => command.run(Arc::new(OsFileSystem::inline())).await,
    }
}
