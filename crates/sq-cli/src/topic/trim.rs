//! `sq topic trim`.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, value_parser};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};
use serde_json::json;
use sq_protocol::admin::damage::damage_command;
use sq_protocol::admin::failure::Kind;
use sq_sim::{Clock, SystemClock};

use super::{EARLIEST, LATEST, undo};
use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route, check, topic_name};
use crate::output::{Format, FormatFlag, Table, note};

/// Arguments of `sq topic trim`.
#[derive(Clone, Debug, Args)]
pub struct TrimArgs {
    /// Topic name.
    topic: String,
    /// Trim only this partition (repeatable).
    #[arg(short, long, value_name = "N", value_parser = value_parser!(i32).range(0..))]
    partition: Vec<i32>,
    #[command(flatten)]
    bound: Bound,
    /// Delete the records. Without it, only show what would be deleted.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
struct Bound {
    /// Delete the records below this offset. Needs --partition if the topic has several.
    #[arg(long, value_name = "OFFSET", value_parser = value_parser!(i64).range(0..))]
    before_offset: Option<i64>,
    /// Keep the records from the first one at or after this time, such as 2026-01-31 or -7d.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true,
        value_parser = crate::time::parse_time_ms)]
    before_time: Option<i64>,
    /// Delete all records.
    #[arg(long)]
    all: bool,
}

/// The change to one partition's offsets.
struct Trim {
    partition: i32,
    old_start: i64,
    new_start: i64,
    end: i64,
}

impl TrimArgs {
    /// Runs the command. After a failure it still lists the partitions that were trimmed.
    pub async fn run(self) -> ExitCode {
        let context = self.broker.context();
        let mut done = Vec::new();
        let result = self.execute(&mut done).await;
        let report = (!done.is_empty()).then(|| self.report(&done));
        context
            .finish(report.unwrap_or_default().as_bytes(), result)
            .await
    }

    async fn execute(&self, done: &mut Vec<Trim>) -> Result<()> {
        let now_ms = i64::try_from(SystemClock.wall_ms())?;
        ensure!(
            self.bound.before_time.is_none_or(|ms| ms <= now_ms),
            "--before-time is in the future; to delete all records, pass --all"
        );
        let client = &mut ClusterClient::connect(&self.broker).await?;
        let partitions = self.partitions(client).await?;
        if let Some(ms) = self.bound.before_time {
            let all = partitions.iter().map(|index| (&*self.topic, *index));
            client.look_up_time(all.collect(), ms).await;
        }
        // Plan every partition first, so that a mistake in one deletes nothing.
        let mut planned = Vec::new();
        for partition in partitions {
            planned.push(self.plan(client, partition).await?);
        }
        if !self.bound.all && planned.iter().all(|trim| trim.new_start == trim.old_start) {
            note("warning: no record is before that offset or time, so there is nothing to trim");
        }
        for mut trim in planned {
            if self.yes && trim.new_start > trim.old_start {
                trim.new_start = self.delete(client, &trim).await?;
            }
            done.push(trim);
        }
        if self.yes {
            self.suggest_undo(client, done).await;
        }
        Ok(())
    }

    async fn suggest_undo(&self, client: &mut ClusterClient, done: &[Trim]) {
        let trims: Vec<_> = done
            .iter()
            .filter(|trim| trim.new_start > trim.old_start)
            .collect();
        if trims.is_empty() || !undo::has_window(client, &self.topic).await {
            return;
        }
        let mut all = undo::held(client, &self.topic).await;
        all.retain(|held| !held.is_deleted);
        let own: u64 = trims
            .iter()
            .map(|trim| trim.new_start.abs_diff(trim.old_start))
            .sum();
        let has_earlier = all.iter().map(|held| held.offsets).sum::<u64>() > own;
        let Some(held) = all.iter().max_by_key(|held| held.remaining_ms) else {
            return;
        };
        match trims[..] {
            _ if !has_earlier => undo::suggest(&self.broker, held, ""),
            [trim] => {
                let flags = format!(
                    " --partition {} --from-offset {}",
                    trim.partition, trim.old_start
                );
                undo::suggest(&self.broker, held, &flags);
            }
            _ => {
                undo::suggest(&self.broker, held, "");
                note(
                    "that also brings back earlier deletions, unless --partition and --from-offset leave them out",
                );
            }
        }
    }

