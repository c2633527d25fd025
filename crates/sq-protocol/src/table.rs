//! The table of all APIs that the broker serves.
//!
//! To add an API, add a row here, a request schema to `schemas.rs`, its name to `throttle_time.rs` and `error_codes.rs`, and an arm to the broker's
//! `handlers/dispatch.rs` and `handlers/authorize`. `ApiVersions`, the request metrics, the schema
//! tests and the fuzz target follow the table.
//!
//! Rules:
//! - A new API needs sequences in sq-broker's `tests/clients/comparison/areas`. Fix each difference from Kafka, or list it in
//!   `differences.toml`. A version that sq does not serve needs an `[[unserved]]` reason there.
//! - After changing that file or this one, run `python3 .ci/protocol_reference.py --write`, or CI finds the manual outdated.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Decodable, Encodable, Message};

use super::admin::{cluster, rolls};
use super::chunks::Chunks;
use super::fetch::FetchResponse;
use super::metadata::MetadataResponse;
use super::schema::Struct;
use super::sensitive::Sensitive;
use super::{legacy_requests, legacy_responses, schemas, txn_commit};

/// The first flexible version of an API that has none.
const NEVER: i16 = i16::MAX;

/// Keys from here on are sq's own. `ApiVersions` lists them only for a request with [`PRIVATE_APIS_TAG`].
pub const FIRST_PRIVATE_KEY: i16 = i16::from_be_bytes(*b"sq");

/// An empty tagged field. Other servers and released brokers ignore it.
pub const PRIVATE_APIS_TAG: i32 = FIRST_PRIVATE_KEY as i32;

macro_rules! apis {
    ($($name:ident = $key:literal, $versions:expr, $flexible:expr, $schema:ident, $request:ty => $response:ty;)*) => {
        /// An API in the table. The discriminant is its key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(i16)]
        pub enum ApiId {
            $($name = $key,)*
        }

        /// A request body. Its strings and bytes share the frame's memory.
        #[derive(Debug)]
        pub enum AnyRequest {
            $($name($request),)*
        }

        /// A response body.
        #[derive(Debug)]
        pub enum AnyResponse {
            $($name($response),)*
        }

        $(impl From<$response> for AnyResponse {
            fn from(body: $response) -> Self {
                Self::$name(body)
            }
        })*

        impl ApiId {
            /// Every API, in the order of their keys.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            pub const fn from_key(key: i16) -> Option<Self> {
                match key { $($key => Some(Self::$name),)* _ => None }
            }

            /// The supported versions.
            pub const fn versions(self) -> RangeInclusive<i16> {
                match self { $(Self::$name => $versions,)* }
            }

            /// The first version with compact lengths and tagged fields (KIP-482).
            pub(super) const fn flexible_from(self) -> i16 {
                match self { $(Self::$name => $flexible,)* }
            }

            pub(super) fn schema(self) -> &'static Struct {
                match self { $(Self::$name => &schemas::$schema,)* }
            }

            pub(super) fn decode(self, body: &mut Bytes, version: i16) -> anyhow::Result<AnyRequest> {
                if let Some(decoded) = legacy_requests::decode(self, body, version) {
                    return decoded;
                }
                match self {
                    $(Self::$name => {
                        Decodable::decode(body, self.codec_version::<$request>(version)).map(AnyRequest::$name)
                    })*
                }
            }
        }

        impl AnyResponse {
            /// Appends the body to `out`.
            pub(super) fn append_to(self, out: &mut Chunks, version: i16) -> anyhow::Result<()> {
                if let Some(encoded) = legacy_responses::encode(&self, out.own(), version) {
                    return encoded;
                }
                match self { $(Self::$name(body) => body.append_to(out, ApiId::$name, version),)* }
            }
        }
    };
}

