//! Calls between a share group's coordinator and the leaders of its partitions, as Protocol Buffers.

use kafka_protocol::ResponseError;
use prost::{Message, Oneof};
use uuid::Uuid;

use super::progress::Progress;

/// A partition of a share group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Key {
    #[prost(string, tag = "1")]
    pub group_id: String,
    #[prost(fixed64, tag = "2")]
    topic_high: u64,
    #[prost(fixed64, tag = "3")]
    topic_low: u64,
    #[prost(int32, tag = "4")]
    pub partition: i32,
}

impl Key {
    pub fn new(group_id: &str, (topic, partition): (Uuid, i32)) -> Self {
        let (topic_high, topic_low) = topic.as_u64_pair();
        Self {
            group_id: group_id.to_owned(),
            topic_high,
            topic_low,
            partition,
        }
    }

    pub fn topic(&self) -> Uuid {
        Uuid::from_u64_pair(self.topic_high, self.topic_low)
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Call {
    #[prost(oneof = "Request", tags = "1, 2")]
    pub request: Option<Request>,
    /// In place of a request to the coordinator, its questions to a leader.
    #[prost(message, repeated, tag = "3")]
    pub probes: Vec<Probe>,
}

/// From a leader to the coordinator.
#[derive(Clone, PartialEq, Oneof)]
pub enum Request {
    #[prost(message, tag = "1")]
    Load(Key),
    #[prost(message, tag = "2")]
    Store(Store),
}

impl Request {
    pub fn key(&self) -> &Key {
        match self {
            Self::Load(key) | Self::Store(Store { key, .. }) => key,
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Store {
    #[prost(message, required, tag = "1")]
    pub key: Key,
    #[prost(fixed64, tag = "2")]
    pub token: u64,
    /// Keeps a delayed write from undoing a later one.
    #[prost(uint64, tag = "3")]
    pub sequence: u64,
    /// `None` only checks the token.
    #[prost(message, optional, tag = "4")]
    pub progress: Option<Progress>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Probe {
    #[prost(message, required, tag = "1")]
    pub key: Key,
    /// The offset whose timestamp is wanted.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
    /// Whether the group has no start yet. The reading then starts where a first fetch would.
    #[prost(bool, tag = "3")]
    pub is_new: bool,
    /// Whether dead letters are due. The leader then loads the partition, even without a consumer.
    #[prost(bool, tag = "4")]
    pub has_dead_letters: bool,
}

/// A leader's answer to a probe.
#[derive(Clone, PartialEq, Message)]
pub struct Reading {
    /// The probe's position in the call.
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The log start offset and the high watermark.
    #[prost(uint64, tag = "2")]
    pub start: u64,
    #[prost(uint64, tag = "3")]
    pub end: u64,
    #[prost(uint64, tag = "4")]
    pub in_flight: u64,
    #[prost(uint64, optional, tag = "5")]
    pub timestamp_ms: Option<u64>,
    #[prost(string, optional, tag = "6")]
    pub dead_letter_error: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    /// A Kafka error code.
    #[prost(sint32, tag = "1")]
    pub(crate) error_code: i32,
    #[prost(fixed64, tag = "2")]
    pub token: u64,
    /// `None` if the leader is to choose the start.
    #[prost(message, optional, tag = "3")]
    pub progress: Option<Progress>,
    #[prost(message, repeated, tag = "4")]
    pub readings: Vec<Reading>,
}

impl Answer {
    pub fn of_readings(readings: Vec<Reading>) -> Self {
        Self {
            readings,
            ..Self::default()
        }
    }

    pub fn from_result(result: Result<Self, ResponseError>) -> Self {
        result.unwrap_or_else(|error| Self {
            error_code: error.code().into(),
            ..Self::default()
        })
    }

    pub fn into_result(self) -> Result<Self, ResponseError> {
        ResponseError::try_from_code(self.error_code.try_into().unwrap_or(-1)).map_or(Ok(self), Err)
    }
}
