//! `sq config set` and `sq quota` against a real process.

#![expect(clippy::disallowed_methods, reason = "reads a real broker's log")]

use std::fs;

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, GroupId, JoinGroupRequest};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::commands;
use crate::process::{Process, serve};
use crate::support::child::Watched;
use crate::support::{Batch, Client, METADATA, block_on, eventually, metadata};

struct Running {
    process: Process,
    dir: TempDir,
}

impl Running {
    fn start(dir: TempDir) -> Self {
        let mut command = serve(&dir.path().join("data"));
        command.env("SQ_TOPIC_RETENTION_MS", "-1");
        command.env("SQ_RETENTION_CHECK_INTERVAL_MS", "10");
        command.env("SQ_GROUP_LOG_PARTITIONS", "1");
        let process = Process::started(Watched::with_log(&mut command, &dir.path().join("log")));
        Self { process, dir }
    }

    fn kill_and_restart(self) -> Self {
        drop(self.process);
        Self::start(self.dir)
    }

    fn sq(&self, line: &str) -> Result<String, String> {
        commands::sq(self.process.address, line, "")
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.sq(&format!("{line} --json")).unwrap()).unwrap()
    }

    /// The value and the source of a key in `sq config list`.
    fn setting(&self, flags: &str, key: &str) -> String {
        let rows = self.json(&format!("config list {flags}"));
        let row = rows
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row["key"] == key)
            .unwrap();
        format!("{} {}", row["value"], row["source"]).replace('"', "")
    }

    async fn logs(&self, text: &str) {
        let log = || fs::read_to_string(self.dir.path().join("log")).unwrap();
        eventually(text, async || log().contains(text)).await;
    }

    async fn connect(&self) -> Client {
        Client::connect(self.process.address).await
    }
}

