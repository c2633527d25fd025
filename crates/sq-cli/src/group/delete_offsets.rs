//! `sq group delete-offsets`.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::Args;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::{DeleteShareGroupOffsetsRequest, OffsetDeleteRequest};

use super::{ByPartition, check_group, committed_offsets, share, suggest_if_unknown};
use crate::cluster_client::{Broker, ClusterClient, Route, check, first, text, topic_name};
use crate::output::{Format, Table, note};
use crate::{finish, several};

/// Arguments of `sq group delete-offsets`.
#[derive(Clone, Debug, Args)]
pub struct DeleteOffsetsArgs {
    /// The group id.
    group: String,
    /// Topic whose offsets to delete; repeatable.
    #[arg(short, long, required = true, value_delimiter = ',')]
    topic: Vec<String>,
    /// Only this partition of the topics; repeatable. Not for share groups.
    #[arg(short, long, value_parser = clap::value_parser!(i32).range(0..))]
    partition: Vec<i32>,
    /// Succeed if the group has no such offsets.
    #[arg(long)]
    if_exists: bool,
    /// Show the offsets without deleting them.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    broker: Broker,
}

impl DeleteOffsetsArgs {
    pub(super) async fn run(&self, format: Format) -> ExitCode {
        let mut deleted = ByPartition::new();
        let code = several::run(&self.broker, &self.topic, None, async |client, topic| {
            deleted.extend(self.delete(client, topic).await?);
            Ok(String::new())
        })
        .await;
        if deleted.is_empty() && format != Format::Json {
            return code;
        }
        if self.dry_run {
            note("nothing was deleted, because of --dry-run");
        }
        let rows = deleted
            .into_iter()
            .map(|((topic, index), old)| [topic.into(), index.into(), old.into()]);
        let table = Table::new(["topic", "partition", "old"]).with_rows(rows);
        let printed = finish::<String>(table.render(format).as_bytes(), Ok(()));
        if code == ExitCode::SUCCESS {
            printed
        } else {
            code
        }
    }

    async fn delete(&self, client: &mut ClusterClient, topic: &str) -> Result<ByPartition<i64>> {
        let group = &self.group;
        let is_share = share::find(client, group).await?.is_some();
        let mut offsets = if is_share {
            ensure!(
                self.partition.is_empty(),
                "a share group's offsets are deleted for a whole topic; leave out --partition"
            );
            share::start_offsets(client, group).await?
        } else {
            committed_offsets(client, group).await?
        };
        offsets.retain(|(name, index), _| {
            name == topic && (self.partition.is_empty() || self.partition.contains(index))
        });
        if offsets.is_empty() {
            let reason = self.why_none(client, topic).await?;
            ensure!(self.if_exists, reason);
            note(reason);
            return Ok(offsets);
        }
        for index in &self.partition {
            if !offsets.contains_key(&(topic.to_owned(), *index)) {
                note(format_args!(
                    "warning: group {group:?} has no offset for {topic}/{index}"
                ));
            }
        }
        let dropped = share::pending_dead_letters(client, group, Some(&offsets)).await;
        match (self.dry_run, is_share) {
            (true, _) => {}
            (_, true) => delete_start_offsets(client, group, topic).await?,
            (_, false) => delete_committed(client, group, topic, &offsets).await?,
        }
        share::warn_of_dropped(dropped, if self.dry_run { "would be" } else { "were" });
        Ok(offsets)
    }

    /// Fails for a topic that the user may not see, because its offsets are hidden too.
    async fn why_none(&self, client: &mut ClusterClient, topic: &str) -> Result<String> {
        let group = &self.group;
        match client.topic(topic, false).await {
            Ok(_) => {}
            Err(error) if !several::is_unknown_topic(&error) => return Err(error.into()),
            Err(_) => {
                return Ok(format!(
                    "topic {topic:?} does not exist; the offsets of a deleted topic return with an undo, and are \
                     deleted when its undo window ends"
                ));
            }
        }
        Ok(match suggest_if_unknown(client, group).await {
            Some(suggestion) => format!("group {group:?} does not exist{suggestion}"),
            None if self.partition.is_empty() => {
                format!("group {group:?} has no offsets for {topic}")
            }
            None => format!("group {group:?} has no offsets for those partitions of {topic}"),
        })
    }
}

async fn delete_committed(
    client: &mut ClusterClient,
    group: &str,
    topic: &str,
    offsets: &ByPartition<i64>,
) -> Result<()> {
    let partitions = offsets
        .keys()
        .map(|(_, index)| OffsetDeleteRequestPartition::default().with_partition_index(*index));
    let wanted = OffsetDeleteRequestTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(partitions.collect());
    let request = OffsetDeleteRequest::default()
        .with_group_id(text(group).into())
        .with_topics(vec![wanted]);
    let response = client
        .call(Route::Coordinator(group), 0, &request, |r| r.error_code)
        .await?;
    check_group(group, response.error_code)?;
    for result in first(topic, response.topics)?.partitions {
        if result.error_code == ResponseError::GroupSubscribedToTopic.code() {
            bail!("group {group:?} has members that read {topic}; stop them first");
        }
        check(
            &format!("{topic}/{}", result.partition_index),
            result.error_code,
            None,
        )?;
    }
    Ok(())
}

async fn delete_start_offsets(client: &mut ClusterClient, group: &str, topic: &str) -> Result<()> {
    let wanted = DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name(topic));
    let request = DeleteShareGroupOffsetsRequest::default()
        .with_group_id(text(group).into())
        .with_topics(vec![wanted]);
    let response = client
        .call(Route::Coordinator(group), 0, &request, |r| r.error_code)
        .await?;
    check_group(group, response.error_code)?;
    let result = first(topic, response.responses)?;
    check(topic, result.error_code, result.error_message.as_deref())
}
