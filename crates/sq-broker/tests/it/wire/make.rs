//! Requests and responses of every API and version, made from a seed.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::create_topics_request::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig,
};
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::fetch_request::{
    FetchPartition, FetchTopic, ForgottenTopic, ReplicaState,
};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::protocol::{Encodable, StrBytes};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::DescribeRollsRequest;
use sq_protocol::table::{AnyRequest, ApiId};
use uuid::Uuid;

/// The APIs that [`Make`] knows, in every version. The schema tests of sq-protocol have all APIs.
pub(crate) fn every_version() -> impl Iterator<Item = (ApiId, i16)> {
    use ApiId as A;
    let apis = [
        A::Produce,
        A::Fetch,
        A::ListOffsets,
        A::Metadata,
        A::FindCoordinator,
        A::ApiVersions,
        A::CreateTopics,
        A::DeleteTopics,
        A::DeleteRecords,
        A::InitProducerId,
        A::OffsetForLeaderEpoch,
        A::DescribeConfigs,
        A::DescribeCluster,
        A::DescribeRolls,
    ];
    apis.into_iter()
        .flat_map(|api| super::encodable(api).map(move |version| (api, version)))
}

/// Makes messages in one version.
pub(crate) struct Make {
    random: StdRng,
    version: i16,
    flexible: bool,
}

impl Make {
    pub(crate) fn new(seed: u64, api: ApiId, version: i16) -> Self {
        let flexible = api.is_flexible(version);
        Self {
            random: StdRng::seed_from_u64(seed),
            version,
            flexible,
        }
    }

    pub(crate) fn number<T>(&mut self) -> T
    where
        rand::distr::StandardUniform: rand::distr::Distribution<T>,
    {
        self.random.random()
    }

    /// A list of zero to three elements.
    pub(crate) fn list<T>(&mut self, mut one: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let count = self.random.random_range(0..4);
        (0..count).map(|_| one(self)).collect()
    }

    pub(crate) fn maybe<T>(&mut self, one: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.random.random_bool(0.7).then(|| one(self))
    }

    pub(crate) fn text(&mut self) -> StrBytes {
        // The longest string needs a two-byte varint, and each é takes two bytes of UTF-8.
        let length = [0, 1, 5, 130][self.random.random_range(0..4)];
        StrBytes::from_string("é".repeat(length))
    }

    pub(crate) fn bytes(&mut self) -> Bytes {
        let length = [0, 1, 61, 200][self.random.random_range(0..4)];
        let mut bytes = vec![0; length];
        self.random.fill(&mut bytes[..]);
        bytes.into()
    }

    pub(crate) fn uuid(&mut self) -> Uuid {
        Uuid::from_u128(self.number())
    }

    pub(crate) fn since<T>(&mut self, version: i16, one: impl FnOnce(&mut Self) -> T, or: T) -> T {
        if self.version >= version {
            one(self)
        } else {
            or
        }
    }

    /// Unknown tagged fields, if the version is flexible.
    pub(crate) fn tags(&mut self) -> BTreeMap<i32, Bytes> {
        if !self.flexible {
            return BTreeMap::new();
        }
        self.list(|make| (make.random.random_range(20..20_000), make.bytes()))
            .into_iter()
            .collect()
    }

    pub(crate) fn request(&mut self, api: ApiId) -> AnyRequest {
        match api {
            ApiId::Produce => AnyRequest::Produce(self.produce()),
            ApiId::Fetch => AnyRequest::Fetch(self.fetch()),
            ApiId::ListOffsets => AnyRequest::ListOffsets(self.list_offsets()),
            ApiId::Metadata => AnyRequest::Metadata(self.metadata()),
            ApiId::FindCoordinator => AnyRequest::FindCoordinator(self.find_coordinator()),
            ApiId::ApiVersions => AnyRequest::ApiVersions(self.api_versions()),
            ApiId::CreateTopics => AnyRequest::CreateTopics(self.create_topics()),
            ApiId::DeleteTopics => AnyRequest::DeleteTopics(self.delete_topics()),
            ApiId::DeleteRecords => AnyRequest::DeleteRecords(self.delete_records()),
            ApiId::InitProducerId => AnyRequest::InitProducerId(self.init_producer_id()),
            ApiId::OffsetForLeaderEpoch => AnyRequest::OffsetForLeaderEpoch(self.epoch_ends()),
            ApiId::DescribeConfigs => AnyRequest::DescribeConfigs(self.describe_configs()),
            ApiId::DescribeCluster => AnyRequest::DescribeCluster(self.describe_cluster()),
            ApiId::DescribeRolls => AnyRequest::DescribeRolls(DescribeRollsRequest {
                topic: self.text().into(),
                partition: self.number(),
                most: self.number(),
            }),
            other => unreachable!("{other:?}"),
        }
    }

