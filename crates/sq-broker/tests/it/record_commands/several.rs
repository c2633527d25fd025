//! Commands that take several names, and that scripts repeat.

use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, GroupId};
use serde_json::json;

use super::with_broker;
use crate::support::name;

#[test]
fn one_failure_hides_no_other_topic() {
    with_broker(async |sq, _| {
        let fails_twice = |line: &str| {
            let (output, errors) = sq.run(line, b"", 1);
            assert!(
                errors.contains("x/: ") && errors.contains("y/: "),
                "{line}: {errors}"
            );
            String::from_utf8(output).unwrap()
        };
        assert_eq!(
            fails_twice("topic create x/ a,b y/ a -p 2 -r 1 --if-not-exists"),
            "created a\ncreated b\n"
        );
        assert_eq!(
            sq.fails("topic create a c", b"", "already exists"),
            "created c\n"
        );
        assert_eq!(
            sq.warns("topic create a d -p 3 --if-not-exists", "", "is 2, not 3"),
            "created d\n"
        );
        let each = ["a", "b"].map(|topic| sq.text(&format!("topic describe {topic}")));
        assert_eq!(fails_twice("topic describe x/ a y/ b"), each.join("\n"));
        assert_eq!(fails_twice("consume x/ a y/"), "");
        assert_eq!(
            fails_twice("topic delete x/ a y/ b"),
            "deleted a\ndeleted b\n"
        );
        assert_eq!(sq.text("topic list"), "c\t1 partitions\nd\t3 partitions\n");
        for line in [
            "topic delete a",
            "topic describe a",
            "topic alter a -p 9",
            "topic alter a -r 1",
            "group delete a",
            "mirror delete a",
        ] {
            sq.run(line, b"", 1);
            assert_eq!(
                sq.json(&format!("{line} --if-exists")),
                json!({"skipped": "a"})
            );
        }
        sq.run("topic alter d -p 1 --if-exists", b"", 1);
    });
}

#[test]
fn a_groups_offsets_are_deleted_for_one_topic() {
    with_broker(async |sq, broker| {
        sq.text("topic create a b -p 2");
        sq.write("produce a -p 0", "1\n");
        sq.write("produce b -p 1", "1\n2\n");
        sq.text("consume a b -g g");
        sq.text("group delete-offsets g --topic a --dry-run");
        let deleted = sq.json("group delete-offsets g --topic a -p 0");
        assert_eq!(deleted, json!([{"topic": "a", "partition": 0, "old": 1}]));

        sq.text("topic alter b --config undo.window.ms=1d");
        sq.text("topic delete b");
        sq.fails(
            "group delete-offsets g --topic b",
            b"",
            "return with an undo",
        );
        sq.text("topic undo b --yes");
        assert_eq!(sq.committed("g"), json!([0, 0, 2]));

        let heartbeat = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(GroupId("g".into()))
            .with_rebalance_timeout_ms(600_000)
            .with_subscribed_topic_names(Some(vec![name("b")]))
            .with_topic_partitions(Some(Vec::new()));
        assert_eq!(
            broker.client().await.call(0, &heartbeat).await.error_code,
            0
        );
        sq.fails(
            "group delete-offsets g --topic b,a",
            b"",
            "members that read b",
        );
        assert_eq!(sq.committed("g"), json!([0, 2]));
        sq.fails("group delete-offsets g --topic a", b"", "no offsets for a");
        sq.text("group delete-offsets g --topic a --if-exists");

        sq.text("group reset q --share --topic a --topic b -p 0 --to-earliest");
        sq.text("group delete-offsets q --topic a");
        let left = sq.json("group describe q");
        assert_eq!(super::column(&left["partitions"], "topic"), json!(["b"]));
    });
}

#[test]
fn a_policy_that_is_no_longer_the_default_is_called_inherited() {
    with_broker(async |sq, _| {
        sq.text("topic create a");
        sq.text("config set topic.cleanup.policy=compact");
        sq.text("topic create b");
        let policies = || {
            let described = sq.text("topic describe a b");
            let all = described
                .lines()
                .filter_map(|line| line.strip_prefix("cleanup.policy="));
            all.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            policies(),
            "delete\t(inherited at creation) compact\t(default)"
        );
        sq.text("config unset topic.cleanup.policy");
        assert_eq!(
            policies(),
            "delete\t(default) compact\t(inherited at creation)"
        );
    });
}
