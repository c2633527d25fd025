//! Decoders of the newest request versions. Their input has passed the schema check.

use anyhow::{Context, Result};
use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::write_txn_markers_request::WritableTxnMarker;
use kafka_protocol::protocol::Decodable;
use kafka_protocol::protocol::buf::ByteBuf;

use crate::newest::{Extended, Target, TxnOffsetCommitRequest};
use crate::table::{AnyRequest as R, ApiId};
use crate::wire::{Tags, Wire, get_varint};

/// `None` for a version whose layout `kafka-protocol` knows.
pub(crate) fn decode(api: ApiId, input: &mut Bytes, version: i16) -> Option<Result<R>> {
    let fields: fn(&mut Bytes) -> Result<R> = match (api, version) {
        (ApiId::OffsetCommit, 10) => offset_commit,
        (ApiId::OffsetFetch, 10) => offset_fetch,
        (ApiId::ApiVersions, 5) => api_versions,
        (ApiId::WriteTxnMarkers, 2) => write_txn_markers,
        (ApiId::TxnOffsetCommit, 6) => txn_offset_commit,
        _ => return None,
    };
    Some(structure(input, fields))
}

fn get<T: Wire>(input: &mut Bytes) -> Result<T> {
    T::get(input, 0)
}

/// Reads the fields of a structure, and skips its tagged fields.
fn structure<T>(input: &mut Bytes, fields: fn(&mut Bytes) -> Result<T>) -> Result<T> {
    let value = fields(input)?;
    get::<Tags>(input).map(|_| value)
}

fn nullable_list<T>(
    input: &mut Bytes,
    fields: fn(&mut Bytes) -> Result<T>,
) -> Result<Option<Vec<T>>> {
    let count = get_varint(input)?.checked_sub(1);
    count
        .map(|count| (0..count).map(|_| structure(input, fields)).collect())
        .transpose()
}

fn list<T>(input: &mut Bytes, fields: fn(&mut Bytes) -> Result<T>) -> Result<Vec<T>> {
    nullable_list(input, fields)?.context("a null array")
}

fn offset_commit(input: &mut Bytes) -> Result<R> {
    let group = kafka::GroupId(get(input)?);
    Ok(R::OffsetCommit(member_offsets(input)?.with_group_id(group)))
}

fn txn_offset_commit(input: &mut Bytes) -> Result<R> {
    let (transactional_id, group) = (get(input)?, kafka::GroupId(get(input)?));
    Ok(R::TxnOffsetCommit(TxnOffsetCommitRequest {
        transactional_id,
        producer_id: get(input)?,
        producer_epoch: get(input)?,
        commit: member_offsets(input)?.with_group_id(group),
    }))
}

/// The fields that both kinds of commit end with.
fn member_offsets(input: &mut Bytes) -> Result<kafka::OffsetCommitRequest> {
    fn topic(input: &mut Bytes) -> Result<OffsetCommitRequestTopic> {
        Ok(OffsetCommitRequestTopic::default()
            .with_topic_id(get(input)?)
            .with_partitions(get(input)?))
    }
    Ok(kafka::OffsetCommitRequest::default()
        .with_generation_id_or_member_epoch(get(input)?)
        .with_member_id(get(input)?)
        .with_group_instance_id(get(input)?)
        .with_topics(list(input, topic)?))
}

fn offset_fetch(input: &mut Bytes) -> Result<R> {
    fn topic(input: &mut Bytes) -> Result<OffsetFetchRequestTopics> {
        Ok(OffsetFetchRequestTopics::default()
            .with_topic_id(get(input)?)
            .with_partition_indexes(get(input)?))
    }
    fn group(input: &mut Bytes) -> Result<OffsetFetchRequestGroup> {
        Ok(OffsetFetchRequestGroup::default()
            .with_group_id(kafka::GroupId(get(input)?))
            .with_member_id(get(input)?)
            .with_member_epoch(get(input)?)
            .with_topics(nullable_list(input, topic)?))
    }
    let request = kafka::OffsetFetchRequest::default()
        .with_groups(list(input, group)?)
        .with_require_stable(get(input)?);
    Ok(R::OffsetFetch(request))
}

fn api_versions(input: &mut Bytes) -> Result<R> {
    let body = kafka::ApiVersionsRequest::default()
        .with_client_software_name(get(input)?)
        .with_client_software_version(get(input)?);
    let (cluster_id, node_id) = (get(input)?, get::<i32>(input)?);
    let extra = Target {
        cluster_id,
        node_id: (node_id != -1).then_some(node_id),
    };
    Ok(R::ApiVersions(Extended { body, extra }))
}

fn write_txn_markers(input: &mut Bytes) -> Result<R> {
    fn marker(input: &mut Bytes) -> Result<(WritableTxnMarker, i8)> {
        let marker = WritableTxnMarker::default()
            .with_producer_id(kafka::ProducerId(get(input)?))
            .with_producer_epoch(get(input)?)
            .with_transaction_result(get(input)?)
            .with_topics(get(input)?)
            .with_coordinator_epoch(get(input)?);
        Ok((marker, get(input)?))
    }
    let (markers, extra) = list(input, marker)?.into_iter().unzip();
    let body = kafka::WriteTxnMarkersRequest::default().with_markers(markers);
    Ok(R::WriteTxnMarkers(Extended { body, extra }))
}

/// For the versions without the extra fields.
impl<M: Decodable, X: Default> Decodable for Extended<M, X> {
    fn decode<B: ByteBuf>(input: &mut B, version: i16) -> Result<Self> {
        M::decode(input, version).map(Self::from)
    }
}

/// For the versions with topic names.
impl Decodable for TxnOffsetCommitRequest {
    fn decode<B: ByteBuf>(input: &mut B, version: i16) -> Result<Self> {
        kafka::TxnOffsetCommitRequest::decode(input, version).map(Self::from)
    }
}

impl From<kafka::TxnOffsetCommitRequest> for TxnOffsetCommitRequest {
    fn from(request: kafka::TxnOffsetCommitRequest) -> Self {
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.into_iter().map(|partition| {
                OffsetCommitRequestPartition::default()
                    .with_partition_index(partition.partition_index)
                    .with_committed_offset(partition.committed_offset)
                    .with_committed_leader_epoch(partition.committed_leader_epoch)
                    .with_committed_metadata(partition.committed_metadata)
            });
            OffsetCommitRequestTopic::default()
                .with_name(topic.name)
                .with_partitions(partitions.collect())
        });
        Self {
            transactional_id: request.transactional_id.0,
            producer_id: request.producer_id.0,
            producer_epoch: request.producer_epoch,
            commit: kafka::OffsetCommitRequest::default()
                .with_group_id(request.group_id)
                .with_generation_id_or_member_epoch(request.generation_id)
                .with_member_id(request.member_id)
                .with_group_instance_id(request.group_instance_id)
                .with_topics(topics.collect()),
        }
    }
}
