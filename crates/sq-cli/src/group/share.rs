//! What `sq group` does differently for share groups.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
};
use kafka_protocol::messages::share_group_describe_response::DescribedGroup;
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse, GroupId,
    ShareGroupDescribeRequest, ShareGroupDescribeResponse,
};
use serde_json::json;
use sq_coordinator::group::{GroupSummary, SHARE};
use sq_coordinator::share::{Backlog, PartitionStatus, Progress, Totals, exhausted};
use sq_protocol::share::STATUS_TAG;

use super::{ByPartition, check_group};
use crate::cluster_client::{ClusterClient, Route, check, text, topic_name};
use crate::output::{Cell, Format, Table, note};

/// `None` unless there is a share group with this id.
pub(crate) async fn find(client: &mut ClusterClient, id: &str) -> Result<Option<DescribedGroup>> {
    if client.highest::<ShareGroupDescribeRequest>().is_none() {
        return Ok(None);
    }
    let request = ShareGroupDescribeRequest::default().with_group_ids(vec![text(id).into()]);
    let code =
        |r: &ShareGroupDescribeResponse| r.groups.first().map_or(0, |group| group.error_code);
    let mut response = client
        .call(Route::Coordinator(id), 1, &request, code)
        .await?;
    let group = response
        .groups
        .pop()
        .context("empty ShareGroupDescribe response")?;
    match ResponseError::try_from_code(group.error_code) {
        Some(ResponseError::GroupIdNotFound | ResponseError::UnsupportedVersion) => Ok(None),
        _ => check_group(id, group.error_code).map(|()| Some(group)),
    }
}

async fn offsets(
    client: &mut ClusterClient,
    route: Route<'_>,
    ids: Vec<GroupId>,
) -> Result<Vec<DescribeShareGroupOffsetsResponseGroup>> {
    let group = |id| {
        DescribeShareGroupOffsetsRequestGroup::default()
            .with_group_id(id)
            .with_topics(None)
    };
    let request = DescribeShareGroupOffsetsRequest::default()
        .with_groups(ids.into_iter().map(group).collect())
        .with_unknown_tagged_fields([(STATUS_TAG, bytes::Bytes::new())].into());
    let code = |r: &DescribeShareGroupOffsetsResponse| {
        r.groups
            .iter()
            .map(|g| g.error_code)
            .find(|code| *code != 0)
            .unwrap_or(0)
    };
    let response = client.call(route, 1, &request, code).await?;
    for group in &response.groups {
        check_group(&group.group_id, group.error_code)?;
    }
    Ok(response.groups)
}

/// Another kind of broker sends only the start offset and the lag.
fn status(
    topic: &str,
    partition: &DescribeShareGroupOffsetsResponsePartition,
) -> Option<PartitionStatus> {
    if let Some(json) = partition.unknown_tagged_fields.get(&STATUS_TAG) {
        return serde_json::from_slice(json).ok();
    }
    let (start, mut progress) = (partition.start_offset.try_into().ok()?, Progress::default());
    progress.reset(start);
    let backlog = |records: u64| Backlog {
        end: start.saturating_add(records),
        records,
        in_flight: 0,
        oldest_age_ms: None,
    };
    Some(PartitionStatus {
        backlog: partition.lag.try_into().ok().map(backlog),
        ..PartitionStatus::new(topic, partition.partition_index, progress)
    })
}

fn statuses_of(group: &DescribeShareGroupOffsetsResponseGroup) -> Vec<PartitionStatus> {
    let topics = group.topics.iter();
    let all = topics.flat_map(|t| {
        t.partitions
            .iter()
            .filter_map(|partition| status(&t.topic_name, partition))
    });
    let mut all: Vec<_> = all.collect();
    all.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
    all
}

/// The partitions in which a share group has a start offset or a backlog.
pub(crate) async fn statuses(client: &mut ClusterClient, id: &str) -> Result<Vec<PartitionStatus>> {
    let groups = offsets(client, Route::Coordinator(id), vec![text(id).into()]).await?;
    Ok(groups.iter().flat_map(statuses_of).collect())
}

/// Adds the members and the progress of share groups that one broker coordinates.
pub(super) async fn add_to_summaries(
    client: &mut ClusterClient,
    route: Route<'_>,
    ids: Vec<GroupId>,
    summaries: &mut BTreeMap<String, GroupSummary>,
) -> Result<()> {
    let request = ShareGroupDescribeRequest::default().with_group_ids(ids);
    for group in client.call(route, 1, &request, |_| 0).await?.groups {
        if let Some(summary) = summaries.get_mut(group.group_id.as_str()) {
            let members = group
                .members
                .iter()
                .map(|m| [&m.member_id, &m.client_id, &m.client_host]);
            summary.members = members
                .map(|names| names.map(ToString::to_string))
                .collect();
        }
    }
    for group in offsets(client, route, request.group_ids).await? {
        if let Some(summary) = summaries.get_mut(group.group_id.as_str()) {
            summary.set_shares(statuses_of(&group));
        }
    }
    Ok(())
}

