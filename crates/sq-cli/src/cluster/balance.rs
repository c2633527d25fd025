//! `sq cluster balance`, and the part of `sq cluster status` about disks and moves.

use anyhow::Result;
use clap::Subcommand;
use serde_json::json;
use sq_protocol::admin::cluster::{BrokerStatus, ClusterStatus, admin};

use super::{Options, pins};
use crate::output::{Cell, Format, Table};

#[derive(Clone, Debug, Subcommand)]
pub(super) enum BalanceCommand {
    /// Stop balancing. Repairs, drains and reassignments continue.
    Pause(Options),
    /// Start balancing again.
    Resume(Options),
}

impl BalanceCommand {
    pub(super) async fn run(self) -> Result<()> {
        let paused = matches!(self, Self::Pause(_));
        let (Self::Pause(options) | Self::Resume(options)) = self;
        let command = admin::PauseBalancing { paused };
        options.call(&command).await?;
        options.print(&json!({ "balancing_paused": paused }), state(Some(paused)))
    }
}

pub(super) async fn show(options: &Options) -> Result<()> {
    let status = options.call(&admin::Status {}).await?;
    let value = json!({
        "balancing_paused": status.balancing_paused,
        "brokers": disks(&status).json(),
        "moves": status.moves,
        "pinned": status.pinned,
    });
    options.print(&value, &tables(&status, options.format.get()))
}

fn state(paused: Option<bool>) -> &'static str {
    match paused {
        Some(true) => "balancing is paused",
        Some(false) => "balancing is on",
        None => "balancing is unavailable",
    }
}

/// A line with the state, the disks, an empty line and the moves.
pub(super) fn tables(status: &ClusterStatus, format: Format) -> String {
    let rows = status.moves.iter().map(|copy| {
        [
            Cell::from(copy.topic.as_deref()),
            Cell::from(copy.partition),
            copy.segment.as_str().into(),
            Cell::bytes(copy.copied_bytes),
            Cell::from(copy.from),
            copy.to.into(),
            copy.reason.as_str().into(),
        ]
    });
    let header = [
        "topic",
        "partition",
        "segment",
        "copied_bytes",
        "from",
        "to",
        "reason",
    ];
    let moves = if status.moves.is_empty() && format == Format::Terminal {
        "no segment is moving".to_owned()
    } else {
        Table::new(header).with_rows(rows).render(format)
    };
    let (state, disks) = (state(status.balancing_paused), disks(status).render(format));
    let tables = format!("{state}\n{disks}\n{moves}");
    // Scripts parse the plain output, so it gains nothing.
    if status.pinned.is_empty() || format != Format::Terminal {
        return tables;
    }
    let pinned = pins::lines(&status.pinned).join("\n");
    format!("{}\n\n{pinned}", tables.trim_end())
}

fn disks(status: &ClusterStatus) -> Table<6> {
    let rows = status.brokers.iter().map(|broker| {
        [
            broker.id.into(),
            Cell::bytes(broker.stored_bytes),
            Cell::bytes(broker.disk_free_bytes),
            Cell::bytes(broker.disk_total_bytes),
            Cell::from(used_percent(broker)),
            Cell::bytes(broker.write_bytes_per_second),
        ]
    });
    Table::new([
        "id",
        "stored_bytes",
        "disk_free_bytes",
        "disk_total_bytes",
        "used_percent",
        "write_bytes_per_second",
    ])
    .with_rows(rows)
}

/// The share that replicas take of the space open to them. Other files on the volume do not count.
fn used_percent(broker: &BrokerStatus) -> Option<u64> {
    let stored = broker.stored_bytes?;
    let capacity = stored.saturating_add(broker.disk_free_bytes?);
    stored.saturating_mul(100).checked_div(capacity)
}
