//! Response encoding, checked against `kafka-protocol` in every version.

use bytes::{Buf, Bytes};
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use kafka_protocol::messages::fetch_response::{
    EpochEndOffset as Diverging, FetchableTopicResponse, PartitionData,
};
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::protocol::{Decodable, Encodable};
use proptest::prelude::{ProptestConfig, any, proptest};
use sq_protocol::admin::rolls::RollEntry;
use sq_protocol::table::{AnyResponse, ApiId};
use sq_protocol::{
    DescribeRollsResponse, Encoded, FetchResponse, FetchedPartition, FetchedTopic, response,
};
use uuid::Uuid;

use super::encode;
use super::make::{Make, every_version};

impl Make {
    /// A response with every field set that a handler may set, whatever the version.
    fn response(&mut self, api: ApiId) -> AnyResponse {
        match api {
            ApiId::Produce => AnyResponse::Produce(self.produced()),
            ApiId::Fetch => AnyResponse::Fetch(self.fetched()),
            ApiId::ListOffsets => AnyResponse::ListOffsets(self.offsets()),
            ApiId::Metadata => AnyResponse::Metadata(self.topics_and_brokers().into()),
            ApiId::FindCoordinator => AnyResponse::FindCoordinator(self.coordinators()),
            ApiId::ApiVersions => {
                AnyResponse::ApiVersions(response::all_api_versions(self.number()))
            }
            ApiId::CreateTopics => AnyResponse::CreateTopics(self.created()),
            ApiId::DeleteTopics => AnyResponse::DeleteTopics(self.deleted()),
            ApiId::DeleteRecords => AnyResponse::DeleteRecords(self.watermarks()),
            ApiId::InitProducerId => AnyResponse::InitProducerId(
                kafka::InitProducerIdResponse::default()
                    .with_error_code(self.number())
                    .with_producer_id(self.number::<i64>().into())
                    .with_producer_epoch(self.number()),
            ),
            ApiId::OffsetForLeaderEpoch => AnyResponse::OffsetForLeaderEpoch(self.ended_epochs()),
            ApiId::DescribeConfigs => AnyResponse::DescribeConfigs(self.settings()),
            ApiId::DescribeCluster => AnyResponse::DescribeCluster(self.cluster()),
            ApiId::DescribeRolls => AnyResponse::DescribeRolls(self.rolls()),
            other => unreachable!("{other:?}"),
        }
    }

    fn produced(&mut self) -> kafka::ProduceResponse {
        kafka::ProduceResponse::default()
            .with_throttle_time_ms(self.number())
            .with_responses(self.list(|m| {
                TopicProduceResponse::default()
                    .with_name(m.text().into())
                    .with_topic_id(m.uuid())
                    .with_partition_responses(m.list(|m| {
                        PartitionProduceResponse::default()
                            .with_index(m.number())
                            .with_error_code(m.number())
                            .with_base_offset(m.number())
                            .with_log_append_time_ms(m.number())
                            .with_log_start_offset(m.number())
                            .with_error_message(m.maybe(Self::text))
                    }))
            }))
    }

    pub(crate) fn fetched(&mut self) -> FetchResponse {
        FetchResponse {
            throttle_time_ms: self.number(),
            error_code: self.number(),
            session_id: self.number(),
            topics: self.list(|m| FetchedTopic {
                name: m.text().into(),
                topic_id: m.uuid(),
                partitions: m.list(|m| FetchedPartition {
                    partition_index: m.number(),
                    error_code: m.number(),
                    high_watermark: m.number(),
                    last_stable_offset: m.number(),
                    log_start_offset: m.number(),
                    diverging_epoch: m.maybe(|m| (m.number(), m.number())),
                    records: m.list(Self::bytes),
                    ..FetchedPartition::default()
                }),
            }),
            node_endpoints: Vec::new(),
        }
    }

