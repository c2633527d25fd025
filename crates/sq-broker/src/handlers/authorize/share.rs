//! Rules for share groups. The handlers of fetches and acknowledgements check their sessions' topics.

use kafka_protocol::messages::describe_share_group_offsets_response::DescribeShareGroupOffsetsResponseGroup;
use kafka_protocol::messages::{
    self as kafka, DescribeShareGroupOffsetsRequest, ShareAcknowledgeRequest,
    ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
    alter_share_group_offsets_response as altered, delete_share_group_offsets_response as deleted,
};
use sq_protocol::table::AnyResponse;
use sq_security::Operation::{Delete, Describe, Read};
use sq_security::Resource::{Group, Topic};
use sq_sim::CollectMap;

use super::{Authorizer, Denied, Verdict, remove_denied, require};

pub(super) fn fetch(auth: &Authorizer, request: &ShareFetchRequest) -> Verdict {
    let id = request.group_id.as_ref().map_or("", |id| id.as_str());
    require(auth.check(Read, Group(id)), |denied| {
        ShareFetchResponse::default()
            .with_error_code(denied.code())
            .with_error_message(denied.message())
    })
}

pub(super) fn acknowledge(auth: &Authorizer, request: &ShareAcknowledgeRequest) -> Verdict {
    let id = request.group_id.as_ref().map_or("", |id| id.as_str());
    require(auth.check(Read, Group(id)), |denied| {
        ShareAcknowledgeResponse::default()
            .with_error_code(denied.code())
            .with_error_message(denied.message())
    })
}

pub(super) fn heartbeat(auth: &Authorizer, request: &kafka::ShareGroupHeartbeatRequest) -> Verdict {
    let mut topics = request.subscribed_topic_names.iter().flatten();
    let check = auth
        .check(Read, Group(&request.group_id))
        .and_then(|()| topics.try_for_each(|name| auth.check(Describe, Topic(name))));
    require(check, |denied| {
        kafka::ShareGroupHeartbeatResponse::default()
            .with_error_code(denied.code())
            .with_error_message(denied.message())
    })
}

pub(super) fn describe(
    auth: Authorizer,
    request: &mut kafka::ShareGroupDescribeRequest,
) -> Verdict {
    let error = |id: &kafka::GroupId, denied: Denied| {
        kafka::share_group_describe_response::DescribedGroup::default()
            .with_group_id(id.clone())
            .with_error_code(denied.code())
            .with_error_message(denied.message())
    };
    let errors = remove_denied(
        &mut request.group_ids,
        |id| auth.check(Describe, Group(id)),
        error,
    );
    filter!(AnyResponse::ShareGroupDescribe, |response| {
        for group in &mut response.groups {
            let mut topics = group
                .members
                .iter()
                .flat_map(|member| &member.assignment.topic_partitions);
            match topics.try_for_each(|topic| auth.check(Describe, Topic(&topic.topic_name))) {
                Ok(()) => auth.restrict(&mut group.authorized_operations, Group(&group.group_id)),
                Err(denied) => *group = error(&group.group_id, denied),
            }
        }
        response.groups.extend(errors);
    })
}

/// A topic that the client may not describe is left out, or has an error if the client named it.
pub(super) fn describe_offsets(
    auth: Authorizer,
    request: &mut DescribeShareGroupOffsetsRequest,
) -> Verdict {
    let errors = remove_denied(
        &mut request.groups,
        |group| auth.check(Describe, Group(&group.group_id)),
        |group, denied| {
            DescribeShareGroupOffsetsResponseGroup::default()
                .with_group_id(group.group_id.clone())
                .with_error_code(denied.code())
                .with_error_message(denied.message())
        },
    );
    // The handler answers a repeated id for its first entry.
    let lists = request
        .groups
        .iter()
        .rev()
        .map(|group| (group.group_id.clone(), group.topics.is_none()));
    let lists_all = lists.collect_map();
    filter!(AnyResponse::DescribeShareGroupOffsets, |response| {
        for group in &mut response.groups {
            if lists_all.get(&group.group_id) != Some(&false) {
                group
                    .topics
                    .retain(|topic| auth.allows(Describe, Topic(&topic.topic_name)));
            }
            for topic in &mut group.topics {
                if let Err(denied) = auth.check(Describe, Topic(&topic.topic_name)) {
                    topic.topic_id = uuid::Uuid::nil();
                    for partition in &mut topic.partitions {
                        (
                            partition.start_offset,
                            partition.leader_epoch,
                            partition.lag,
                        ) = (-1, 0, -1);
                        (partition.error_code, partition.error_message) =
                            (denied.code(), denied.message());
                        partition.unknown_tagged_fields.clear();
                    }
                }
            }
        }
        response.groups.extend(errors);
    })
}

pub(super) fn alter_offsets(
    auth: &Authorizer,
    request: &mut kafka::AlterShareGroupOffsetsRequest,
) -> Verdict {
    if let Err(denied) = auth.check(Read, Group(&request.group_id)) {
        let response =
            kafka::AlterShareGroupOffsetsResponse::default().with_error_code(denied.code());
        return Verdict::Deny(response.with_error_message(denied.message()).into());
    }
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Read, Topic(&topic.topic_name)),
        |topic, denied| {
            let error = altered::AlterShareGroupOffsetsResponsePartition::default()
                .with_error_code(denied.code())
                .with_error_message(denied.message());
            let partitions = topic
                .partitions
                .iter()
                .map(|p| error.clone().with_partition_index(p.partition_index));
            altered::AlterShareGroupOffsetsResponseTopic::default()
                .with_topic_name(topic.topic_name.clone())
                .with_partitions(partitions.collect())
        },
    );
    filter!(AnyResponse::AlterShareGroupOffsets, |r| r
        .responses
        .extend(errors))
}

pub(super) fn delete_offsets(
    auth: &Authorizer,
    request: &mut kafka::DeleteShareGroupOffsetsRequest,
) -> Verdict {
    if let Err(denied) = auth.check(Delete, Group(&request.group_id)) {
        let response =
            kafka::DeleteShareGroupOffsetsResponse::default().with_error_code(denied.code());
        return Verdict::Deny(response.with_error_message(denied.message()).into());
    }
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Read, Topic(&topic.topic_name)),
        |topic, denied| {
            deleted::DeleteShareGroupOffsetsResponseTopic::default()
                .with_topic_name(topic.topic_name.clone())
                .with_error_code(denied.code())
                .with_error_message(denied.message())
        },
    );
    filter!(AnyResponse::DeleteShareGroupOffsets, |r| r
        .responses
        .extend(errors))
}
