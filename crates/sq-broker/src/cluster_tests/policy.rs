//! Topic policies, and the room that stays for super users.

use futures_util::future::join_all;
use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterPartitionReassignmentsRequest, CreatePartitionsRequest,
    CreateTopicsRequest, MetadataRequest, alter_configs_request,
};
use kafka_protocol::protocol::StrBytes;
use sq_meta::{AccessChange, Acl, Cause, Operation};
use sq_partition::DeleteTo;
use sq_protocol::ResponseError;
use sq_protocol::admin::cluster::TopicViolation;
use sq_protocol::admin::undo::{UndoCommand, UndoRequest, Undone};
use sq_protocol::batch::BatchBuilder;
use sq_security::Principal;

use super::*;
use crate::wire_testing::Client;

/// The message of a `POLICY_VIOLATION`.
type Outcome = Result<(), String>;

fn outcome(code: i16, message: Option<&StrBytes>) -> Outcome {
    if code == 0 {
        return Ok(());
    }
    assert_eq!(code, ResponseError::PolicyViolation.code(), "{message:?}");
    Err(message.map_or_default(ToString::to_string))
}

#[track_caller]
fn assert_names<T: std::fmt::Debug>(refused: Result<T, String>, rule: &str) {
    let message = refused.unwrap_err();
    assert!(message.contains(rule), "{message}");
}

struct User(Client);

impl User {
    async fn create(&mut self, name: &str, partitions: i32, config: &[(&str, &str)]) -> Outcome {
        let configs = config.iter().map(|(key, value)| {
            CreatableTopicConfig::default()
                .with_name(text(key))
                .with_value(Some(text(value)))
        });
        let topic = CreatableTopic::default()
            .with_name(text(name).into())
            .with_num_partitions(partitions)
            .with_replication_factor(-1)
            .with_configs(configs.collect());
        let request = CreateTopicsRequest::default().with_topics(vec![topic]);
        let result = self.0.call(7, &request).await.topics.remove(0);
        outcome(result.error_code, result.error_message.as_ref())
    }

    async fn create_automatically(&mut self, name: &str) -> Outcome {
        let topic = MetadataRequestTopic::default().with_name(Some(text(name).into()));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        outcome(self.0.call(12, &request).await.topics[0].error_code, None)
    }

    async fn grow(&mut self, name: &str, count: i32) -> Outcome {
        let topic = CreatePartitionsTopic::default()
            .with_name(text(name).into())
            .with_count(count);
        let request = CreatePartitionsRequest::default().with_topics(vec![topic]);
        let result = self.0.call(3, &request).await.results.remove(0);
        outcome(result.error_code, result.error_message.as_ref())
    }

    /// Replaces all settings with this one.
    async fn configure(&mut self, name: &str, key: &str, value: &str) -> Outcome {
        let config = alter_configs_request::AlterableConfig::default()
            .with_name(text(key))
            .with_value(Some(text(value)));
        let resource = alter_configs_request::AlterConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(text(name))
            .with_configs(vec![config]);
        let request = AlterConfigsRequest::default().with_resources(vec![resource]);
        let result = self.0.call(2, &request).await.responses.remove(0);
        outcome(result.error_code, result.error_message.as_ref())
    }

    /// Moves the only partition of `t`.
    async fn reassign(&mut self, replicas: &[i32]) -> Outcome {
        let replicas = replicas.iter().map(|id| (*id).into());
        let partition = ReassignablePartition::default().with_replicas(Some(replicas.collect()));
        let topic = ReassignableTopic::default()
            .with_name(text("t").into())
            .with_partitions(vec![partition]);
        let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
        let response = self.0.call(0, &request).await;
        let result = &response.responses[0].partitions[0];
        outcome(result.error_code, result.error_message.as_ref())
    }
}

/// Room for 40 partitions, of which 36 are open to everyone.
const SECURED: &str = "security.authorization = true
security.super_users = 'root'
limits.partition_memory_bytes = 1310720";

impl Cluster {
    async fn shared(brokers: u32, settings: &'static str) -> Self {
        let mut cluster = Self {
            settings,
            is_standalone: brokers == 1,
            ..Self::default()
        };
        for id in 1..=brokers {
            cluster.boot(&[id]).await;
        }
        let all_topics = Acl {
            principal: "User:*".into(),
            name: "*".into(),
            is_prefix: false,
            resource_type: sq_security::acl::ResourceType::Topic as i8,
            host: "*".into(),
            operation: sq_security::Operation::All as i8,
            allows: true,
        };
        let grant = Operation::ChangeAccess(vec![AccessChange::AddAcl(all_topics)]);
        cluster.brokers[&1].meta.propose(grant).await.unwrap();
        pass(1).await;
        cluster
    }