#[test]
fn a_broker_beats_the_cluster_which_beats_the_file_also_after_a_crash() {
    block_on(async {
        let broker = Running::start(TempDir::new().unwrap());
        let key = "log.retention.ms";
        assert_eq!(broker.setting("--broker 1", key), "-1 static");
        broker
            .sq("config set topic.retention.ms=300y num.partitions=3 --yes")
            .unwrap();
        assert_eq!(broker.setting("--broker 1", key), "9460800000000 cluster");
        broker
            .sq("config set log.retention.ms -1 --broker 1")
            .unwrap();
        broker
            .sq("config set consumer.session.timeout.ms=50s --group g")
            .unwrap();
        broker
            .logs(r#"changed a setting or quota by="User:ANONYMOUS" resource="broker 1""#)
            .await;

        let broker = broker.kill_and_restart();
        assert_eq!(broker.setting("--broker 1", key), "-1 broker");
        assert_eq!(
            broker.setting("--group g", "consumer.session.timeout.ms"),
            "50000 group"
        );
        assert_eq!(
            broker.setting("--group h", "consumer.session.timeout.ms"),
            "45000 default"
        );
        assert_eq!(broker.json("config list").as_array().unwrap().len(), 4);
        let mut client = broker.connect().await;
        assert_eq!(client.create("t", -1, &[]).await, 0);
        assert_eq!(client.describe("t").await.partitions.len(), 3);
        broker
            .sq("config unset log.retention.ms --broker 1 --yes")
            .unwrap();
        broker.sq("config unset log.retention.ms").unwrap();
        assert_eq!(broker.setting("--broker 1", key), "-1 static");
    });
}

#[test]
fn a_refused_change_says_why_and_changes_nothing() {
    let broker = Running::start(TempDir::new().unwrap());
    for (arguments, reason) in [
        ("log.retention.ms=soon", "a duration such as"),
        ("log.dirs=/tmp", "data_dir needs a restart"),
        ("log.retention.mss=1", "retention.ms"),
        ("group.min.session.timeout.ms=1h", "must not exceed"),
        ("max.connections=1000000", "the open-file limit allows"),
        ("default_partitions=3", "more than once"),
        (
            "max.connections.per.ip.overrides=127.0.0.1:0",
            "would lock out 127.0.0.1",
        ),
        ("log_level=info --broker 7", "there is no broker"),
        ("log_level=info --group g", "a group has no setting"),
    ] {
        let error = broker
            .sq(&format!("config set num.partitions=2 {arguments}"))
            .unwrap_err();
        assert!(error.contains(reason), "{arguments}: {error}");
    }
    assert_eq!(broker.json("config list"), json!([]));
}

#[test]
fn a_shorter_retention_is_shown_first_and_deletes_only_after_consent() {
    block_on(async {
        let broker = Running::start(TempDir::new().unwrap());
        let mut client = broker.connect().await;
        for (topic, configs) in [
            ("inherits", &[][..]),
            ("own", &[("retention.ms", "-1")]),
            ("compacted", &[("cleanup.policy", "compact")]),
        ] {
            assert_eq!(client.create(topic, 1, configs).await, 0);
        }
        for topic in ["inherits", "own"] {
            client.append(topic, Batch::of(3).bytes()).await;
        }
        let error = broker.sq("config set log.retention.ms=1h").unwrap_err();
        let rows: Vec<Vec<_>> = error
            .lines()
            .map(|l| l.split_whitespace().collect())
            .collect();
        assert_eq!(
            rows[2..rows.len() - 1],
            [["inherits", "3", "3", "-"]],
            "{error}"
        );
        assert!(
            error.ends_with("nothing was changed; repeat with --yes\n"),
            "{error}"
        );
        assert_eq!(broker.json("config list"), json!([]));

        broker.sq("config set log.retention.ms=1h --yes").unwrap();
        eventually("retention deletes", async || {
            client.list_offsets(9, "inherits", -2).await.offset == 3
        })
        .await;
        assert_eq!(client.fetch("own", 0).await.1.len(), 3);
        broker
            .sq("config set log.retention.ms=2h --broker 1")
            .unwrap();
        let error = broker
            .sq("config unset log.retention.ms --broker 1")
            .unwrap_err();
        assert!(error.contains("repeat with --yes"), "{error}");
    });
}

#[test]
fn topic_defaults_connection_limits_and_the_log_level_apply_at_once() {
    block_on(async {
        let broker = Running::start(TempDir::new().unwrap());
        let mut client = broker.connect().await;
        assert_eq!(client.create("t", 1, &[]).await, 0);
        let large = Batch::of(1).sized(5_000).bytes();
        client.append("t", large.clone()).await;
        broker
            .sq("config set message.max.bytes=4096 auto.create.topics.enable=false")
            .unwrap();
        assert_eq!(client.produce("t", large).await.error_code, 10);
        let unknown = client.call(METADATA, &metadata(Some(&["new"]))).await;
        assert_eq!(unknown.topics[0].error_code, 3);

        broker
            .sq("config set log_level=off,sq_broker::quota=warn,sq_broker::server=debug")
            .unwrap();
        broker.sq("config set max.connections.per.ip=1").unwrap();
        broker
            .logs("key=\"limits.max_connections_per_ip\" new=\"1\"")
            .await;
        assert_eq!(broker.connect().await.receive_frame().await, None);
        broker
            .logs("has reached limits.max_connections_per_ip")
            .await;
        broker.logs("DEBUG").await;
        assert_eq!(client.end("t").await, 1);
    });
}

#[test]
fn group_timeouts_apply_at_once_and_one_group_can_have_its_own() {
    block_on(async {
        let broker = Running::start(TempDir::new().unwrap());
        let mut client = broker.connect().await;
        let join = JoinGroupRequest::default()
            .with_group_id(GroupId("classic".into()))
            .with_protocol_type("consumer".into())
            .with_protocols(vec![
                JoinGroupRequestProtocol::default().with_name("range".into()),
            ])
            .with_session_timeout_ms(10_000);
        eventually("the coordinator asks for a member id", async || {
            client.call(5, &join).await.error_code == 79
        })
        .await;
        broker.sq("config set group.min.session.timeout.ms=20s group.consumer.heartbeat.interval.ms=9s").unwrap();
        broker
            .sq("config set consumer.heartbeat.interval.ms=7s --group own")
            .unwrap();
        assert_eq!(client.call(5, &join).await.error_code, 26);
        for (group, interval_ms) in [("own", 7_000), ("other", 9_000)] {
            let heartbeat = ConsumerGroupHeartbeatRequest::default()
                .with_group_id(GroupId(group.into()))
                .with_member_id("m".into())
                .with_rebalance_timeout_ms(1_000)
                .with_subscribed_topic_names(Some(vec![crate::support::name("t")]))
                .with_topic_partitions(Some(vec![]));
            assert_eq!(
                client.call(1, &heartbeat).await.heartbeat_interval_ms,
                interval_ms
            );
        }
    });
}

#[test]
fn quotas_are_set_listed_and_removed_also_after_a_crash() {
    let broker = Running::start(TempDir::new().unwrap());
    for line in [
        "--user al producer_byte_rate=1MiB request_percentage=12.5",
        "--user al --default-client-id consumer_byte_rate=5",
        "--default-ip connection_creation_rate=1000",
    ] {
        broker.sq(&format!("quota set {line}")).unwrap();
    }
    for (line, reason) in [
        ("producer_byte_rate=1", "name an entity"),
        ("--user al connection_creation_rate=1", "does not apply"),
        (
            "--user al --ip ::1 producer_byte_rate=1",
            "cannot be combined",
        ),
        ("--user User:al producer_byte_rate=1", "without \"User:\""),
    ] {
        let error = broker.sq(&format!("quota set {line}")).unwrap_err();
        assert!(error.contains(reason), "{line}: {error}");
    }
    broker
        .sq("quota set --default-user request_percentage=0.000001")
        .unwrap();
    broker.sq("quota unset --default-user").unwrap();
    let broker = broker.kill_and_restart();
    let values = |flags| {
        let rows = broker.json(&format!("quota list{flags}"));
        let rows = rows.as_array().unwrap().iter();
        rows.map(|row| row["value"].clone()).collect::<Value>()
    };
    assert_eq!(values(""), json!([1_048_576, 12.5, 5, 1000]));
    assert_eq!(values(" --default-client-id"), json!([5]));
    broker
        .sq("quota unset --user al request_percentage")
        .unwrap();
    assert_eq!(values(" --user al"), json!([1_048_576, 5]));
    for entity in ["--user al", "--user al --default-client-id", "--user al"] {
        broker.sq(&format!("quota unset {entity}")).unwrap();
    }
    let expected = json!([{
        "user": null, "client_id": null, "ip": "<default>", "quota": "connection_creation_rate", "value": 1000
    }]);
    assert_eq!(broker.json("quota list"), expected);
}

#[test]
fn a_default_cleanup_policy_is_for_new_topics_and_outlasts_its_removal() {
    block_on(async {
        let broker = Running::start(TempDir::new().unwrap());
        broker.sq("topic create old").unwrap();
        broker.sq("config set log.cleanup.policy=compact").unwrap();
        assert_eq!(
            broker.setting("--broker 1", "log.cleanup.policy"),
            "compact cluster"
        );
        broker.sq("topic create new").unwrap();
        let check = |broker: &Running| {
            let produce = |topic| {
                commands::sq(
                    broker.process.address,
                    &format!("produce {topic}"),
                    "no key\n",
                )
            };
            produce("old").unwrap();
            assert!(produce("new").unwrap_err().contains("compacted"));
        };
        check(&broker);
        broker.sq("config unset topic.cleanup.policy").unwrap();
        broker.logs("old=\"compact\"").await;
        check(&broker.kill_and_restart());
    });
}
