//! `CreatePartitions` (KIP-195).

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use kafka_protocol::messages::{CreatePartitionsRequest, CreatePartitionsResponse};
use sq_protocol::ResponseError;

use super::admin::{Deadline, Refusal, distinct, error_fields, find_topic};
use super::context::Mutations;
use crate::broker::Broker;
use crate::topics::{Alteration, MAX_PARTITIONS_PER_TOPIC, Requester};

pub(super) async fn handle(
    broker: &Broker,
    by: Requester,
    request: CreatePartitionsRequest,
    quota: Mutations<'_>,
) -> CreatePartitionsResponse {
    broker.topics.catch_up().await;
    let deadline = Deadline::new(broker, request.timeout_ms);
    let mut results = Vec::new();
    for (topic, mut result) in distinct(request.topics, |topic| topic.name.clone()) {
        tokio::task::consume_budget().await;
        if result.is_ok() {
            result = deadline
                .run(grow(broker, &by, &topic, request.validate_only, quota))
                .await;
        }
        let mut response = CreatePartitionsTopicResult::default().with_name(topic.name);
        (response.error_code, response.error_message) = error_fields(result);
        results.push(response);
    }
    CreatePartitionsResponse::default().with_results(results)
}

async fn grow(
    broker: &Broker,
    by: &Requester,
    wanted: &CreatePartitionsTopic,
    validate_only: bool,
    quota: Mutations<'_>,
) -> Result<(), Refusal> {
    let topic = find_topic(broker, &wanted.name)?;
    let read_only = |message| (ResponseError::PolicyViolation, message);
    topic.check_writable().map_err(read_only)?;
    let added = usize::try_from(wanted.count)
        .unwrap_or(0)
        .saturating_sub(topic.partitions().len());
    // Some clients send an empty list instead of null.
    let assignments = wanted.assignments.as_deref().unwrap_or_default();
    let invalid = |message| (ResponseError::InvalidReplicaAssignment, message);
    if added > 0 && !assignments.is_empty() && assignments.len() != added {
        return Err(invalid(format!(
            "expected {added} assignments, one per new partition"
        )));
    }
    let mut assigned = Vec::new();
    for assignment in assignments.iter().take(added) {
        let replicas = assignment.broker_ids.iter().map(|id| id.0);
        assigned.push(
            broker
                .topics
                .assignment(replicas, topic.replicas.wanted)
                .map_err(invalid)?,
        );
    }
    if !validate_only && added > 0 && wanted.count.unsigned_abs() <= MAX_PARTITIONS_PER_TOPIC {
        quota.charge(added)?;
    }
    let alteration = Alteration::PartitionCount(wanted.count, assigned);
    Ok(broker
        .topics
        .alter_as(topic.record.id, alteration, by.clone(), validate_only)
        .await?)
}
