//! The table of APIs beyond the fixed set in [`Api`](super::Api).
//!
//! To add an API, add a row to the table, a request schema to `schemas.rs`, an arm to
//! `handlers/dispatch.rs` and a rule to `handlers/authorize`.
//! `ApiVersions`, the schema tests and the fuzz target follow the table.
//! Messages implement `kafka-protocol`'s `Message`, `Decodable` and `Encodable`.

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Decodable, Encodable, Message};

use super::chunks::Chunks;
use super::response::{self, Encoded};
use super::schema::{self, Struct};
use super::sensitive::Sensitive;
use super::{cluster_admin, legacy, request, schemas};

/// The first flexible version of an API that has none.
const NEVER: i16 = i16::MAX;

/// Keys from here on are sq's own and are not advertised.
pub(crate) const FIRST_PRIVATE_KEY: i16 = i16::from_be_bytes(*b"sq");

macro_rules! apis {
    ($($name:ident = $key:literal, $versions:expr, $flexible:expr, $schema:ident, $request:ty => $response:ty;)*) => {
        /// An API in the table. The discriminant is its key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        #[repr(i16)]
        pub enum ExtendedApi {
            $(#[doc = stringify!($name)] $name = $key,)*
        }

        /// A request body. Its strings and bytes share the frame's memory.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub enum ExtendedRequest {
            $(#[doc = stringify!($name)] $name($request),)*
        }

        /// A response body.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub enum ExtendedResponse {
            $(#[doc = stringify!($name)] $name($response),)*
        }

        $(impl From<$response> for ExtendedResponse {
            fn from(body: $response) -> Self {
                Self::$name(body)
            }
        })*

        impl ExtendedApi {
            /// Every API in the table.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The supported versions.
            pub const fn versions(self) -> RangeInclusive<i16> {
                match self { $(Self::$name => $versions,)* }
            }

            pub(super) fn is_flexible(self, version: i16) -> bool {
                version >= match self { $(Self::$name => $flexible,)* }
            }

            pub(super) fn schema(self) -> &'static Struct {
                match self { $(Self::$name => &schemas::$schema,)* }
            }

            pub(super) fn decode(self, body: &mut Bytes, version: i16) -> anyhow::Result<ExtendedRequest> {
                match self {
                    Self::OffsetCommit if version < 2 => {
                        legacy::decode_offset_commit(body, version).map(ExtendedRequest::OffsetCommit)
                    }
                    $(Self::$name => {
                        Decodable::decode(body, codec_version::<$request>(version)).map(ExtendedRequest::$name)
                    })*
                }
            }
        }

        impl ExtendedResponse {
            fn encode(&self, out: &mut BytesMut, version: i16) -> anyhow::Result<()> {
                match self { $(Self::$name(body) => body.encode(out, codec_version::<$response>(version)),)* }
            }
        }
    };
}