    fn produce(&mut self) -> kafka::ProduceRequest {
        kafka::ProduceRequest::default()
            .with_transactional_id(self.maybe(|m| m.text().into()))
            .with_acks(self.number())
            .with_timeout_ms(self.number())
            .with_topic_data(self.list(|m| {
                let topic = TopicProduceData::default();
                let topic = if m.version <= 12 {
                    topic.with_name(m.text().into())
                } else {
                    topic.with_topic_id(m.uuid())
                };
                topic
                    .with_partition_data(m.list(|m| {
                        PartitionProduceData::default()
                            .with_index(m.number())
                            .with_records(m.maybe(Self::bytes))
                            .with_unknown_tagged_fields(m.tags())
                    }))
                    .with_unknown_tagged_fields(m.tags())
            }))
            .with_unknown_tagged_fields(self.tags())
    }

    fn fetch(&mut self) -> kafka::FetchRequest {
        let replica = if self.version <= 14 {
            self.number::<i32>()
        } else {
            -1
        };
        kafka::FetchRequest::default()
            .with_cluster_id(self.since(12, |m| m.maybe(Self::text), None))
            .with_replica_id(replica.into())
            .with_replica_state(self.since(
                15,
                |m| {
                    ReplicaState::default()
                        .with_replica_id(m.number::<i32>().into())
                        .with_replica_epoch(m.number())
                        .with_unknown_tagged_fields(m.tags())
                },
                ReplicaState::default(),
            ))
            .with_max_wait_ms(self.number())
            .with_min_bytes(self.number())
            .with_max_bytes(self.number())
            .with_isolation_level(self.number())
            .with_session_id(self.since(7, Self::number, 0))
            .with_session_epoch(self.since(7, Self::number, -1))
            .with_topics(self.list(Self::fetch_topic))
            .with_forgotten_topics_data(self.since(7, |m| m.list(Self::forgotten), Vec::new()))
            .with_rack_id(self.since(11, Self::text, StrBytes::new()))
            .with_unknown_tagged_fields(self.tags())
    }

    fn fetch_topic(&mut self) -> FetchTopic {
        let named = self.version <= 12;
        let topic = FetchTopic::default();
        let topic = if named {
            topic.with_topic(self.text().into())
        } else {
            topic.with_topic_id(self.uuid())
        };
        topic
            .with_partitions(self.list(|m| {
                FetchPartition::default()
                    .with_partition(m.number())
                    .with_current_leader_epoch(m.since(9, Self::number, -1))
                    .with_fetch_offset(m.number())
                    .with_last_fetched_epoch(m.since(12, Self::number, -1))
                    .with_log_start_offset(m.since(5, Self::number, -1))
                    .with_partition_max_bytes(m.number())
                    .with_replica_directory_id(m.since(17, Self::uuid, Uuid::nil()))
                    .with_unknown_tagged_fields(m.tags())
            }))
            .with_unknown_tagged_fields(self.tags())
    }

    fn forgotten(&mut self) -> ForgottenTopic {
        let topic = ForgottenTopic::default();
        let topic = if self.version <= 12 {
            topic.with_topic(self.text().into())
        } else {
            topic.with_topic_id(self.uuid())
        };
        topic
            .with_partitions(self.list(Self::number))
            .with_unknown_tagged_fields(self.tags())
    }

    fn list_offsets(&mut self) -> kafka::ListOffsetsRequest {
        kafka::ListOffsetsRequest::default()
            .with_replica_id(self.number::<i32>().into())
            .with_isolation_level(self.since(2, Self::number, 0))
            .with_topics(self.list(|m| {
                ListOffsetsTopic::default()
                    .with_name(m.text().into())
                    .with_partitions(m.list(|m| {
                        ListOffsetsPartition::default()
                            .with_partition_index(m.number())
                            .with_current_leader_epoch(m.since(4, Self::number, -1))
                            .with_timestamp(m.number())
                            .with_unknown_tagged_fields(m.tags())
                    }))
                    .with_unknown_tagged_fields(m.tags())
            }))
            .with_timeout_ms(self.since(10, Self::number, 0))
            .with_unknown_tagged_fields(self.tags())
    }

