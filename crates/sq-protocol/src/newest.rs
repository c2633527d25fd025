//! The versions of Kafka 4.4 that `kafka-protocol` lacks.
//!
//! `newest_requests.rs` decodes them into that crate's messages, and `newest_responses.rs` encodes from
//! those. A field that a message has no place for travels beside it, in an [`Extended`]. A version
//! whose layout did not change needs no codec.

use std::ops::{Deref, DerefMut};

use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Message, StrBytes, VersionRange};

use crate::table::ApiId;
use crate::wire::{self, borrowed};

borrowed! {
    kafka::offset_commit_request::OffsetCommitRequestPartition = 9,
    kafka::write_txn_markers_request::WritableTxnMarkerTopic = 1,
    kafka::describe_log_dirs_response::DescribeLogDirsTopic = 4
}

/// A message of `kafka-protocol`, and the fields that it lacks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Extended<M, X> {
    pub body: M,
    pub extra: X,
}

pub type ApiVersionsRequest = Extended<kafka::ApiVersionsRequest, Target>;

/// With the transaction version of each marker, from version 2 on (KIP-1228).
pub type WriteTxnMarkersRequest = Extended<kafka::WriteTxnMarkersRequest, Vec<i8>>;

/// With whether the broker's directories are cordoned (KIP-1066).
pub type DescribeLogDirsResponse = Extended<kafka::DescribeLogDirsResponse, bool>;

/// It has the fields of an `OffsetCommit` response, which has a place for topic ids.
pub type TxnOffsetCommitResponse = Extended<kafka::OffsetCommitResponse, ()>;

/// An `OffsetCommit` request and the transaction that it belongs to.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnOffsetCommitRequest {
    pub transactional_id: StrBytes,
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub commit: kafka::OffsetCommitRequest,
}

/// The broker that a client means to reach (KIP-1242).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Target {
    pub cluster_id: Option<StrBytes>,
    pub node_id: Option<i32>,
}

impl ApiId {
    /// Whether this version identifies topics only by id, where earlier ones have names.
    pub const fn has_topic_ids(self, version: i16) -> bool {
        match self {
            Self::Produce | Self::Fetch => version >= 13,
            Self::OffsetCommit | Self::OffsetFetch => version >= 10,
            Self::TxnOffsetCommit => version >= 6,
            _ => false,
        }
    }
}

impl<M, X: Default> From<M> for Extended<M, X> {
    fn from(body: M) -> Self {
        let extra = X::default();
        Self { body, extra }
    }
}

impl<M, X> Deref for Extended<M, X> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.body
    }
}

impl<M, X> DerefMut for Extended<M, X> {
    fn deref_mut(&mut self) -> &mut M {
        &mut self.body
    }
}

impl<M: Message, X> Message for Extended<M, X> {
    const VERSIONS: VersionRange = M::VERSIONS;
    const DEPRECATED_VERSIONS: Option<VersionRange> = None;
}

impl Message for TxnOffsetCommitRequest {
    const VERSIONS: VersionRange = kafka::TxnOffsetCommitRequest::VERSIONS;
    const DEPRECATED_VERSIONS: Option<VersionRange> = None;
}
