//! Altering and inspecting topics over the wire.

use std::time::Duration;

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::create_partitions_request::{
    CreatePartitionsAssignment, CreatePartitionsTopic,
};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::describe_topic_partitions_request::{Cursor, TopicRequest};
use kafka_protocol::messages::{
    alter_configs_request as replace, incremental_alter_configs_request as incremental,
};
use sq_protocol::{DescribeRollsRequest, ResponseError as E};

use crate::support::{
    Batch, Client, PRODUCE, TestBroker, block_on, eventually, metadata, name, new_topic, produce,
};

pub(crate) const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

type Edit = (i8, &'static str, &'static str);

fn edit_request(edits: &[Edit]) -> kafka::IncrementalAlterConfigsRequest {
    let configs = edits.iter().map(|&(operation, key, value)| {
        incremental::AlterableConfig::default()
            .with_config_operation(operation)
            .with_name(key.into())
            .with_value(Some(value.into()))
    });
    let resource = incremental::AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name("t".into())
        .with_configs(configs.collect());
    kafka::IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

pub(crate) async fn edit(client: &mut Client, edits: &[Edit]) -> i16 {
    client.call(1, &edit_request(edits)).await.responses[0].error_code
}

/// The settings of a resource that are not built-in defaults, as `key=value`.
pub(crate) async fn overrides(
    client: &mut Client,
    resource_type: i8,
    name: &'static str,
) -> Vec<String> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(resource_type)
        .with_resource_name(name.into());
    // The keys of a repeated resource are merged.
    let narrow = resource
        .clone()
        .with_configuration_keys(Some(vec!["x".into()]));
    let request = kafka::DescribeConfigsRequest::default().with_resources(vec![narrow, resource]);
    let configs = client.call(4, &request).await.results.remove(0).configs;
    let set = configs.into_iter().filter(|c| c.config_source != 5);
    set.map(|c| format!("{}={}", c.name, c.value.unwrap()))
        .collect()
}

pub(crate) fn grow(topic: &str, count: i32, brokers: &[i32]) -> kafka::CreatePartitionsRequest {
    let assignments = brokers
        .iter()
        .map(|&id| CreatePartitionsAssignment::default().with_broker_ids(vec![id.into()]));
    let topic = CreatePartitionsTopic::default()
        .with_name(name(topic))
        .with_count(count)
        .with_assignments(Some(assignments.collect()));
    kafka::CreatePartitionsRequest::default().with_topics(vec![topic])
}

#[test]
fn added_partitions_are_writable_and_survive_a_restart() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        client.append("t", Batch::of(3).bytes()).await;
        for (request, expected) in [
            (grow("t", 9, &[]).with_validate_only(true), 0),
            (grow("t", 1, &[]), E::InvalidPartitions.code()),
            (grow("t", -1, &[]), E::InvalidPartitions.code()),
            (grow("t", i32::MAX, &[]), E::InvalidPartitions.code()),
            (grow("t", 3, &[1]), E::InvalidReplicaAssignment.code()),
            (grow("t", 2, &[7]), E::InvalidReplicaAssignment.code()),
            (grow("u", 2, &[]), E::UnknownTopicOrPartition.code()),
        ] {
            assert_eq!(
                client.call(3, &request).await.results[0].error_code,
                expected,
                "{request:?}"
            );
        }
        for version in 0..=3 {
            let response = client
                .call(version, &grow("t", i32::from(version) + 2, &[1]))
                .await;
            assert_eq!(response.results[0].error_code, 0);
        }
        let to_last = produce("t", 4, -1, Batch::of(2).bytes());
        client.call(PRODUCE, &to_last).await;
        assert_eq!(client.append("t", Batch::of(1).bytes()).await, 3);
        let broker = broker.restart().await;
        let mut client = broker.client().await;
        assert_eq!(client.describe("t").await.partitions.len(), 5);
        let response = client.call(PRODUCE, &to_last).await;
        assert_eq!(response.responses[0].partition_responses[0].base_offset, 2);
        broker.stop().await;
    });
}