// Name = key, versions, first flexible version, schema, request => response.
apis! {
    OffsetCommit = 8, 0..=9, 8, OFFSET_COMMIT, kafka::OffsetCommitRequest => kafka::OffsetCommitResponse;
    OffsetFetch = 9, 0..=9, 6, OFFSET_FETCH, kafka::OffsetFetchRequest => kafka::OffsetFetchResponse;
    JoinGroup = 11, 0..=9, 6, JOIN_GROUP, kafka::JoinGroupRequest => kafka::JoinGroupResponse;
    Heartbeat = 12, 0..=4, 4, HEARTBEAT, kafka::HeartbeatRequest => kafka::HeartbeatResponse;
    LeaveGroup = 13, 0..=5, 4, LEAVE_GROUP, kafka::LeaveGroupRequest => kafka::LeaveGroupResponse;
    SyncGroup = 14, 0..=5, 4, SYNC_GROUP, kafka::SyncGroupRequest => kafka::SyncGroupResponse;
    DescribeGroups = 15, 0..=6, 5, DESCRIBE_GROUPS, kafka::DescribeGroupsRequest => kafka::DescribeGroupsResponse;
    ListGroups = 16, 0..=5, 3, LIST_GROUPS, kafka::ListGroupsRequest => kafka::ListGroupsResponse;
    SaslHandshake = 17, 0..=1, NEVER, SASL_HANDSHAKE, kafka::SaslHandshakeRequest => kafka::SaslHandshakeResponse;
    DescribeAcls = 29, 1..=3, 2, DESCRIBE_ACLS, kafka::DescribeAclsRequest => kafka::DescribeAclsResponse;
    CreateAcls = 30, 1..=3, 2, CREATE_ACLS, kafka::CreateAclsRequest => kafka::CreateAclsResponse;
    DeleteAcls = 31, 1..=3, 2, DELETE_ACLS, kafka::DeleteAclsRequest => kafka::DeleteAclsResponse;
    AlterConfigs = 33, 0..=2, 2, ALTER_CONFIGS, kafka::AlterConfigsRequest => kafka::AlterConfigsResponse;
    DescribeLogDirs = 35, 0..=4, 2, DESCRIBE_LOG_DIRS, kafka::DescribeLogDirsRequest => kafka::DescribeLogDirsResponse;
    SaslAuthenticate = 36, 0..=2, 2, SASL_AUTHENTICATE,
        Sensitive<kafka::SaslAuthenticateRequest> => kafka::SaslAuthenticateResponse;
    CreatePartitions = 37, 0..=3, 2, CREATE_PARTITIONS, kafka::CreatePartitionsRequest => kafka::CreatePartitionsResponse;
    DeleteGroups = 42, 0..=2, 2, DELETE_GROUPS, kafka::DeleteGroupsRequest => kafka::DeleteGroupsResponse;
    ElectLeaders = 43, 0..=2, 2, ELECT_LEADERS, kafka::ElectLeadersRequest => kafka::ElectLeadersResponse;
    IncrementalAlterConfigs = 44, 0..=1, 1, INCREMENTAL_ALTER_CONFIGS,
        kafka::IncrementalAlterConfigsRequest => kafka::IncrementalAlterConfigsResponse;
    OffsetDelete = 47, 0..=0, NEVER, OFFSET_DELETE, kafka::OffsetDeleteRequest => kafka::OffsetDeleteResponse;
    DescribeUserScramCredentials = 50, 0..=0, 0, DESCRIBE_USER_SCRAM_CREDENTIALS,
        kafka::DescribeUserScramCredentialsRequest => kafka::DescribeUserScramCredentialsResponse;
    AlterUserScramCredentials = 51, 0..=0, 0, ALTER_USER_SCRAM_CREDENTIALS,
        Sensitive<kafka::AlterUserScramCredentialsRequest> => kafka::AlterUserScramCredentialsResponse;
    DescribeQuorum = 55, 0..=2, 0, DESCRIBE_QUORUM, kafka::DescribeQuorumRequest => kafka::DescribeQuorumResponse;
    ConsumerGroupHeartbeat = 68, 0..=1, 0, CONSUMER_GROUP_HEARTBEAT,
        kafka::ConsumerGroupHeartbeatRequest => kafka::ConsumerGroupHeartbeatResponse;
    ConsumerGroupDescribe = 69, 0..=1, 0, CONSUMER_GROUP_DESCRIBE,
        kafka::ConsumerGroupDescribeRequest => kafka::ConsumerGroupDescribeResponse;
    DescribeTopicPartitions = 75, 0..=0, 0, DESCRIBE_TOPIC_PARTITIONS,
        kafka::DescribeTopicPartitionsRequest => kafka::DescribeTopicPartitionsResponse;
    ClusterAdmin = 29554, 0..=0, NEVER, CLUSTER_ADMIN,
        cluster_admin::ClusterAdminRequest => cluster_admin::ClusterAdminResponse;
    ListPartitionReassignments = 46, 0..=0, 0, LIST_PARTITION_REASSIGNMENTS,
        kafka::ListPartitionReassignmentsRequest => kafka::ListPartitionReassignmentsResponse;
    DescribeClientQuotas = 48, 0..=1, 1, DESCRIBE_CLIENT_QUOTAS,
        kafka::DescribeClientQuotasRequest => kafka::DescribeClientQuotasResponse;
}

