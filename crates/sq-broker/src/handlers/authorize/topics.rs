//! Rules for topic metadata, administration and settings.

use std::collections::BTreeSet;

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::create_topics_response::CreatableTopicResult;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResult;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use sq_meta::TopicId;
use sq_protocol::table::AnyResponse;
use sq_protocol::{DescribeRollsRequest, DescribeRollsResponse, ResponseError};
use sq_security::Operation::{Alter, AlterConfigs, Create, Delete, Describe, DescribeConfigs};
use sq_security::Resource::{self, Cluster, Group, Topic};

use super::{Authorizer, Denied, Verdict, remove_denied, require};
use crate::handlers::admin::{GROUP, TOPIC};
use crate::handlers::text;
use crate::topics::TopicMap;

fn check_create(auth: &Authorizer, topic: &str) -> Result<(), Denied> {
    if auth.allows(Create, Cluster) {
        return Ok(());
    }
    auth.check(Create, Topic(topic))
}

/// The handler itself decides on auto-creation, since a topic may be deleted before it runs.
pub(super) fn metadata(
    auth: Authorizer,
    auto_create: bool,
    version: i16,
    request: &kafka::MetadataRequest,
) -> Verdict {
    let lists_all = request
        .topics
        .as_ref()
        .is_none_or(|topics| version == 0 && topics.is_empty());
    let auto_create = auto_create && request.allow_auto_topic_creation;
    let by_name = request
        .topics
        .iter()
        .flatten()
        .filter(|topic| topic.topic_id.is_nil());
    let mut named: BTreeSet<_> = by_name.filter_map(|topic| topic.name.clone()).collect();
    filter!(AnyResponse::Metadata, |response| {
        auth.restrict(&mut response.cluster_authorized_operations, Cluster);
        if lists_all {
            response.topics.retain(|t| {
                t.name
                    .as_ref()
                    .is_some_and(|name| auth.allows(Describe, Topic(name)))
            });
        }
        for topic in &mut response.topics {
            let Some(name) = &topic.name else {
                topic.topic_authorized_operations =
                    MetadataResponseTopic::default().topic_authorized_operations;
                continue;
            };
            let mut check = auth.check(Describe, Topic(name));
            let is_missing = topic.error_code == ResponseError::UnknownTopicOrPartition.code()
                || topic.error_code == ResponseError::InvalidTopicException.code();
            if auto_create && is_missing {
                check = check.and_then(|()| check_create(&auth, name));
            }
            let Err(denied) = check else {
                auth.restrict(&mut topic.topic_authorized_operations, Topic(name));
                continue;
            };
            // Repeat only what the client sent: the name or the id.
            let error = MetadataResponseTopic::default().with_error_code(denied.code());
            *topic = match named.take(name) {
                Some(name) => error.with_name(Some(name)),
                None => error.with_name(None).with_topic_id(topic.topic_id),
            };
        }
    })
}

/// The handler itself skips hidden topics, since they must not appear in its page cursor.
pub(super) fn describe_partitions(auth: Authorizer) -> Verdict {
    filter!(AnyResponse::DescribeTopicPartitions, |response| {
        for topic in &mut response.topics {
            if let Some(name) = &topic.name
                && auth.check(Describe, Topic(name)).is_ok()
            {
                auth.restrict(&mut topic.topic_authorized_operations, Topic(name));
            }
        }
    })
}

pub(super) fn describe_rolls(auth: &Authorizer, request: &DescribeRollsRequest) -> Verdict {
    require(auth.check(Describe, Topic(&request.topic)), |denied| {
        AnyResponse::DescribeRolls(DescribeRollsResponse {
            error_code: denied.code(),
            rolls: Vec::new(),
        })
    })
}

pub(super) fn create(auth: Authorizer, request: &mut kafka::CreateTopicsRequest) -> Verdict {
    let errors = remove_denied(
        &mut request.topics,
        |topic| check_create(&auth, &topic.name),
        |topic, denied| {
            CreatableTopicResult::default()
                .with_name(topic.name.clone())
                .with_error_code(denied.code())
                .with_error_message(denied.message())
        },
    );
    filter!(AnyResponse::CreateTopics, |response| {
        for topic in &mut response.topics {
            if topic.error_code == 0 && !auth.allows(DescribeConfigs, Topic(&topic.name)) {
                topic.topic_config_error_code = ResponseError::TopicAuthorizationFailed.code();
                (topic.num_partitions, topic.replication_factor) = (-1, -1);
                topic.configs = Some(Vec::new());
            }
        }
        response.topics.extend(errors);
    })
}