#[test]
fn config_changes_are_atomic_and_durable() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        assert_eq!(
            edit(&mut client, &[]).await,
            E::UnknownTopicOrPartition.code()
        );
        for (topic, expected) in [
            ("t", E::InvalidConfig),
            ("a b", E::InvalidTopicException),
            ("", E::InvalidRequest),
        ] {
            let mut request = edit_request(&[(SET, "retention.ms", "x")]);
            request.resources[0].resource_name = topic.into();
            let response = client.call(1, &request).await;
            assert_eq!(response.responses[0].error_code, expected.code(), "{topic}");
        }
        assert_eq!(
            client
                .create("t", 1, &[("retention.ms", "-1"), ("flush.ms", "0")])
                .await,
            0
        );
        let valid = (SET, "segment.ms", "9000");
        for (invalid, expected) in [
            (valid, E::InvalidRequest),
            ((9, "retention.ms", "1"), E::InvalidRequest),
            ((SET, "retention.ms", "x"), E::InvalidConfig),
            ((SET, "sq.internal", "groups"), E::InvalidConfig),
            ((APPEND, "retention.ms", "1"), E::InvalidConfig),
            ((APPEND, "cleanup.policy", "shred"), E::InvalidConfig),
        ] {
            assert_eq!(
                edit(&mut client, &[valid, invalid]).await,
                expected.code(),
                "{invalid:?}"
            );
        }
        let dry_run = edit_request(&[valid]).with_validate_only(true);
        assert_eq!(client.call(0, &dry_run).await.responses[0].error_code, 0);
        assert_eq!(
            edit(
                &mut client,
                &[
                    (DELETE, "flush.ms", ""),
                    (SUBTRACT, "cleanup.policy", "compact")
                ]
            )
            .await,
            0
        );
        let broker = broker.restart().await;
        let mut client = broker.client().await;
        assert_eq!(
            overrides(&mut client, 2, "t").await,
            ["cleanup.policy=delete", "retention.ms=-1"]
        );

        let config = replace::AlterableConfig::default()
            .with_name("compression.type".into())
            .with_value(Some("lz4".into()));
        let resource = replace::AlterConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name("t".into())
            .with_configs(vec![config]);
        let request = kafka::AlterConfigsRequest::default().with_resources(vec![resource]);
        for version in 0..=2 {
            assert_eq!(
                client.call(version, &request).await.responses[0].error_code,
                0
            );
        }
        assert_eq!(
            overrides(&mut client, 2, "t").await,
            ["compression.type=lz4"]
        );
        broker.stop().await;
    });
}

#[test]
fn size_limits_take_effect_at_once() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let batch = Batch::of(1).sized(3000).bytes();
        client.append("t", batch.clone()).await;
        assert_eq!(
            edit(&mut client, &[(SET, "max.message.bytes", "1000")]).await,
            0
        );
        assert_eq!(
            client.produce("t", batch.clone()).await.error_code,
            E::MessageTooLarge.code()
        );
        assert_eq!(client.fetch("t", 0).await.1.len(), 1);
        assert_eq!(
            edit(
                &mut client,
                &[
                    (DELETE, "max.message.bytes", ""),
                    (SET, "segment.bytes", "4096")
                ]
            )
            .await,
            0
        );
        for _ in 0..20 {
            client.append("t", batch.clone()).await;
        }
        let rolls = DescribeRollsRequest {
            topic: name("t"),
            partition: 0,
            most: 20,
        };
        assert!(client.call(0, &rolls).await.rolls.len() > 1);
        broker.stop().await;
    });
}

#[test]
fn settings_that_sq_satisfies_are_accepted() {
    block_on(async {
        let broker =
            TestBroker::with(|c| c.retention_check_interval = Duration::from_millis(5)).await;
        let mut client = broker.client().await;
        let configs = [
            ("compression.zstd.level", "19"),
            ("flush.messages", "1"),
            ("local.retention.bytes", "-1"),
            ("local.retention.ms", "1"),
            ("max.message.bytes", "2147483647"),
            ("message.format.version", "2.8-IV1"),
            ("min.insync.replicas", "2"),
            ("retention.bytes", "9223372036854775807"),
            ("retention.ms", "9223372036854775807"),
            ("segment.bytes", "14"),
            ("segment.ms", "9223372036854775807"),
            ("unclean.leader.election.enable", "true"),
        ];
        assert_eq!(client.create("t", 1, &configs).await, 0);
        client.append("t", Batch::of(2).bytes()).await;
        let broker = broker.restart().await;
        let mut client = broker.client().await;
        assert_eq!(
            overrides(&mut client, 2, "t").await,
            configs.map(|(k, v)| format!("{k}={v}"))
        );
        assert_eq!(client.fetch("t", 0).await.1.len(), 2);
        let listeners = format!("listeners=PLAINTEXT://{}", broker.address);
        assert!(overrides(&mut client, 4, "1").await.contains(&listeners));
        broker.stop().await;
    });
}