// Name = key, versions, first flexible version, schema, request => response.
apis! {
    Produce = 0, 3..=13, 9, PRODUCE, kafka::ProduceRequest => kafka::ProduceResponse;
    Fetch = 1, 4..=18, 12, FETCH, kafka::FetchRequest => FetchResponse;
    ListOffsets = 2, 0..=11, 6, LIST_OFFSETS, kafka::ListOffsetsRequest => kafka::ListOffsetsResponse;
    Metadata = 3, 0..=13, 9, METADATA, kafka::MetadataRequest => MetadataResponse;
    OffsetCommit = 8, 0..=10, 8, OFFSET_COMMIT, kafka::OffsetCommitRequest => kafka::OffsetCommitResponse;
    OffsetFetch = 9, 0..=10, 6, OFFSET_FETCH, kafka::OffsetFetchRequest => kafka::OffsetFetchResponse;
    FindCoordinator = 10, 0..=6, 3, FIND_COORDINATOR, kafka::FindCoordinatorRequest => kafka::FindCoordinatorResponse;
    JoinGroup = 11, 0..=9, 6, JOIN_GROUP, kafka::JoinGroupRequest => kafka::JoinGroupResponse;
    Heartbeat = 12, 0..=4, 4, HEARTBEAT, kafka::HeartbeatRequest => kafka::HeartbeatResponse;
    LeaveGroup = 13, 0..=5, 4, LEAVE_GROUP, kafka::LeaveGroupRequest => kafka::LeaveGroupResponse;
    SyncGroup = 14, 0..=5, 4, SYNC_GROUP, kafka::SyncGroupRequest => kafka::SyncGroupResponse;
    DescribeGroups = 15, 0..=6, 5, DESCRIBE_GROUPS, kafka::DescribeGroupsRequest => kafka::DescribeGroupsResponse;
    ListGroups = 16, 0..=5, 3, LIST_GROUPS, kafka::ListGroupsRequest => kafka::ListGroupsResponse;
    SaslHandshake = 17, 0..=1, NEVER, SASL_HANDSHAKE, kafka::SaslHandshakeRequest => kafka::SaslHandshakeResponse;
    ApiVersions = 18, 0..=5, 3, API_VERSIONS, kafka::ApiVersionsRequest => kafka::ApiVersionsResponse;
    CreateTopics = 19, 0..=7, 5, CREATE_TOPICS, kafka::CreateTopicsRequest => kafka::CreateTopicsResponse;
    DeleteTopics = 20, 0..=6, 4, DELETE_TOPICS, kafka::DeleteTopicsRequest => kafka::DeleteTopicsResponse;
    DeleteRecords = 21, 0..=2, 2, DELETE_RECORDS, kafka::DeleteRecordsRequest => kafka::DeleteRecordsResponse;
    InitProducerId = 22, 0..=5, 2, INIT_PRODUCER_ID, kafka::InitProducerIdRequest => kafka::InitProducerIdResponse;
    OffsetForLeaderEpoch = 23, 0..=4, 4, OFFSET_FOR_LEADER_EPOCH,
        kafka::OffsetForLeaderEpochRequest => kafka::OffsetForLeaderEpochResponse;
    AddPartitionsToTxn = 24, 0..=3, 3, ADD_PARTITIONS_TO_TXN,
        kafka::AddPartitionsToTxnRequest => kafka::AddPartitionsToTxnResponse;
    AddOffsetsToTxn = 25, 0..=4, 3, ADD_OFFSETS_TO_TXN, kafka::AddOffsetsToTxnRequest => kafka::AddOffsetsToTxnResponse;
    EndTxn = 26, 0..=5, 3, END_TXN, kafka::EndTxnRequest => kafka::EndTxnResponse;
    WriteTxnMarkers = 27, 0..=2, 1, WRITE_TXN_MARKERS, kafka::WriteTxnMarkersRequest => kafka::WriteTxnMarkersResponse;
    TxnOffsetCommit = 28, 0..=6, 3, TXN_OFFSET_COMMIT, txn_commit::TxnOffsetCommitRequest => txn_commit::TxnOffsetCommitResponse;
    DescribeAcls = 29, 0..=3, 2, DESCRIBE_ACLS, kafka::DescribeAclsRequest => kafka::DescribeAclsResponse;
    CreateAcls = 30, 0..=3, 2, CREATE_ACLS, kafka::CreateAclsRequest => kafka::CreateAclsResponse;
    DeleteAcls = 31, 0..=3, 2, DELETE_ACLS, kafka::DeleteAclsRequest => kafka::DeleteAclsResponse;
    DescribeConfigs = 32, 0..=4, 4, DESCRIBE_CONFIGS, kafka::DescribeConfigsRequest => kafka::DescribeConfigsResponse;
    AlterConfigs = 33, 0..=2, 2, ALTER_CONFIGS, kafka::AlterConfigsRequest => kafka::AlterConfigsResponse;
    AlterReplicaLogDirs = 34, 1..=2, 2, ALTER_REPLICA_LOG_DIRS,
        kafka::AlterReplicaLogDirsRequest => kafka::AlterReplicaLogDirsResponse;
    DescribeLogDirs = 35, 0..=5, 2, DESCRIBE_LOG_DIRS, kafka::DescribeLogDirsRequest => kafka::DescribeLogDirsResponse;
    SaslAuthenticate = 36, 0..=2, 2, SASL_AUTHENTICATE,
        Sensitive<kafka::SaslAuthenticateRequest> => kafka::SaslAuthenticateResponse;
    CreatePartitions = 37, 0..=3, 2, CREATE_PARTITIONS,
        kafka::CreatePartitionsRequest => kafka::CreatePartitionsResponse;
    DeleteGroups = 42, 0..=3, 2, DELETE_GROUPS, kafka::DeleteGroupsRequest => kafka::DeleteGroupsResponse;
    ElectLeaders = 43, 0..=2, 2, ELECT_LEADERS, kafka::ElectLeadersRequest => kafka::ElectLeadersResponse;
    IncrementalAlterConfigs = 44, 0..=1, 1, INCREMENTAL_ALTER_CONFIGS,
        kafka::IncrementalAlterConfigsRequest => kafka::IncrementalAlterConfigsResponse;
    AlterPartitionReassignments = 45, 0..=1, 0, ALTER_PARTITION_REASSIGNMENTS,
        kafka::AlterPartitionReassignmentsRequest => kafka::AlterPartitionReassignmentsResponse;
    ListPartitionReassignments = 46, 0..=0, 0, LIST_PARTITION_REASSIGNMENTS,
        kafka::ListPartitionReassignmentsRequest => kafka::ListPartitionReassignmentsResponse;
    OffsetDelete = 47, 0..=0, NEVER, OFFSET_DELETE, kafka::OffsetDeleteRequest => kafka::OffsetDeleteResponse;
    DescribeClientQuotas = 48, 0..=1, 1, DESCRIBE_CLIENT_QUOTAS,
        kafka::DescribeClientQuotasRequest => kafka::DescribeClientQuotasResponse;
    AlterClientQuotas = 49, 0..=1, 1, ALTER_CLIENT_QUOTAS,
        kafka::AlterClientQuotasRequest => kafka::AlterClientQuotasResponse;
    DescribeUserScramCredentials = 50, 0..=0, 0, DESCRIBE_USER_SCRAM_CREDENTIALS,
        kafka::DescribeUserScramCredentialsRequest => kafka::DescribeUserScramCredentialsResponse;
    AlterUserScramCredentials = 51, 0..=0, 0, ALTER_USER_SCRAM_CREDENTIALS,
        Sensitive<kafka::AlterUserScramCredentialsRequest> => kafka::AlterUserScramCredentialsResponse;
    DescribeQuorum = 55, 0..=2, 0, DESCRIBE_QUORUM, kafka::DescribeQuorumRequest => kafka::DescribeQuorumResponse;
    DescribeCluster = 60, 0..=2, 0, DESCRIBE_CLUSTER, kafka::DescribeClusterRequest => kafka::DescribeClusterResponse;
    DescribeProducers = 61, 0..=0, 0, DESCRIBE_PRODUCERS,
        kafka::DescribeProducersRequest => kafka::DescribeProducersResponse;
    DescribeTransactions = 65, 0..=0, 0, DESCRIBE_TRANSACTIONS,
        kafka::DescribeTransactionsRequest => kafka::DescribeTransactionsResponse;
    ListTransactions = 66, 0..=2, 0, LIST_TRANSACTIONS, kafka::ListTransactionsRequest => kafka::ListTransactionsResponse;
    ConsumerGroupHeartbeat = 68, 0..=1, 0, CONSUMER_GROUP_HEARTBEAT,
        kafka::ConsumerGroupHeartbeatRequest => kafka::ConsumerGroupHeartbeatResponse;
    ConsumerGroupDescribe = 69, 0..=1, 0, CONSUMER_GROUP_DESCRIBE,
        kafka::ConsumerGroupDescribeRequest => kafka::ConsumerGroupDescribeResponse;
    ListConfigResources = 74, 0..=1, 0, LIST_CONFIG_RESOURCES,
        kafka::ListConfigResourcesRequest => kafka::ListConfigResourcesResponse;
    DescribeTopicPartitions = 75, 0..=0, 0, DESCRIBE_TOPIC_PARTITIONS,
        kafka::DescribeTopicPartitionsRequest => kafka::DescribeTopicPartitionsResponse;
    ShareGroupHeartbeat = 76, 1..=1, 0, SHARE_GROUP_HEARTBEAT,
        kafka::ShareGroupHeartbeatRequest => kafka::ShareGroupHeartbeatResponse;
    ShareGroupDescribe = 77, 1..=1, 0, SHARE_GROUP_DESCRIBE,
        kafka::ShareGroupDescribeRequest => kafka::ShareGroupDescribeResponse;
    ShareFetch = 78, 1..=2, 0, SHARE_FETCH, kafka::ShareFetchRequest => kafka::ShareFetchResponse;
    ShareAcknowledge = 79, 1..=2, 0, SHARE_ACKNOWLEDGE, kafka::ShareAcknowledgeRequest => kafka::ShareAcknowledgeResponse;
    DescribeShareGroupOffsets = 90, 0..=1, 0, DESCRIBE_SHARE_GROUP_OFFSETS,
        kafka::DescribeShareGroupOffsetsRequest => kafka::DescribeShareGroupOffsetsResponse;
    AlterShareGroupOffsets = 91, 0..=0, 0, ALTER_SHARE_GROUP_OFFSETS,
        kafka::AlterShareGroupOffsetsRequest => kafka::AlterShareGroupOffsetsResponse;
    DeleteShareGroupOffsets = 92, 0..=0, 0, DELETE_SHARE_GROUP_OFFSETS,
        kafka::DeleteShareGroupOffsetsRequest => kafka::DeleteShareGroupOffsetsResponse;
    DescribeRolls = 29553, 0..=0, NEVER, DESCRIBE_ROLLS, rolls::DescribeRollsRequest => rolls::DescribeRollsResponse;
    ClusterAdmin = 29554, 0..=1, NEVER, CLUSTER_ADMIN,
        cluster::ClusterAdminRequest => cluster::ClusterAdminResponse;
}