    async fn partitions(&self, client: &mut ClusterClient) -> Result<BTreeSet<i32>> {
        let topic = &self.topic;
        let count = i32::try_from(client.topic(topic, false).await?.partitions.len())?;
        if let Some(missing) = self.partition.iter().find(|index| **index >= count) {
            bail!("{topic} has no partition {missing} (partition count: {count})");
        }
        if !self.partition.is_empty() {
            return Ok(self.partition.iter().copied().collect());
        }
        ensure!(
            count == 1 || self.bound.before_offset.is_none(),
            "{topic} has {count} partitions, each with its own offsets; pass --partition"
        );
        Ok((0..count).collect())
    }

    async fn plan(&self, client: &mut ClusterClient, partition: i32) -> Result<Trim> {
        let topic = &self.topic;
        let old_start = client.list_offset(topic, partition, EARLIEST).await?;
        // The end is read before the time lookup, so that a record appended meanwhile stays.
        let end = client.list_offset(topic, partition, LATEST).await?;
        let wanted = match self.bound.before_time {
            Some(ms) => match client.list_offset(topic, partition, ms).await? {
                ..0 => end,
                offset => offset.min(end),
            },
            None => self.bound.before_offset.unwrap_or(end),
        };
        ensure!(
            wanted <= end,
            "{topic}/{partition}: offset {wanted} is past the end ({end}); nothing was deleted"
        );
        Ok(Trim {
            partition,
            old_start,
            new_start: wanted.max(old_start),
            end,
        })
    }

    /// Returns the new log start offset.
    async fn delete(&self, client: &mut ClusterClient, trim: &Trim) -> Result<i64> {
        let (topic, partition) = (&self.topic, trim.partition);
        let wanted = DeleteRecordsPartition::default()
            .with_partition_index(partition)
            .with_offset(trim.new_start);
        let wanted = DeleteRecordsTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(vec![wanted]);
        let request = DeleteRecordsRequest::default()
            .with_topics(vec![wanted])
            .with_timeout_ms(client.timeout_ms());
        let result = |r: &DeleteRecordsResponse| r.topics.first()?.partitions.first().cloned();
        let code = |r: &DeleteRecordsResponse| result(r).map_or(0, |p| p.error_code);
        let route = Route::Leader(topic, partition);
        let response = client.call(route, 2, &request, code).await?;
        let result = result(&response).context("empty DeleteRecords response")?;
        if result.error_code == ResponseError::PolicyViolation.code() {
            let command = damage_command::Trim {
                topic: topic.clone(),
                partition,
                offset: trim.new_start.try_into()?,
            };
            let trimmed = call_admin(client, Route::Leader(topic, partition), &command).await;
            let start = trimmed.map_err(|error| match Kind::of(&error) {
                // `DeleteRecords` has no field for its reason.
                Kind::NotAuthorized => anyhow!(
                    "cannot trim {topic}: {error}, because the topic is compacted, a mirror's copy or in policy.nodelete_topics"
                ),
                _ => anyhow!("cannot trim {topic}: {error}"),
            })?;
            return Ok(start.try_into()?);
        }
        check(&format!("{topic}/{partition}"), result.error_code, None)?;
        Ok(result.low_watermark)
    }

    fn report(&self, trims: &[Trim]) -> String {
        let rows = trims.iter().map(|trim| {
            let deleted = trim.new_start - trim.old_start;
            let partition = i64::from(trim.partition);
            [partition, trim.old_start, trim.new_start, trim.end, deleted].map(Into::into)
        });
        let header = ["partition", "old_start", "new_start", "end", "trimmed"];
        let table = Table::new(header).with_rows(rows);
        match self.format.get() {
            Format::Json => {
                let (topic, partitions) = (&self.topic, table.json());
                let report =
                    json!({ "topic": topic, "dry_run": !self.yes, "partitions": partitions });
                format!("{report}\n")
            }
            format if self.yes => table.render(format),
            format => table.render(format) + "nothing was deleted; repeat with --yes\n",
        }
    }
}
