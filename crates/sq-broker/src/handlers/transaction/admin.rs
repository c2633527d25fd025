//! `ListTransactions`, `DescribeTransactions`, `DescribeProducers` and an operator's abort (KIP-664).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kafka_protocol::messages::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use kafka_protocol::messages::describe_transactions_response::{TopicData, TransactionState};
use kafka_protocol::messages::list_transactions_response::TransactionState as Listed;
use kafka_protocol::messages::write_txn_markers_request::WritableTxnMarker;
use kafka_protocol::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
};
use kafka_protocol::messages::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeTransactionsRequest,
    DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse,
    WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};
use sq_coordinator::group::error_code;
use sq_coordinator::transaction::{Phase, Record};
use sq_meta::TopicId;
use sq_partition::Partition;
use sq_partition::state::PartitionState;
use sq_protocol::ResponseError;
use sq_protocol::batch::Marker;
use sq_security::Session;
use sq_sim::CollectMap;
use sq_storage::TopicName;

use super::id_pattern;
use crate::broker::Broker;
use crate::handlers::{text, unavailable, wire_offset};
use crate::topics::TopicMap;

/// Kafka has this state too, which sq never reports.
const EPOCH_FENCE: &str = "PrepareEpochFence";

fn name(phase: Phase) -> String {
    format!("{phase:?}")
}

pub(crate) async fn list(
    broker: &Broker,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let phases = || (0..).map_while(|code| Phase::try_from(code).ok());
    let states: BTreeSet<_> = request
        .state_filters
        .iter()
        .map(kafka_protocol::protocol::StrBytes::as_str)
        .collect();
    let wanted: Vec<_> = phases()
        .filter(|phase| states.is_empty() || states.contains(&*name(*phase)))
        .collect();
    let unknown = states
        .iter()
        .filter(|s| **s != EPOCH_FENCE && !phases().any(|phase| name(phase) == **s));
    let response =
        ListTransactionsResponse::default().with_unknown_state_filters(unknown.map(text).collect());
    let producers: Arc<BTreeSet<_>> =
        Arc::new(request.producer_id_filters.iter().map(|id| id.0).collect());
    let (now_ms, min_ms) = (
        broker.clock.wall_ms(),
        u64::try_from(request.duration_filter).ok(),
    );
    let select = move |record: &Record| {
        let is_long =
            |min_ms| record.phase().is_open() && now_ms.saturating_sub(record.started_ms) >= min_ms;
        let is_wanted = wanted.contains(&record.phase())
            && (producers.is_empty() || producers.contains(&record.producer.id))
            && min_ms.is_none_or(is_long);
        is_wanted.then(|| {
            Listed::default()
                .with_transactional_id(text(&record.id).into())
                .with_producer_id(record.producer.id.into())
                .with_transaction_state(text(name(record.phase())))
        })
    };
    let pattern = request.transactional_id_pattern.unwrap_or_default();
    let listed = async {
        let listed = broker.transactions.list(select).await?;
        id_pattern::filter(broker.coordinator.pattern_executor(), &pattern, listed).await
    };
    match listed.await {
        Ok(listed) => response.with_transaction_states(listed),
        Err(error) => response.with_error_code(error.code()),
    }
}

pub(crate) async fn describe(
    broker: &Broker,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut response = DescribeTransactionsResponse::default();
    // Repeating an id must not multiply its partitions in the response.
    for id in request
        .transactional_ids
        .into_iter()
        .collect::<BTreeSet<_>>()
    {
        let found = if id.is_empty() {
            Err(ResponseError::InvalidRequest)
        } else {
            broker.transactions.describe(&id).await
        };
        let state =
            match found.and_then(|found| found.ok_or(ResponseError::TransactionalIdNotFound)) {
                Ok(record) => described(&broker.topics.current(), &record),
                Err(error) => TransactionState::default().with_error_code(error.code()),
            };
        response
            .transaction_states
            .push(state.with_transactional_id(id));
    }
    response
}

fn described(current: &TopicMap, record: &Record) -> TransactionState {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for participant in &record.participants {
        if let Some(topic) = current.by_id(TopicId::from_uuid(participant.topic())) {
            by_name
                .entry(topic.record.name.as_str())
                .or_default()
                .push(participant.partition);
        }
    }
    let topics = by_name.into_iter().map(|(name, partitions)| {
        TopicData::default()
            .with_topic(text(name).into())
            .with_partitions(partitions)
    });
    let started_ms = match record.started_ms {
        _ if record.phase() == Phase::Empty => None,
        // A version 2 producer may abort a transaction that never began.
        0 => Some(record.updated_ms),
        ms => Some(ms),
    };
    TransactionState::default()
        .with_transaction_state(text(name(record.phase())))
        .with_transaction_timeout_ms(record.timeout_ms.cast_signed())
        .with_transaction_start_time_ms(started_ms.map_or(-1, u64::cast_signed))
        .with_producer_id(record.producer.id.into())
        .with_producer_epoch(record.producer.epoch())
        .with_topics(topics.collect())
}

fn known<'a>(
    current: &'a TopicMap,
    name: &str,
    index: i32,
) -> Result<&'a Partition, ResponseError> {
    let partition = current
        .by_name(name)
        .and_then(|topic| topic.partition(index));
    partition.ok_or(ResponseError::UnknownTopicOrPartition)
}

fn led<'a>(current: &'a TopicMap, name: &str, index: i32) -> Result<&'a Partition, ResponseError> {
    let partition = known(current, name, index)?;
    partition.try_readable().map_err(|why| unavailable(&why))?;
    Ok(partition)
}