pub(super) fn delete(
    auth: &Authorizer,
    topics: &TopicMap,
    request: &mut kafka::DeleteTopicsRequest,
) -> Verdict {
    let error = |code| {
        DeletableTopicResult::default()
            .with_name(None)
            .with_error_code(code)
    };
    let refusal =
        |denied: Denied| Box::new(error(denied.code()).with_error_message(denied.message()));
    let check_name = |name: &str| {
        let checked = auth.check(Delete, Topic(name));
        // Only a client that may describe a topic learns whether it exists.
        if checked.is_err() && auth.allows(Describe, Topic(name)) && topics.by_name(name).is_none()
        {
            return Err(Box::new(error(
                ResponseError::UnknownTopicOrPartition.code(),
            )));
        }
        checked
            .and_then(|()| auth.check(Describe, Topic(name)))
            .map_err(refusal)
    };
    let check_id = |name: &str| {
        auth.check(Delete, Topic(name)).map_err(|denied| {
            let mut error = refusal(denied);
            error.name = auth
                .allows(Describe, Topic(name))
                .then(|| text(name).into());
            error
        })
    };
    let check = |topic: &DeleteTopicState| match &topic.name {
        Some(name) if topic.topic_id.is_nil() => check_name(name),
        _ => match topics.by_id(TopicId::from_uuid(topic.topic_id)) {
            Some(topic) => check_id(topic.record.name.as_str()),
            None if topic.topic_id.is_nil()
                || topic.name.as_ref().is_some_and(|name| !name.is_empty()) =>
            {
                Err(Box::new(error(ResponseError::InvalidRequest.code())))
            }
            None => Err(Box::new(error(ResponseError::UnknownTopicId.code()))),
        },
    };
    let mut errors = remove_denied(&mut request.topics, check, |topic, error| {
        let name = error.name.clone().or_else(|| topic.name.clone());
        error.with_name(name).with_topic_id(topic.topic_id)
    });
    errors.extend(remove_denied(
        &mut request.topic_names,
        |name| check_name(name),
        |name, error| error.with_name(Some(name.clone())),
    ));
    filter!(AnyResponse::DeleteTopics, |r| r.responses.extend(errors))
}

pub(super) fn create_partitions(
    auth: &Authorizer,
    request: &mut kafka::CreatePartitionsRequest,
) -> Verdict {
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Alter, Topic(&topic.name)),
        |topic, denied| {
            CreatePartitionsTopicResult::default()
                .with_name(topic.name.clone())
                .with_error_code(denied.code())
                .with_error_message(denied.message())
        },
    );
    filter!(AnyResponse::CreatePartitions, |r| {
        r.results.extend(errors);
    })
}

fn config_resource(resource_type: i8, name: &str) -> Resource<'_> {
    match resource_type {
        TOPIC => Topic(name),
        GROUP => Group(name),
        _ => Cluster,
    }
}

/// The three config APIs have the same fields in different types.
macro_rules! remove_denied_configs {
    ($auth:ident, $request:ident, $operation:ident, $entry:ty) => {
        remove_denied(
            &mut $request.resources,
            |r| {
                $auth.check(
                    $operation,
                    config_resource(r.resource_type, &r.resource_name),
                )
            },
            |resource, denied| {
                <$entry>::default()
                    .with_resource_type(resource.resource_type)
                    .with_resource_name(resource.resource_name.clone())
                    .with_error_code(denied.code())
                    .with_error_message(denied.message())
            },
        )
    };
}

pub(super) fn describe_configs(
    auth: &Authorizer,
    request: &mut kafka::DescribeConfigsRequest,
) -> Verdict {
    let errors = remove_denied_configs!(auth, request, DescribeConfigs, DescribeConfigsResult);
    filter!(AnyResponse::DescribeConfigs, |r| r.results.extend(errors))
}

pub(super) fn alter_configs(
    auth: &Authorizer,
    request: &mut kafka::AlterConfigsRequest,
) -> Verdict {
    use kafka::alter_configs_response::AlterConfigsResourceResponse;
    let errors = remove_denied_configs!(auth, request, AlterConfigs, AlterConfigsResourceResponse);
    filter!(AnyResponse::AlterConfigs, |r| {
        r.responses.extend(errors);
    })
}

pub(super) fn incremental_alter_configs(
    auth: &Authorizer,
    request: &mut kafka::IncrementalAlterConfigsRequest,
) -> Verdict {
    use kafka::incremental_alter_configs_response::AlterConfigsResourceResponse;
    let errors = remove_denied_configs!(auth, request, AlterConfigs, AlterConfigsResourceResponse);
    filter!(AnyResponse::IncrementalAlterConfigs, |r| {
        r.responses.extend(errors);
    })
}
