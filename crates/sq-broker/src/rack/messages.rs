//! What a follower asks a leader, as Protocol Buffers. An empty answer is a refusal.

use std::time::Duration;

use prost::Message;
use sq_meta::{PartitionId, TopicId};
use sq_partition::follower::{Outcomes, Readable};
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use uuid::Uuid;

pub(super) static SERVICE: Service<Call, Answer> = Service {
    tag: 10,
    lane: Lane::Control,
    feature: None,
    request: Codec::PROTOBUF,
    response: Codec::PROTOBUF,
};

/// The longest that a leader holds a poll.
pub(super) const POLL_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Message)]
pub(super) struct Call {
    /// The subscription to poll.
    #[prost(uint64, tag = "1")]
    pub(super) subscription: u64,
    /// If there are any, they start that subscription, which replaces the follower's last one.
    #[prost(message, repeated, tag = "2")]
    pub(super) partitions: Vec<WirePartition>,
    /// In place of a poll.
    #[prost(message, optional, tag = "3")]
    pub(super) outcomes: Option<OutcomesQuery>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct OutcomesQuery {
    #[prost(message, required, tag = "1")]
    pub(super) partition: WirePartition,
    #[prost(uint64, tag = "2")]
    pub(super) from: u64,
    #[prost(uint64, tag = "3")]
    pub(super) end: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Answer {
    /// Whether the leader has the subscription.
    #[prost(bool, tag = "1")]
    pub(super) is_subscribed: bool,
    #[prost(message, repeated, tag = "2")]
    pub(super) updates: Vec<Update>,
    #[prost(message, optional, tag = "3")]
    pub(super) outcomes: Option<Outcomes>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Update {
    /// The partition's position in the subscription.
    #[prost(uint64, tag = "1")]
    pub(super) position: u64,
    /// `None` unless the broker leads it.
    #[prost(message, optional, tag = "2")]
    pub(super) readable: Option<Readable>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct WirePartition {
    #[prost(fixed64, tag = "1")]
    topic_high: u64,
    #[prost(fixed64, tag = "2")]
    topic_low: u64,
    #[prost(uint32, tag = "3")]
    partition: u32,
}

impl From<PartitionId> for WirePartition {
    fn from(PartitionId { topic, partition }: PartitionId) -> Self {
        let (topic_high, topic_low) = topic.uuid().as_u64_pair();
        Self {
            topic_high,
            topic_low,
            partition,
        }
    }
}

impl From<WirePartition> for PartitionId {
    fn from(wire: WirePartition) -> Self {
        Self {
            topic: TopicId::from_uuid(Uuid::from_u64_pair(wire.topic_high, wire.topic_low)),
            partition: wire.partition,
        }
    }
}
