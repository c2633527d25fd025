//! `sq group describe`.

use anyhow::{Context, Result};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribeGroupsRequest,
    DescribeGroupsResponse,
};
use kafka_protocol::protocol::StrBytes;
use serde_json::json;
use sq_coordinator::group::{GroupSummary, Lag};

use super::{EARLIEST, LATEST, check_group, committed_offsets, share, survey};
use crate::cluster_client::{ClusterClient, Route, text};
use crate::output::{Format, Table, note};

/// A group of either type.
struct Description {
    /// Type, state and assignor.
    summary: [StrBytes; 3],
    /// Member id, instance id, client id and host.
    members: Vec<[StrBytes; 4]>,
    assignment: GroupSummary,
}

pub(super) async fn run(client: &mut ClusterClient, group: &str, format: Format) -> Result<String> {
    let Description {
        summary,
        members,
        mut assignment,
    } = match describe_classic(client, group).await? {
        Some(description) => description,
        None => match share::find(client, group).await? {
            Some(found) => return share::describe(client, &found, format).await,
            None => describe_consumer(client, group).await?,
        },
    };
    for ((topic, partition), offset) in committed_offsets(client, group).await? {
        survey::add_commit(&mut assignment, &topic, partition, offset);
    }
    let (partitions, lag) = partition_table(client, &assignment).await?;
    let (total_lag, uncommitted) = lag.map(|lag| (lag.records, lag.uncommitted)).unzip();
    let rows = members
        .iter()
        .map(|row| row.each_ref().map(|name| present(name).into()));
    let member_table = Table::new(["member", "instance", "client", "host"]).with_rows(rows);
    let [kind, state, assignor] = summary.each_ref().map(present);
    if format == Format::Json {
        let object = json!({
            "group": group, "type": kind, "state": state, "assignor": assignor, "lag": total_lag,
            "uncommitted": uncommitted,
            "partitions": partitions.json(), "members": member_table.json(),
        });
        return Ok(format!("{object}\n"));
    }
    if let Some(records @ 1..) = uncommitted {
        note(format_args!(
            "a lag of {records} is in partitions without a committed offset; \
             their consumer is stuck, has just started, or started at the latest offset"
        ));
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

/// The rows of the partitions, and the total of those whose lag is known.
async fn partition_table(
    client: &mut ClusterClient,
    group: &GroupSummary,
) -> Result<(Table<6>, Option<Lag>)> {
    let logs = survey::log_ranges(client, group.topics()).await?;
    let mut table = Table::new(["topic", "partition", "committed", "end", "lag", "member"]);
    let mut known = Vec::new();
    for topic in group.topics() {
        for mut position in group.positions(topic, &logs) {
            if position.range.is_none() {
                // An offline or deleted partition should not hide the others.
                match await_range(client, topic, position.partition).await {
                    Ok(range) => position.range = range,
                    Err(error) => {
                        tracing::warn!(error = error.to_string(), "cannot get the end offset");
                    }
                }
            }
            known.extend(position.lag());
            let owner = group.owner(topic, position.partition);
            table.row([
                topic.into(),
                position.partition.into(),
                position.committed.into(),
                position.range.map(|(_, end)| end).into(),
                position.lag().map(|lag| lag.records).into(),
                owner.map(|[id, ..]| id.as_str()).into(),
            ]);
        }
    }
    Ok((table, (!known.is_empty()).then(|| known.into_iter().sum())))
}

/// Waits for a partition that is recovering or changing its leader.
async fn await_range(
    client: &mut ClusterClient,
    topic: &str,
    partition: u32,
) -> Result<Option<(u64, u64)>> {
    let partition = partition.cast_signed();
    let start = client.list_offset(topic, partition, EARLIEST).await?;
    let end = client.list_offset(topic, partition, LATEST).await?;
    Ok(survey::range(start, end))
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
    let mut assignment = GroupSummary::default();
    assignment.set_classic_members(&group, survey::is_valid_partition);
    let members = group.members.into_iter().map(|m| {
        let instance_id = m.group_instance_id.unwrap_or_default();
        [m.member_id, instance_id, m.client_id, m.client_host]
    });
    Ok(Some(Description {
        summary: [text("classic"), group.group_state, group.protocol_data],
        members: members.collect(),
        assignment,
    }))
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
    let mut assignment = GroupSummary::default();
    assignment.set_consumer_members(&group);
    let members = group.members.into_iter().map(|m| {
        let instance_id = m.instance_id.unwrap_or_default();
        [m.member_id, instance_id, m.client_id, m.client_host]
    });
    Ok(Description {
        summary: [text("consumer"), group.group_state, group.assignor_name],
        members: members.collect(),
        assignment,
    })
}