/// Kafka answers on any replica. Here every broker answers, because a roll may change the replicas
/// after the client has listed them.
pub(crate) async fn describe_producers(
    broker: &Broker,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let (mut seen, mut has_failed) = (BTreeSet::new(), false);
    let mut response = DescribeProducersResponse::default();
    for topic in &request.topics {
        let mut partitions = Vec::new();
        for index in topic
            .partition_indexes
            .iter()
            .filter(|index| seen.insert((&topic.name, **index)))
        {
            let partition = known(&broker.topics.current(), &topic.name, *index).cloned();
            let active = match partition {
                Ok(partition) => {
                    // A failed replay costs a metadata entry or a timeout, so a request has one at most.
                    let active = match partition.try_readable() {
                        Err(why) if has_failed => Err(why),
                        _ => partition.describe_state(producers).await,
                    };
                    has_failed |= active.is_err();
                    active.map_err(|why| unavailable(&why))
                }
                Err(_) if TopicName::new(&topic.name).is_err() => {
                    Err(ResponseError::InvalidTopicException)
                }
                Err(error) => Err(error),
            };
            partitions.push(
                PartitionResponse::default()
                    .with_partition_index(*index)
                    .with_error_code(active.as_ref().err().map_or(0, ResponseError::code))
                    .with_error_message(None)
                    .with_active_producers(active.unwrap_or_default()),
            );
            tokio::task::coop::consume_budget().await;
        }
        response.topics.push(
            TopicResponse::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions),
        );
    }
    response
}

fn producers(state: &PartitionState) -> Vec<ProducerState> {
    let new = |id: i64, epoch: i16, last_sequence, active_ms: u64| {
        ProducerState::default()
            .with_producer_id(id.into())
            .with_producer_epoch(epoch.into())
            .with_last_sequence(last_sequence)
            .with_last_timestamp(active_ms.cast_signed())
            .with_coordinator_epoch(-1)
            .with_current_txn_start_offset(-1)
    };
    let all = state
        .producers
        .describe()
        .map(|(id, epoch, last, ms)| (id, new(id, epoch, last, ms)));
    let mut all = all.collect_map();
    for (id, known) in state.transactions.producers() {
        let same_epoch = all
            .get(id)
            .filter(|p| p.producer_epoch >= known.epoch.into());
        let (epoch, last_sequence) = same_epoch.map_or((known.epoch.into(), -1), |p| {
            (p.producer_epoch, p.last_sequence)
        });
        let described = new(*id, 0, last_sequence, known.active_ms)
            .with_producer_epoch(epoch)
            .with_coordinator_epoch(known.ended.map_or(-1, u32::cast_signed))
            .with_current_txn_start_offset(known.open.map_or(-1, |(first, _)| wire_offset(first)));
        all.insert(*id, described);
    }
    all.into_values().collect()
}

/// The results for one marker, with the error codes in the order of its partitions.
pub(crate) fn marker_result(
    marker: &WritableTxnMarker,
    mut codes: impl Iterator<Item = i16>,
) -> WritableTxnMarkerResult {
    let topics = marker.topics.iter().map(|topic| {
        let partitions = topic
            .partition_indexes
            .iter()
            .zip(&mut codes)
            .map(|(index, code)| {
                WritableTxnMarkerPartitionResult::default()
                    .with_partition_index(*index)
                    .with_error_code(code)
            });
        WritableTxnMarkerTopicResult::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    WritableTxnMarkerResult::default()
        .with_producer_id(marker.producer_id)
        .with_topics(topics.collect())
}

/// Aborts open transactions on single partitions. Coordinators send their markers as peer calls.
pub(crate) async fn abort(
    broker: &Broker,
    session: &Session,
    request: WriteTxnMarkersRequest,
) -> WriteTxnMarkersResponse {
    let (current, mut response) = (broker.topics.current(), WriteTxnMarkersResponse::default());
    for asked in &request.markers {
        // With transaction version 2 a marker raises the epoch, so one with the same epoch is late (KIP-1228).
        let raises_epoch = asked.transaction_version >= 2;
        let marker = Marker {
            producer_id: asked.producer_id.0,
            producer_epoch: asked.producer_epoch,
            is_commit: asked.transaction_result,
            number: None,
        };
        let mut codes = Vec::new();
        for topic in &asked.topics {
            let is_mirrored = current
                .by_name(&topic.name)
                .is_some_and(|t| t.mirror.is_some());
            for index in &topic.partition_indexes {
                codes.push(error_code(match led(&current, &topic.name, *index) {
                    Ok(_) if is_mirrored => Err(ResponseError::PolicyViolation),
                    Ok(partition) if raises_epoch && is_open_in_epoch(partition, marker) => {
                        Err(ResponseError::InvalidProducerEpoch)
                    }
                    Ok(partition) => {
                        let now_ms = broker.topics.expiry_clock().latest_ms();
                        abort_on(partition, marker, session, now_ms).await
                    }
                    Err(error) => Err(error),
                }));
            }
        }
        response
            .markers
            .push(marker_result(asked, codes.into_iter()));
    }
    response
}

fn is_open_in_epoch(partition: &Partition, marker: Marker) -> bool {
    let (id, epoch) = (marker.producer_id, marker.producer_epoch);
    partition.with_state(|state, _| state.transactions.is_open(id, epoch)) == Some(true)
}

async fn abort_on(
    partition: &Partition,
    marker: Marker,
    session: &Session,
    now_ms: u64,
) -> Result<(), ResponseError> {
    if marker.is_commit {
        return Err(ResponseError::InvalidRequest);
    }
    partition
        .write_marker(marker, now_ms)
        .await
        .map_err(|error| error.code())?;
    tracing::warn!(by = %session.principal, id = %partition.id(), producer_id = marker.producer_id,
        "an operator aborted a transaction");
    Ok(())
}
