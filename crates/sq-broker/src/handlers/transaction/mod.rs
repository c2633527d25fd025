//! The requests of transactional producers, and of the operators who watch them.

pub(crate) mod admin;
mod id_pattern;
pub(super) mod init_producer_id;
pub(super) mod offsets;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::time::Duration;

use init_producer_id::allocate;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, EndTxnRequest, EndTxnResponse,
};
use sq_coordinator::group::{MAX_ID_BYTES, error_code};
use sq_coordinator::transaction::{
    Context, End, Participant, Producer, Refusal, Transactions, Verify,
};
use sq_meta::NextCut;
use sq_protocol::ResponseError;
use sq_security::Principal;
use sq_sim::task::timeout;

use crate::broker::Broker;

const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// The first version of these requests that knows `PRODUCER_FENCED` (KIP-588).
const FENCED_SINCE: i16 = 2;
/// The first `EndTxn` version of transaction version 2 (KIP-890).
const BUMPS_EPOCH_SINCE: i16 = 5;

/// Replaces `PRODUCER_FENCED` for a client that does not know it.
pub(super) fn known_to_client(error: ResponseError, knows_fenced: bool) -> ResponseError {
    match error {
        ResponseError::ProducerFenced if !knows_fenced => ResponseError::InvalidProducerEpoch,
        other => other,
    }
}

/// The error for a write that the coordinator has not verified; `None` if the client should retry.
pub(super) fn verification_error(
    error: Option<ResponseError>,
    knows_abortable: bool,
) -> Option<ResponseError> {
    match error {
        None if knows_abortable => Some(ResponseError::TransactionAbortable),
        None => Some(ResponseError::InvalidTxnState),
        Some(ResponseError::ProducerFenced) => Some(ResponseError::InvalidProducerEpoch),
        Some(
            ResponseError::InvalidProducerIdMapping
            | ResponseError::InvalidRequest
            | ResponseError::PolicyViolation,
        ) => error,
        Some(_) => None,
    }
}

/// Runs a transition, and again with a new producer id or free memory if it asks for that.
async fn with_producer_id(
    broker: &Broker,
    user: &Principal,
    id: &str,
    step: impl Fn(&mut Transactions, &mut Context<'_>, &str, Option<i64>) -> Result<Producer, Refusal>
    + Copy
    + Send
    + 'static,
) -> Result<Producer, ResponseError> {
    let mut unused_id = None;
    loop {
        let key = id.to_owned();
        match broker
            .transactions
            .run(user, id, move |all, cx| step(all, cx, &key, unused_id))
            .await?
        {
            Ok(producer) => return Ok(producer),
            Err(Refusal::Error(error)) => return Err(error),
            Err(Refusal::NeedsProducerId) => unused_id = Some(allocate(broker).await?),
            Err(Refusal::NeedsMemory(bytes)) => broker.transactions.make_room(id, bytes).await?,
        }
    }
}

async fn add(
    broker: &Broker,
    version: i16,
    id: &str,
    producer: Producer,
    participants: Vec<Participant>,
) -> Result<(), ResponseError> {
    let request = Verify {
        id: id.to_owned(),
        producer,
        participants,
        adds: true,
        confirms: false,
    };
    let added = broker.transactions.verify_here(request).await;
    added
        .map(drop)
        .map_err(|error| known_to_client(error, version >= FENCED_SINCE))
}

/// A response with the error code that `code` gives for each partition.
pub(crate) fn partitions_response(
    topics: &[AddPartitionsToTxnTopic],
    code: impl Fn(&str, i32) -> i16,
) -> AddPartitionsToTxnResponse {
    let results = topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|index| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*index)
                .with_partition_error_code(code(&topic.name, *index))
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name.clone())
            .with_results_by_partition(partitions.collect())
    });
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(results.collect())
}

/// Adds all partitions or none.
pub(super) async fn add_partitions(
    broker: &Broker,
    version: i16,
    request: &AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let topics = &request.v3_and_below_topics;
    if broker
        .topics
        .lacks_any(topics.iter().map(|topic| topic.name.as_str()))
    {
        broker.topics.catch_up().await;
    }
    let (current, _writing) = broker.topics.begin_write();
    let find = |name: &str, index| {
        let topic = current
            .by_name(name)
            .filter(|topic| topic.partition(index).is_some())
            .ok_or(ResponseError::UnknownTopicOrPartition)?;
        match topic.mirror {
            Some(_) => Err(ResponseError::PolicyViolation),
            None => Ok(Participant::partition(topic.record.id.uuid(), index)),
        }
    };
    let all = topics.iter().flat_map(|topic| {
        topic
            .partitions
            .iter()
            .map(|index| find(&topic.name, *index))
    });
    let producer = Producer::new(
        request.v3_and_below_producer_id.0,
        request.v3_and_below_producer_epoch,
    );
    let found: Result<Vec<_>, _> = all.collect();
    let added = match found {
        Ok(all) => {
            add(
                broker,
                version,
                &request.v3_and_below_transactional_id,
                producer,
                all,
            )
            .await
        }
        Err(_) => Err(ResponseError::OperationNotAttempted),
    };
    partitions_response(topics, |name, index| {
        error_code(find(name, index).and(added))
    })
}

pub(super) async fn add_offsets(
    broker: &Broker,
    version: i16,
    request: &AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let producer = Producer::new(request.producer_id.0, request.producer_epoch);
    let added = match group(&request.group_id) {
        Ok(group) => {
            add(
                broker,
                version,
                &request.transactional_id,
                producer,
                vec![group],
            )
            .await
        }
        Err(error) => Err(error),
    };
    AddOffsetsToTxnResponse::default().with_error_code(error_code(added))
}

fn group(id: &str) -> Result<Participant, ResponseError> {
    let is_valid = id.len() <= MAX_ID_BYTES;
    is_valid
        .then(|| Participant::group(id))
        .ok_or(ResponseError::InvalidGroupId)
}

/// A transaction may have read the records of one that another broker committed after a cut of the backup began. A restore must then
/// leave out both. Without a controller the commit goes on, and each of them is still whole or absent.
async fn catch_up_with_cut(broker: &Broker) {
    let meta = &broker.meta;
    let is_announced = matches!(meta.applied().cuts().next, Some(NextCut::Announced(_)));
    if is_announced {
        timeout(
            &*broker.clock,
            CATCH_UP_TIMEOUT,
            Box::pin(meta.await_committed()),
        )
        .await;
    }
}

pub(super) async fn end(
    broker: &Broker,
    user: &Principal,
    version: i16,
    request: &EndTxnRequest,
) -> EndTxnResponse {
    let end = End {
        producer: Producer::new(request.producer_id.0, request.producer_epoch),
        is_commit: request.committed,
        bumps_epoch: version >= BUMPS_EPOCH_SINCE,
    };
    if end.is_commit {
        catch_up_with_cut(broker).await;
    }
    let id = &request.transactional_id;
    let response = EndTxnResponse::default();
    match with_producer_id(broker, user, id, move |all, cx, id, unused| {
        all.end(cx, id, end, unused)
    })
    .await
    {
        Ok(next) => response
            .with_producer_id(next.id.into())
            .with_producer_epoch(next.epoch()),
        Err(error) => {
            response.with_error_code(known_to_client(error, version >= FENCED_SINCE).code())
        }
    }
}