    fn user(&self, broker: u32, name: &str) -> User {
        let broker = &self.brokers[&broker];
        User(Client::connect_as(broker, "", Principal::user(name)))
    }

    async fn delete_named(&self, name: &str) {
        let topics = &self.brokers[&1].topics;
        let id = topics.current().by_name(name).unwrap().record.id;
        topics.delete(id).await.unwrap();
    }

    async fn undo_named(&self, name: &str) -> Result<Undone, String> {
        let request = UndoRequest {
            topic: name.to_owned(),
            ..UndoRequest::default()
        };
        self.admin(&AdminCommand::Undo(UndoCommand::Restore(request)))
            .await
    }

    /// Each as `TOPIC RULE`.
    async fn violations(&self) -> Vec<String> {
        let all: Vec<TopicViolation> = self.admin(&AdminCommand::TopicViolations).await.unwrap();
        let show = |one: &TopicViolation| format!("{} {}", one.topic, one.rule);
        all.iter().map(show).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn every_way_to_change_a_topic_obeys_the_policy() {
    for brokers in [1, 3] {
        let cluster = Cluster::shared(brokers, SECURED).await;
        cluster.set("policy.max_partitions_per_topic", "2").await;
        cluster.set("policy.min_undo_window_ms", "1000").await;
        for name in ["a", "root"] {
            let mut user = cluster.user(brokers, name);
            assert_names(user.create(name, 3, &[]).await, "partitions_per_topic is 2");
            let without_undo = user.create(name, 2, &[("undo.window.ms", "0")]).await;
            assert_names(without_undo, "policy.min_undo_window_ms is 1000");
            user.create(name, 1, &[]).await.unwrap();
            assert_names(user.grow(name, 3).await, "partitions_per_topic");
            user.grow(name, 2).await.unwrap();
            let without_undo = user.configure(name, "undo.window.ms", "0").await;
            assert_names(without_undo, "min_undo_window_ms");
        }
        let mut user = cluster.user(brokers, "a");
        user.create_automatically("small").await.unwrap();
        cluster.set("default_partitions", "3").await;
        user.create_automatically("large").await.unwrap_err();
        assert!(cluster.brokers[&1].topics.lacks_any(["large"].into_iter()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_reassignment_obeys_the_minimum_factor() {
    let cluster = Cluster::shared(3, "cluster.default_replication_factor = 1").await;
    cluster.set("policy.minimum_topic_replications", "3").await;
    let (mut user, rule) = (cluster.user(1, "a"), "minimum_topic_replications is 3");
    let single = user.create("t", 1, &[("replication.factor", "1")]).await;
    assert_names(single, rule);
    // The default rises to the minimum.
    user.create("t", 1, &[]).await.unwrap();
    assert_names(user.configure("t", "replication.factor", "2").await, rule);
    assert_names(user.reassign(&[1, 2]).await, rule);
    user.reassign(&[3, 2, 1]).await.unwrap();
    pass(10).await;
    cluster.set("policy.max_partitions_per_user", "1").await;
    assert_names(user.create("u", 1, &[]).await, "partitions_per_user");
}

#[tokio::test(start_paused = true)]
async fn topics_outside_the_policy_keep_working_and_are_listed() {
    let cluster = Cluster::shared(1, SECURED).await;
    let mut user = cluster.user(1, "a");
    user.create("t", 3, &[]).await.unwrap();
    let mut root = cluster.user(1, "root");
    root.create("u", 3, &[("retention.ms", "5")]).await.unwrap();
    assert_eq!(cluster.violations().await, [""; 0]);
    cluster.set("policy.max_retention_ms", "1000").await;
    cluster.set("policy.max_partitions_per_user", "2").await;
    assert_eq!(
        cluster.violations().await,
        [
            "t policy.max_retention_ms",
            "t policy.max_partitions_per_user"
        ]
    );
    let batch = crate::testing::batch(None, 1, 100);
    assert_eq!(cluster.append(1, 0, batch).await, 0);
    user.configure("t", "segment.ms", "5000").await.unwrap();
    user.configure("t", "retention.ms", "1000").await.unwrap();
    assert_eq!(cluster.violations().await.len(), 1);
    // State logs keep their records, and belong to nobody.
    cluster.brokers[&1].coordinator.ensure_log().await;
    assert_eq!(cluster.brokers[&1].topics.current().all().count(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_users_partitions_stay_counted() {
    for brokers in [1, 3] {
        let mut cluster = Cluster::shared(brokers, SECURED).await;
        let mut user = cluster.user(1, "a");
        user.create("t", 2, &[]).await.unwrap();
        user.create_automatically("u").await.unwrap();
        user.configure("t", "segment.ms", "5000").await.unwrap();
        drop(user);
        cluster.set("policy.max_partitions_per_user", "3").await;
        cluster.kill(&[1]).await;
        cluster.boot(&[1]).await;

        let (mut user, mut root) = (cluster.user(1, "a"), cluster.user(1, "root"));
        let rule = "policy.max_partitions_per_user is 3";
        assert_names(user.create("v", 1, &[]).await, rule);
        assert_names(root.grow("t", 3).await, "User:a come to 4 partitions");
        cluster.user(1, "b").create("b", 3, &[]).await.unwrap();
        root.create("root", 4, &[]).await.unwrap();

        cluster.delete_named("t").await;
        user.create("v", 1, &[]).await.unwrap();
        assert_names(cluster.undo_named("t").await, rule);
        cluster.delete_named("v").await;
        cluster.undo_named("t").await.unwrap();
        assert_names(user.create("w", 1, &[]).await, rule);
    }
}

#[tokio::test(start_paused = true)]
async fn brokers_that_create_at_once_keep_the_limits() {
    let cluster = &Cluster::shared(3, SECURED).await;
    let at_once = async |users: [&str; 3], partitions| {
        let all = (1..).zip(users).map(|(broker, name)| async move {
            let topic = format!("{name}-{broker}");
            let mut user = cluster.user(broker, name);
            user.create(&topic, partitions, &[]).await
        });
        let outcomes = join_all(all).await.into_iter();
        outcomes.filter_map(Result::err).collect::<Vec<_>>()
    };
    cluster.set("policy.max_partitions_per_user", "5").await;
    let refusals = at_once(["a"; 3], 2).await;
    assert!(matches!(&refusals[..], [one] if one.contains("partitions_per_user")));
    cluster.unset("policy.max_partitions_per_user").await;
    let refusals = at_once(["b", "c", "d"], 12).await;
    assert!(matches!(&refusals[..], [one] if one.contains("partition_memory_bytes")));
}

#[tokio::test(start_paused = true)]
async fn some_room_stays_for_super_users() {
    let cluster = Cluster::shared(1, SECURED).await;
    let (mut user, mut root) = (cluster.user(1, "a"), cluster.user(1, "root"));
    user.create("t", 36, &[]).await.unwrap();
    let limit = "limits.partition_memory_bytes (1310720)";
    assert_names(user.create("u", 1, &[]).await, limit);
    assert_names(user.grow("t", 37).await, "kept for super users");
    user.create_automatically("u").await.unwrap_err();
    root.create("u", 4, &[]).await.unwrap();
    assert_names(root.create("v", 1, &[]).await, limit);
}

#[tokio::test(start_paused = true)]
async fn an_undo_obeys_the_policy() {
    let cluster = Cluster::shared(1, "").await;
    cluster.create(2, 1, &[("retention.ms", "60000")]).await;
    let mut batch = BatchBuilder::new();
    batch.push(SystemClock.wall_ms().cast_signed(), None, Some(b"v"), &[]);
    cluster.append(1, 0, batch.finish()).await;
    let partition = cluster.partition(1, 0);
    let trimmed = partition.hide_records(DeleteTo::End, Cause::Request);
    assert_eq!(trimmed.await, Ok(1));

    cluster.set("policy.max_retention_ms", "120000").await;
    assert_names(cluster.undo_named("t").await, "max_retention_ms is 120000");
    cluster.set("policy.max_retention_ms", "86400000").await;
    let lifted = cluster.undo_named("t").await.unwrap().lifted;
    assert_eq!(lifted[0].new_value, Some(86_400_000));
    assert_eq!(partition.try_readable().unwrap().start_offset(), 0);
    assert_eq!(cluster.violations().await, [""; 0]);

    cluster.delete_named("t").await;
    cluster.set("policy.max_partitions_per_topic", "1").await;
    assert_names(cluster.undo_named("t").await, "partitions_per_topic is 1");
    cluster.unset("policy.max_partitions_per_topic").await;
    cluster.undo_named("t").await.unwrap();
}
