//! `sq group reset`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::{OffsetCommitRequest, OffsetCommitResponse};
use sq_protocol::admin::undo::{PURPOSE_RESET, PURPOSE_TAG};

use super::{ByPartition, check_group, committed_offsets, share, suggest_if_unknown};
use crate::cluster_client::{Broker, ClusterClient, Route, text, topic_name};
use crate::log_offsets::{self, LogOffsets};
use crate::output::{Format, Table, note};

/// Arguments of `sq group reset`.
#[derive(Clone, Debug, Args)]
pub struct ResetArgs {
    /// The group id.
    group: String,
    /// Topic to reset; repeatable [default: every partition with a committed offset].
    #[arg(long)]
    topic: Vec<String>,
    /// Reset only this partition of the topics; repeatable.
    #[arg(long, requires = "topic")]
    partition: Vec<i32>,
    #[command(flatten)]
    position: Position,
    /// If the group does not exist, create it as a share group.
    #[arg(long)]
    share: bool,
    /// Show the new offsets without committing them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub(super) broker: Broker,
}

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
struct Position {
    /// Move to the first stored record.
    #[arg(long)]
    to_earliest: bool,
    /// Move past the last record.
    #[arg(long)]
    to_latest: bool,
    /// Move to this offset, or to the nearest one that exists.
    #[arg(long, value_name = "OFFSET", value_parser = value_parser!(i64).range(0..))]
    to_offset: Option<i64>,
    /// Move to the first record at or after this time: Unix milliseconds, 1769860800s,
    /// 2026-01-31T12:00+01:00, 2026-01-31 (UTC) or -1h.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = crate::time::parse_time_ms)]
    to_timestamp: Option<i64>,
    /// Move by this many offsets; a negative number moves back.
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    shift_by: Option<i64>,
}

impl ResetArgs {
    pub(super) async fn run(&self, client: &mut ClusterClient, format: Format) -> Result<String> {
        let group = &self.group;
        let is_share = self.share || share::find(client, group).await?.is_some();
        let committed = if is_share {
            share::start_offsets(client, group).await?
        } else {
            committed_offsets(client, group).await?
        };
        let unknown = if committed.is_empty() {
            suggest_if_unknown(client, group).await
        } else {
            None
        };
        let (mut rows, mut offsets) = (Vec::new(), ByPartition::new());
        let partitions = self.partitions(client, &committed).await?;
        let all = Vec::from_iter(partitions.iter().map(|(topic, index)| (&**topic, *index)));
        let logs = log_offsets::list(client, &all, self.position.to_timestamp).await?;
        for (key @ (topic, index), log) in partitions.iter().zip(logs) {
            let old = committed.get(key).copied();
            let new = self.position.resolve(topic, *index, log, old)?;
            rows.push([
                topic.as_str().into(),
                (*index).into(),
                old.into(),
                new.into(),
            ]);
            offsets.insert(key.clone(), new);
        }
        ensure!(
            !rows.is_empty(),
            "group {group:?} has no committed offsets; pass --topic{}",
            unknown.unwrap_or_default()
        );
        let dropped = share::pending_dead_letters(client, group, Some(&offsets)).await;
        match (self.dry_run, is_share) {
            (true, _) => {}
            (_, true) => share::set_start_offsets(client, group, &offsets).await?,
            (_, false) => commit(client, group, &offsets).await?,
        }
        share::warn_of_dropped(dropped, if self.dry_run { "would be" } else { "were" });
        if let Some(suggestion) = unknown {
            let verb = if self.dry_run { "would be" } else { "was" };
            note(format_args!(
                "group {group:?} is new and {verb} created{suggestion}"
            ));
        }
        Ok(Table::new(["topic", "partition", "old", "new"])
            .with_rows(rows)
            .render(format))
    }

    async fn partitions(
        &self,
        client: &mut ClusterClient,
        committed: &ByPartition<i64>,
    ) -> Result<BTreeSet<(String, i32)>> {
        if self.topic.is_empty() {
            return Ok(committed.keys().cloned().collect());
        }
        let mut partitions = BTreeSet::new();
        for topic in &self.topic {
            let mut indexes = self.partition.clone();
            if indexes.is_empty() {
                let all = client.topic(topic, false).await?.partitions;
                indexes.extend(all.iter().map(|p| p.partition_index));
            }
            partitions.extend(indexes.into_iter().map(|index| (topic.clone(), index)));
        }
        Ok(partitions)
    }
}

impl Position {
    fn resolve(
        &self,
        topic: &str,
        index: i32,
        log: LogOffsets,
        committed: Option<i64>,
    ) -> Result<i64> {
        let LogOffsets { start, end, .. } = log;
        let wanted = if self.to_timestamp.is_some() {
            log.at_time.map_or(end, |offset| offset.min(end))
        } else if let Some(shift) = self.shift_by {
            let missing = || format!("{topic}/{index} has no committed offset to shift");
            committed.with_context(missing)?.saturating_add(shift)
        } else {
            self.to_offset
                .unwrap_or(if self.to_earliest { start } else { end })
        };
        if !(start..=end).contains(&wanted) {
            note(format_args!(
                "warning: {topic}/{index}: offset {wanted} is out of range ({start} to {end}), so the nearest offset is used"
            ));
        }
        Ok(wanted.max(start).min(end))
    }
}

async fn commit(client: &mut ClusterClient, group: &str, offsets: &ByPartition<i64>) -> Result<()> {
    let topics = offsets.iter().map(|((topic, index), offset)| {
        let partition = OffsetCommitRequestPartition::default()
            .with_partition_index(*index)
            .with_committed_offset(*offset);
        OffsetCommitRequestTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(vec![partition])
    });
    let request = OffsetCommitRequest::default()
        .with_group_id(text(group).into())
        .with_topics(topics.collect())
        .with_unknown_tagged_field(PURPOSE_TAG, PURPOSE_RESET.into());
    let response = client
        .call(Route::Coordinator(group), 8, &request, first_error)
        .await?;
    check_group(group, first_error(&response))
}

fn first_error(response: &OffsetCommitResponse) -> i16 {
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    partitions
        .map(|p| p.error_code)
        .find(|code| *code != 0)
        .unwrap_or(0)
}
