//! `sq undo`: brings back the topics, records and groups that were deleted since a time.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use sq_protocol::admin::undo::{Held, UndoRequest, Undone, undo_command};
use sq_util::words::counted;

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{FormatFlag, Table, note};
use crate::topic;

/// Arguments of `sq undo`.
#[derive(Clone, Debug, Args)]
pub struct UndoSinceArgs {
    /// The time of the first mistake, such as -15m or 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = crate::time::parse_since)]
    since: u64,
    /// Bring everything back. Without it, only show what would be done.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

/// What was deleted, its name, and the outcome.
type Row = (&'static str, String, Result<String>);

impl UndoSinceArgs {
    /// Runs the command. One failure does not keep the rest from returning.
    pub async fn run(self) -> ExitCode {
        let (context, mut rows) = (self.broker.context(), Vec::new());
        let listed = self.execute(&mut rows).await;
        let cells = rows.iter().map(|(kind, name, outcome)| {
            let outcome = match outcome {
                Ok(text) => text.clone(),
                Err(error) => context.complete(format_args!("failed: {error:#}")),
            };
            [
                (*kind).into(),
                name.as_str().into(),
                outcome.as_str().into(),
            ]
        });
        let table = Table::new(["deleted", "name", "outcome"]).with_rows(cells);
        let result = listed.and_then(|()| {
            let failed = rows.iter().filter(|row| row.2.is_err()).count();
            ensure!(
                failed == 0,
                "{failed} of {} cannot be brought back",
                rows.len()
            );
            if rows.is_empty() {
                note("nothing that was deleted since then is held");
            } else if !self.yes {
                note("nothing was changed; repeat with --yes");
            }
            Ok(())
        });
        let output = table.render(self.format.get());
        context.finish(output.as_bytes(), result).await
    }

    async fn execute(&self, rows: &mut Vec<Row>) -> Result<()> {
        let client = &mut ClusterClient::connect(&self.broker).await?;
        // First, because a broker that is too old for it would also ignore the time of the other requests.
        let groups = self.deleted_groups(client).await?;
        for held in first_deleted(self.recent(client).await?) {
            self.restore(client, &held, rows).await;
        }
        // Records that were deleted before their topic are listed only now.
        let mut seen = BTreeSet::new();
        for held in self.recent(client).await? {
            if !held.is_deleted && !held.is_routine && seen.insert(held.id.clone()) {
                self.restore(client, &held, rows).await;
            }
        }
        for id in groups {
            let command = undo_command::Group {
                group: id.clone(),
                change: None,
                since_ms: Some(self.since),
                only_deletions: true,
                dry_run: !self.yes,
            };
            let undone = call_admin(client, Route::Coordinator(&id), &command).await;
            rows.push(("group", id, undone.map(|all| counted(all.len(), "offset"))));
        }
        Ok(())
    }

    async fn deleted_groups(&self, client: &mut ClusterClient) -> Result<BTreeSet<String>> {
        let command = undo_command::DeletedGroups {
            since_ms: self.since,
        };
        let mut groups = BTreeSet::new();
        for (_, route) in client.every_broker().await? {
            groups.extend(call_admin(client, route, &command).await?);
        }
        Ok(groups)
    }

    async fn recent(&self, client: &mut ClusterClient) -> Result<Vec<Held>> {
        let mut all = crate::holds::list(client, Route::Any, None, true).await?;
        all.retain(|held| held.time_ms >= self.since);
        Ok(all)
    }

    async fn restore(&self, client: &mut ClusterClient, held: &Held, rows: &mut Vec<Row>) {
        let request = UndoRequest {
            topic: held.topic.clone(),
            id: Some(held.id.clone()),
            swaps: held.is_deleted,
            since_ms: Some(self.since),
            dry_run: !self.yes,
            ..UndoRequest::default()
        };
        let (name, kind) = (
            &held.topic,
            if held.is_deleted { "topic" } else { "records" },
        );
        let undone = match crate::holds::restore(client, request).await {
            Ok(undone) => undone,
            Err(error) => return rows.push((kind, name.clone(), Err(error))),
        };
        if !undone.partitions.is_empty() {
            rows.push((kind, name.clone(), Ok(self.summary(&undone))));
        }
        for (partition, offsets) in undone.in_doubt {
            let (first, last) = (offsets.start, offsets.end - 1);
            let flags = format!(" --partition {partition} --from-offset {first}");
            let command = topic::undo::command(&self.broker, name, &flags);
            let error = anyhow!(
                "offsets {first} to {last} of partition {partition} stay deleted, because some of them may have been \
                 deleted before that time; `{command}` brings them all back"
            );
            rows.push((kind, name.clone(), Err(error)));
        }
    }

    fn summary(&self, undone: &Undone) -> String {
        let offsets: u64 = undone.partitions.iter().filter_map(|p| p.offsets).sum();
        let mut parts = vec![counted(offsets, "offset")];
        let newcomer = undone.newcomer.iter();
        parts.extend(newcomer.map(|name| format!("the topic that had the name is {name}")));
        let denials = undone.denials.iter();
        parts.extend(denials.map(|denials| topic::undo::describe_denials(denials, self.yes)));
        let lifted = undone.lifted.iter();
        parts.extend(lifted.map(|l| format!("{} is -1 instead of {}", l.setting, l.old_value)));
        parts.join("; ")
    }
}

/// For each name, the topic that had it at the start. Later ones were created after that deletion, and stay held.
fn first_deleted(all: Vec<Held>) -> Vec<Held> {
    let mut names = BTreeSet::new();
    // The broker lists the last deleted first.
    let deleted = all.into_iter().rev().filter(|held| held.is_deleted);
    let mut first: Vec<_> = deleted
        .filter(|held| names.insert(held.topic.clone()))
        .collect();
    first.reverse();
    first
}
