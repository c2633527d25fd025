//! `CreatePartitions` (KIP-195).

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::{CreatePartitionsRequest, CreatePartitionsResponse};
use sq_sim::FileSystem;

use super::admin::{Deadline, Refusal, distinct, error_fields, find_topic};
use crate::broker::Broker;
use crate::protocol::ResponseError;
use crate::topics::Alteration;

pub(super) async fn handle<F: FileSystem>(
    broker: &Broker<F>,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let deadline = Deadline::new(&*broker.clock, request.timeout_ms);
    let mut results = Vec::new();
    for (topic, mut result) in distinct(request.topics, |topic| topic.name.clone()) {
        tokio::task::consume_budget().await;
        if result.is_ok() {
            result = deadline
                .run(grow(broker, &topic, request.validate_only))
                .await;
        }
        let mut response = CreatePartitionsTopicResult::default().with_name(topic.name);
        (response.error_code, response.error_message) = error_fields(result);
        results.push(response);
    }
    CreatePartitionsResponse::default().with_results(results)
}

async fn grow<F: FileSystem>(
    broker: &Broker<F>,
    wanted: &CreatePartitionsTopic,
    validate_only: bool,
) -> Result<(), Refusal> {
    let topic = find_topic(broker, &wanted.name)?;
    let added = usize::try_from(wanted.count)
        .unwrap_or(0)
        .saturating_sub(topic.partitions().len());
    // Some clients send an empty list instead of null.
    let assignments = wanted.assignments.as_deref().unwrap_or_default();
    let id = broker.identity.broker_id;
    let is_valid = assignments.len() == added && assignments.iter().all(|a| a.broker_ids == [id]);
    if added > 0 && !assignments.is_empty() && !is_valid {
        let message = format!("expected {added} assignments, each naming only broker {id}");
        return Err((ResponseError::InvalidReplicaAssignment, message));
    }
    let alteration = Alteration::PartitionCount(wanted.count);
    Ok(broker
        .topics
        .alter(topic.record.id, alteration, validate_only)
        .await?)
}
