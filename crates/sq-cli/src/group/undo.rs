//! `sq group undo`.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::Args;
use serde_json::json;
use sq_protocol::admin::failure::{Failure, Kind};
use sq_protocol::admin::undo::{Cause, GroupChange, undo_command};

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route, quoted};
use crate::output::{Cell, Format, Table};

/// Arguments of `sq group undo`.
#[derive(Clone, Debug, Args)]
pub struct UndoGroupArgs {
    /// The group id.
    group: String,
    /// Take back every deletion and reset since this time, such as -1h [default: only the last one].
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = crate::time::parse_since)]
    since: Option<u64>,
    /// Take back the change that has this id in the list.
    #[arg(long, value_name = "ID", conflicts_with = "since")]
    change: Option<u64>,
    /// List the changes that can be taken back, oldest first.
    #[arg(long, conflicts_with_all = ["since", "change", "yes"])]
    list: bool,
    /// Instead, bring back the records that were deleted before the group had read them, and move it back to them.
    #[arg(long, conflicts_with_all = ["since", "change", "list"])]
    missed: bool,
    /// Bring the offsets back. Without it, only show what would be done.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    broker: Broker,
}

fn changes_table(changes: &[GroupChange]) -> Table<7> {
    let rows = changes.iter().flat_map(|change| {
        let kind = match change.cause {
            Cause::Read | Cause::Step => "commit",
            Cause::Advance | Cause::Rewind | Cause::Takeover => "commit-or-reset",
            Cause::Reset => "reset",
            Cause::Deletion => "deletion",
            Cause::Undo => "undo",
        };
        change.offsets.iter().map(move |offset| {
            [
                change.id.into(),
                kind.into(),
                Cell::time_ms(change.time_ms),
                offset.topic.as_deref().unwrap_or("(deleted)").into(),
                offset.partition.into(),
                offset.old.into(),
                offset.new.into(),
            ]
        })
    });
    Table::new([
        "change",
        "kind",
        "time_ms",
        "topic",
        "partition",
        "old",
        "new",
    ])
    .with_rows(rows)
}

impl UndoGroupArgs {
    pub(super) async fn run(self, format: Format) -> ExitCode {
        let (context, mut output) = (self.broker.context(), String::new());
        let result = self.execute(format, &mut output).await;
        context.finish(output.as_bytes(), result).await
    }

    async fn execute(&self, format: Format, output: &mut String) -> Result<()> {
        let client = &mut ClusterClient::connect(&self.broker).await?;
        if self.missed {
            *output =
                super::missed::run(client, &self.broker, (&self.group, !self.yes), format).await?;
            return Ok(());
        }
        let (group, route) = (self.group.clone(), Route::Coordinator(&self.group));
        // First, because a broker that is too old for it would guess.
        let changes = call_admin(client, route, &undo_command::GroupChanges { group }).await?;
        let list = changes_table(&changes).render(format);
        if self.list {
            *output = list;
            return Ok(());
        }
        match self.undo(client, format).await {
            Ok(report) => *output = report,
            Err(error) if Kind::of(&error) == Kind::NeedsChoice && !changes.is_empty() => {
                *output = list;
                let command = match quoted(&self.group) {
                    group if self.group.starts_with('-') => {
                        format!("sq group undo --change ID --yes -- {group}")
                    }
                    group => format!("sq group undo {group} --change ID --yes"),
                };
                bail!(
                    Failure::of(&error)
                        .suggest("to take back one of the listed changes, run", command)
                );
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn undo(&self, client: &mut ClusterClient, format: Format) -> Result<String> {
        let group = &self.group;
        let command = undo_command::Group {
            group: group.clone(),
            change: self.change,
            since_ms: self.since,
            only_deletions: false,
            dry_run: !self.yes,
        };
        let offsets = call_admin(client, Route::Coordinator(group), &command).await?;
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
