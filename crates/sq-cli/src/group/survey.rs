//! Gathers members and offsets with Kafka's APIs, in a few requests per broker.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, DescribeGroupsRequest, ListGroupsRequest, OffsetFetchRequest,
    OffsetFetchResponse,
};
use sq_client::request::{EARLIEST, LATEST};
use sq_coordinator::group::embedded::CONSUMER;
use sq_coordinator::group::{GroupSummary, SHARE};
use sq_coordinator::lag::LogRanges;

use super::share;
use crate::cluster_client::{ClusterClient, Route, check};

const GROUPS_PER_REQUEST: usize = 100;

/// Whether a classic leader has assigned something that can be a partition.
pub(super) fn is_valid_partition(topic: &str, _partition: i32) -> bool {
    sq_storage::TopicName::new(topic).is_ok()
}

/// The groups that one broker coordinates, with their members and offsets.
pub(super) async fn groups(
    client: &mut ClusterClient,
    route: Route<'_>,
) -> Result<Vec<GroupSummary>> {
    let request = ListGroupsRequest::default();
    let listed = client.call(route, 5, &request, |r| r.error_code).await?;
    check("groups", listed.error_code, None)?;
    let mut all = Vec::new();
    for chunk in listed.groups.chunks(GROUPS_PER_REQUEST) {
        let summaries = chunk.iter().map(|group| GroupSummary {
            id: group.group_id.to_string(),
            state: group.group_state.to_string(),
            subscribes: group.protocol_type.as_str() == CONSUMER,
            ..GroupSummary::default()
        });
        let mut summaries = summaries.map(|group| (group.id.clone(), group)).collect();
        let is_share = |group: &ListedGroup| group.group_type.eq_ignore_ascii_case(SHARE);
        let (shares, others): (Vec<_>, Vec<_>) = chunk.iter().cloned().partition(is_share);
        if !others.is_empty() {
            add_members(client, route, &others, &mut summaries).await?;
            add_offsets(client, route, &others, &mut summaries).await?;
        }
        if !shares.is_empty() {
            let ids = shares.into_iter().map(|group| group.group_id).collect();
            share::add_to_summaries(client, route, ids, &mut summaries).await?;
        }
        all.extend(summaries.into_values());
    }
    Ok(all)
}

/// A group that has just gone, or that the user may not describe, gets no members.
async fn add_members(
    client: &mut ClusterClient,
    route: Route<'_>,
    listed: &[ListedGroup],
    summaries: &mut BTreeMap<String, GroupSummary>,
) -> Result<()> {
    let ids = |is_kip_848: bool| -> Vec<_> {
        let active = listed.iter().filter(|g| g.group_state.as_str() != "Empty");
        active
            .filter(|g| g.group_type.eq_ignore_ascii_case("consumer") == is_kip_848)
            .map(|g| g.group_id.clone())
            .collect()
    };
    let request = DescribeGroupsRequest::default().with_groups(ids(false));
    if !request.groups.is_empty() {
        for group in client.call(route, 6, &request, |_| 0).await?.groups {
            if let Some(summary) = summaries.get_mut(group.group_id.as_str()) {
                summary.set_classic_members(&group, is_valid_partition);
            }
        }
    }
    let request = ConsumerGroupDescribeRequest::default().with_group_ids(ids(true));
    if !request.group_ids.is_empty() {
        for group in client.call(route, 1, &request, |_| 0).await?.groups {
            if let Some(summary) = summaries.get_mut(group.group_id.as_str()) {
                summary.set_consumer_members(&group);
            }
        }
    }
    Ok(())
}

async fn add_offsets(
    client: &mut ClusterClient,
    route: Route<'_>,
    listed: &[ListedGroup],
    summaries: &mut BTreeMap<String, GroupSummary>,
) -> Result<()> {
    let wanted = listed.iter().map(|group| {
        OffsetFetchRequestGroup::default()
            .with_group_id(group.group_id.clone())
            .with_topics(None)
    });
    let request = OffsetFetchRequest::default().with_groups(wanted.collect());
    let code = |r: &OffsetFetchResponse| {
        let mut codes = r.groups.iter().map(|group| group.error_code);
        codes.find(|code| *code != 0).unwrap_or(0)
    };
    let response = client.call(route, 8, &request, code).await?;
    check("groups", code(&response), None)?;
    for group in &response.groups {
        if let Some(summary) = summaries.get_mut(group.group_id.as_str()) {
            for topic in &group.topics {
                for p in &topic.partitions {
                    add_commit(summary, &topic.name, p.partition_index, p.committed_offset);
                }
            }
        }
    }
    Ok(())
}

/// Ignores a negative offset, which stands for none.
pub(super) fn add_commit(group: &mut GroupSummary, topic: &str, partition: i32, offset: i64) {
    if let (Ok(partition), Ok(offset)) = (partition.try_into(), offset.try_into()) {
        let commits = group.offsets.entry(topic.to_owned()).or_default();
        let index = commits.partition_point(|(other, _)| *other < partition);
        commits.insert(index, (partition, offset));
    }
}

/// Asks each leader once: waiting for a partition that is unavailable would hold up the others.
pub(super) async fn log_ranges(
    client: &mut ClusterClient,
    topics: BTreeSet<&str>,
) -> Result<LogRanges> {
    let names: Vec<_> = topics.into_iter().collect();
    let topics = client.metadata(Some(&names)).await?.topics;
    let listed = || {
        topics
            .iter()
            .filter_map(|t| Some((t.name.as_ref()?.as_str(), &t.partitions)))
    };
    let mut logs: LogRanges = listed()
        .map(|(name, partitions)| (name.to_owned(), vec![None; partitions.len()]))
        .collect();
    for (id, route) in client.every_broker().await? {
        let led = listed().map(|(name, partitions)| {
            let led = partitions.iter().filter(|p| p.leader_id.0 == id);
            (name, led.map(|p| p.partition_index).collect::<Vec<_>>())
        });
        let led: Vec<_> = led.filter(|(_, led)| !led.is_empty()).collect();
        // The caller reports the partitions that stay unknown.
        if !led.is_empty()
            && let Ok(starts) = offsets(client, route, &led, EARLIEST).await
            && let Ok(ends) = offsets(client, route, &led, LATEST).await
        {
            for (key @ (topic, partition), end) in &ends {
                let index = usize::try_from(*partition).ok();
                if let Some(slot) = index.and_then(|index| logs.get_mut(topic)?.get_mut(index)) {
                    *slot = starts.get(key).and_then(|start| range(*start, *end));
                }
            }
        }
    }
    Ok(logs)
}

fn range(start: i64, end: i64) -> Option<(u64, u64)> {
    start.try_into().ok().zip(end.try_into().ok())
}

/// The offsets at `timestamp` of those partitions that the broker can answer for now.
pub(crate) async fn offsets(
    client: &mut ClusterClient,
    route: Route<'_>,
    partitions: &[(&str, Vec<i32>)],
    timestamp: i64,
) -> Result<BTreeMap<(String, i32), i64>> {
    let request = sq_client::request::list_offsets_in(partitions, timestamp);
    let response = client.call(route, 7, &request, |_| 0).await?;
    let found = response.topics.iter().flat_map(|topic| {
        let found = topic.partitions.iter().filter(|p| p.error_code == 0);
        found.map(|p| ((topic.name.to_string(), p.partition_index), p.offset))
    });
    Ok(found.collect())
}
