//! `sq topic undo`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use sq_config::UNDO_WINDOW;
use sq_protocol::admin::undo::{CopiedDenials, Held, Lifted, UndoRequest, Undone, undo_command};

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{Cell, Format, FormatFlag, Table, note};

/// Arguments of `sq topic undo`.
#[derive(Clone, Debug, Args)]
pub struct UndoArgs {
    /// Topic name. Without it, list everything that can be brought back.
    topic: Option<String>,
    /// Give a deleted topic this name, for example because its own is in use again.
    #[arg(long = "as", value_name = "NAME", requires = "topic")]
    name: Option<String>,
    /// If the name is in use again, give it back to the deleted topic. The new topic keeps its records under this
    /// name [default: TOPIC-new].
    #[arg(long, value_name = "NAME", requires = "topic", conflicts_with = "name")]
    #[expect(clippy::option_option, reason = "clap's type for an optional value")]
    swap: Option<Option<String>>,
    /// Choose among several topics that had the name [default: the one in use, or the last deleted].
    #[arg(long, requires = "topic")]
    id: Option<String>,
    /// Bring back the records of only this partition (repeatable).
    #[arg(short, long, value_name = "N", requires = "topic")]
    partition: Vec<u32>,
    /// Leave the records below this offset deleted. Needs --partition if the topic has several.
    #[arg(long, value_name = "OFFSET", requires = "topic")]
    from_offset: Option<u64>,
    /// Bring them back. Without it, only show what would be done.
    #[arg(long, requires = "topic")]
    yes: bool,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

/// The command that undoes a deletion of `topic`. Each of the `flags` follows a space.
pub(crate) fn command(broker: &Broker, topic: &str, flags: &str) -> String {
    let flags = format!("{flags} --yes{}", broker.flags());
    if topic.starts_with('-') {
        format!("sq topic undo{flags} -- {topic}")
    } else {
        format!("sq topic undo {topic}{flags}")
    }
}

pub(crate) async fn list(
    client: &mut ClusterClient,
    route: Route<'_>,
    topic: Option<&str>,
    waits: bool,
) -> Result<Vec<Held>> {
    let topic = topic.map(str::to_owned);
    call_admin(client, route, &undo_command::List { topic, waits }).await
}

/// Whether the topic has an undo window. Other servers close the connection at sq's own requests.
pub(super) async fn has_window(client: &mut ClusterClient, topic: &str) -> bool {
    let settings = super::settings(topic, client).await.unwrap_or_default();
    super::retention::value_after(&settings, &[], &[], UNDO_WINDOW).is_some_and(|ms| ms != "0")
}

/// What is held under a name. Nothing if the broker does not tell.
pub(super) async fn held(client: &mut ClusterClient, topic: &str) -> Vec<Held> {
    list(client, Route::Any, Some(topic), false)
        .await
        .unwrap_or_default()
}

/// Tells how to undo a deletion that is `held`.
pub(super) fn suggest(broker: &Broker, held: &Held, flags: &str) {
    let command = command(broker, &held.topic, flags);
    if held.is_at_risk {
        note(format_args!(
            "warning: a disk is almost full, so the records may be erased within seconds; to undo this, run `{command}` now"
        ));
    } else {
        let left = Cell::millis(held.remaining_ms).text(Format::Terminal);
        let limit = if held.is_deleted {
            ""
        } else {
            "; after repeated trims, new records may push the held ones out earlier"
        };
        note(format_args!(
            "to undo this within {left}, run `{command}`{limit}"
        ));
    }
}

/// A standalone broker may close and move every partition of a topic before it answers.
pub(super) async fn be_patient(client: &mut ClusterClient) -> Result<()> {
    if client.every_broker().await?.len() == 1 {
        client.allow_for_throttle(120_000);
    }
    Ok(())
}

/// `None` unless every broker answers.
async fn largest_bytes(client: &mut ClusterClient, topic: &str) -> Option<u64> {
    let command = undo_command::Measure {
        topic: topic.to_owned(),
    };
    let mut largest = 0;
    for (_, route) in client.every_broker().await.ok()? {
        largest = call_admin(client, route, &command).await.ok()?.max(largest);
    }
    Some(largest)
}

pub(crate) async fn restore(
    client: &mut ClusterClient,
    mut request: UndoRequest,
) -> Result<Undone> {
    let (topic, dry_run) = (request.topic.clone(), request.dry_run);
    request.largest_bytes = largest_bytes(client, &topic).await;
    be_patient(client).await?;
    let undone = call_admin(client, Route::Any, &undo_command::Restore { request }).await?;
    if !dry_run {
        // A broker catches up before it answers, so that the next client finds the records.
        let brokers = client.every_broker().await.unwrap_or_default();
        for (_, route) in brokers.iter().filter(|_| brokers.len() > 1) {
            let _ = list(client, *route, Some(&topic), false).await;
        }
    }
    Ok(undone)
}

pub(crate) fn describe_denials(
    CopiedDenials { from, to, count }: &CopiedDenials,
    is_done: bool,
) -> String {
    let verb = if is_done { "were" } else { "would be" };
    format!("the ACLs that deny access to {from} {verb} copied to {to} ({count} in all)")
}

pub(super) fn held_table(all: &[Held]) -> Table<10> {
    let rows = all.iter().map(|held| {
        [
            held.topic.as_str().into(),
            if held.is_deleted { "topic" } else { "records" }.into(),
            held.partitions.into(),
            held.offsets.into(),
            Cell::bytes(held.bytes),
            Cell::time_ms(held.time_ms),
            Cell::millis(held.remaining_ms),
            held.id.as_str().into(),
            held.cause.as_str().into(),
            held.by.as_deref().into(),
        ]
    });
    let header = [
        "topic",
        "held",
        "partitions",
        "offsets",
        "bytes",
        "time_ms",
        "remaining_ms",
        "id",
        "cause",
        "deleted_by",
    ];
    Table::new(header).with_rows(rows)
}

impl UndoArgs {
    /// Runs the command.
    pub async fn run(self) -> ExitCode {
        let context = self.broker.context();
        context.finish_with(self.execute().await).await
    }