/// `kafka-protocol` lacks the versions that Kafka 4 removed. Except for `OffsetCommit` requests,
/// those in the table have the layout of the oldest remaining version.
fn codec_version<M: Message>(version: i16) -> i16 {
    version.max(M::VERSIONS.min)
}

impl ExtendedApi {
    /// The API key.
    pub const fn key(self) -> i16 {
        self as i16
    }

    /// Whether `ApiVersions` lists the API.
    pub const fn is_advertised(self) -> bool {
        self.key() < FIRST_PRIVATE_KEY
    }
}

/// A request that cannot be decoded or a response that cannot be encoded. Closes the connection.
#[derive(Debug, thiserror::Error)]
#[error("{:?} request {} of version {}: {reason}", header.api, header.correlation_id, header.version)]
pub struct CodecError {
    header: Header,
    reason: String,
}

/// The fixed-size start of a request.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    api: ExtendedApi,
    version: i16,
    correlation_id: i32,
}

impl Header {
    /// Reads the header of a frame. Returns `None` unless its API is in the table.
    pub fn peek(frame: &[u8]) -> Option<Self> {
        let (key, version, correlation_id) = request::peek_header(frame)?;
        let api = *ExtendedApi::ALL.iter().find(|api| api.key() == key)?;
        Some(Self {
            api,
            version,
            correlation_id,
        })
    }

    /// The API of the request.
    pub fn api(self) -> ExtendedApi {
        self.api
    }

    /// Checks every length and count in the frame, without allocating.
    ///
    /// # Errors
    /// The version is unsupported or the frame is malformed.
    pub fn check(self, frame: Bytes) -> Result<CheckedFrame, CodecError> {
        let Self { api, version, .. } = self;
        if !api.versions().contains(&version) {
            return Err(self.error(format_args!(
                "only versions {:?} are supported",
                api.versions()
            )));
        }
        let items = schema::check_frame(&frame, api.schema(), version, api.is_flexible(version))
            .map_err(|error| self.error(error))?;
        Ok(CheckedFrame {
            header: self,
            frame: Sensitive(frame),
            items,
        })
    }

    /// Encodes the response to this request, omitting fields that its version lacks.
    ///
    /// # Errors
    /// The body cannot be expressed in this version.
    pub fn encode_response(self, mut body: ExtendedResponse) -> Result<Encoded, CodecError> {
        let mut out = BytesMut::with_capacity(128);
        out.put_i32(0);
        out.put_i32(self.correlation_id);
        if self.api.is_flexible(self.version) {
            out.put_u8(0);
        }
        body.fit_to(self.version);
        body.encode(&mut out, self.version)
            .map_err(|error| self.error(error))?;
        response::finish(Chunks::new(out)).map_err(|error| self.error(error))
    }

    fn error(self, reason: impl std::fmt::Display) -> CodecError {
        CodecError {
            header: self,
            reason: format!("{reason:#}"),
        }
    }
}

/// A frame that passed [`Header::check`].
#[derive(Debug)]
pub struct CheckedFrame {
    header: Header,
    frame: Sensitive<Bytes>,
    items: usize,
}

impl CheckedFrame {
    /// The frame's header.
    pub fn header(&self) -> Header {
        self.header
    }

    /// See [`Checked::weight`](super::Checked::weight).
    pub fn weight(&self) -> usize {
        request::weight(self.items)
    }

    /// Decodes the request.
    ///
    /// # Errors
    /// A string is not UTF-8.
    pub fn decode(mut self) -> Result<(kafka::RequestHeader, ExtendedRequest), CodecError> {
        let Header { api, version, .. } = self.header;
        kafka::RequestHeader::decode(&mut self.frame.0, 1 + i16::from(api.is_flexible(version)))
            .and_then(|header| Ok((header, api.decode(&mut self.frame.0, version)?)))
            .map_err(|error| self.header.error(error))
    }
}
