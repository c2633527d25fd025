//! `sq cluster`, and the `sq topic` commands that use sq's own admin API.

mod balance;
mod losses;
mod pins;
mod recover;
mod resize;
mod safe_to_stop;
mod status;
mod upgrade;

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use balance::BalanceCommand;
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::{Value, json};
use sq_protocol::admin::cluster::{AdminCommand, SegmentStatus, TopicSegments, admin};
use sq_protocol::admin::command::Command;
use sq_sim::{Clock, SystemClock};

use super::admin::call_admin;
use super::cluster_client::{Broker, ClusterClient, Route};
use super::output::{Cell, Format, FormatFlag, Table};
pub(crate) use pins::UnpinArgs;
pub(crate) use recover::RecoverArgs;
use resize::ResizeArgs;
use safe_to_stop::SafeToStopArgs;
use status::status_table;
pub use upgrade::UpgradeArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Polls without progress before a drain prints a hint.
const STALLED_POLLS: u32 = 60;

/// The `sq cluster` commands.
#[derive(Clone, Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Clone, Debug, Subcommand)]
enum ClusterCommand {
    /// Show the brokers and the metadata quorum.
    Status(Options),
    /// Show disk use and the segments that are moving; pause or resume balancing.
    #[command(args_conflicts_with_subcommands = true)]
    Balance {
        #[command(subcommand)]
        command: Option<BalanceCommand>,
        #[command(flatten)]
        options: Options,
    },
    /// Check that the cluster keeps serving everything without a broker. Exits with 3 if not yet, and with 4 if no wait helps.
    SafeToStop(SafeToStopArgs),
    /// Move all leaders and segment replicas off a broker.
    Drain {
        /// Broker id.
        id: u32,
        /// Return at once; the drain continues in the background.
        #[arg(long)]
        no_wait: bool,
        /// Return the broker to service.
        #[arg(long, conflicts_with = "no_wait")]
        cancel: bool,
        #[command(flatten)]
        options: Options,
    },
    /// Permanently remove a drained broker. Its process exits and its id is never reused.
    Decommission {
        /// Broker id.
        id: u32,
        /// Remove it even if it holds replicas. Segments stored only there are lost.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: Options,
    },
    /// Drain every broker but the listed ones, including the old ids of replaced disks. Safe to repeat.
    Resize(ResizeArgs),
}

#[derive(Clone, Debug, Args)]
struct Options {
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

/// Arguments of `sq topic segments`.
#[derive(Clone, Debug, Args)]
pub struct SegmentsArgs {
    /// Topic name.
    topic: String,
    /// Show only this partition.
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    #[command(flatten)]
    options: Options,
}

impl ClusterArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let context = self.options().broker.context();
        match self.execute().await {
            Ok(code) => context.explain(code).await,
            Err(error) => context.finish(&[], Err(error)).await,
        }
    }

    fn options(&self) -> &Options {
        match &self.command {
            ClusterCommand::SafeToStop(args) => &args.options,
            ClusterCommand::Resize(args) => &args.options,
            ClusterCommand::Balance {
                command: Some(BalanceCommand::Pause(options) | BalanceCommand::Resume(options)),
                ..
            }
            | ClusterCommand::Balance { options, .. }
            | ClusterCommand::Status(options)
            | ClusterCommand::Drain { options, .. }
            | ClusterCommand::Decommission { options, .. } => options,
        }
    }

    async fn execute(self) -> Result<ExitCode> {
        let done = match self.command {
            ClusterCommand::SafeToStop(args) => return args.run().await,
            ClusterCommand::Resize(args) => args.run().await,
            ClusterCommand::Status(options) => {
                let status = options.call(&admin::Status {}).await?;
                options.print(&status, &status_table(&status, options.format.get()))?;
                for warning in status::warnings(&status) {
                    let warning = options.broker.context().complete(warning);
                    tracing::warn!("{warning}");
                }
                Ok(())
            }
            ClusterCommand::Balance { command, options } => match command {
                Some(command) => command.run().await,
                None => balance::show(&options).await,
            },
            ClusterCommand::Drain {
                id,
                no_wait,
                cancel,
                options,
            } => {
                options.call(&admin::Drain { broker: id, cancel }).await?;
                if cancel || no_wait {
                    options.print_state(id, if cancel { "active" } else { "draining" })
                } else {
                    let state = wait_until_drained(&options, id).await?;
                    options.print_state(id, state)
                }
            }
            ClusterCommand::Decommission { id, force, options } => {
                options
                    .call(&admin::Decommission { broker: id, force })
                    .await?;
                options.print_state(id, "decommissioned")
            }
        };
        done.map(|()| ExitCode::SUCCESS)
    }
}

