//! The `sq` binary.

use std::any::TypeId;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::{PathBufValueParser, Resettable, StyledStr, TypedValueParser as _};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use sq_broker::cli::{
    ConfigArgs, DevArgs, LogFormat, LogLines, RecoverQuorumArgs, RestoreArgs, ServeArgs,
};
use sq_cli::{
    AclArgs, BackupArgs, ClientCommand, ClusterArgs, CompletionsArgs, ConsumeArgs, FormatFlag,
    ProduceArgs, RollCommand, SegmentCommand, TopicCommand, TransactionCommand, UserArgs,
};
use sq_util::user_path;
use sq_util::words::with_command_name;

#[cfg(all(feature = "jemalloc", target_os = "linux"))]
mod allocator {
    #[global_allocator]
    static JEMALLOC: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

    /// A background thread returns freed memory while the broker is idle. Buffers move between
    /// threads, so more arenas would only hold more memory.
    #[expect(unsafe_code, reason = "jemalloc reads this symbol as a C string")]
    #[unsafe(export_name = "_rjem_malloc_conf")]
    static OPTIONS: &[u8; 33] = b"background_thread:true,narenas:2\0";
}

/// Threads that may block in the file system at a time. A burst of rolls in a cluster takes about half.
const BLOCKING_THREADS: usize = 128;

/// Keeps blocking threads alive. If the system cannot create a thread, work queues for an existing
/// one; with none left, spawning panics.
const THREAD_KEEP_ALIVE: Duration = Duration::from_hours(24 * 365);

/// A segmented log broker that speaks the Kafka protocol.
#[derive(Debug, Parser)]
#[command(name = "sq", version)]
struct Cli {
    /// Format of the log on standard error.
    #[arg(
        long,
        global = true,
        value_name = "FORMAT",
        env = "SQ_LOG_FORMAT",
        default_value = "text",
        ignore_case = true,
        help_heading = "Logging"
    )]
    log_format: LogFormat,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a broker.
    Serve(ServeArgs),
    /// Show or check the settings for `sq serve`, or change those of a running cluster.
    Config(ConfigArgs),
    /// Run a cluster of brokers on this machine.
    Dev(DevArgs),
    /// Show the cluster; drain and decommission brokers.
    Cluster(ClusterArgs),
    /// Show the brokers' versions and whether they can go back, or finalize an upgrade.
    Upgrade(sq_cli::UpgradeArgs),
    #[command(skip)]
    RecoverQuorum(RecoverQuorumArgs),
    /// Create, list, describe, alter, trim and delete topics, and undo deletions.
    Topic(WithFormat<TopicCommand>),
    /// Bring back the topics, records and groups that were deleted since a time.
    Undo(sq_cli::UndoSinceArgs),
    /// Write each line of standard input to a topic.
    Produce(ProduceArgs),
    /// Print the records of a topic.
    Consume(ConsumeArgs),
    /// Inspect segment rolls.
    Roll(WithFormat<RollCommand>),
    /// List, describe, reset and delete consumer groups.
    Group(WithFormat<sq_cli::GroupCommand>),
    /// List, describe and abort transactions.
    Transaction(WithFormat<TransactionCommand>),
    /// Add, list and delete SASL users.
    User(UserArgs),
    /// Add, list and remove ACLs.
    Acl(AclArgs),
    /// Set, list and remove the quotas of users, client ids and addresses.
    Quota(sq_cli::QuotaArgs),
    /// Save and select connection settings for the other commands.
    Profile(sq_cli::ProfileArgs),
    /// Copy another cluster with the same offsets, and switch over to the copy.
    Mirror(sq_cli::MirrorArgs),
    /// Upload everything acknowledged so far to the bucket, and wait for it.
    Backup(BackupArgs),
    /// Restore a cluster or one topic from the backup in a bucket, or list the restore points.
    Restore(RestoreArgs),
    /// Inspect segment files.
    Segment(WithFormat<SegmentCommand>),
    /// Print a shell completion script.
    Completions(CompletionsArgs),
    /// Write a man page for each command.
    ManPages(sq_cli::ManPagesArgs),
}

// Adds `--json` to every subcommand.
#[derive(Debug, Args)]
struct WithFormat<C: Subcommand> {
    #[command(subcommand)]
    command: C,
    #[command(flatten)]
    format: FormatFlag,
}

const RECOVER_QUORUM: &str = "recover-quorum";

