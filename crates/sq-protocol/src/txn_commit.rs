//! `TxnOffsetCommit` in the messages of `OffsetCommit`, so that one code path serves both.

use anyhow::Result;
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::protocol::buf::{ByteBuf, ByteBufMut};
use kafka_protocol::protocol::{Decodable, Encodable, Message, StrBytes, VersionRange};

/// An `OffsetCommit` request and the transaction that it belongs to.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnOffsetCommitRequest {
    pub transactional_id: StrBytes,
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub commit: kafka::OffsetCommitRequest,
}

#[derive(Debug)]
pub struct TxnOffsetCommitResponse(pub kafka::OffsetCommitResponse);

impl Message for TxnOffsetCommitRequest {
    const VERSIONS: VersionRange = kafka::TxnOffsetCommitRequest::VERSIONS;
    const DEPRECATED_VERSIONS: Option<VersionRange> = None;
}

impl Message for TxnOffsetCommitResponse {
    const VERSIONS: VersionRange = kafka::TxnOffsetCommitResponse::VERSIONS;
    const DEPRECATED_VERSIONS: Option<VersionRange> = None;
}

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
                .with_topic_id(topic.topic_id)
                .with_partitions(partitions.collect())
        });
        Self {
            transactional_id: request.transactional_id.0,
            producer_id: request.producer_id.0,
            producer_epoch: request.producer_epoch,
            commit: kafka::OffsetCommitRequest::default()
                .with_group_id(request.group_id)
                .with_generation_id_or_member_epoch(request.generation_id_or_member_epoch)
                .with_member_id(request.member_id)
                .with_group_instance_id(request.group_instance_id)
                .with_topics(topics.collect()),
        }
    }
}

/// The version of the `OffsetCommit` response with the same layout.
const fn same_layout(version: i16) -> i16 {
    match version {
        ..3 => 3,
        3..6 => 8,
        6.. => 10,
    }
}

impl Encodable for TxnOffsetCommitResponse {
    fn encode<B: ByteBufMut>(&self, out: &mut B, version: i16) -> Result<()> {
        self.0.encode(out, same_layout(version))
    }

    fn compute_size(&self, version: i16) -> Result<usize> {
        self.0.compute_size(same_layout(version))
    }
}