pub(super) async fn describe(
    client: &mut ClusterClient,
    group: &DescribedGroup,
    format: Format,
) -> Result<String> {
    let (id, state) = (group.group_id.as_str(), group.group_state.as_str());
    let all = statuses(client, id).await?;
    let totals = Totals::of(&all);
    let mut partitions = Table::new([
        "topic",
        "partition",
        "start",
        "end",
        "backlog",
        "in_flight",
        "oldest_ms",
        "redeliveries",
        "accepted",
        "rejected",
        "exhausted",
        "deleted",
    ]);
    for status in &all {
        let (backlog, counts) = (status.backlog, status.progress.counts);
        partitions.row([
            status.topic.as_str().into(),
            status.partition.into(),
            status.progress.start().into(),
            backlog.map(|backlog| backlog.end).into(),
            backlog.map(|backlog| backlog.records).into(),
            backlog.map(|backlog| backlog.in_flight).into(),
            Cell::millis(backlog.and_then(|backlog| backlog.oldest_age_ms)),
            counts.redeliveries.into(),
            counts.accepted.into(),
            counts.rejected.into(),
            counts.exhausted.into(),
            counts.deleted.into(),
        ]);
    }
    let runs = exhausted(&all);
    let rows = runs.iter().map(|(status, run)| {
        let time = Cell::time_ms(run.time_ms);
        [
            status.topic.as_str().into(),
            status.partition.into(),
            run.first.into(),
            run.last.into(),
            time,
        ]
    });
    let given_up = Table::new([
        "topic",
        "partition",
        "first_exhausted",
        "last_exhausted",
        "time_ms",
    ])
    .with_rows(rows);
    let rows = group
        .members
        .iter()
        .map(|m| [&m.member_id, &m.client_id, &m.client_host].map(|name| name.as_str().into()));
    let members = Table::new(["member", "client", "host"]).with_rows(rows);
    if format == Format::Json {
        let object = json!({
            "group": id, "type": SHARE, "state": state, "lag": totals.backlog, "in_flight": totals.in_flight,
            "partitions": partitions.json(), "exhausted": given_up.json(), "members": members.json(),
            "dead_letters": dead_letters(&all).json(),
        });
        return Ok(format!("{object}\n"));
    }
    let mut summary = Table::new(["group", "type", "state", "members", "backlog", "in_flight"]);
    summary.row([
        id.into(),
        SHARE.into(),
        state.into(),
        group.members.len().into(),
        totals.backlog.into(),
        totals.in_flight.into(),
    ]);
    let mut tables = vec![summary.render(format), partitions.render(format)];
    tables.extend((!runs.is_empty()).then(|| given_up.render(format)));
    tables.extend((totals.dead_letters > 0).then(|| dead_letters(&all).render(format)));
    tables.extend((!group.members.is_empty()).then(|| members.render(format)));
    Ok(tables.join("\n"))
}

/// The partitions in which records wait for their dead letters.
fn dead_letters(all: &[PartitionStatus]) -> Table<4> {
    let due = all
        .iter()
        .filter(|status| status.progress.dead_letters() > 0);
    let rows = due.map(|status| {
        [
            status.topic.as_str().into(),
            status.partition.into(),
            status.progress.dead_letters().into(),
            status.dead_letter_error.as_deref().into(),
        ]
    });
    Table::new(["topic", "partition", "pending_dead_letters", "error"]).with_rows(rows)
}

/// The records that wait for their dead letters in these partitions, or in all. Zero if that is unknown.
pub(super) async fn pending_dead_letters(
    client: &mut ClusterClient,
    id: &str,
    only: Option<&ByPartition<i64>>,
) -> u64 {
    if !matches!(find(client, id).await, Ok(Some(_))) {
        return 0;
    }
    let mut all = statuses(client, id).await.unwrap_or_default();
    all.retain(|status| {
        only.is_none_or(|only| only.contains_key(&(status.topic.clone(), status.partition)))
    });
    Totals::of(&all).dead_letters
}

pub(super) fn warn_of_dropped(dead_letters: u64, verb: &str) {
    if dead_letters > 0 {
        note(format_args!(
            "warning: {dead_letters} dead letters that were not written yet {verb} dropped"
        ));
    }
}

pub(super) async fn start_offsets(
    client: &mut ClusterClient,
    id: &str,
) -> Result<ByPartition<i64>> {
    let all = statuses(client, id).await?.into_iter();
    Ok(all
        .map(|status| {
            (
                (status.topic, status.partition),
                status.progress.start().cast_signed(),
            )
        })
        .collect())
}

pub(super) async fn set_start_offsets(
    client: &mut ClusterClient,
    id: &str,
    offsets: &ByPartition<i64>,
) -> Result<()> {
    let mut by_topic = BTreeMap::<_, Vec<_>>::new();
    for ((topic, index), offset) in offsets {
        let partition =
            AlterShareGroupOffsetsRequestPartition::default().with_partition_index(*index);
        by_topic
            .entry(topic)
            .or_default()
            .push(partition.with_start_offset(*offset));
    }
    let topics = by_topic.into_iter().map(|(name, partitions)| {
        let topic = AlterShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name(name));
        topic.with_partitions(partitions)
    });
    let request = AlterShareGroupOffsetsRequest::default()
        .with_group_id(text(id).into())
        .with_topics(topics.collect());
    let code = |response: &AlterShareGroupOffsetsResponse| response.error_code;
    let response = client
        .call(Route::Coordinator(id), 0, &request, code)
        .await?;
    match ResponseError::try_from_code(response.error_code) {
        Some(ResponseError::GroupIdNotFound) => bail!("group {id:?} is not a share group"),
        Some(ResponseError::UnsupportedVersion) => {
            check(
                &format!("group {id:?}"),
                response.error_code,
                response.error_message.as_deref(),
            )?;
        }
        _ => check_group(id, response.error_code)?,
    }
    for topic in &response.responses {
        for partition in &topic.partitions {
            let subject = format!(
                "{}/{}",
                topic.topic_name.as_str(),
                partition.partition_index
            );
            check(
                &subject,
                partition.error_code,
                partition.error_message.as_deref(),
            )?;
        }
    }
    Ok(())
}
