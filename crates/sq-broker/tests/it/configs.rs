//! Describing settings.

use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResult;
use kafka_protocol::protocol::StrBytes;
use sq_protocol::ResponseError;
use sq_protocol::table::ApiId;

use crate::support::{Client, TestBroker, block_on, code};
use crate::wire::encodable;

const TOPIC: i8 = 2;
const BROKER: i8 = 4;

async fn describe(
    client: &mut Client,
    version: i16,
    kind: i8,
    name: &str,
    keys: Option<&[&'static str]>,
) -> DescribeConfigsResult {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(StrBytes::from_string(name.to_owned()))
        .with_configuration_keys(keys.map(|keys| {
            keys.iter()
                .map(|key| StrBytes::from_static_str(key))
                .collect()
        }));
    let request = DescribeConfigsRequest::default()
        .with_resources(vec![resource])
        .with_include_synonyms(true)
        .with_include_documentation(version >= 3);
    client.call(version, &request).await.results.remove(0)
}

#[test]
fn topic_configs_report_their_source() {
    block_on(async {
        let broker = TestBroker::with(|config| config.topic.segment_ms = 5_000).await;
        let mut client = broker.client().await;
        let configs = [
            ("segment.bytes", "2048"),
            ("cleanup.policy", "delete"),
            ("retention.ms", "-1"),
            ("message.timestamp.after.max.ms", "3600000"),
            ("message.downconversion.enable", "true"),
        ];
        assert_eq!(client.create("t", 1, &configs).await, 0);
        for version in encodable(ApiId::DescribeConfigs) {
            let result = describe(&mut client, version, TOPIC, "t", None).await;
            assert_eq!(result.error_code, 0);
            let all: Vec<_> = result
                .configs
                .iter()
                .map(|c| {
                    (
                        c.name.as_str(),
                        c.value.as_deref().unwrap(),
                        c.config_source,
                    )
                })
                .collect();
            // Sources: 1 is the topic, 4 the broker's file, 5 the default.
            assert_eq!(all.len(), 43);
            assert_eq!(all.iter().filter(|config| config.2 != 5).count(), 6);
            for (expected, kind) in [
                (("cleanup.policy", "delete", 1), 7),
                (("compression.type", "producer", 5), 2),
                (("flush.ms", "9223372036854775807", 5), 5),
                (("max.message.bytes", "1048588", 5), 3),
                (("message.downconversion.enable", "true", 1), 1),
                (("message.timestamp.after.max.ms", "3600000", 1), 5),
                (("min.cleanable.dirty.ratio", "0.5", 5), 6),
                (("min.insync.replicas", "1", 5), 3),
                (("replication.factor", "1", 5), 3),
                (("retention.ms", "-1", 1), 5),
                (("segment.bytes", "2048", 1), 3),
                (("segment.ms", "5000", 4), 5),
            ] {
                let at = all.iter().position(|config| *config == expected);
                let config = &result.configs[at.expect(expected.0)];
                assert_eq!(config.config_type, if version >= 3 { kind } else { 0 });
            }
            assert!(result.configs.iter().all(|config| !config.read_only));
            let segment_bytes = result
                .configs
                .iter()
                .find(|c| c.name.as_str() == "segment.bytes")
                .unwrap();
            let synonyms: Vec<_> = segment_bytes
                .synonyms
                .iter()
                .map(|s| (s.name.as_str(), s.value.as_deref().unwrap(), s.source))
                .collect();
            assert_eq!(
                synonyms,
                [
                    ("segment.bytes", "2048", 1),
                    ("log.segment.bytes", "1073741824", 5)
                ]
            );
            let documented = segment_bytes
                .documentation
                .as_ref()
                .is_some_and(|d| !d.is_empty());
            assert_eq!(documented, version >= 3);
        }
        broker.stop().await;
    });
}

#[test]
fn settings_that_match_the_brokers_behaviour_are_accepted() {
    // Regression: applications that create their topics with these settings failed at start-up, and
    // those that looked up `cleanup.policy` got null.
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        let asked = [
            ("cleanup.policy", "delete"),
            ("compression.type", "producer"),
            ("message.timestamp.type", "CreateTime"),
            ("min.insync.replicas", "1"),
        ];
        assert_eq!(client.create("t", 1, &asked).await, 0);
        let broker = broker.restart().await;
        let mut client = broker.client().await;
        let names = asked.map(|(name, _)| name);
        let result = describe(&mut client, 4, TOPIC, "t", Some(&names)).await;
        let told = result.configs.iter();
        let told: Vec<_> = told
            .map(|c| (c.name.as_str(), c.value.as_deref().unwrap()))
            .collect();
        assert_eq!(told, asked);
        for (name, value) in [("cleanup.policy", "shred"), ("min.insync.replicas", "0")] {
            let refused = client.create("u", 1, &[(name, value)]).await;
            assert_eq!(refused, code(ResponseError::InvalidConfig), "{name}");
        }
        broker.stop().await;
    });
}

#[test]
fn only_requested_configs_are_described() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let keys = ["segment.ms", "no.such.key"];
        let result = describe(&mut client, 4, TOPIC, "t", Some(&keys)).await;
        let names: Vec<_> = result.configs.iter().map(|c| c.name.as_str()).collect();
        assert_eq!(names, ["segment.ms"]);
        let result = describe(&mut client, 4, BROKER, "1", Some(&["num.partitions"])).await;
        assert_eq!(result.configs[0].value.as_deref(), Some("1"));
        let group = describe(
            &mut client,
            4,
            32,
            "g",
            Some(&["consumer.session.timeout.ms"]),
        )
        .await;
        assert_eq!(group.configs[0].value.as_deref(), Some("45000"));
        let cluster = describe(&mut client, 4, BROKER, "", None).await;
        assert_eq!((cluster.error_code, cluster.configs.len()), (0, 0));
        for (kind, name, error) in [
            (TOPIC, "missing", ResponseError::UnknownTopicOrPartition),
            (TOPIC, "../x", ResponseError::InvalidTopicException),
            (BROKER, "2", ResponseError::InvalidRequest),
            (BROKER, "x", ResponseError::InvalidRequest),
            (77, "t", ResponseError::InvalidRequest),
        ] {
            let result = describe(&mut client, 4, kind, name, None).await;
            assert_eq!(result.error_code, code(error), "{kind} {name}");
        }
        broker.stop().await;
    });
}