    fn offsets(&mut self) -> kafka::ListOffsetsResponse {
        kafka::ListOffsetsResponse::default().with_topics(self.list(|m| {
            ListOffsetsTopicResponse::default()
                .with_name(m.text().into())
                .with_partitions(m.list(|m| {
                    ListOffsetsPartitionResponse::default()
                        .with_partition_index(m.number())
                        .with_error_code(m.number())
                        .with_timestamp(m.number())
                        .with_offset(m.number())
                        .with_leader_epoch(m.number())
                }))
        }))
    }

    fn topics_and_brokers(&mut self) -> kafka::MetadataResponse {
        kafka::MetadataResponse::default()
            .with_brokers(self.list(|m| {
                MetadataResponseBroker::default()
                    .with_node_id(m.number::<i32>().into())
                    .with_host(m.text())
                    .with_port(m.number())
                    .with_rack(m.maybe(Self::text))
            }))
            .with_cluster_id(self.maybe(Self::text))
            .with_controller_id(self.number::<i32>().into())
            .with_cluster_authorized_operations(self.number())
            .with_topics(self.list(|m| {
                MetadataResponseTopic::default()
                    .with_error_code(m.number())
                    .with_name(m.maybe(|m| m.text().into()))
                    .with_topic_id(m.uuid())
                    .with_topic_authorized_operations(m.number())
                    .with_partitions(m.list(|m| {
                        MetadataResponsePartition::default()
                            .with_partition_index(m.number())
                            .with_leader_id(m.number::<i32>().into())
                            .with_leader_epoch(m.number())
                            .with_replica_nodes(m.list(|m| m.number::<i32>().into()))
                            .with_isr_nodes(m.list(|m| m.number::<i32>().into()))
                            .with_offline_replicas(m.list(|m| m.number::<i32>().into()))
                    }))
            }))
    }

    fn coordinators(&mut self) -> kafka::FindCoordinatorResponse {
        kafka::FindCoordinatorResponse::default()
            .with_throttle_time_ms(self.number())
            .with_coordinators(self.list(|m| {
                Coordinator::default()
                    .with_key(m.text())
                    .with_node_id(m.number::<i32>().into())
                    .with_host(m.text())
                    .with_port(m.number())
                    .with_error_code(m.number())
                    .with_error_message(m.maybe(Self::text))
            }))
    }

    fn created(&mut self) -> kafka::CreateTopicsResponse {
        kafka::CreateTopicsResponse::default().with_topics(self.list(|m| {
            CreatableTopicResult::default()
                .with_name(m.text().into())
                .with_topic_id(m.uuid())
                .with_error_code(m.number())
                .with_error_message(m.maybe(Self::text))
                .with_topic_config_error_code(m.number())
                .with_num_partitions(m.number())
                .with_replication_factor(m.number())
                .with_configs(m.maybe(|m| {
                    m.list(|m| {
                        CreatableTopicConfigs::default()
                            .with_name(m.text())
                            .with_value(m.maybe(Self::text))
                            .with_config_source(m.number())
                    })
                }))
        }))
    }

    fn deleted(&mut self) -> kafka::DeleteTopicsResponse {
        let named = |m: &mut Self| m.text().into();
        kafka::DeleteTopicsResponse::default().with_responses(self.list(|m| {
            DeletableTopicResult::default()
                .with_name(m.since(6, |m| m.maybe(named), Some(text("x".to_owned()))))
                .with_topic_id(m.uuid())
                .with_error_code(m.number())
                .with_error_message(m.maybe(Self::text))
        }))
    }

    fn watermarks(&mut self) -> kafka::DeleteRecordsResponse {
        kafka::DeleteRecordsResponse::default().with_topics(self.list(|m| {
            DeleteRecordsTopicResult::default()
                .with_name(m.text().into())
                .with_partitions(m.list(|m| {
                    DeleteRecordsPartitionResult::default()
                        .with_partition_index(m.number())
                        .with_low_watermark(m.number())
                        .with_error_code(m.number())
                }))
        }))
    }