    async fn execute(&self) -> Result<String> {
        let (client, format) = (
            &mut ClusterClient::connect(&self.broker).await?,
            self.format.get(),
        );
        let Some(topic) = &self.topic else {
            let all = list(client, Route::Any, None, true).await?;
            if all.is_empty() && format == Format::Terminal {
                return Ok("nothing is held\n".to_owned());
            }
            return Ok(held_table(&all).render(format));
        };
        let request = UndoRequest {
            topic: topic.clone(),
            id: self.id.clone(),
            name: self.name.clone(),
            partitions: self.partition.clone(),
            from_offset: self.from_offset,
            swaps: self.swap.is_some(),
            newcomer: self.swap.clone().flatten(),
            dry_run: !self.yes,
            ..UndoRequest::default()
        };
        let undone = restore(client, request).await?;
        if !undone.lost.is_empty() {
            self.broker.context().note(format_args!(
                "warning: partitions {:?} have lost records with their brokers; see `sq topic segments {}` and `sq topic recover`",
                undone.lost, undone.topic
            ));
        }
        for other in undone.others.iter().filter(|other| other.is_deleted) {
            let time = Cell::time_ms(other.time_ms).text(Format::Terminal);
            let command = self::command(
                &self.broker,
                topic,
                &format!(" --id {} --as NAME", other.id),
            );
            note(format_args!(
                "another topic {topic}, with {} offsets, was deleted at {time}; `{command}` brings it back",
                other.offsets
            ));
        }
        Ok(self.report(&undone, format))
    }

    fn report(&self, undone: &Undone, format: Format) -> String {
        let rows = undone.partitions.iter().map(|p| {
            [
                p.partition.into(),
                p.start.into(),
                p.offsets.into(),
                Cell::bytes(p.bytes),
            ]
        });
        let table = Table::new(["partition", "new_start", "offsets", "bytes"]).with_rows(rows);
        let Undone {
            topic,
            id,
            was_deleted,
            lifted,
            ..
        } = undone;
        if format == Format::Json {
            let report = json!({
                "topic": topic,
                "id": id,
                "was_deleted": was_deleted,
                "dry_run": !self.yes,
                "partitions": table.json(),
                "lifted": lifted,
                "new_topic_renamed_to": undone.newcomer,
                "copied_denials": undone.denials,
                "partitions_with_lost_records": undone.lost,
            });
            return format!("{report}\n");
        }
        let mut lines: Vec<_> = lifted
            .iter()
            .map(|lifted| self.describe(topic, lifted))
            .collect();
        lines.extend(undone.newcomer.iter().map(|name| {
            let verb = if self.yes { "is now" } else { "would become" };
            format!(
                "the topic that was created as {topic} meanwhile {verb} {name}, with its records and its groups' offsets; \
                 producers and consumer groups carry on, but restart consumers that assign their own partitions"
            )
        }));
        lines.extend(
            undone
                .denials
                .iter()
                .map(|denials| describe_denials(denials, self.yes)),
        );
        lines.push(match (self.yes, was_deleted) {
            (true, true) => format!("brought back topic {topic}, with its settings and its groups' offsets"),
            (true, false) => format!("brought back the records of {topic}; groups that have passed them keep their offsets"),
            (false, true) => format!("nothing was changed; repeat with --yes to bring back the deleted topic as {topic}"),
            (false, false) => "nothing was changed; repeat with --yes".to_owned(),
        });
        format!("{}{}\n", table.render(format), lines.join("\n"))
    }

    fn describe(
        &self,
        topic: &str,
        Lifted {
            setting,
            old_value,
            was_set,
            new_value,
        }: &Lifted,
    ) -> String {
        let verb = if self.yes { "is now" } else { "would become" };
        let origin = if *was_set { "" } else { " by default" };
        let new_value = new_value.map_or("-1".to_owned(), |value| value.to_string());
        format!(
            "{setting} {verb} {new_value}, because {old_value}{origin} would expire the records again; set a limit with \
             `sq topic alter {topic} --config {setting}=VALUE{}`",
            self.broker.flags()
        )
    }
}
