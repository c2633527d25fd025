//! `DeleteTopics`, by name or by id (KIP-516).

use std::collections::HashMap;

use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::{DeleteTopicsRequest, DeleteTopicsResponse, TopicName as WireName};
use sq_sim::FileSystem;
use uuid::Uuid;

use super::{short, text};
use crate::broker::Broker;
use crate::cluster::metadata::{MetaError, TopicId};
use crate::protocol::ResponseError;
use crate::topics::{DeleteTopicError, TopicMap};

/// The first version that names topics by id, and has a list of another shape for it.
const BY_ID: i16 = 6;

pub(super) async fn handle<F: FileSystem>(
    broker: &Broker<F>,
    version: i16,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let asked = if version >= BY_ID {
        request.topics
    } else {
        let by_name = |name| DeleteTopicState::default().with_name(Some(name));
        request.topic_names.into_iter().map(by_name).collect()
    };
    let find = |topic| find(&broker.topics.current(), topic);
    let found: Vec<_> = asked.iter().map(find).collect();
    let mut times: HashMap<Named, usize> = HashMap::new();
    for (named, _) in &found {
        *times.entry(named.clone()).or_default() += 1;
    }
    let mut responses = Vec::with_capacity(times.len());
    for (named, refusal) in found {
        let outcome = match (times.remove(&named), refusal) {
            // Of a topic that is there twice nothing is deleted, and the answer has it once.
            (None, _) => continue,
            (Some(2..), _) => Err((
                ResponseError::InvalidRequest,
                "the topic is in the request twice".to_owned(),
            )),
            (Some(_), Some((error, message))) => Err((error, message.to_owned())),
            (Some(_), None) => {
                let deleted = broker.topics.delete(TopicId::from_uuid(named.1)).await;
                deleted.map_err(|error| (error_code(&error), error.to_string()))
            }
        };
        responses.push(result(named, outcome));
    }
    DeleteTopicsResponse::default().with_responses(responses)
}

/// A topic's name and id; of one that there is not, what the request says.
type Named = (Option<WireName>, Uuid);

/// The topic that is meant, or why there is none.
fn find<F: FileSystem>(
    topics: &TopicMap<F>,
    asked: &DeleteTopicState,
) -> (Named, Option<(ResponseError, &'static str)>) {
    let found = match (&asked.name, asked.topic_id) {
        (Some(name), id) if id == Uuid::nil() => topics.by_name(name).ok_or((
            ResponseError::UnknownTopicOrPartition,
            "there is no such topic",
        )),
        (None, id) if id != Uuid::nil() => topics
            .by_id(TopicId::from_uuid(id))
            .ok_or((ResponseError::UnknownTopicId, "no topic has this id")),
        _ => {
            let message = "a topic is named either by its name or by its id";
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

fn result((name, id): Named, outcome: Result<(), (ResponseError, String)>) -> DeletableTopicResult {
    let result = DeletableTopicResult::default()
        .with_name(name)
        .with_topic_id(id);
    match outcome {
        Ok(()) => result,
        Err((error, message)) => result
            .with_error_code(error.code())
            .with_error_message(Some(short(message))),
    }
}

fn error_code(error: &DeleteTopicError) -> ResponseError {
    match error {
        // Deleted by somebody else since it was looked up.
        DeleteTopicError::Meta(MetaError::UnknownTopic(_)) => {
            ResponseError::UnknownTopicOrPartition
        }
        DeleteTopicError::Meta(_) => ResponseError::KafkaStorageError,
        DeleteTopicError::Stopping => ResponseError::RequestTimedOut,
    }
}