    fn ended_epochs(&mut self) -> kafka::OffsetForLeaderEpochResponse {
        kafka::OffsetForLeaderEpochResponse::default().with_topics(self.list(|m| {
            OffsetForLeaderTopicResult::default()
                .with_topic(m.text().into())
                .with_partitions(m.list(|m| {
                    EpochEndOffset::default()
                        .with_partition(m.number())
                        .with_error_code(m.number())
                        .with_leader_epoch(m.number())
                        .with_end_offset(m.number())
                }))
        }))
    }

    fn settings(&mut self) -> kafka::DescribeConfigsResponse {
        kafka::DescribeConfigsResponse::default().with_results(self.list(|m| {
            DescribeConfigsResult::default()
                .with_error_code(m.number())
                .with_error_message(m.maybe(Self::text))
                .with_resource_type(m.number())
                .with_resource_name(m.text())
                .with_configs(m.list(|m| {
                    DescribeConfigsResourceResult::default()
                        .with_name(m.text())
                        .with_value(m.maybe(Self::text))
                        .with_config_source(m.number())
                        .with_config_type(m.number())
                        .with_documentation(m.maybe(Self::text))
                        .with_synonyms(m.list(|m| {
                            DescribeConfigsSynonym::default()
                                .with_name(m.text())
                                .with_value(m.maybe(Self::text))
                                .with_source(m.number())
                        }))
                }))
        }))
    }

    fn rolls(&mut self) -> DescribeRollsResponse {
        let roll = |m: &mut Self| RollEntry {
            from: m.number(),
            to: m.number(),
            end: m.number(),
            trigger: m.number(),
            switch_wall_ms: m.number(),
            soft_mark_us: m.number(),
            request_us: m.number(),
            ready_us: m.number(),
            sealed_us: m.number(),
            soft_mark_bytes: m.number(),
            switch_bytes: m.number(),
            overrun_bytes: m.number(),
            waited_us: m.number(),
            producer_gap_us: m.number(),
            tail_gap_us: m.number(),
            usual_gap_us: m.number(),
        };
        DescribeRollsResponse {
            error_code: self.number(),
            rolls: self.list(roll),
        }
    }

    fn cluster(&mut self) -> kafka::DescribeClusterResponse {
        kafka::DescribeClusterResponse::default()
            .with_error_code(self.number())
            .with_error_message(self.maybe(Self::text))
            .with_endpoint_type(self.number())
            .with_cluster_id(self.text())
            .with_controller_id(self.number::<i32>().into())
            .with_brokers(self.list(|m| {
                DescribeClusterBroker::default()
                    .with_broker_id(m.number::<i32>().into())
                    .with_host(m.text())
                    .with_port(m.number())
                    .with_is_fenced(m.number())
            }))
    }
}

fn text(text: String) -> kafka::TopicName {
    kafka::TopicName(text.into())
}

/// Checks a response's length and header, and returns its body.
fn body_of(api: ApiId, version: i16, encoded: &Encoded) -> Bytes {
    assert!(encoded.chunks().iter().all(|chunk| !chunk.is_empty()));
    let mut bytes = Bytes::from(encoded.chunks().concat());
    assert_eq!(bytes.len(), encoded.len());
    assert_eq!(bytes.get_u32() as usize, bytes.len());
    assert_eq!(bytes.get_i32(), 77);
    if api.has_flexible_response_header(version) {
        assert_eq!(bytes.get_u8(), 0, "no tagged fields in the header");
    }
    bytes
}

