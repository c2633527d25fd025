//! Rules for committed offsets, which need a permission on both the group and the topic.

use std::collections::BTreeMap;

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::offset_commit_request::OffsetCommitRequestTopic;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopics;
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use sq_protocol::table::{AnyResponse, ApiId};
use sq_security::Operation::{Delete, Describe, Read};
use sq_security::Resource::{Group, Topic};

use super::{Authorizer, Denied, Verdict, remove_denied, topic_rule};
use crate::handlers::group::offsets::{BATCHED_FETCH_VERSION, TOP_LEVEL_ERROR_VERSION, failed};

pub(super) fn commit_error(
    topic: &OffsetCommitRequestTopic,
    denied: Denied,
) -> OffsetCommitResponseTopic {
    let error = OffsetCommitResponsePartition::default().with_error_code(denied.code());
    let partitions = topic
        .partitions
        .iter()
        .map(|p| error.clone().with_partition_index(p.partition_index));
    OffsetCommitResponseTopic::default()
        .with_name(topic.name.clone())
        .with_topic_id(topic.topic_id)
        .with_partitions(partitions.collect())
}

pub(super) fn commit(
    auth: &Authorizer,
    version: i16,
    request: &mut kafka::OffsetCommitRequest,
) -> Verdict {
    let group = auth.check(Read, Group(&request.group_id));
    let check = topic_rule(auth, Read, ApiId::OffsetCommit, version);
    let errors = remove_denied(
        &mut request.topics,
        |topic| group.and_then(|()| check(&topic.name)),
        commit_error,
    );
    if request.topics.is_empty() {
        return Verdict::Deny(
            kafka::OffsetCommitResponse::default()
                .with_topics(errors)
                .into(),
        );
    }
    filter!(AnyResponse::OffsetCommit, |r| r.topics.extend(errors))
}

pub(super) fn delete(auth: &Authorizer, request: &mut kafka::OffsetDeleteRequest) -> Verdict {
    if let Err(denied) = auth.check(Delete, Group(&request.group_id)) {
        return Verdict::Deny(
            kafka::OffsetDeleteResponse::default()
                .with_error_code(denied.code())
                .into(),
        );
    }
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Read, Topic(&topic.name)),
        |topic, denied| {
            let error = OffsetDeleteResponsePartition::default().with_error_code(denied.code());
            let partitions = topic
                .partitions
                .iter()
                .map(|p| error.clone().with_partition_index(p.partition_index));
            OffsetDeleteResponseTopic::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        },
    );
    filter!(AnyResponse::OffsetDelete, |r| r.topics.extend(errors))
}

/// A hidden topic gets an error if the request names it, and is omitted otherwise.
pub(super) fn fetch(
    auth: Authorizer,
    version: i16,
    request: &mut kafka::OffsetFetchRequest,
) -> Verdict {
    if version >= BATCHED_FETCH_VERSION {
        return fetch_groups(auth, version, request);
    }
    let group = auth.check(Describe, Group(&request.group_id));
    let errors = remove_denied(
        request.topics.as_mut().unwrap_or(&mut Vec::new()),
        |topic| group.and_then(|()| auth.check(Describe, Topic(&topic.name))),
        |topic, denied| failed(topic.clone(), denied.code()),
    );
    let response = kafka::OffsetFetchResponse::default();
    match group {
        Err(_) if version < TOP_LEVEL_ERROR_VERSION => {
            Verdict::Deny(response.with_topics(errors).into())
        }
        Err(denied) => Verdict::Deny(response.with_error_code(denied.code()).into()),
        Ok(()) => filter!(AnyResponse::OffsetFetch, |r| {
            r.topics
                .retain(|topic| auth.allows(Describe, Topic(&topic.name)));
            r.topics.extend(errors);
        }),
    }
}

fn fetch_groups(
    auth: Authorizer,
    version: i16,
    request: &mut kafka::OffsetFetchRequest,
) -> Verdict {
    let group_errors = remove_denied(
        &mut request.groups,
        |group| auth.check(Describe, Group(&group.group_id)),
        |group, denied| {
            OffsetFetchResponseGroup::default()
                .with_group_id(group.group_id.clone())
                .with_error_code(denied.code())
        },
    );
    let mut topic_errors = BTreeMap::new();
    for group in &mut request.groups {
        if let Some(topics) = &mut group.topics {
            let check = topic_rule(&auth, Describe, ApiId::OffsetFetch, version);
            let errors = remove_denied(topics, |topic| check(&topic.name), topic_error);
            topic_errors.entry(group.group_id.clone()).or_insert(errors);
        }
    }
    filter!(AnyResponse::OffsetFetch, |response| {
        for group in &mut response.groups {
            group
                .topics
                .retain(|topic| topic.name.is_empty() || auth.allows(Describe, Topic(&topic.name)));
            group
                .topics
                .extend(topic_errors.remove(&group.group_id).unwrap_or_default());
        }
        response.groups.extend(group_errors);
    })
}

fn topic_error(topic: &OffsetFetchRequestTopics, denied: Denied) -> OffsetFetchResponseTopics {
    let error = OffsetFetchResponsePartitions::default()
        .with_committed_offset(-1)
        .with_error_code(denied.code());
    let partitions = topic
        .partition_indexes
        .iter()
        .map(|index| error.clone().with_partition_index(*index));
    OffsetFetchResponseTopics::default()
        .with_name(topic.name.clone())
        .with_topic_id(topic.topic_id)
        .with_partitions(partitions.collect())
}
