//! `ShareGroupHeartbeat`, `ShareGroupDescribe`, and the APIs that describe, alter and delete start offsets.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
    DescribeShareGroupOffsetsResponseTopic,
};
use kafka_protocol::messages::{
    self as kafka, DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsResponse,
    alter_share_group_offsets_response as altered, delete_share_group_offsets_response as deleted,
    share_group_describe_response,
};
use sq_coordinator::group::{HeartbeatError, error_code};
use sq_coordinator::share::PartitionStatus;
use sq_protocol::ResponseError;
use sq_protocol::share::STATUS_TAG;
use sq_sim::CollectMap;

use crate::broker::Broker;
use crate::handlers::group::{client, distinct};
use crate::handlers::{RequestContext, operations, text, wire_offset};

pub(in crate::handlers) async fn heartbeat(
    broker: &Broker,
    context: &RequestContext,
    request: kafka::ShareGroupHeartbeatRequest,
) -> kafka::ShareGroupHeartbeatResponse {
    let (id, client) = (request.group_id.clone(), client(context));
    let queued = broker
        .coordinator
        .submit_as(context.user(), &id, move |groups, cx| {
            groups.share_heartbeat(cx, &client, &request)
        });
    let result = queued.await.response().await.map_err(HeartbeatError::from);
    result.flatten().unwrap_or_else(Into::into)
}

pub(in crate::handlers) async fn describe(
    broker: &Broker,
    request: kafka::ShareGroupDescribeRequest,
) -> kafka::ShareGroupDescribeResponse {
    let failed = |error: ResponseError| {
        share_group_describe_response::DescribedGroup::default().with_error_code(error.code())
    };
    let mut response = kafka::ShareGroupDescribeResponse::default();
    for id in distinct(request.group_ids) {
        let key = id.clone();
        let queued = broker
            .coordinator
            .submit(&id, move |groups, cx| groups.describe_share(cx, &key));
        let group = queued
            .await
            .response()
            .await
            .flatten()
            .unwrap_or_else(failed);
        let operations =
            operations::with_group(request.include_authorized_operations && group.error_code == 0);
        response.groups.push(
            group
                .with_group_id(id)
                .with_authorized_operations(operations),
        );
    }
    response
}

pub(in crate::handlers) async fn describe_offsets(
    broker: &Broker,
    mut request: DescribeShareGroupOffsetsRequest,
) -> DescribeShareGroupOffsetsResponse {
    // Repeating an id must not multiply a large group in the response.
    let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
    request
        .groups
        .retain(|group| seen.insert(group.group_id.clone()));
    for group in &request.groups {
        let id = group.group_id.clone();
        let queued = broker
            .coordinator
            .submit(&group.group_id, move |groups, cx| {
                groups.share_status(cx, &id)
            });
        found.push(match queued.await.response().await.flatten() {
            // As with committed offsets, a group that does not exist has none.
            Err(ResponseError::GroupIdNotFound) => Ok(Vec::new()),
            result => result,
        });
    }
    let mut all = Vec::new();
    for (group, shares) in request.groups.iter().zip(&mut found) {
        all.extend(
            shares
                .as_deref_mut()
                .ok()
                .map(|shares| (group.group_id.as_str(), shares)),
        );
    }
    broker.shares.measure(all).await;
    let has_status = request.unknown_tagged_fields.contains_key(&STATUS_TAG);
    let groups = request.groups.iter().zip(found).map(|(group, shares)| {
        DescribeShareGroupOffsetsResponseGroup::default()
            .with_group_id(group.group_id.clone())
            .with_error_code(shares.as_ref().err().map_or(0, ResponseError::code))
            .with_topics(shares.map_or_else(
                |_| Vec::new(),
                |shares| topic_offsets(broker, group, &shares, has_status),
            ))
    });
    DescribeShareGroupOffsetsResponse::default().with_groups(groups.collect())
}

