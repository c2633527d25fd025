//! `ShareFetch` and `ShareAcknowledge`: checks their requests, and builds their responses.

use std::time::Duration;

use kafka_protocol::messages::share_acknowledge_request::AcknowledgeTopic;
use kafka_protocol::messages::share_acknowledge_response::{self, ShareAcknowledgeTopicResponse};
use kafka_protocol::messages::share_fetch_request::{
    AcknowledgementBatch, FetchPartition, FetchTopic,
};
use kafka_protocol::messages::share_fetch_response::{
    NodeEndpoint, PartitionData, ShareFetchableTopicResponse,
};
use kafka_protocol::messages::{
    BrokerId, ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest,
    ShareFetchResponse,
};
use sq_coordinator::group::MAX_ID_BYTES;
use sq_coordinator::share::Demand;
use sq_protocol::ResponseError;
use sq_protocol::share::{OPEN_SESSION, RECORD_LIMIT};
use sq_util::budget::MemoryPermit;

use super::exchange::{self, Outcome, Request};
use crate::broker::Broker;
use crate::handlers::leader_hints::Hints;
use crate::handlers::{RequestContext, text};
use crate::quota::Meter;

/// Caps `max_wait_ms`. Requests that are queued behind a fetch hold memory until it is answered.
const MAX_WAIT: Duration = Duration::from_secs(30);