/// Reads a body to its end, and encodes it again.
fn again<M: Decodable + Encodable>(mut body: Bytes, version: i16) -> Vec<u8> {
    let message = M::decode(&mut body, version).unwrap();
    assert!(body.is_empty());
    let mut out = Vec::new();
    message.encode(&mut out, version).unwrap();
    out
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sq_sim::test_scale(16, 256)))]

    #[test]
    fn every_version_of_every_response_round_trips(seed in any::<u64>()) {
        for (api, version) in every_version() {
            let body = Make::new(seed, api, version).response(api);
            let encoded = encode(api, version, body);
            let body = body_of(api, version, &encoded);
            let reencoded = match api {
                ApiId::Produce => again::<kafka::ProduceResponse>(body.clone(), version),
                ApiId::Fetch => again::<kafka::FetchResponse>(body.clone(), version),
                ApiId::ListOffsets => again::<kafka::ListOffsetsResponse>(body.clone(), version),
                ApiId::Metadata => again::<kafka::MetadataResponse>(body.clone(), version),
                ApiId::FindCoordinator => again::<kafka::FindCoordinatorResponse>(body.clone(), version),
                ApiId::ApiVersions => again::<kafka::ApiVersionsResponse>(body.clone(), version),
                ApiId::CreateTopics => again::<kafka::CreateTopicsResponse>(body.clone(), version),
                ApiId::DeleteTopics => again::<kafka::DeleteTopicsResponse>(body.clone(), version),
                ApiId::DeleteRecords => again::<kafka::DeleteRecordsResponse>(body.clone(), version),
                ApiId::InitProducerId => again::<kafka::InitProducerIdResponse>(body.clone(), version),
                ApiId::OffsetForLeaderEpoch => {
                    again::<kafka::OffsetForLeaderEpochResponse>(body.clone(), version)
                }
                ApiId::DescribeConfigs => again::<kafka::DescribeConfigsResponse>(body.clone(), version),
                ApiId::DescribeCluster => again::<kafka::DescribeClusterResponse>(body.clone(), version),
                ApiId::DescribeRolls => again::<DescribeRollsResponse>(body.clone(), version),
                other => unreachable!("{other:?}"),
            };
            assert_eq!(reencoded, body, "{api:?} {version}");
        }
    }

    #[test]
    fn a_fetch_response_matches_the_kafka_protocol_crates_encoding(seed in any::<u64>()) {
        for version in ApiId::Fetch.versions() {
            let own = Make::new(seed, ApiId::Fetch, version).fetched();
            let mut theirs = Vec::new();
            as_theirs(&own, version).encode(&mut theirs, version).unwrap();
            let encoded = encode(ApiId::Fetch, version, own);
            assert_eq!(body_of(ApiId::Fetch, version, &encoded), theirs, "version {version}");
        }
    }
}

/// Converts a response to `kafka-protocol`'s type.
fn as_theirs(own: &FetchResponse, version: i16) -> kafka::FetchResponse {
    let partition = |part: &FetchedPartition| {
        let diverging = part.diverging_epoch.filter(|_| version >= 12);
        let diverging = diverging.map(|(epoch, end_offset)| {
            Diverging::default()
                .with_epoch(epoch)
                .with_end_offset(end_offset)
        });
        PartitionData::default()
            .with_partition_index(part.partition_index)
            .with_error_code(as_known(part.error_code, version >= 6))
            .with_high_watermark(part.high_watermark)
            .with_last_stable_offset(part.last_stable_offset)
            .with_log_start_offset(part.log_start_offset)
            .with_diverging_epoch(diverging.unwrap_or_default())
            .with_aborted_transactions(Some(Vec::new()))
            .with_records(Some(part.records.concat().into()))
    };
    let topic = |topic: &FetchedTopic| {
        FetchableTopicResponse::default()
            .with_topic(topic.name.clone())
            .with_topic_id(topic.topic_id)
            .with_partitions(topic.partitions.iter().map(partition).collect())
    };
    let session_id = if version >= 7 { own.session_id } else { 0 };
    kafka::FetchResponse::default()
        .with_throttle_time_ms(own.throttle_time_ms)
        .with_error_code(own.error_code)
        .with_session_id(session_id)
        .with_responses(own.topics.iter().map(topic).collect())
}

