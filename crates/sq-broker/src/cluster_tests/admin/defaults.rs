//! A lost configuration shortens no retention, and a changed default alters no cleanup policy.

use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use sq_config::{CompressionType, TimestampType};
use sq_meta::{OverrideChange, Scope};
use sq_sim::VirtualClock;

use super::super::*;
use crate::handlers::admin::{BROKER, TOPIC};
use crate::handlers::describe_configs;
use crate::testing::{Logged, batch, disk, try_start_with};
use crate::topics::Alteration;

const UNLIMITED: &str = "topic.retention.ms = -1";
const WEEK: &str = "topic.retention.ms = 604800000";

impl Cluster {
    async fn restart_with(&mut self, id: u32, retention: &str) {
        self.kill(&[id]).await;
        self.try_boot(id, retention).await.unwrap();
    }

    fn start_offset(&self, leader: u32) -> u64 {
        let reader = self.partition(leader, 0).try_readable().unwrap();
        reader.start_offset()
    }

    fn recorded_retention(&self) -> String {
        self.brokers[&1].meta.state().defaults()["topic.retention.ms"].clone()
    }

    async fn describe(&self, id: u32, resource_type: i8, key: &str) -> String {
        let name = if resource_type == TOPIC {
            "t".to_owned()
        } else {
            id.to_string()
        };
        let resource = DescribeConfigsResource::default()
            .with_resource_type(resource_type)
            .with_resource_name(text(name))
            .with_configuration_keys(Some(vec![text(key)]));
        let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
        let response = describe_configs::handle(&self.brokers[&id], request).await;
        let value = response.results[0].configs[0].value.as_ref();
        value.unwrap().to_string()
    }
}

