//! `sq cluster` and `sq topic segments`.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use sq_sim::{Clock, SystemClock};

use super::cluster_client::{Broker, ClusterClient, Route};
use super::finish;
use crate::protocol::cluster_admin::{
    AdminCommand, ClusterAdminRequest, ClusterStatus, TopicSegments,
};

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
}

#[derive(Clone, Debug, Args)]
struct Options {
    /// Print JSON.
    #[arg(long)]
    json: bool,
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
        finish(&[], self.execute().await)
    }

    async fn execute(self) -> Result<()> {
        match self.command {
            ClusterCommand::Status(options) => {
                let status = options.call(&AdminCommand::Status).await?;
                options.print(&status, &status_table(&status))
            }
            ClusterCommand::Drain {
                id,
                no_wait,
                cancel,
                options,
            } => {
                options
                    .call::<()>(&AdminCommand::Drain { broker: id, cancel })
                    .await?;
                if cancel || no_wait {
                    return options.print_state(id, if cancel { "active" } else { "draining" });
                }
                wait_until_drained(&options, id).await?;
                options.print_state(id, "drained")
            }
            ClusterCommand::Decommission { id, force, options } => {
                options
                    .call::<()>(&AdminCommand::Decommission { broker: id, force })
                    .await?;
                options.print_state(id, "decommissioned")
            }
        }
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
        let segments = options
            .call(&AdminCommand::Segments { topic, partition })
            .await;
        finish(
            &[],
            segments.and_then(|segments| options.print(&segments, &segments_table(&segments))),
        )
    }
}

impl Options {
    async fn call<T: DeserializeOwned>(&self, command: &AdminCommand) -> Result<T> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        client
            .call(Route::Any, 0, &ClusterAdminRequest::of(command), |_| 0)
            .await?
            .result()
    }

    fn print(&self, value: &impl Serialize, text: &str) -> Result<()> {
        let line = if self.json {
            &serde_json::to_string(value)?
        } else {
            text
        };
        match writeln!(io::stdout(), "{line}") {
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

async fn wait_until_drained(options: &Options, id: u32) -> Result<()> {
    let (mut shown, mut unchanged) = (None, 0);
    loop {
        let status: ClusterStatus = options.call(&AdminCommand::Status).await?;
        let Some(broker) = status.brokers.iter().find(|broker| broker.id == id) else {
            return Ok(());
        };
        ensure!(
            broker.state == "draining",
            "the drain of broker {id} was cancelled"
        );
        let left @ (leaders, segments) = (broker.leaders, broker.segments);
        if left == (0, 0) {
            return Ok(());
        }
        unchanged += 1;
        if shown.replace(left) != Some(left) {
            unchanged = 0;
            options.print(
                broker,
                &format!("broker {id}: {leaders} leaders and {segments} segment replicas left"),
            )?;
        } else if unchanged == STALLED_POLLS {
            tracing::warn!(
                "no progress; check that enough other brokers are alive for each topic's replication factor"
            );
        }
        SystemClock.sleep(POLL_INTERVAL).await;
    }
}

fn status_table(status: &ClusterStatus) -> String {
    let summary = match status.controller {
        _ if status.standalone => "standalone".to_owned(),
        Some(id) => format!("controller {id}, term {}", cell(status.term)),
        None => format!("broker {} cannot reach a controller", status.reported_by),
    };
    let rows = status.brokers.iter().map(|broker| {
        let role = broker.voter.map(|is_voter| match is_voter {
            _ if status.controller == Some(broker.id) => "controller",
            true => "voter",
            false => "learner",
        });
        [
            broker.id.to_string(),
            cell(broker.address.as_ref()),
            cell(broker.peer_address.as_ref()),
            cell(broker.rack.as_ref()),
            broker.state.clone(),
            cell(broker.alive.map(|alive| if alive { "yes" } else { "no" })),
            cell(role),
            cell(broker.metadata_lag),
            broker.leaders.to_string(),
            broker.segments.to_string(),
        ]
    });
    let header = [
        "ID", "ADDRESS", "PEER", "RACK", "STATE", "ALIVE", "ROLE", "LAG", "LEADERS", "SEGMENTS",
    ];
    format!(
        "cluster {}: {summary}\n{}",
        status.cluster_id,
        table(header, rows)
    )
}

fn segments_table(topic: &TopicSegments) -> String {
    let rows = topic.partitions.iter().flat_map(|partition| {
        partition.segments.iter().map(|segment| {
            let replicas: Vec<_> = segment.replicas.iter().map(u32::to_string).collect();
            [
                partition.partition.to_string(),
                cell(partition.leader),
                segment.id.clone(),
                segment.state.clone(),
                cell(segment.base_offset),
                cell(segment.end_offset),
                segment.epoch.to_string(),
                replicas.join(","),
            ]
        })
    });
    table(
        [
            "PARTITION",
            "LEADER",
            "SEGMENT",
            "STATE",
            "BASE",
            "END",
            "EPOCH",
            "REPLICAS",
        ],
        rows,
    )
}

fn cell(value: Option<impl ToString>) -> String {
    value.map_or_else(
        || "-".to_owned(),
        |value| value.to_string().escape_debug().to_string(),
    )
}

fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows: Vec<_> = std::iter::once(header.map(str::to_owned))
        .chain(rows)
        .collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(String::len)
            .max()
            .unwrap_or(0)
    });
    let lines = rows.iter().map(|row| {
        let cells: Vec<_> = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        cells.join("  ").trim_end().to_owned()
    });
    lines.collect::<Vec<_>>().join("\n")
}
