//! Calls between a transaction's coordinator and its participants, as Protocol Buffers.

use kafka_protocol::ResponseError;
use prost::Message;
use sq_protocol::batch::Marker;

use super::{Participant, Producer};

#[derive(Clone, PartialEq, Message)]
pub struct Call {
    #[prost(message, optional, tag = "1")]
    pub verify: Option<Verify>,
    #[prost(message, optional, tag = "2")]
    pub markers: Option<Markers>,
}

/// Asks the coordinator whether these participants are in the producer's open transaction.
#[derive(Clone, PartialEq, Message)]
pub struct Verify {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(message, required, tag = "2")]
    pub producer: Producer,
    #[prost(message, repeated, tag = "3")]
    pub participants: Vec<Participant>,
    /// Adds the missing ones, and begins a transaction if none is open.
    #[prost(bool, tag = "4")]
    pub adds: bool,
    /// The coordinator proves by a write that it is current.
    #[prost(bool, tag = "5")]
    pub confirms: bool,
}

/// Ends a transaction on these participants.
#[derive(Clone, PartialEq, Message)]
pub struct Markers {
    #[prost(message, required, tag = "1")]
    pub(super) producer: Producer,
    #[prost(bool, tag = "2")]
    pub(super) is_commit: bool,
    #[prost(uint32, tag = "3")]
    pub number: u32,
    #[prost(message, repeated, tag = "4")]
    pub participants: Vec<Participant>,
    #[prost(uint64, tag = "5")]
    pub after_cut: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    /// A Kafka error code.
    #[prost(sint32, tag = "1")]
    error_code: i32,
    /// The number of the verified transaction.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// For each participant, whether it is verified or has its marker.
    #[prost(bool, repeated, tag = "3")]
    pub accepted: Vec<bool>,
}

impl Markers {
    pub fn marker(&self) -> Marker {
        Marker {
            producer_id: self.producer.id,
            producer_epoch: self.producer.epoch(),
            is_commit: self.is_commit,
            number: Some(self.number),
        }
    }

    /// The same markers for other participants.
    #[must_use]
    pub fn to(&self, participants: Vec<Participant>) -> Self {
        Self {
            participants,
            ..*self
        }
    }
}

impl Answer {
    pub fn new(number: u32, accepted: Vec<bool>) -> Self {
        Self {
            error_code: 0,
            number,
            accepted,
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