fn as_known(error_code: i16, knows_storage_errors: bool) -> i16 {
    match error_code {
        56 if !knows_storage_errors => 6,
        other => other,
    }
}

#[test]
fn storage_errors_are_downgraded_for_old_produce_versions() {
    // Regression: old clients treated the unknown storage error as fatal and dropped the record after one failed write.
    for version in ApiId::Produce.versions() {
        let partition = PartitionProduceResponse::default().with_error_code(56);
        let topic = TopicProduceResponse::default().with_partition_responses(vec![partition]);
        let body = kafka::ProduceResponse::default().with_responses(vec![topic]);
        let encoded = encode(ApiId::Produce, version, body);
        let mut body = body_of(ApiId::Produce, version, &encoded);
        let decoded = kafka::ProduceResponse::decode(&mut body, version).unwrap();
        let error_code = decoded.responses[0].partition_responses[0].error_code;
        assert_eq!(error_code, as_known(56, version >= 4), "{version}");
    }
}

#[test]
fn fetched_batches_are_not_copied() {
    let batches = [Bytes::from(vec![1; 100]), Bytes::from(vec![2; 5000])];
    let partition = |index, records: &[Bytes]| FetchedPartition {
        partition_index: index,
        records: records.to_vec(),
        ..FetchedPartition::default()
    };
    for version in ApiId::Fetch.versions() {
        let response = FetchResponse {
            topics: vec![FetchedTopic {
                name: text("orders".to_owned()),
                topic_id: Uuid::nil(),
                partitions: vec![
                    partition(0, &batches),
                    partition(1, &[]),
                    partition(2, &batches[..1]),
                ],
            }],
            ..FetchResponse::default()
        };
        let encoded = encode(ApiId::Fetch, version, response);
        let at: Vec<_> = encoded
            .chunks()
            .iter()
            .map(|chunk| chunk.as_ptr())
            .collect();
        for batch in &batches {
            assert!(at.contains(&batch.as_ptr()), "version {version}");
        }
        // The three batches, two of them adjacent, and the fields around them.
        assert_eq!(
            at.len(),
            if version >= 12 { 6 } else { 5 },
            "version {version}"
        );
    }
}

/// A client cannot parse a flexible header before it knows the broker's versions, so only the body has tagged fields.
#[test]
fn an_api_versions_response_has_the_oldest_header_in_every_version() {
    for version in ApiId::ApiVersions.versions() {
        let encoded = encode(ApiId::ApiVersions, version, response::all_api_versions(0));
        let bytes = encoded.chunks().concat();
        let mut body = Bytes::from(bytes).slice(8..);
        let read = kafka::ApiVersionsResponse::decode(&mut body, version).unwrap();
        assert!(body.is_empty());
        assert_eq!(read.api_keys, response::all_api_versions(0).api_keys);
        assert_eq!(read.error_code, 0);
    }
}

#[test]
fn a_single_coordinator_is_encoded_in_every_version() {
    let coordinator = Coordinator::default()
        .with_key("group".into())
        .with_node_id((-1).into())
        .with_port(-1)
        .with_error_code(15)
        .with_error_message(Some("no groups yet".into()));
    let response = kafka::FindCoordinatorResponse::default().with_coordinators(vec![coordinator]);
    for version in ApiId::FindCoordinator.versions() {
        let encoded = encode(ApiId::FindCoordinator, version, response.clone());
        let mut body = body_of(ApiId::FindCoordinator, version, &encoded);
        let read = kafka::FindCoordinatorResponse::decode(&mut body, version).unwrap();
        if version >= 4 {
            assert_eq!(read.coordinators, response.coordinators);
        } else {
            assert_eq!((read.error_code, read.node_id.0, read.port), (15, -1, -1));
            if version >= 1 {
                assert_eq!(read.error_message.as_deref().unwrap(), "no groups yet");
            }
        }
    }
}
