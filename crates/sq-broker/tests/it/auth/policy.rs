//! Topic policies, as the commands show them.

use kafka_protocol::messages::DeleteTopicsRequest;
use sq_protocol::ResponseError::{PolicyViolation, TopicDeletionDisabled};

use super::*;
use crate::process::delete_records;
use crate::support::{block_on, code, name};

#[track_caller]
fn assert_refused(broker: &Secured, line: &str, reason: &str) {
    let error = broker.sq(line, "").unwrap_err();
    assert!(error.contains(reason), "{line}: {error}");
}

async fn delete(client: &mut Client, topic: &str) -> i16 {
    let request = DeleteTopicsRequest::default().with_topic_names(vec![name(topic)]);
    client.call(5, &request).await.responses[0].error_code
}

#[test]
fn a_protected_topic_loses_no_records() {
    block_on(async {
        let broker = Secured::start().await;
        broker.sq("produce t", "kept").unwrap();
        broker
            .sq("config set policy.nodelete_topics=t*", "")
            .unwrap();
        let broker = broker.kill_and_restart(&[]);
        for line in [
            "topic delete t --yes",
            "topic trim t --all --yes",
            "topic alter t --config retention.ms=1 --yes",
        ] {
            assert_refused(&broker, line, "matches t* in policy.nodelete_topics");
        }
        let mut admin = broker.admin().await;
        assert_eq!(delete(&mut admin, "t").await, code(PolicyViolation));
        assert_eq!(delete_records(&mut admin, 1).await.0, code(PolicyViolation));
        assert_eq!(broker.sq("consume t", "").unwrap(), "kept\n");

        broker
            .sq("config set delete.topic.enable=false", "")
            .unwrap();
        assert_eq!(
            delete(&mut admin, "hidden").await,
            code(TopicDeletionDisabled)
        );
        broker.sq("config unset delete.topic.enable", "").unwrap();
        assert_eq!(delete(&mut admin, "hidden").await, 0);
    });
}

#[test]
fn a_policy_is_checked_when_it_is_set_and_lists_only_visible_topics() {
    block_on(async {
        let broker = Secured::start().await;
        let line = "config set policy.min_retention_ms=30d";
        assert_refused(&broker, &format!("{line} --broker 1"), "whole cluster");
        broker.sq(line, "").unwrap();
        let crossed = "config set policy.max_retention_ms=1d";
        assert_refused(&broker, crossed, "must not exceed");
        let listed = broker.sq("topic violations", "").unwrap();
        assert_eq!(listed.matches("retention.ms is 604800000").count(), 2);

        broker.allow("--operation describe --cluster --topic t");
        let file = broker.dir.path().join("checkout");
        fs::write(&file, PASSWORD).unwrap();
        let login = format!(
            "--sasl-username checkout --sasl-password-file {}",
            file.display()
        );
        let line = format!("topic violations --json {login}");
        let listed = commands::sq(broker.process.address, &line, "").unwrap();
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        assert_eq!((&listed[0]["topic"], listed.get(1)), (&"t".into(), None));
    });
}