#[tokio::test(start_paused = true)]
async fn recorded_settings_stay_in_force_until_they_are_given() {
    for is_standalone in [true, false] {
        let mut cluster = Cluster {
            is_standalone,
            ..Cluster::default()
        };
        let long = format!("{UNLIMITED}\ngroup.offsets_retention_ms = '30d'");
        cluster.try_boot(1, &long).await.unwrap();
        cluster.create(1, 1, &[]).await;
        cluster.append(1, 0, batch(None, 3, 0)).await;
        for _ in 0..2 {
            let logged = Logged::begin();
            cluster.restart_with(1, "").await;
            assert_eq!(logged.lines_with("stays in force").len(), 2);
            assert_eq!(cluster.start_offset(1), 0);
            assert_eq!(cluster.describe(1, TOPIC, "retention.ms").await, "-1");
            let offsets = cluster.describe(1, BROKER, "offsets.retention.minutes");
            assert_eq!(offsets.await, "43200");
        }
        for retention in [WEEK, ""] {
            cluster.restart_with(1, retention).await;
            assert_eq!(cluster.start_offset(1), 3);
            assert_eq!(cluster.recorded_retention(), "604800000");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_lost_its_settings_keeps_the_longest_of_those_that_disagree() {
    let mut cluster = Cluster::default();
    for (id, retention) in [(1, UNLIMITED), (2, WEEK), (3, WEEK)] {
        cluster.try_boot(id, retention).await.unwrap();
    }
    for (id, retention) in [(2, WEEK), (1, ""), (3, WEEK)] {
        cluster.restart_with(id, retention).await;
        assert_eq!(cluster.recorded_retention(), "-1");
    }
    assert_eq!(cluster.describe(1, BROKER, "log.retention.ms").await, "-1");
    let explicit = cluster.describe(2, BROKER, "log.retention.ms").await;
    assert_eq!(explicit, "604800000");
    cluster.restart_with(1, WEEK).await;
    assert_eq!(cluster.recorded_retention(), "604800000");
}

#[tokio::test(start_paused = true)]
async fn one_broker_shortens_no_retention() {
    let mut cluster = Cluster::default();
    let long = format!("{UNLIMITED}\ngroup.offsets_retention_ms = '30d'");
    let short = format!("{WEEK}\ngroup.offsets_retention_ms = '1d'");
    for (id, retention) in [(1, &long), (2, &long), (3, &short)] {
        cluster.try_boot(id, retention).await.unwrap();
    }
    cluster.create(1, 3, &[]).await;
    cluster.append(3, 0, batch(None, 3, 0)).await;
    let in_force = async |cluster: &Cluster| {
        let dynamic = &cluster.brokers[&3].topics.dynamic;
        let offsets_days = dynamic.of_group("g").offsets_retention_ms / 86_400_000;
        let records_ms = cluster.describe(3, TOPIC, "retention.ms").await;
        (records_ms, offsets_days, dynamic.conflicts())
    };
    // Neither by its file nor at run time.
    let mut change = OverrideChange::new(Scope::Broker(BrokerId(3)));
    change.set.insert("topic.retention.ms".into(), "1".into());
    pass(400).await;
    let proposed = cluster.brokers[&1].meta.propose(change.into()).await;
    proposed.unwrap();
    cluster.restart_with(1, &short).await;
    pass(400).await;
    let leader = |cluster: &Cluster| {
        let serves = |id: &u32| cluster.partition(*id, 0).try_readable().is_ok();
        (1..=3).find(serves).unwrap()
    };
    assert_eq!(cluster.start_offset(leader(&cluster)), 0);
    assert_eq!(in_force(&cluster).await, ("-1".into(), 30, 2));

    cluster.restart_with(2, &short).await;
    pass(400).await;
    assert_eq!(cluster.start_offset(leader(&cluster)), 3);
    assert_eq!(in_force(&cluster).await, ("604800000".into(), 1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_running_broker_without_the_setting_follows_the_record() {
    let mut cluster = Cluster::default();
    cluster.try_boot(1, "").await.unwrap();
    cluster.create(1, 1, &[]).await;
    cluster.try_boot(2, UNLIMITED).await.unwrap();
    cluster.append(1, 0, batch(None, 3, 0)).await;
    pass(5).await;
    assert_eq!(cluster.start_offset(1), 0);
    assert_eq!(cluster.describe(1, TOPIC, "retention.ms").await, "-1");
    assert_eq!(
        cluster.describe(1, BROKER, "log.retention.hours").await,
        "-1"
    );
}

#[tokio::test]
async fn a_longer_retention_is_recorded_before_an_embedded_broker_serves() {
    let (fs, clock) = (disk(1).await, Arc::new(VirtualClock::new()));
    let broker = try_start_with(&fs, 1, clock.clone(), |_| {}).await.unwrap();
    broker.topics.create(new_topic("t")).await.unwrap();
    broker.close().await;
    drop(broker);
    let longer = try_start_with(&fs, 2, clock.clone(), |c| c.topic.retention_ms = None).await;
    fs.power_loss(sq_sim::Keep::None);
    drop(longer.unwrap());
    let broker = try_start_with(&fs, 3, clock, |_| {}).await.unwrap();
    assert_eq!(broker.settings.topic.retention_ms, None);
    assert_eq!(broker.settings.topic.retention_ms, None);
}

#[tokio::test(start_paused = true)]
async fn a_topic_keeps_its_cleanup_policy_whatever_becomes_of_the_default() {
    const KEY: &str = "topic.cleanup.policy";
    let mut cluster = Cluster::default();
    for (id, policy) in [
        (1, "'compact'"),
        (2, "'delete'"),
        (3, "['compact', 'delete']"),
    ] {
        cluster
            .try_boot(id, &format!("{KEY} = {policy}"))
            .await
            .unwrap();
    }
    cluster.create(1, 2, &[]).await;
    cluster.append(2, 0, batch(None, 3, 0)).await;
    cluster.brokers[&2]
        .topics
        .create(new_topic("events"))
        .await
        .unwrap();
    cluster.brokers[&1].coordinator.ensure_log().await;
    let check = async |cluster: &Cluster| {
        for name in ["t", "events"] {
            // As a tool does that replaces all settings, and knows of no policy.
            let topics = &cluster.brokers[&3].topics;
            topics.catch_up().await;
            let id = topics.current().by_name(name).unwrap().record.id;
            let nothing = Alteration::ReplaceConfigs(TopicOverrides::default());
            topics.alter(id, nothing, false).await.unwrap();
        }
        pass(2).await;
        for (id, broker) in &cluster.brokers {
            assert_eq!(
                cluster.describe(*id, TOPIC, "cleanup.policy").await,
                "compact"
            );
            let topics = broker.topics.current();
            assert_eq!(topics.all().count(), 3);
            for topic in topics.all() {
                assert_eq!(
                    topic.compaction.is_some(),
                    topic.record.name.as_str() == "t"
                );
            }
        }
        let reader = (1..=3).find_map(|id| cluster.partition(id, 0).try_readable().ok());
        assert_eq!(reader.unwrap().start_offset(), 0);
    };
    for policy in ["compact", "delete"] {
        cluster.set(KEY, policy).await;
        check(&cluster).await;
    }
    cluster.unset(KEY).await;
    cluster.restart_with(1, "").await;
    check(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn existing_topics_follow_the_other_defaults_unless_they_are_internal() {
    let cluster = Cluster::start().await;
    cluster.create(1, 1, &[]).await;
    cluster.brokers[&1].coordinator.ensure_log().await;
    let built_in = (2, CompressionType::Producer, TimestampType::CreateTime);
    let check = |expected| {
        for broker in cluster.brokers.values() {
            for topic in broker.topics.current().all() {
                let found = (
                    topic.replicas.least,
                    topic.compression,
                    topic.timestamp_type,
                );
                assert_eq!(found, topic.internal_kind().map_or(expected, |_| built_in));
            }
        }
    };
    cluster.set("cluster.min_insync_replicas", "3").await;
    check((3, built_in.1, built_in.2));
    cluster.set("topic.compression.type", "lz4").await;
    cluster
        .set("topic.message.timestamp.type", "LogAppendTime")
        .await;
    check((3, CompressionType::Lz4, TimestampType::LogAppendTime));
    cluster.unset("cluster.min_insync_replicas").await;
    cluster.unset("topic.compression.type").await;
    check((2, built_in.1, TimestampType::LogAppendTime));
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_lost_its_file_goes_on_setting_timestamps() {
    const KEY: &str = "message.timestamp.type";
    let mut cluster = Cluster::default();
    cluster
        .try_boot(1, &format!("topic.{KEY} = 'LogAppendTime'"))
        .await
        .unwrap();
    cluster.create(1, 1, &[]).await;
    cluster.restart_with(1, "").await;
    assert_eq!(cluster.describe(1, TOPIC, KEY).await, "LogAppendTime");
    cluster
        .restart_with(1, &format!("topic.{KEY} = 'CreateTime'"))
        .await;
    assert_eq!(cluster.describe(1, TOPIC, KEY).await, "CreateTime");
}
