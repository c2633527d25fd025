//! `TxnOffsetCommit`: offsets that commit with a transaction.

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::txn_offset_commit_request::TxnOffsetCommitRequestTopic;
use kafka_protocol::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use sq_coordinator::group::TransactionalCommit;
use sq_coordinator::transaction::{Producer, Verify};
use sq_protocol::ResponseError;
use sq_security::Principal;
use sq_sim::FileSystem;

use super::{group, verification_error};
use crate::broker::Broker;

/// The first version that knows `TRANSACTION_ABORTABLE`.
const ABORTABLE_SINCE: i16 = 4;
/// The first version that adds the group to the transaction itself (KIP-890).
const ADDS_GROUP_SINCE: i16 = 5;

pub(crate) async fn commit<F: FileSystem>(
    broker: &Broker<F>,
    user: &Principal,
    version: i16,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let topics = match store(broker, user, version, &request).await {
        Ok(response) => {
            let topics = response.topics.into_iter().map(|topic| {
                let partitions = topic
                    .partitions
                    .iter()
                    .map(|p| result(p.partition_index, p.error_code));
                TxnOffsetCommitResponseTopic::default()
                    .with_partitions(partitions.collect())
                    .with_name(topic.name)
            });
            topics.collect()
        }
        Err(error) => request
            .topics
            .iter()
            .map(|topic| failed(topic, error.code()))
            .collect(),
    };
    TxnOffsetCommitResponse::default().with_topics(topics)
}

pub(crate) fn failed(
    topic: &TxnOffsetCommitRequestTopic,
    error_code: i16,
) -> TxnOffsetCommitResponseTopic {
    let partitions = topic
        .partitions
        .iter()
        .map(|p| result(p.partition_index, error_code));
    TxnOffsetCommitResponseTopic::default()
        .with_name(topic.name.clone())
        .with_partitions(partitions.collect())
}

fn result(index: i32, error_code: i16) -> TxnOffsetCommitResponsePartition {
    TxnOffsetCommitResponsePartition::default()
        .with_partition_index(index)
        .with_error_code(error_code)
}

async fn store<F: FileSystem>(
    broker: &Broker<F>,
    user: &Principal,
    version: i16,
    request: &TxnOffsetCommitRequest,
) -> Result<OffsetCommitResponse, ResponseError> {
    // A producer that the group does not know is verified again, under a token.
    let mut token = None;
    for _ in 0..2 {
        let commit = TransactionalCommit {
            producer_id: request.producer_id.0,
            number: verify(broker, version, request, token.is_some()).await?,
            request: plain(request),
        };
        let queued = broker
            .coordinator
            .submit_as(user, &request.group_id, move |groups, cx| {
                groups.check_commit_token(cx, &commit, token)?;
                Ok(groups.commit_in_transaction(cx, &commit))
            });
        match queued.await.response().await? {
            Ok(response) => return Ok(response),
            Err(current) => token = Some(current),
        }
    }
    Err(ResponseError::CoordinatorLoadInProgress)
}

/// Returns the number of the transaction.
async fn verify<F: FileSystem>(
    broker: &Broker<F>,
    version: i16,
    request: &TxnOffsetCommitRequest,
    confirms: bool,
) -> Result<u32, ResponseError> {
    let verify = Verify {
        id: request.transactional_id.to_string(),
        producer: Producer::new(request.producer_id.0, request.producer_epoch),
        participants: vec![group(&request.group_id)?],
        adds: version >= ADDS_GROUP_SINCE && !confirms,
        confirms,
    };
    match broker.transactions.verify(verify).await {
        Ok(answer) if answer.accepted == [true] => Ok(answer.number),
        refused => {
            let error = verification_error(refused.err(), version >= ABORTABLE_SINCE);
            // Clients retry this code with the same group coordinator.
            Err(error.unwrap_or(ResponseError::CoordinatorLoadInProgress))
        }
    }
}

fn plain(request: &TxnOffsetCommitRequest) -> OffsetCommitRequest {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(partition.partition_index)
                .with_committed_offset(partition.committed_offset)
                .with_committed_leader_epoch(partition.committed_leader_epoch)
                .with_committed_metadata(partition.committed_metadata.clone())
        });
        OffsetCommitRequestTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    OffsetCommitRequest::default()
        .with_group_id(request.group_id.clone())
        .with_generation_id_or_member_epoch(request.generation_id)
        .with_member_id(request.member_id.clone())
        .with_group_instance_id(request.group_instance_id.clone())
        .with_topics(topics.collect())
}
