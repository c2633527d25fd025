//! Topics and requests for the tests of this crate and of the broker.

#![expect(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "only tests use this module"
)]

use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest as Beat, ConsumerGroupHeartbeatResponse, JoinGroupRequest,
    OffsetCommitRequest,
};
use uuid::Uuid;

use super::context::{TopicPartition, wire};
use super::{Catalog, Context, Groups, TopicInfo};

pub const T: Uuid = Uuid::from_u128(1);
pub(crate) const U: Uuid = Uuid::from_u128(2);

impl Catalog for Vec<TopicInfo<'static>> {
    fn named(&self, name: &str) -> Option<TopicInfo<'_>> {
        self.iter().find(|topic| topic.name == name).copied()
    }

    fn with_id(&self, id: Uuid) -> Option<TopicInfo<'_>> {
        self.iter().find(|topic| topic.id == id).copied()
    }

    fn all(&self) -> Vec<TopicInfo<'_>> {
        self.clone()
    }
}

pub fn topics() -> Vec<TopicInfo<'static>> {
    [(T, "t"), (U, "u")]
        .map(|(id, name)| TopicInfo {
            id,
            name,
            partitions: 4,
        })
        .into()
}

pub fn all_offsets(groups: &Groups, cx: &Context<'_>, id: &str) -> Vec<i64> {
    let request = OffsetFetchRequestGroup::default()
        .with_group_id(wire(id).into())
        .with_topics(None);
    let topics = groups.fetch_offsets(cx, &request).unwrap();
    topics
        .iter()
        .flat_map(|topic| &topic.partitions)
        .map(|p| p.committed_offset)
        .collect()
}

pub fn commit(topic: &str, partition: i32, offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition::default()
        .with_partition_index(partition)
        .with_committed_offset(offset);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(wire(topic).into())
        .with_partitions(vec![partition]);
    OffsetCommitRequest::default()
        .with_group_id(wire("g").into())
        .with_topics(vec![topic])
}

/// Protocols that subscribe to `t`.
pub(crate) fn protocols(names: &[&str]) -> Vec<JoinGroupRequestProtocol> {
    let protocol =
        JoinGroupRequestProtocol::default().with_metadata(b"\0\0\0\0\0\x01\0\x01t"[..].into());
    names
        .iter()
        .map(|name| protocol.clone().with_name(wire(name)))
        .collect()
}

pub fn join(member_id: &str) -> JoinGroupRequest {
    JoinGroupRequest::default()
        .with_group_id(wire("g").into())
        .with_member_id(wire(member_id))
        .with_session_timeout_ms(10_000)
        .with_rebalance_timeout_ms(30_000)
        .with_protocol_type(wire("consumer"))
        .with_protocols(protocols(&["range"]))
}

pub(crate) fn beat(id: &str, epoch: i32) -> Beat {
    Beat::default()
        .with_group_id(wire("g").into())
        .with_member_id(wire(id))
        .with_member_epoch(epoch)
}

pub(crate) fn owning(request: Beat, owned: &[TopicPartition]) -> Beat {
    let topic = |(id, index): &TopicPartition| {
        TopicPartitions::default()
            .with_topic_id(*id)
            .with_partitions(vec![*index])
    };
    request.with_topic_partitions(Some(owned.iter().map(topic).collect()))
}

pub fn subscribe(id: &str, topics: &[&str]) -> Beat {
    owning(beat(id, 0), &[])
        .with_rebalance_timeout_ms(30_000)
        .with_subscribed_topic_names(Some(topics.iter().map(|name| wire(name).into()).collect()))
}

pub fn matching(id: &str, pattern: &str) -> Beat {
    subscribe(id, &[]).with_subscribed_topic_regex(Some(wire(pattern)))
}

pub fn assigned(response: &ConsumerGroupHeartbeatResponse) -> Option<Vec<TopicPartition>> {
    let topics = response.assignment.as_ref()?.topic_partitions.iter();
    Some(
        topics
            .flat_map(|t| t.partitions.iter().map(|index| (t.topic_id, *index)))
            .collect(),
    )
}