    fn metadata(&mut self) -> kafka::MetadataRequest {
        let topics = |m: &mut Self| {
            m.list(|m| {
                let name = if m.version >= 10 {
                    m.maybe(Self::text)
                } else {
                    Some(m.text())
                };
                MetadataRequestTopic::default()
                    .with_topic_id(m.since(10, Self::uuid, Uuid::nil()))
                    .with_name(name.map(Into::into))
                    .with_unknown_tagged_fields(m.tags())
            })
        };
        let topics = if self.version >= 1 {
            self.maybe(topics)
        } else {
            Some(topics(self))
        };
        let cluster = (8..=10).contains(&self.version) && self.number();
        kafka::MetadataRequest::default()
            .with_topics(topics)
            .with_allow_auto_topic_creation(self.since(4, Self::number, true))
            .with_include_cluster_authorized_operations(cluster)
            .with_include_topic_authorized_operations(self.since(8, Self::number, false))
            .with_unknown_tagged_fields(self.tags())
    }

    fn find_coordinator(&mut self) -> kafka::FindCoordinatorRequest {
        let request = kafka::FindCoordinatorRequest::default()
            .with_key_type(self.since(1, Self::number, 0))
            .with_coordinator_keys(self.since(4, |m| m.list(Self::text), Vec::new()))
            .with_unknown_tagged_fields(self.tags());
        if self.version <= 3 {
            request.with_key(self.text())
        } else {
            request
        }
    }

    fn api_versions(&mut self) -> kafka::ApiVersionsRequest {
        kafka::ApiVersionsRequest::default()
            .with_client_software_name(self.since(3, Self::text, StrBytes::new()))
            .with_client_software_version(self.since(3, Self::text, StrBytes::new()))
            .with_unknown_tagged_fields(self.tags())
    }

    fn create_topics(&mut self) -> kafka::CreateTopicsRequest {
        kafka::CreateTopicsRequest::default()
            .with_topics(self.list(|m| {
                CreatableTopic::default()
                    .with_name(m.text().into())
                    .with_num_partitions(m.number())
                    .with_replication_factor(m.number())
                    .with_assignments(m.list(|m| {
                        CreatableReplicaAssignment::default()
                            .with_partition_index(m.number())
                            .with_broker_ids(m.list(|m| m.number::<i32>().into()))
                            .with_unknown_tagged_fields(m.tags())
                    }))
                    .with_configs(m.list(|m| {
                        CreatableTopicConfig::default()
                            .with_name(m.text())
                            .with_value(m.maybe(Self::text))
                            .with_unknown_tagged_fields(m.tags())
                    }))
                    .with_unknown_tagged_fields(m.tags())
            }))
            .with_timeout_ms(self.number())
            .with_validate_only(self.number())
            .with_unknown_tagged_fields(self.tags())
    }

    fn delete_topics(&mut self) -> kafka::DeleteTopicsRequest {
        let request = kafka::DeleteTopicsRequest::default()
            .with_timeout_ms(self.number())
            .with_unknown_tagged_fields(self.tags());
        if self.version <= 5 {
            return request.with_topic_names(self.list(|m| m.text().into()));
        }
        request.with_topics(self.list(|m| {
            DeleteTopicState::default()
                .with_name(m.maybe(|m| m.text().into()))
                .with_topic_id(m.uuid())
                .with_unknown_tagged_fields(m.tags())
        }))
    }

    fn delete_records(&mut self) -> kafka::DeleteRecordsRequest {
        kafka::DeleteRecordsRequest::default()
            .with_topics(self.list(|m| {
                DeleteRecordsTopic::default()
                    .with_name(m.text().into())
                    .with_partitions(m.list(|m| {
                        DeleteRecordsPartition::default()
                            .with_partition_index(m.number())
                            .with_offset(m.number())
                            .with_unknown_tagged_fields(m.tags())
                    }))
                    .with_unknown_tagged_fields(m.tags())
            }))
            .with_timeout_ms(self.number())
            .with_unknown_tagged_fields(self.tags())
    }

    fn init_producer_id(&mut self) -> kafka::InitProducerIdRequest {
        kafka::InitProducerIdRequest::default()
            .with_transactional_id(self.maybe(|m| m.text().into()))
            .with_transaction_timeout_ms(self.number())
            .with_producer_id(self.since(3, |m| m.number::<i64>().into(), (-1).into()))
            .with_producer_epoch(self.since(3, Self::number, -1))
            .with_unknown_tagged_fields(self.tags())
    }