type Refusal = (ResponseError, Option<&'static str>);

fn invalid(message: &'static str) -> Refusal {
    (ResponseError::InvalidRequest, Some(message))
}

fn member(group_id: Option<&str>, member_id: Option<&str>) -> Result<(String, String), Refusal> {
    let checked = |id: Option<&str>| {
        id.filter(|id| (1..=MAX_ID_BYTES).contains(&id.len()))
            .map(str::to_owned)
    };
    let both = checked(group_id).zip(checked(member_id));
    both.ok_or(invalid(
        "the group id or the member id is empty or too long",
    ))
}

pub(in crate::handlers) async fn fetch(
    broker: &Broker,
    context: &mut RequestContext,
    request: ShareFetchRequest,
) -> (ShareFetchResponse, MemoryPermit) {
    let request = fetch_request(broker, context, request);
    serve(broker, context, request).await
}

fn fetch_request(
    broker: &Broker,
    context: &RequestContext,
    request: ShareFetchRequest,
) -> Result<Request, Refusal> {
    let mut partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
    if request.share_session_epoch == OPEN_SESSION
        && partitions.any(|p| !p.acknowledgement_batches.is_empty())
    {
        return Err(invalid(
            "a request that opens a session cannot acknowledge records",
        ));
    }
    let limits = [
        request.max_wait_ms,
        request.min_bytes,
        request.max_bytes,
        request.max_records,
    ];
    if request.is_renew_ack && limits != [0; 4] {
        return Err(invalid("a request that renews locks cannot fetch records"));
    }
    let [wait_ms, _, max_bytes, max_records] =
        limits.map(|limit| usize::try_from(limit).unwrap_or(0));
    let allowed = context.meter.as_deref().and_then(Meter::max_fetch_bytes);
    let demand = Demand {
        max_records: max_records as u64,
        is_exact: request.share_acquire_mode == RECORD_LIMIT,
        max_bytes: max_bytes
            .min(broker.settings.limits.max_fetch_bytes)
            .min(allowed.unwrap_or(usize::MAX)),
        is_first: true,
    };
    let wait = Duration::from_millis(wait_ms as u64).min(MAX_WAIT);
    Ok(Request {
        member: member(
            request.group_id.as_ref().map(|id| id.as_str()),
            request.member_id.as_deref(),
        )?,
        epoch: request.share_session_epoch,
        may_renew: request.is_renew_ack,
        topics: request.topics,
        forgotten: Some(request.forgotten_topics_data),
        fetch: (max_records > 0).then_some((demand, wait)),
    })
}

pub(in crate::handlers) async fn acknowledge(
    broker: &Broker,
    context: &mut RequestContext,
    request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let request = member(
        request.group_id.as_ref().map(|id| id.as_str()),
        request.member_id.as_deref(),
    )
    .and_then(|member| {
        if request.share_session_epoch == OPEN_SESSION {
            return Err((ResponseError::InvalidShareSessionEpoch, None));
        }
        Ok(Request {
            member,
            epoch: request.share_session_epoch,
            may_renew: request.is_renew_ack,
            topics: request.topics.into_iter().map(as_fetched).collect(),
            forgotten: None,
            fetch: None,
        })
    });
    let (response, _) = serve(broker, context, request).await;
    let partition = |data: PartitionData| {
        let leader = share_acknowledge_response::LeaderIdAndEpoch::default()
            .with_leader_id(data.current_leader.leader_id)
            .with_leader_epoch(data.current_leader.leader_epoch);
        share_acknowledge_response::PartitionData::default()
            .with_partition_index(data.partition_index)
            .with_error_code(data.acknowledge_error_code)
            .with_error_message(data.acknowledge_error_message)
            .with_current_leader(leader)
    };
    let topics = response.responses.into_iter().map(|topic| {
        ShareAcknowledgeTopicResponse::default()
            .with_topic_id(topic.topic_id)
            .with_partitions(topic.partitions.into_iter().map(partition).collect())
    });
    let endpoints = response.node_endpoints.into_iter().map(|endpoint| {
        share_acknowledge_response::NodeEndpoint::default()
            .with_node_id(endpoint.node_id)
            .with_host(endpoint.host)
            .with_port(endpoint.port)
            .with_rack(endpoint.rack)
    });
    ShareAcknowledgeResponse::default()
        .with_error_code(response.error_code)
        .with_error_message(response.error_message)
        .with_acquisition_lock_timeout_ms(response.acquisition_lock_timeout_ms)
        .with_responses(topics.collect())
        .with_node_endpoints(endpoints.collect())
}

/// The two requests have the same acknowledgements, in types of their own.
fn as_fetched(topic: AcknowledgeTopic) -> FetchTopic {
    let partitions = topic.partitions.into_iter().map(|partition| {
        let batches = partition.acknowledgement_batches.into_iter().map(|batch| {
            AcknowledgementBatch::default()
                .with_first_offset(batch.first_offset)
                .with_last_offset(batch.last_offset)
                .with_acknowledge_types(batch.acknowledge_types)
        });
        FetchPartition::default()
            .with_partition_index(partition.partition_index)
            .with_acknowledgement_batches(batches.collect())
    });
    FetchTopic::default()
        .with_topic_id(topic.topic_id)
        .with_partitions(partitions.collect())
}

async fn serve(
    broker: &Broker,
    context: &mut RequestContext,
    request: Result<Request, Refusal>,
) -> (ShareFetchResponse, MemoryPermit) {
    let outcome = match request {
        Ok(request) => exchange::run(broker, context, request)
            .await
            .map_err(|error| (error, None)),
        Err(refusal) => Err(refusal),
    };
    match outcome {
        Ok(outcome) => respond(broker, context.listener(), outcome),
        Err((error, message)) => {
            let response = ShareFetchResponse::default()
                .with_error_code(error.code())
                .with_error_message(message.map(text));
            (response, MemoryPermit::nothing())
        }
    }
}

fn respond(
    broker: &Broker,
    listener: Option<&str>,
    outcome: Outcome,
) -> (ShareFetchResponse, MemoryPermit) {
    let mut topics = Vec::<ShareFetchableTopicResponse>::new();
    let mut hints = Hints::new(broker, listener);
    for ((topic_id, index), mut data) in outcome.partitions {
        data.partition_index = index;
        if [data.error_code, data.acknowledge_error_code]
            .contains(&ResponseError::NotLeaderOrFollower.code())
        {
            let current = broker.topics.current();
            let topic = current.by_id(sq_meta::TopicId::from_uuid(topic_id));
            let leader = topic
                .and_then(|topic| hints.other_leader(topic.record.id, topic.partition(index)?));
            (
                data.current_leader.leader_id,
                data.current_leader.leader_epoch,
            ) = leader.unwrap_or((-1, -1));
        }
        match topics.last_mut() {
            Some(topic) if topic.topic_id == topic_id => topic.partitions.push(data),
            _ => topics.push(
                ShareFetchableTopicResponse::default()
                    .with_topic_id(topic_id)
                    .with_partitions(vec![data]),
            ),
        }
    }
    let endpoints = hints.endpoints().map(|endpoint| {
        NodeEndpoint::default()
            .with_node_id(BrokerId(endpoint.id))
            .with_host(text(endpoint.host))
            .with_port(endpoint.port.into())
            .with_rack(endpoint.rack.map(text))
    });
    let response = ShareFetchResponse::default()
        .with_acquisition_lock_timeout_ms(outcome.lock_duration_ms.try_into().unwrap_or(i32::MAX))
        .with_responses(topics)
        .with_node_endpoints(endpoints.collect());
    (response, outcome.memory)
}
