//! Rules for reading, writing and deleting records.

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::fetch_request::FetchTopic;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use sq_meta::TopicId;
use sq_protocol::table::{AnyResponse, ApiId};
use sq_protocol::{FetchedPartition, FetchedTopic, ResponseError};
use sq_security::Operation::{ClusterAction, Delete, Describe, IdempotentWrite, Read, Write};
use sq_security::Resource::{Cluster, Topic, TransactionalId};

use super::{Authorizer, Denied, Verdict, remove_denied, require, topic_rule};
use crate::handlers::{fetch, text};
use crate::topics::TopicMap;

/// Returns a filter only if something is denied, which closes the connection under `acks=0`.
pub(super) fn produce(
    auth: &Authorizer,
    version: i16,
    request: &mut kafka::ProduceRequest,
) -> Verdict {
    let id = request
        .transactional_id
        .as_ref()
        .filter(|id| !id.is_empty());
    let transaction = id.map_or(Ok(()), |id| auth.check(Write, TransactionalId(id)));
    let check = topic_rule(auth, Write, ApiId::Produce, version);
    let errors = remove_denied(
        &mut request.topic_data,
        |topic| transaction.and_then(|()| check(&topic.name)),
        |topic, denied| {
            let error = PartitionProduceResponse::default()
                .with_base_offset(-1)
                .with_error_code(denied.code())
                .with_error_message(denied.message());
            let partitions = topic
                .partition_data
                .iter()
                .map(|p| error.clone().with_index(p.index));
            // A shared name would keep the request's buffer alive.
            TopicProduceResponse::default()
                .with_name(text(topic.name.as_str()).into())
                .with_topic_id(topic.topic_id)
                .with_partition_responses(partitions.collect())
        },
    );
    if errors.is_empty() {
        return Verdict::Allow;
    }
    filter!(AnyResponse::Produce, |r| r.responses.extend(errors))
}

pub(super) fn fetch(
    auth: &Authorizer,
    topics: &TopicMap,
    version: i16,
    request: &mut kafka::FetchRequest,
) -> Verdict {
    // Negative ids are those of consumers and of debugging tools.
    let is_follower = request.replica_id.0 >= 0 || request.replica_state.replica_id.0 >= 0;
    let is_denied_follower = is_follower && auth.check(ClusterAction, Cluster).is_err();
    let check = |topic: &FetchTopic| {
        if is_denied_follower {
            return Err(ResponseError::TopicAuthorizationFailed.code());
        }
        let name = if version >= fetch::BY_ID {
            // An unknown id is answered here, because it may exist by the time the handler runs.
            let found = topics.readable_by_id(TopicId::from_uuid(topic.topic_id));
            found
                .ok_or(ResponseError::UnknownTopicId.code())?
                .client_name()
        } else {
            topic.topic.as_str()
        };
        auth.check(Read, Topic(name)).map_err(Denied::code)
    };
    let errors = remove_denied(&mut request.topics, check, |topic, error_code| {
        let partitions = topic.partitions.iter().map(|p| FetchedPartition {
            partition_index: p.partition,
            error_code,
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            ..FetchedPartition::default()
        });
        FetchedTopic {
            name: text(topic.topic.as_str()).into(),
            topic_id: topic.topic_id,
            partitions: partitions.collect(),
        }
    });
    if errors.is_empty() && !is_denied_follower {
        return Verdict::Allow;
    }
    request.max_wait_ms = 0;
    // A session would lack the denied topics, and the client would never name them again. No
    // session has the id 0, so an incremental fetch falls back to a full one.
    request.session_id = 0;
    if request.session_epoch == 0 {
        request.session_epoch = fetch::NO_SESSION;
    }
    filter!(AnyResponse::Fetch, |r| if r.error_code == 0 {
        r.topics.extend(errors);
    })
}

pub(super) fn list_offsets(auth: &Authorizer, request: &mut kafka::ListOffsetsRequest) -> Verdict {
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Describe, Topic(&topic.name)),
        |topic, denied| {
            let error = ListOffsetsPartitionResponse::default().with_error_code(denied.code());
            let partitions = topic
                .partitions
                .iter()
                .map(|p| error.clone().with_partition_index(p.partition_index));
            ListOffsetsTopicResponse::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        },
    );
    filter!(AnyResponse::ListOffsets, |r| r.topics.extend(errors))
}

pub(super) fn offset_for_leader_epoch(
    auth: &Authorizer,
    request: &mut kafka::OffsetForLeaderEpochRequest,
) -> Verdict {
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Describe, Topic(&topic.topic)),
        |topic, denied| {
            let error = EpochEndOffset::default().with_error_code(denied.code());
            let partitions = topic
                .partitions
                .iter()
                .map(|p| error.clone().with_partition(p.partition));
            OffsetForLeaderTopicResult::default()
                .with_topic(topic.topic.clone())
                .with_partitions(partitions.collect())
        },
    );
    filter!(AnyResponse::OffsetForLeaderEpoch, |r| {
        r.topics.extend(errors);
    })
}

pub(super) fn delete(auth: &Authorizer, request: &mut kafka::DeleteRecordsRequest) -> Verdict {
    let errors = remove_denied(
        &mut request.topics,
        |topic| auth.check(Delete, Topic(&topic.name)),
        |topic, denied| {
            let error = DeleteRecordsPartitionResult::default()
                .with_low_watermark(-1)
                .with_error_code(denied.code());
            let partitions = topic
                .partitions
                .iter()
                .map(|p| error.clone().with_partition_index(p.partition_index));
            DeleteRecordsTopicResult::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        },
    );
    filter!(AnyResponse::DeleteRecords, |r| r.topics.extend(errors))
}

pub(super) fn init_producer_id(
    auth: &Authorizer,
    request: &kafka::InitProducerIdRequest,
) -> Verdict {
    let check = match &request.transactional_id {
        Some(id) => auth.check(Write, TransactionalId(id)),
        // Producers are idempotent by default, so a topic permission must be enough (KIP-679).
        None if auth.allows_any_topic(Write) => Ok(()),
        None => auth.check(IdempotentWrite, Cluster),
    };
    require(check, |denied| {
        let response = kafka::InitProducerIdResponse::default().with_producer_epoch(-1);
        AnyResponse::InitProducerId(response.with_error_code(denied.code()))
    })
}
