//! `AlterPartitionReassignments` and `ListPartitionReassignments` (KIP-455).
//!
//! An admin client sends the replicas that it wants for each partition, or null to cancel a move.
//! The broker validates the list as Kafka does, accepts one that changes nothing, and refuses any
//! other with the sq command to use. So no reassignment is ever in progress.
//!
//! Both APIs must be advertised, or Terraform changes a topic's factor by deleting the topic.

use kafka_protocol::messages::alter_partition_reassignments_request::ReassignablePartition;
use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    ListPartitionReassignmentsResponse,
};
use kafka_protocol::protocol::StrBytes;
use sq_protocol::ResponseError;
use sq_sim::FileSystem;

use super::admin::{Refusal, error_fields, find_topic, invalid_request};
use super::metadata::describe_partition;
use crate::broker::Broker;

pub(super) fn list() -> ListPartitionReassignmentsResponse {
    ListPartitionReassignmentsResponse::default().with_error_message(None)
}

pub(super) async fn alter<F: FileSystem>(
    broker: &Broker<F>,
    request: &AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    broker.topics.catch_up().await;
    let may_change_factor = request.allow_replication_factor_change;
    let mut is_logged = false;
    let response = respond(request, |topic, target| {
        let result = check(broker, topic, target, may_change_factor);
        // sarama drops the message, and its text for this code refers to the broker's log.
        if !is_logged && let Err((ResponseError::InvalidRequest, advice)) = &result {
            tracing::warn!(topic, "refused a partition reassignment: {advice}");
            is_logged = true;
        }
        error_fields(result)
    });
    // Kafka repeats the flag only if the request has a topic.
    response.with_allow_replication_factor_change(may_change_factor || request.topics.is_empty())
}

/// A response with the error code and message that `result` gives each partition.
pub(super) fn respond(
    request: &AlterPartitionReassignmentsRequest,
    mut result: impl FnMut(&str, &ReassignablePartition) -> (i16, Option<StrBytes>),
) -> AlterPartitionReassignmentsResponse {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|target| {
            let (code, message) = result(topic.name.as_str(), target);
            ReassignablePartitionResponse::default()
                .with_partition_index(target.partition_index)
                .with_error_code(code)
                .with_error_message(message)
        });
        ReassignableTopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    AlterPartitionReassignmentsResponse::default()
        .with_error_message(None)
        .with_responses(topics.collect())
}

fn check<F: FileSystem>(
    broker: &Broker<F>,
    name: &str,
    target: &ReassignablePartition,
    may_change_factor: bool,
) -> Result<(), Refusal> {
    let topic = find_topic(broker, name)?;
    let Some(partition) = topic.partition(target.partition_index) else {
        let message = format!("the topic has no partition {}", target.partition_index);
        return Err((ResponseError::UnknownTopicOrPartition, message));
    };
    let Some(replicas) = &target.replicas else {
        let message = "the partition has no reassignment to cancel";
        return Err((ResponseError::NoReassignmentInProgress, message.into()));
    };
    let (current, factor) = (topic.replicas.wanted, replicas.len());
    if factor == current && *replicas == describe_partition(broker, &topic, partition).replica_nodes
    {
        return Ok(());
    }
    broker
        .topics
        .assignment(replicas.iter().map(|id| id.0), factor)
        .map_err(|message| (ResponseError::InvalidReplicaAssignment, message))?;
    if factor == current {
        return Err(invalid_request(
            "sq places replicas and leaders itself; run `sq cluster balance` to see the balance, \
             or `sq cluster drain ID` to move everything off a broker",
        ));
    }
    if !may_change_factor {
        let message = format!("the request forbids changing the factor from {current} to {factor}");
        return Err((ResponseError::InvalidReplicationFactor, message));
    }
    let arguments = if name.starts_with('-') {
        format!("--replication-factor {factor} -- {name}")
    } else {
        format!("{name} --replication-factor {factor}")
    };
    Err(invalid_request(format!(
        "sq places replicas itself; to change the topic's factor, run `sq topic alter {arguments}`"
    )))
}