#[test]
fn long_lists_are_edited_whole() {
    block_on(async {
        const KEY: &str = "leader.replication.throttled.replicas";
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let pairs: Vec<_> = (0..200).map(|partition| format!("{partition}:1")).collect();
        for change in [
            (SET, KEY, &*pairs.join(",").leak()),
            (APPEND, KEY, "5:1,0:2"),
            (SUBTRACT, KEY, "0:1"),
        ] {
            assert_eq!(edit(&mut client, &[change]).await, 0);
        }
        let expected = format!("{KEY}={},0:2", pairs[1..].join(","));
        assert_eq!(overrides(&mut client, 2, "t").await, [expected]);
        broker.stop().await;
    });
}

/// A request to move one partition to `replicas`, or to cancel its move.
pub(crate) fn reassignment(
    topic: &str,
    index: i32,
    replicas: Option<&[i32]>,
) -> kafka::AlterPartitionReassignmentsRequest {
    let replicas = replicas.map(|ids| ids.iter().copied().map(kafka::BrokerId).collect());
    let partition = ReassignablePartition::default()
        .with_partition_index(index)
        .with_replicas(replicas);
    let topic = ReassignableTopic::default()
        .with_name(name(topic))
        .with_partitions(vec![partition]);
    kafka::AlterPartitionReassignmentsRequest::default().with_topics(vec![topic])
}

#[test]
fn a_reassignment_is_advertised_and_validated_as_in_kafka() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        let apis = client.call(0, &kafka::ApiVersionsRequest::default()).await;
        let api = apis.api_keys.iter().find(|api| api.api_key == 45).unwrap();
        assert_eq!((api.min_version, api.max_version), (0, 1));
        assert_eq!(client.create("t", 1, &[]).await, 0);
        for (topic, index, replicas, expected) in [
            ("t", 0, Some(&[1][..]), 0),
            ("t", 0, None, E::NoReassignmentInProgress.code()),
            ("t", 0, Some(&[]), E::InvalidReplicaAssignment.code()),
            ("t", 0, Some(&[1, 1]), E::InvalidReplicaAssignment.code()),
            ("t", 0, Some(&[1, 2]), E::InvalidReplicaAssignment.code()),
            ("t", 1, Some(&[1]), E::UnknownTopicOrPartition.code()),
            ("u", 0, None, E::UnknownTopicOrPartition.code()),
        ] {
            for version in 0..=1 {
                let response = client
                    .call(version, &reassignment(topic, index, replicas))
                    .await;
                let found = &response.responses[0].partitions[0];
                assert_eq!(
                    (response.error_code, found.partition_index, found.error_code),
                    (0, index, expected),
                    "{topic} {replicas:?}"
                );
            }
        }
        broker.stop().await;
    });
}

#[test]
fn there_are_no_quotas_or_reassignments() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        for version in 0..=1 {
            let quotas = client
                .call(version, &kafka::DescribeClientQuotasRequest::default())
                .await;
            assert_eq!((quotas.error_code, quotas.entries), (0, Some(Vec::new())));
        }
        let moves = client
            .call(0, &kafka::ListPartitionReassignmentsRequest::default())
            .await;
        assert_eq!((moves.error_code, moves.topics.len()), (0, 0));
        broker.stop().await;
    });
}

#[test]
fn an_unknown_quorum_is_an_error_of_its_partition() {
    use kafka::describe_quorum_request::{PartitionData, TopicData};
    block_on(async {
        let broker = TestBroker::start().await;
        let topic = TopicData::default()
            .with_topic_name(name("t"))
            .with_partitions(vec![PartitionData::default().with_partition_index(3)]);
        let request = kafka::DescribeQuorumRequest::default().with_topics(vec![topic]);
        let response = broker.client().await.call(2, &request).await;
        let partition = &response.topics[0].partitions[0];
        assert_eq!(
            (
                response.error_code,
                partition.partition_index,
                partition.error_code
            ),
            (0, 3, E::UnknownTopicOrPartition.code())
        );
        broker.stop().await;
    });
}

