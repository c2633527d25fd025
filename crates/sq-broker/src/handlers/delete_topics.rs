//! `DeleteTopics`, by name or by id (KIP-516).

use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{DeleteTopicsRequest, DeleteTopicsResponse, TopicName as WireName};
use sq_config::Violation;
use sq_partition::metadata::{MetaError, TopicId};
use sq_protocol::ResponseError;
use uuid::Uuid;

use super::admin::{Deadline, distinct, error_fields};
use super::context::Mutations;
use super::text;
use crate::broker::Broker;
use crate::topics::{DeleteTopicError, TopicMap};

/// The first version that can name topics by id, in a different list field.
const BY_ID: i16 = 6;

/// The first version whose clients know `TOPIC_DELETION_DISABLED`.
const KNOWS_DISABLED: i16 = 3;

pub(super) async fn handle(
    broker: &Broker,
    version: i16,
    request: DeleteTopicsRequest,
    quota: Mutations<'_>,
) -> DeleteTopicsResponse {
    let asked = if version >= BY_ID {
        request.topics
    } else {
        let by_name = |name| DeleteTopicState::default().with_name(Some(name));
        request.topic_names.into_iter().map(by_name).collect()
    };
    broker.topics.catch_up().await;
    let find = |topic| find(&broker.topics.current(), topic);
    let found: Vec<_> = asked.iter().map(find).collect();
    let deadline = Deadline::new(broker, request.timeout_ms);
    let mut responses = Vec::new();
    for ((named, refusal), unique) in distinct(found, |(named, _)| named.clone()) {
        let id = TopicId::from_uuid(named.1);
        let delete = async move {
            let partitions = broker
                .topics
                .current()
                .by_id(id)
                .map(|t| t.partitions().len());
            quota.charge(partitions.unwrap_or(0))?;
            let deleted = broker.topics.delete(id).await;
            deleted.map_err(|error| (error_code(&error, version), error.to_string()))
        };
        let outcome = match (unique, refusal) {
            (Err(repeated), _) => Err(repeated),
            (_, Some((error, message))) => Err((error, message.to_owned())),
            _ => deadline.run(delete).await,
        };
        let mut response = DeletableTopicResult::default()
            .with_name(named.0)
            .with_topic_id(named.1);
        (response.error_code, response.error_message) = error_fields(outcome);
        responses.push(response);
    }
    DeleteTopicsResponse::default().with_responses(responses)
}

/// A topic's name and id. For an unknown topic, the request's values.
type Named = (Option<WireName>, Uuid);

/// Resolves the requested topic, or returns an error with it.
fn find(
    topics: &TopicMap,
    asked: &DeleteTopicState,
) -> (Named, Option<(ResponseError, &'static str)>) {
    let found = match (&asked.name, asked.topic_id) {
        (Some(name), id) if id == Uuid::nil() => topics.by_name(name).ok_or((
            ResponseError::UnknownTopicOrPartition,
            "there is no such topic",
        )),
        (name, id) if !id.is_nil() && name.as_ref().is_none_or(|name| name.is_empty()) => topics
            .by_id(TopicId::from_uuid(id))
            .ok_or((ResponseError::UnknownTopicId, "no topic has this id")),
        _ => {
            let message = "specify exactly one of topic name and topic id";
            Err((ResponseError::InvalidRequest, message))
        }
    };
    match found {
        Ok(topic) => {
            let name = WireName(text(&topic.record.name));
            ((Some(name), topic.record.id.uuid()), None)
        }
        Err(refusal) => ((asked.name.clone(), asked.topic_id), Some(refusal)),
    }
}

fn error_code(error: &DeleteTopicError, version: i16) -> ResponseError {
    match error {
        // Deleted concurrently since the lookup.
        DeleteTopicError::Meta(MetaError::UnknownTopic(_)) => {
            ResponseError::UnknownTopicOrPartition
        }
        DeleteTopicError::Policy(Violation::DeletionDisabled) if version >= KNOWS_DISABLED => {
            ResponseError::TopicDeletionDisabled
        }
        DeleteTopicError::Policy(_) => ResponseError::PolicyViolation,
        DeleteTopicError::Meta(_) => ResponseError::KafkaStorageError,
        DeleteTopicError::Stopping => ResponseError::RequestTimedOut,
    }
}
