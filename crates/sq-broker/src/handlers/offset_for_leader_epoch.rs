//! `OffsetForLeaderEpoch`: the end offset of a leader epoch, for truncation detection (KIP-320).

use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::{OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse};
use sq_partition::Partition;
use sq_partition::state::leader_epochs::EpochEnd;
use sq_protocol::ResponseError;

use super::{check_leader_epoch, unavailable, wire_offset};
use crate::broker::Broker;

/// The undefined epoch and offset.
const UNDEFINED: (i32, i64) = (-1, -1);

pub(crate) async fn handle(
    broker: &Broker,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let current = broker.topics.current();
    let mut topics = Vec::with_capacity(request.topics.len());
    for OffsetForLeaderTopic {
        topic: name,
        partitions,
        ..
    } in request.topics
    {
        let topic = current.readable(&name);
        let mut ends = Vec::with_capacity(partitions.len());
        for asked in partitions {
            let end = match topic.and_then(|topic| topic.partition(asked.partition)) {
                // The consumer retries without reading, until its group takes the position away.
                Some(_) if topic.is_some_and(|topic| topic.was_absent_in(asked.leader_epoch)) => {
                    Err(ResponseError::OffsetNotAvailable)
                }
                Some(partition) => end(partition, &asked).await,
                None => Err(ResponseError::UnknownTopicOrPartition),
            };
            let end = end.map(|end| {
                let mut end = end?;
                end.offset = topic?.client_offset(end.offset);
                Some(end)
            });
            ends.push(response(asked.partition, end));
        }
        topics.push(
            OffsetForLeaderTopicResult::default()
                .with_topic(name)
                .with_partitions(ends),
        );
    }
    OffsetForLeaderEpochResponse::default().with_topics(topics)
}

async fn end(
    partition: &Partition,
    asked: &OffsetForLeaderPartition,
) -> Result<Option<EpochEnd>, ResponseError> {
    check_leader_epoch(partition, asked.current_leader_epoch)?;
    let end = partition.end_of_epoch(asked.leader_epoch).await;
    end.map_err(|why| unavailable(&why))
}

fn response(index: i32, end: Result<Option<EpochEnd>, ResponseError>) -> EpochEndOffset {
    let error_code = end.as_ref().err().map_or(0, ResponseError::code);
    let end = end.ok().flatten();
    let (epoch, offset) = end.map_or(UNDEFINED, |end| (end.epoch, wire_offset(end.offset)));
    EpochEndOffset::default()
        .with_partition(index)
        .with_error_code(error_code)
        .with_leader_epoch(epoch)
        .with_end_offset(offset)
}