#[test]
fn pages_cover_every_partition_once() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("b").await;
        assert_eq!(client.create("a", 3, &[]).await, 0);
        for limit in 1..=5_u8 {
            let mut request = kafka::DescribeTopicPartitionsRequest::default()
                .with_response_partition_limit(limit.into());
            let mut pages = Vec::<Vec<String>>::new();
            loop {
                let response = client.call(0, &request).await;
                let page = response.topics.iter().flat_map(|topic| {
                    let name = topic.name.as_deref().unwrap();
                    topic
                        .partitions
                        .iter()
                        .map(move |p| format!("{name}{}", p.partition_index))
                });
                pages.push(page.collect());
                let Some(next) = response.next_cursor else {
                    break;
                };
                request.cursor = Some(
                    Cursor::default()
                        .with_topic_name(next.topic_name)
                        .with_partition_index(next.partition_index),
                );
            }
            assert_eq!(
                pages,
                ["a0", "a1", "a2", "b0"]
                    .chunks(limit.into())
                    .collect::<Vec<_>>()
            );
        }
        let request = kafka::DescribeTopicPartitionsRequest::default()
            .with_topics(vec![TopicRequest::default().with_name(name("c"))]);
        let unknown = client.call(0, &request).await.topics.remove(0);
        assert_eq!(
            (unknown.error_code, unknown.topic_authorized_operations),
            (E::UnknownTopicOrPartition.code(), 3576)
        );
        let topics = ["b", "c"].map(|topic| TopicRequest::default().with_name(name(topic)));
        let request = request
            .with_topics(topics.into())
            .with_response_partition_limit(1);
        let page = client.call(0, &request).await;
        assert_eq!(
            (page.topics.len(), page.next_cursor.unwrap().topic_name),
            (1, name("c"))
        );
        broker.stop().await;
    });
}

#[test]
fn log_dirs_report_partition_sizes() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("other").await;
        assert_eq!(client.create("t", 2, &[]).await, 0);
        client.append("t", Batch::of(1).sized(50_000).bytes()).await;
        let topic = DescribableLogDirTopic::default()
            .with_topic(name("t"))
            .with_partitions(vec![0, 7]);
        let request = kafka::DescribeLogDirsRequest::default().with_topics(Some(vec![topic]));
        for version in 1..=4 {
            let dir = client.call(version, &request).await.results.remove(0);
            assert_eq!(Some(dir.log_dir.as_str()), broker.data_dir().to_str());
            assert_eq!((dir.topics.len(), dir.topics[0].partitions.len()), (1, 1));
            assert!((50_000..60_000).contains(&dir.topics[0].partitions[0].partition_size));
        }
        let dir = client
            .call(4, &request.with_topics(None))
            .await
            .results
            .remove(0);
        assert_eq!(dir.topics.len(), 2);
        assert!((1..=dir.total_bytes).contains(&dir.usable_bytes));
        broker.stop().await;
    });
}

#[test]
fn a_topic_id_wins_over_the_name_beside_it() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        for beside in ["", "other"] {
            let mut request = metadata(Some(&[beside]));
            request.topics.as_mut().unwrap()[0].topic_id = client.describe("t").await.topic_id;
            let topic = client.call(12, &request).await.topics.remove(0);
            assert_eq!((topic.error_code, topic.name), (0, Some(name("t"))));
        }
        broker.stop().await;
    });
}

#[test]
fn a_change_that_times_out_still_completes() {
    block_on(async {
        let broker = TestBroker::with(|c| c.meta.commit_delay = Duration::from_millis(600)).await;
        let mut client = broker.client().await;
        let request = kafka::CreateTopicsRequest::default()
            .with_topics(vec![new_topic("t", 1, &[])])
            .with_timeout_ms(100);
        assert_eq!(
            client.call(7, &request).await.topics[0].error_code,
            E::RequestTimedOut.code()
        );
        let exists = async || client.describe("t").await.error_code == 0;
        eventually("the topic is created", exists).await;
        broker.stop().await;
    });
}

#[test]
fn a_command_has_typed_failures_in_every_version() {
    use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest};

    block_on(async {
        let broker = TestBroker::start().await;
        let dialer =
            sq_client::Dialer::system(sq_client::Credentials::default(), Duration::from_mins(1));
        let address = broker.address.to_string().parse().unwrap();
        let mut connection = sq_client::Connection::open(&dialer, &address)
            .await
            .unwrap();
        assert!(!connection.lists::<ClusterAdminRequest>());
        let request = ClusterAdminRequest::of(&AdminCommand::PeerAddress);
        // A broker of 0.1.4 joins with version 0.
        for version in [0, 1] {
            let response = connection.call_in(&request, version).await.unwrap();
            assert!(
                response
                    .json()
                    .starts_with(br#"{"Err":{"kind":"standalone","#)
            );
        }
        broker.stop().await;
    });
}
