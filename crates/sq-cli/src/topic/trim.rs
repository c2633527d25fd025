//! `sq topic trim`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::slice;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, value_parser};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::delete_records_response::DeleteRecordsPartitionResult;
use kafka_protocol::messages::{DeleteRecordsRequest, DeleteRecordsResponse};
use serde_json::json;
use sq_protocol::admin::damage::damage_command;
use sq_protocol::admin::failure::Kind;
use sq_sim::{Clock, SystemClock};

use super::undo;
use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route, check, is_transient, topic_name};
use crate::log_offsets::{self, LogOffsets};
use crate::output::{Format, FormatFlag, Table, note};

/// The broker's audit line has room for the offsets of this many.
const TRIMS_PER_REQUEST: usize = 256;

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
        done.sort_by_key(|trim| trim.partition);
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
        let partitions = Vec::from_iter(partitions.into_iter().map(|index| (&*self.topic, index)));
        // Plan every partition first, so that a mistake in one deletes nothing.
        let logs = log_offsets::list(client, &partitions, self.bound.before_time).await?;
        let mut planned = BTreeMap::new();
        for ((_, index), log) in partitions.into_iter().zip(logs) {
            planned.insert(index, self.plan(index, log)?);
        }
        if !self.bound.all
            && planned
                .values()
                .all(|trim| trim.new_start == trim.old_start)
        {
            note("warning: no record is before that offset or time, so there is nothing to trim");
        }
        let kept = planned.extract_if(.., |_, trim| !self.yes || trim.new_start == trim.old_start);
        done.extend(kept.map(|(_, trim)| trim));
        let partitions = Vec::from_iter(planned.keys().map(|index| (&*self.topic, *index)));
        for group in client.by_leader(&partitions, TRIMS_PER_REQUEST).await {
            let trims = group.iter().filter_map(|(_, index)| planned.remove(index));
            self.delete_all(client, trims.collect(), done).await?;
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

    fn plan(&self, partition: i32, log: LogOffsets) -> Result<Trim> {
        let (topic, old_start, end) = (&self.topic, log.start, log.end);
        let at_time = log.at_time.map(|offset| offset.min(end));
        let wanted = at_time.or(self.bound.before_offset).unwrap_or(end);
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

    /// Trims partitions of one leader, and adds each to `done` once it is trimmed.
    async fn delete_all(
        &self,
        client: &mut ClusterClient,
        trims: Vec<Trim>,
        done: &mut Vec<Trim>,
    ) -> Result<()> {
        let results = self.send(client, &trims).await.inspect_err(|_| {
            note("warning: partitions that are not listed may have been trimmed too; the command without --yes shows what is left");
        })?;
        let routed = trims.first().map(|trim| trim.partition);
        let mut answered = Vec::from_iter(trims.into_iter().zip(results));
        // A failure must not hide the partitions that the same request has trimmed.
        answered.sort_by_key(|(_, result)| result.error_code != 0);
        for (mut trim, mut result) in answered {
            if is_transient(result.error_code) && routed != Some(trim.partition) {
                let again = self.send(client, slice::from_ref(&trim)).await?.pop();
                result = again.unwrap_or(result);
            }
            trim.new_start = self.finish(client, &trim, &result).await?;
            done.push(trim);
        }
        Ok(())
    }

    /// Returns a result for each trim. The request is routed and retried for the first.
    async fn send(
        &self,
        client: &mut ClusterClient,
        trims: &[Trim],
    ) -> Result<Vec<DeleteRecordsPartitionResult>> {
        let wanted = trims.iter().map(|trim| {
            DeleteRecordsPartition::default()
                .with_partition_index(trim.partition)
                .with_offset(trim.new_start)
        });
        let wanted = DeleteRecordsTopic::default()
            .with_name(topic_name(&self.topic))
            .with_partitions(wanted.collect());
        let request = DeleteRecordsRequest::default()
            .with_topics(vec![wanted])
            .with_timeout_ms(client.timeout_ms());
        let result = |response: &DeleteRecordsResponse, partition: i32| {
            let mut all = response.topics.iter().flat_map(|topic| &topic.partitions);
            all.find(|p| p.partition_index == partition).cloned()
        };
        let routed = trims.first().map_or(0, |trim| trim.partition);
        let code = |r: &DeleteRecordsResponse| result(r, routed).map_or(0, |p| p.error_code);
        let route = Route::Leader(&self.topic, routed);
        let response = client.call(route, 2, &request, code).await?;
        let results = trims.iter().map(|trim| result(&response, trim.partition));
        let results: Option<_> = results.collect();
        results.context("the DeleteRecords response lacks a partition")
    }

    /// Returns the new log start offset.
    async fn finish(
        &self,
        client: &mut ClusterClient,
        trim: &Trim,
        result: &DeleteRecordsPartitionResult,
    ) -> Result<i64> {
        let (topic, partition) = (&self.topic, trim.partition);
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