/// Adds `cluster recover-quorum`, which is no client command.
fn command_line() -> clap::Command {
    let recover = RecoverQuorumArgs::augment_args(clap::Command::new(RECOVER_QUORUM))
        .about("Rebuild the metadata quorum from a stopped survivor, after most voters were lost");
    let command = Cli::command().long_version(&*sq_broker::cli::long_version().leak());
    let command = command.mut_subcommand("cluster", |cluster| cluster.subcommand(recover));
    rename_in_help(shorten_partition(expand_paths(command)))
}

/// Makes the commands that the help quotes work under the package's name.
fn rename_in_help(command: clap::Command) -> clap::Command {
    fn renamed(text: Option<&StyledStr>) -> Resettable<StyledStr> {
        let rename = |text: String| {
            String::from_utf8_lossy(&with_command_name(text.as_bytes()))
                .into_owned()
                .into()
        };
        text.map(ToString::to_string).map(rename).into()
    }
    let rename = |arg: clap::Arg| {
        let (short, long) = (renamed(arg.get_help()), renamed(arg.get_long_help()));
        arg.help(short).long_help(long)
    };
    let (short, long) = (
        renamed(command.get_about()),
        renamed(command.get_long_about()),
    );
    let command = command.about(short).long_about(long);
    command.mut_args(rename).mut_subcommands(rename_in_help)
}

/// Lets `-p` stand for `--partition` in every command.
fn shorten_partition(command: clap::Command) -> clap::Command {
    let shorten = |arg: clap::Arg| match arg.get_long() {
        Some("partition") => arg.short('p'),
        _ => arg,
    };
    command.mut_args(shorten).mut_subcommands(shorten_partition)
}

/// Makes every path argument resolve `~`, which a shell leaves alone in `--flag=~/x`, in quotes and
/// in an environment file.
fn expand_paths(command: clap::Command) -> clap::Command {
    let expand = |arg: clap::Arg| {
        if arg.get_value_parser().type_id() != TypeId::of::<PathBuf>() {
            return arg;
        }
        arg.value_parser(PathBufValueParser::new().try_map(user_path::expand))
    };
    command.mut_args(expand).mut_subcommands(expand_paths)
}

fn parse_arguments() -> Cli {
    let matches = command_line().get_matches();
    if let Some(cluster) = matches.subcommand_matches("cluster")
        && let Some(recover) = cluster.subcommand_matches(RECOVER_QUORUM)
    {
        let args = RecoverQuorumArgs::from_arg_matches(recover);
        return Cli {
            log_format: matches
                .get_one("log_format")
                .copied()
                .unwrap_or(LogFormat::Text),
            command: Command::RecoverQuorum(args.unwrap_or_else(|error| error.exit())),
        };
    }
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

fn main() -> ExitCode {
    let cli = parse_arguments();
    let log = match LogLines::start(io::stderr(), cli.log_format) {
        Ok(log) => log,
        Err(error) => {
            let _ = writeln!(io::stderr(), "sq: can't start a thread: {error}");
            return ExitCode::FAILURE;
        }
    };
    if let Err(error) = sq_broker::cli::start_logging(&log) {
        let _ = writeln!(io::stderr(), "sq: {error}");
        return ExitCode::FAILURE;
    }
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
    let client = match command {
        Command::Serve(args) => return args.run(log).await,
        Command::Config(args) => return args.run().await,
        Command::Dev(args) => return args.run(log).await,
        Command::RecoverQuorum(args) => return args.run().await,
        Command::Completions(args) => return args.run(command_line()),
        Command::ManPages(args) => return args.run(command_line()),
        Command::Profile(args) => return args.run(),
        Command::Restore(args) => return args.run().await,
        Command::Segment(args) => ClientCommand::Segment(args.command, args.format),
        Command::Mirror(args) => ClientCommand::Mirror(args),
        Command::Backup(args) => ClientCommand::Backup(args),
        Command::Cluster(args) => ClientCommand::Cluster(args),
        Command::Upgrade(args) => ClientCommand::Upgrade(args),
        Command::Topic(args) => ClientCommand::Topic(args.command, args.format),
        Command::Undo(args) => ClientCommand::UndoSince(args),
        Command::Produce(args) => ClientCommand::Produce(args),
        Command::Consume(args) => ClientCommand::Consume(args),
        Command::User(args) => ClientCommand::User(args),
        Command::Quota(args) => ClientCommand::Quota(args),
        Command::Acl(args) => ClientCommand::Acl(args),
        Command::Group(args) => ClientCommand::Group(args.command, args.format),
        Command::Transaction(args) => ClientCommand::Transaction(args.command, args.format),
        Command::Roll(args) => ClientCommand::Roll(args.command, args.format),
    };
    client.run().await
}