impl ApiId {
    pub const fn key(self) -> i16 {
        self as i16
    }

    /// Whether `ApiVersions` lists the API.
    pub(super) const fn is_advertised(self) -> bool {
        self.key() < FIRST_PRIVATE_KEY
    }

    /// The versions that `ApiVersions` lists. Produce starts at 0, or librdkafka would not compress.
    pub(super) const fn advertised(self) -> RangeInclusive<i16> {
        match self {
            Self::Produce => 0..=*self.versions().end(),
            _ => self.versions(),
        }
    }

    /// Whether this version identifies topics only by id, where earlier ones have names.
    pub const fn has_topic_ids(self, version: i16) -> bool {
        match self {
            Self::Produce | Self::Fetch => version >= 13,
            Self::OffsetCommit | Self::OffsetFetch => version >= 10,
            Self::TxnOffsetCommit => version >= 6,
            _ => false,
        }
    }

    pub const fn is_flexible(self, version: i16) -> bool {
        version >= self.flexible_from()
    }

    /// Never for `ApiVersions`, which a client must read before it knows the version (KIP-511).
    pub const fn has_flexible_response_header(self, version: i16) -> bool {
        !matches!(self, Self::ApiVersions) && self.is_flexible(version)
    }

    /// `kafka-protocol` lacks the versions that Kafka 4 removed. Those without
    /// a codec in this crate have the layout of the oldest version that it knows.
    fn codec_version<M: Message>(self, version: i16) -> i16 {
        if self.versions().contains(&version) {
            version.max(M::VERSIONS.min)
        } else {
            version
        }
    }
}