    fn epoch_ends(&mut self) -> kafka::OffsetForLeaderEpochRequest {
        let replica = self.since(3, Self::number, -2);
        kafka::OffsetForLeaderEpochRequest::default()
            .with_replica_id(replica.into())
            .with_topics(self.list(|m| {
                OffsetForLeaderTopic::default()
                    .with_topic(m.text().into())
                    .with_partitions(m.list(|m| {
                        OffsetForLeaderPartition::default()
                            .with_partition(m.number())
                            .with_current_leader_epoch(m.number())
                            .with_leader_epoch(m.number())
                            .with_unknown_tagged_fields(m.tags())
                    }))
                    .with_unknown_tagged_fields(m.tags())
            }))
            .with_unknown_tagged_fields(self.tags())
    }

    fn describe_configs(&mut self) -> kafka::DescribeConfigsRequest {
        kafka::DescribeConfigsRequest::default()
            .with_resources(self.list(|m| {
                DescribeConfigsResource::default()
                    .with_resource_type(m.number())
                    .with_resource_name(m.text())
                    .with_configuration_keys(m.maybe(|m| m.list(Self::text)))
                    .with_unknown_tagged_fields(m.tags())
            }))
            .with_include_synonyms(self.number())
            .with_include_documentation(self.since(3, Self::number, false))
            .with_unknown_tagged_fields(self.tags())
    }

    fn describe_cluster(&mut self) -> kafka::DescribeClusterRequest {
        kafka::DescribeClusterRequest::default()
            .with_include_cluster_authorized_operations(self.number())
            .with_endpoint_type(self.since(1, Self::number, 1))
            .with_include_fenced_brokers(self.since(2, Self::number, false))
            .with_unknown_tagged_fields(self.tags())
    }
}

/// A request made from a seed, and its frame.
pub(crate) fn request(seed: u64, api: ApiId, version: i16) -> (AnyRequest, Bytes) {
    let mut make = Make::new(seed, api, version);
    let client_id = make.maybe(Make::text);
    let tags = make.tags();
    let body = make.request(api);
    let frame = frame(api, version, client_id, tags, &body);
    (body, frame)
}

/// A request's frame, by `kafka-protocol`'s encoders.
fn frame(
    api: ApiId,
    version: i16,
    client_id: Option<StrBytes>,
    tags: BTreeMap<i32, Bytes>,
    body: &AnyRequest,
) -> Bytes {
    let mut out = BytesMut::new();
    let header_version = if api.is_flexible(version) { 2 } else { 1 };
    kafka::RequestHeader::default()
        .with_request_api_key(api.key())
        .with_request_api_version(version)
        .with_correlation_id(77)
        .with_client_id(client_id)
        .with_unknown_tagged_fields(tags)
        .encode(&mut out, header_version)
        .unwrap();
    encode_body(body, &mut out, version);
    out.freeze()
}

fn encode_body(body: &AnyRequest, out: &mut BytesMut, version: i16) {
    match body {
        AnyRequest::Produce(body) => body.encode(out, version),
        AnyRequest::Fetch(body) => body.encode(out, version),
        AnyRequest::ListOffsets(body) => body.encode(out, version),
        AnyRequest::Metadata(body) => body.encode(out, version),
        AnyRequest::FindCoordinator(body) => body.encode(out, version),
        AnyRequest::ApiVersions(body) => body.encode(out, version),
        AnyRequest::CreateTopics(body) => body.encode(out, version),
        AnyRequest::DeleteTopics(body) => body.encode(out, version),
        AnyRequest::DeleteRecords(body) => body.encode(out, version),
        AnyRequest::InitProducerId(body) => body.encode(out, version),
        AnyRequest::OffsetForLeaderEpoch(body) => body.encode(out, version),
        AnyRequest::DescribeConfigs(body) => body.encode(out, version),
        AnyRequest::DescribeCluster(body) => body.encode(out, version),
        AnyRequest::DescribeRolls(body) => body.encode(out, version),
        other => unreachable!("{other:?}"),
    }
    .unwrap();
}

/// A request header with a null client id, followed by `rest`.
pub(crate) fn raw(key: i16, version: i16, flexible: bool, rest: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i16(key);
    out.put_i16(version);
    out.put_i32(77);
    out.put_i16(-1);
    if flexible {
        out.put_u8(0);
    }
    out.put_slice(rest);
    out.freeze()
}