impl SegmentsArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let Self {
            topic,
            partition,
            options,
        } = self;
        let segments = options.call(&admin::Segments { topic, partition }).await;
        let printed = segments.and_then(|segments| {
            options.print(&segments, &segments_table(&segments, options.format.get()))
        });
        options.broker.context().finish(&[], printed).await
    }
}

impl Options {
    async fn call<C: Command<Set = AdminCommand>>(&self, command: &C) -> Result<C::Response> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        call_admin(&mut client, Route::Any, command).await
    }

    fn print(&self, value: &impl Serialize, text: &str) -> Result<()> {
        let line = if self.format.get() == Format::Json {
            &serde_json::to_string(value)?
        } else {
            text.trim_end()
        };
        match crate::terminal::write(io::stdout(), format!("{line}\n").as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => Ok(written?),
        }
    }

    fn print_state(&self, id: u32, state: &str) -> Result<()> {
        self.print(
            &json!({ "id": id, "state": state }),
            &format!("broker {id} is {state}"),
        )
    }
}

/// Returns the state that ended the wait.
async fn wait_until_drained(options: &Options, id: u32) -> Result<&'static str> {
    let (mut shown, mut unchanged, mut lacked_room) = (None, 0, false);
    loop {
        let status = options.call(&admin::Status {}).await?;
        let Some(broker) = status.brokers.iter().find(|broker| broker.id == id) else {
            return Ok("decommissioned");
        };
        ensure!(
            broker.state == "draining",
            "the drain of broker {id} was cancelled"
        );
        let left @ (leaders, segments) = (broker.leaders, broker.segments);
        if left == (0, 0) {
            return Ok("drained");
        }
        let without_room = broker.segments_waiting_for_room.unwrap_or(0);
        if without_room > 0 && !lacked_room {
            tracing::warn!(
                "no other disk has room for {without_room} segments of broker {id}. Add a broker or \
                 disk space, or delete records, and the drain continues; --cancel ends it"
            );
        }
        lacked_room = without_room > 0;
        unchanged += 1;
        if shown.replace(left) != Some(left) {
            unchanged = 0;
            options.print(
                broker,
                &format!("broker {id}: {leaders} leaders and {segments} segment replicas left"),
            )?;
        } else if unchanged == STALLED_POLLS && !lacked_room {
            let advice = crate::diagnosis::missing_controller(&status)
                .unwrap_or_else(|| stalled_drain_advice(id, broker.alive));
            let advice = options.broker.context().complete(advice);
            tracing::warn!("no progress; {advice}");
        }
        SystemClock.sleep(POLL_INTERVAL).await;
    }
}

fn stalled_drain_advice(id: u32, alive: Option<bool>) -> String {
    let check = "check that enough other brokers are alive for each topic's replication factor";
    if alive != Some(false) {
        return check.to_owned();
    }
    format!(
        "{check}. If broker {id} has the only replica of a segment, start it, or give those records \
         up with `sq cluster decommission {id} --force`. That includes the deleted topics that \
         `sq topic undo` lists"
    )
}

/// The brokers, then `bucket` if that has the whole segment, or `bucket<N` if it has the offsets below N.
fn locations(segment: &SegmentStatus) -> Vec<Value> {
    let bucket = segment.uploaded_offset.map(|end| match segment.end_offset {
        Some(whole) if whole == end => "bucket".to_owned(),
        _ => format!("bucket<{end}"),
    });
    let brokers = segment.replicas.iter().map(|id| Value::from(*id));
    brokers.chain(bucket.map(Value::from)).collect()
}

fn segments_table(topic: &TopicSegments, format: Format) -> String {
    let rows = topic.partitions.iter().flat_map(|partition| {
        partition.segments.iter().map(|segment| {
            [
                partition.partition.into(),
                Cell::from(partition.leader),
                segment.id.as_str().into(),
                segment.state.as_str().into(),
                Cell::from(segment.base_offset),
                Cell::from(segment.end_offset),
                Cell::from((!segment.replicas.is_empty()).then_some(segment.epoch)),
                locations(segment).into(),
            ]
        })
    });
    let header = [
        "partition",
        "leader",
        "segment",
        "state",
        "base",
        "end",
        "epoch",
        "replicas",
    ];
    Table::new(header).with_rows(rows).render(format)
}