trait ResponseMessage {
    fn append_to(self, out: &mut Chunks, api: ApiId, version: i16) -> anyhow::Result<()>;
}

impl<M: Encodable + Message> ResponseMessage for M {
    fn append_to(self, out: &mut Chunks, api: ApiId, version: i16) -> anyhow::Result<()> {
        let version = api.codec_version::<M>(version);
        out.own().reserve(self.compute_size(version)?);
        self.encode(out.own(), version)
    }
}

impl ResponseMessage for MetadataResponse {
    fn append_to(self, out: &mut Chunks, _: ApiId, version: i16) -> anyhow::Result<()> {
        self.encode(out, version)
    }
}

/// Has its own encoder, which does not copy the batches.
impl ResponseMessage for FetchResponse {
    fn append_to(self, out: &mut Chunks, _: ApiId, version: i16) -> anyhow::Result<()> {
        out.own().reserve(self.own_size());
        Ok(self.encode(out, version)?)
    }
}

#[test]
fn keys_and_versions_match_the_kafka_protocol() {
    assert!(ApiId::ALL.is_sorted_by_key(|api| api.key()));
    for &api in ApiId::ALL.iter().filter(|api| api.is_advertised()) {
        let key = kafka::ApiKey::try_from(api.key()).unwrap();
        assert_eq!(format!("{key:?}"), format!("{api:?}"));
        assert!(*api.versions().end() <= key.valid_versions().max, "{api:?}");
        let known = key.valid_versions().min;
        for version in api.versions().filter(|version| *version >= known) {
            assert_eq!(
                (
                    key.request_header_version(version),
                    key.response_header_version(version)
                ),
                (
                    1 + i16::from(api.is_flexible(version)),
                    api.has_flexible_response_header(version).into()
                ),
                "{api:?} {version}"
            );
        }
    }
}
