//! `sq group delete-offsets`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::{DeleteShareGroupOffsetsRequest, OffsetDeleteRequest};

use super::{ByPartition, check_group, committed_offsets, share, suggest_if_unknown};
use crate::cluster_client::{Broker, ClusterClient, Route, check, text, topic_name};
use crate::output::{Format, Table, note};
use crate::{confirm, several};

/// The topics whose offsets stay, each with the reason.
type Refusals = BTreeMap<String, anyhow::Error>;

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
    /// Go ahead if the deletion cannot be undone.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    broker: Broker,
}

impl DeleteOffsetsArgs {
    pub(super) async fn run(&self, format: Format) -> ExitCode {
        let (context, mut planned) = (self.broker.context(), ByPartition::new());
        let code = several::run(&self.broker, &self.topic, None, async |client, topic| {
            planned.extend(self.plan(client, topic).await?);
            Ok(String::new())
        })
        .await;
        let refusals = match self.delete(&planned).await {
            Ok(refusals) => refusals,
            Err(error) => return context.finish(&[], Err(error)).await,
        };
        planned.retain(|(topic, _), _| !refusals.contains_key(topic));
        let mut output = String::new();
        if !planned.is_empty() || format == Format::Json {
            if self.dry_run {
                note("nothing was deleted, because of --dry-run");
            }
            let rows = planned
                .into_iter()
                .map(|((topic, index), old)| [topic.into(), index.into(), old.into()]);
            let table = Table::new(["topic", "partition", "old"]).with_rows(rows);
            output = table.render(format);
        }
        let reasons: Vec<_> = refusals.values().map(ToString::to_string).collect();
        let result = if reasons.is_empty() {
            Ok(())
        } else {
            Err(reasons.join("; "))
        };
        let printed = context.finish(output.as_bytes(), result).await;
        if code == ExitCode::SUCCESS {
            printed
        } else {
            code
        }
    }

    /// One request covers all topics, so that one undo does.
    async fn delete(&self, offsets: &ByPartition<i64>) -> Result<Refusals> {
        if offsets.is_empty() {
            return Ok(Refusals::new());
        }
        let (client, group) = (
            &mut ClusterClient::connect(&self.broker).await?,
            &self.group,
        );
        if !self.yes && !self.dry_run {
            confirm::check_undoable(client, None, "these offsets").await?;
        }
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for (topic, index) in offsets.keys() {
            by_topic.entry(topic.as_str()).or_default().push(*index);
        }
        let dropped = share::pending_dead_letters(client, group, Some(offsets)).await;
        let refusals = match (self.dry_run, share::find(client, group).await?) {
            (true, _) => Refusals::new(),
            (_, Some(_)) => delete_start_offsets(client, group, by_topic.into_keys()).await?,
            (_, None) => delete_committed(client, group, by_topic).await?,
        };
        share::warn_of_dropped(dropped, if self.dry_run { "would be" } else { "were" });
        Ok(refusals)
    }

    /// The offsets to delete in one topic.
    async fn plan(&self, client: &mut ClusterClient, topic: &str) -> Result<ByPartition<i64>> {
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
    partitions: BTreeMap<&str, Vec<i32>>,
) -> Result<Refusals> {
    let topics = partitions.into_iter().map(|(topic, indexes)| {
        let partition = |index| OffsetDeleteRequestPartition::default().with_partition_index(index);
        OffsetDeleteRequestTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(indexes.into_iter().map(partition).collect())
    });
    let request = OffsetDeleteRequest::default()
        .with_group_id(text(group).into())
        .with_topics(topics.collect());
    let response = client
        .call(Route::Coordinator(group), 0, &request, |r| r.error_code)
        .await?;
    check_group(group, response.error_code)?;
    let refusals = response.topics.iter().filter_map(|result| {
        let topic = result.name.to_string();
        let failed = result.partitions.iter().find(|p| p.error_code != 0)?;
        let error = if failed.error_code == ResponseError::GroupSubscribedToTopic.code() {
            anyhow!("group {group:?} has members that read {topic}; stop them first")
        } else {
            let partition = format!("{topic}/{}", failed.partition_index);
            check(&partition, failed.error_code, None).err()?
        };
        Some((topic, error))
    });
    Ok(refusals.collect())
}

async fn delete_start_offsets(
    client: &mut ClusterClient,
    group: &str,
    topics: impl Iterator<Item = &str>,
) -> Result<Refusals> {
    let topics = topics.map(|topic| {
        DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name(topic))
    });
    let request = DeleteShareGroupOffsetsRequest::default()
        .with_group_id(text(group).into())
        .with_topics(topics.collect());
    let response = client
        .call(Route::Coordinator(group), 0, &request, |r| r.error_code)
        .await?;
    check_group(group, response.error_code)?;
    let refusals = response.responses.iter().filter_map(|result| {
        let topic = result.topic_name.to_string();
        let error = check(&topic, result.error_code, result.error_message.as_deref()).err()?;
        Some((topic, error))
    });
    Ok(refusals.collect())
}
