//! `sq group undo`.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::json;
use sq_protocol::undo::{UndoneOffset, undo_command};

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{Cell, Format, Table};

/// Arguments of `sq group undo`.
#[derive(Clone, Debug, Args)]
pub struct UndoGroupArgs {
    /// The group id.
    group: String,
    /// Bring back every offset that was replaced since this time, such as -1h [default: only the last deletion or reset].
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = crate::time::parse_since)]
    since: Option<u64>,
    /// Bring them back. Without it, only show what would be done.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    broker: Broker,
}

pub(crate) async fn undo(
    client: &mut ClusterClient,
    group: &str,
    since_ms: Option<u64>,
    dry_run: bool,
) -> Result<Vec<UndoneOffset>> {
    let command = undo_command::Group {
        group: group.to_owned(),
        since_ms,
        dry_run,
    };
    call_admin(client, Route::Coordinator(group), &command).await
}

impl UndoGroupArgs {
    pub(super) async fn run(self, format: Format) -> ExitCode {
        let context = self.broker.context();
        context.finish_with(self.execute(format).await).await
    }

    async fn execute(&self, format: Format) -> Result<String> {
        let client = &mut ClusterClient::connect(&self.broker).await?;
        let group = &self.group;
        let offsets = undo(client, group, self.since, !self.yes).await?;
        ensure!(
            !offsets.is_empty(),
            "no earlier offsets of group {group:?} are kept"
        );
        let rows = offsets.iter().map(|offset| {
            [
                offset.topic.as_deref().unwrap_or("(deleted)").into(),
                offset.partition.into(),
                offset.current.into(),
                offset.earlier.into(),
                Cell::time_ms(offset.time_ms),
            ]
        });
        let header = ["topic", "partition", "offset", "new_offset", "time_ms"];
        let table = Table::new(header).with_rows(rows);
        if format == Format::Json {
            let report = json!({ "group": group, "dry_run": !self.yes, "offsets": table.json() });
            return Ok(format!("{report}\n"));
        }
        let outcome = if self.yes {
            "brought back the offsets; members continue from them, but restart consumers that assign their own partitions"
        } else {
            "nothing was changed; repeat with --yes"
        };
        Ok(format!("{}{outcome}\n", table.render(format)))
    }
}
