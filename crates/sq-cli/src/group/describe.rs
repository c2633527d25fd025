//! `sq group describe`.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribeGroupsRequest,
    DescribeGroupsResponse,
};
use kafka_protocol::protocol::StrBytes;
use serde_json::json;
use sq_coordinator::group::embedded::{CONSUMER, assigned_partitions};

use super::{ByPartition, EARLIEST, LATEST, check_group, committed_offsets};
use crate::cluster_client::{ClusterClient, Route, text};
use crate::output::{Format, Table};

/// A group of either type.
#[derive(Default)]
struct Description {
    /// Type, state and assignor.
    summary: [StrBytes; 3],
    /// Member id, instance id, client id and host.
    members: Vec<[StrBytes; 4]>,
    owners: ByPartition<StrBytes>,
}

pub(super) async fn run(client: &mut ClusterClient, group: &str, format: Format) -> Result<String> {
    let Description {
        summary,
        members,
        owners,
    } = match describe_classic(client, group).await? {
        Some(description) => description,
        None => describe_consumer(client, group).await?,
    };
    let offsets = committed_offsets(client, group).await?;
    let mut partitions = Table::new(["topic", "partition", "committed", "end", "lag", "member"]);
    let mut total_lag = None;
    for key @ (topic, partition) in offsets.keys().chain(owners.keys()).collect::<BTreeSet<_>>() {
        // An offline or deleted partition should not hide the others.
        let range = stored_offsets(client, topic, *partition).await;
        let range = range
            .inspect_err(|error| {
                tracing::warn!(target: "sq_broker::cli::group::describe",
                    error = error.to_string(), "cannot get the end offset");
            })
            .ok();
        let (committed, end) = (offsets.get(key).copied(), range.map(|(_, end)| end));
        let lag = range
            .zip(committed)
            .map(|((start, end), committed)| end.saturating_sub(committed.max(start)).max(0));
        total_lag = total_lag.into_iter().chain(lag).reduce(i64::saturating_add);
        let owner = owners.get(key).map(StrBytes::as_str);
        partitions.row([
            topic.as_str().into(),
            (*partition).into(),
            committed.into(),
            end.into(),
            lag.into(),
            owner.into(),
        ]);
    }
    let rows = members
        .iter()
        .map(|row| row.each_ref().map(|name| present(name).into()));
    let member_table = Table::new(["member", "instance", "client", "host"]).with_rows(rows);
    let [kind, state, assignor] = summary.each_ref().map(present);
    if format == Format::Json {
        let object = json!({
            "group": group, "type": kind, "state": state, "assignor": assignor, "lag": total_lag,
            "partitions": partitions.json(), "members": member_table.json(),
        });
        return Ok(format!("{object}\n"));
    }
    let mut summary = Table::new(["group", "type", "state", "assignor", "members", "lag"]);
    summary.row([
        group.into(),
        kind.into(),
        state.into(),
        assignor.into(),
        members.len().into(),
        total_lag.into(),
    ]);
    let mut tables = vec![summary.render(format), partitions.render(format)];
    tables.extend((!members.is_empty()).then(|| member_table.render(format)));
    Ok(tables.join("\n"))
}

/// The log start offset and the high watermark.
async fn stored_offsets(
    client: &mut ClusterClient,
    topic: &str,
    partition: i32,
) -> Result<(i64, i64)> {
    let start = client.list_offset(topic, partition, EARLIEST).await?;
    Ok((start, client.list_offset(topic, partition, LATEST).await?))
}

/// The protocol sends an absent name as an empty string.
fn present(name: &StrBytes) -> Option<&str> {
    Some(name.as_str()).filter(|name| !name.is_empty())
}

/// `None` if there is no classic group with this id.
async fn describe_classic(client: &mut ClusterClient, id: &str) -> Result<Option<Description>> {
    let request = DescribeGroupsRequest::default().with_groups(vec![text(id).into()]);
    let code = |r: &DescribeGroupsResponse| r.groups.first().map_or(0, |group| group.error_code);
    let mut response = client
        .call(Route::Coordinator(id), 6, &request, code)
        .await?;
    let group = response
        .groups
        .pop()
        .context("empty DescribeGroups response")?;
    if group.error_code == ResponseError::GroupIdNotFound.code() {
        return Ok(None);
    }
    check_group(id, group.error_code)?;
    let mut description = Description {
        summary: [text("classic"), group.group_state, group.protocol_data],
        ..Description::default()
    };
    for member in group.members {
        if group.protocol_type.as_str() == CONSUMER {
            for (topic, index) in assigned_partitions(&member.member_assignment).unwrap_or_default()
            {
                if sq_storage::TopicName::new(topic).is_ok() {
                    description
                        .owners
                        .insert((topic.to_owned(), index), member.member_id.clone());
                }
            }
        }
        let instance_id = member.group_instance_id.unwrap_or_default();
        description.members.push([
            member.member_id,
            instance_id,
            member.client_id,
            member.client_host,
        ]);
    }
    Ok(Some(description))
}

async fn describe_consumer(client: &mut ClusterClient, id: &str) -> Result<Description> {
    let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![text(id).into()]);
    let code =
        |r: &ConsumerGroupDescribeResponse| r.groups.first().map_or(0, |group| group.error_code);
    let mut response = client
        .call(Route::Coordinator(id), 1, &request, code)
        .await?;
    let group = response
        .groups
        .pop()
        .context("empty ConsumerGroupDescribe response")?;
    check_group(id, group.error_code)?;
    let mut description = Description {
        summary: [text("consumer"), group.group_state, group.assignor_name],
        ..Description::default()
    };
    for member in group.members {
        for topic in member.assignment.topic_partitions {
            let owned = |index| {
                (
                    (topic.topic_name.to_string(), index),
                    member.member_id.clone(),
                )
            };
            description
                .owners
                .extend(topic.partitions.into_iter().map(owned));
        }
        let instance_id = member.instance_id.unwrap_or_default();
        description.members.push([
            member.member_id,
            instance_id,
            member.client_id,
            member.client_host,
        ]);
    }
    Ok(description)
}