fn topic_offsets(
    broker: &Broker,
    group: &DescribeShareGroupOffsetsRequestGroup,
    shares: &[PartitionStatus],
    has_status: bool,
) -> Vec<DescribeShareGroupOffsetsResponseTopic> {
    let known: BTreeMap<_, _> = shares
        .iter()
        .map(|share| ((&*share.topic, share.partition), share))
        .collect_map();
    let wanted: BTreeSet<_> = match &group.topics {
        Some(topics) => {
            let named = topics.iter().flat_map(|t| {
                t.partitions
                    .iter()
                    .map(|index| (t.topic_name.as_str(), *index))
            });
            named.collect()
        }
        None => known.keys().copied().collect(),
    };
    let (current, mut topics) = (
        broker.topics.current(),
        Vec::<DescribeShareGroupOffsetsResponseTopic>::new(),
    );
    for key @ (name, partition_index) in wanted {
        let (share, topic) = (known.get(&key), current.by_name(name));
        let status = share
            .filter(|_| has_status)
            .and_then(|share| serde_json::to_vec(share).ok());
        let partition = DescribeShareGroupOffsetsResponsePartition::default()
            .with_partition_index(partition_index)
            .with_start_offset(
                share
                    .filter(|share| !share.is_new)
                    .map_or(-1, |share| wire_offset(share.progress.start())),
            )
            .with_leader_epoch(
                share
                    .and_then(|share| share.progress.leader_epoch)
                    .unwrap_or(0),
            )
            .with_lag(
                share
                    .and_then(|share| share.backlog)
                    .map_or(-1, |backlog| wire_offset(backlog.records)),
            )
            .with_unknown_tagged_fields(
                status
                    .into_iter()
                    .map(|json| (STATUS_TAG, json.into()))
                    .collect_map(),
            );
        match topics.last_mut() {
            Some(last) if last.topic_name.as_str() == name => last.partitions.push(partition),
            _ => topics.push(
                DescribeShareGroupOffsetsResponseTopic::default()
                    .with_topic_name(text(name).into())
                    .with_topic_id(topic.map_or_default(|topic| topic.record.id.uuid()))
                    .with_partitions(vec![partition]),
            ),
        }
    }
    topics
}

pub(in crate::handlers) async fn alter_offsets(
    broker: &Broker,
    context: &RequestContext,
    request: kafka::AlterShareGroupOffsetsRequest,
) -> kafka::AlterShareGroupOffsetsResponse {
    let response = kafka::AlterShareGroupOffsetsResponse::default();
    let id = request.group_id.clone();
    let queued = broker
        .coordinator
        .submit_as(context.user(), &id, move |groups, cx| {
            let (mut offsets, mut topics) = (BTreeMap::new(), Vec::new());
            for asked in request.topics {
                let topic = cx.topics.named(&asked.topic_name);
                let partitions =
                    asked.partitions.iter().map(|partition| {
                        let index = partition.partition_index;
                        let found = topic.filter(|topic| (0..topic.partitions).contains(&index));
                        offsets.extend(found.map(|topic| {
                            ((topic.id, index), partition.start_offset.try_into().ok())
                        }));
                        altered::AlterShareGroupOffsetsResponsePartition::default()
                            .with_partition_index(index)
                            .with_error_code(error_code(
                                found
                                    .map(drop)
                                    .ok_or(ResponseError::UnknownTopicOrPartition),
                            ))
                    });
                topics.push(
                    altered::AlterShareGroupOffsetsResponseTopic::default()
                        .with_topic_id(topic.map_or_default(|topic| topic.id))
                        .with_partitions(partitions.collect())
                        .with_topic_name(asked.topic_name),
                );
            }
            groups
                .reset_share_offsets(cx, &request.group_id, offsets)
                .map(|()| topics)
        });
    match queued.await.response().await.flatten() {
        Ok(topics) => response.with_responses(topics),
        Err(error) => response.with_error_code(error.code()),
    }
}

pub(in crate::handlers) async fn delete_offsets(
    broker: &Broker,
    request: kafka::DeleteShareGroupOffsetsRequest,
) -> kafka::DeleteShareGroupOffsetsResponse {
    let id = request.group_id.clone();
    let queued = broker.coordinator.submit(&id, move |groups, cx| {
        let id_of = |name: &str| cx.topics.named(name).map_or_default(|topic| topic.id);
        let ids: Vec<_> = request
            .topics
            .iter()
            .map(|topic| id_of(&topic.topic_name))
            .collect();
        let found = groups.delete_share_offsets(cx, &request.group_id, &ids)?;
        let topics =
            request
                .topics
                .into_iter()
                .zip(ids)
                .zip(found)
                .map(|((topic, id), was_there)| {
                    let result = deleted::DeleteShareGroupOffsetsResponseTopic::default()
                        .with_topic_name(topic.topic_name);
                    if was_there {
                        return result.with_topic_id(id);
                    }
                    result
                        .with_error_code(ResponseError::UnknownTopicOrPartition.code())
                        .with_error_message(Some(text(
                            "the group has no offsets in a topic of this name",
                        )))
                });
        Ok(topics.collect())
    });
    let response = kafka::DeleteShareGroupOffsetsResponse::default();
    match queued.await.response().await.flatten() {
        Ok(topics) => response.with_responses(topics),
        Err(error) => response.with_error_code(error.code()),
    }
}
