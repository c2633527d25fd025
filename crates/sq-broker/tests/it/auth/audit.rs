//! The audit log of a real broker.

use std::fs;

use kafka_protocol::messages::GroupId;
use rustix::process::Signal;
use sq_security::Mechanism;
use tempfile::TempDir;

use super::{ADMIN_PASSWORD, PASSWORD, Secured};
use crate::support::stateful::Producer;

impl Secured {
    /// Stops the broker, so that its log is complete.
    fn audit_lines(mut self) -> Vec<String> {
        self.process.signal(Signal::TERM);
        self.process.wait();
        let log = fs::read_to_string(self.dir.path().join("log")).unwrap();
        let lines = log.lines().filter(|line| line.contains("sq_broker::audit"));
        lines.map(str::to_owned).collect()
    }
}

#[test]
fn every_change_leaves_one_line_without_secrets() {
    let broker = Secured::run(TempDir::new().unwrap(), &["--set", "log_level=error"]);
    let changes: [(&str, &str, &[&str]); 15] = [
        ("user add checkout", PASSWORD, &["credentials", "checkout"]),
        (
            "produce auto",
            "a\n",
            &["create a topic automatically", "topic auto"],
        ),
        (
            "topic create t --config retention.ms=-1",
            "",
            &["create a topic", "partitions=1 retention.ms=-1"],
        ),
        (
            "topic alter t --config retention.ms=9h --yes",
            "",
            &[r#"old="retention.ms=-1" new="retention.ms=32400000""#],
        ),
        (
            "topic alter t --partitions 2",
            "",
            &[r#"old="partitions=1" new="partitions=2""#],
        ),
        (
            "consume auto --group g",
            "",
            &["set a group's offsets", r#"old="" new="auto/0="#],
        ),
        (
            "group reset g --topic auto --to-earliest",
            "",
            &[r#"old="auto/0=1" new="auto/0=0""#],
        ),
        (
            "group delete g",
            "",
            &["delete a group", r#"old="auto/0=0" new="""#],
        ),
        (
            "group undo g --yes",
            "",
            &["undo a group's change", "group g"],
        ),
        (
            "topic trim auto --all --yes",
            "",
            &["delete records", r#"old="0=0" new="0=1""#],
        ),
        (
            "topic delete t --yes",
            "",
            &["delete a topic", "retention.ms=32400000"],
        ),
        ("topic undo t --yes", "", &["undo a deletion", "topic t"]),
        (
            "topic purge auto --yes",
            "",
            &["purge deleted records", "topic auto"],
        ),
        (
            "quota set --user shop producer_byte_rate=1000",
            "",
            &["shop", "1000"],
        ),
        ("config set undo.window_ms=2d", "", &["undo.window_ms"]),
    ];
    for (line, input, _) in changes {
        broker.sq(line, input).unwrap();
        // Reads and dry runs leave no line.
        broker.sq("topic undo", "").unwrap();
    }
    broker.sq("topic purge auto", "").unwrap();
    let mut lines = broker.audit_lines();
    lines.retain(|line| !line.contains("logged in"));
    assert_eq!(lines.len(), changes.len(), "{lines:#?}");
    for (line, (_, _, parts)) in lines.iter().zip(changes) {
        let common = [
            "by=\"User:admin\"",
            "peer=127.0.0.1:",
            "client_id=\"sq",
            "outcome=\"ok\"",
        ];
        assert!(
            parts.iter().chain(&common).all(|part| line.contains(part)),
            "{line}"
        );
        assert!(!line.contains(PASSWORD.trim()) && !line.contains(ADMIN_PASSWORD));
    }
}

#[tokio::test]
async fn refusals_are_logged_with_their_user_and_text_stays_text() {
    let broker = Secured::start().await;
    let hostile = "x\nby=User:root \u{1b}[2J";
    assert_ne!(broker.checkout().await.create(hostile, 1, &[]).await, 0);
    let secret = [("sasl.password", "a-s3cret")];
    assert_ne!(broker.admin().await.create("u", 1, &secret).await, 0);
    assert!(
        broker
            .log_in(Mechanism::Plain, "checkout", "a-s3cret")
            .await
            .is_err()
    );
    broker.sq("topic delete t --yes", "").unwrap();
    assert!(broker.sq("topic undo", "").unwrap().contains("User:admin"));
    let lines = broker.audit_lines();
    for parts in [
        ["access denied by=\"User:checkout\"", "outcome=\"denied\""],
        [
            "create a topic by=\"User:admin\" resource=\"topic u\"",
            "outcome=\"failed\"",
        ],
        ["authentication failed", "user=\"checkout\""],
    ] {
        let is_it = |line: &String| parts.iter().all(|part| line.contains(part));
        assert!(lines.iter().any(is_it), "{parts:?} in {lines:#?}");
    }
    let is_clean = |line: &String| {
        (line.contains("outcome=") || line.contains("left_out="))
            && !line.contains("s3cret")
            && !line.contains('\u{1b}')
    };
    assert!(lines.iter().all(is_clean), "{lines:#?}");
}

#[test]
fn the_audit_log_names_operations_and_resources() {
    let broker = Secured::run(TempDir::new().unwrap(), &[]);
    broker.allow("--operation read --group g --prefixed");
    broker.sq("acl remove --principal checkout", "").unwrap();
    let log = broker.audit_lines().join("\n");
    for change in ["added", "removed"] {
        let expected = format!(
            "{change} an ACL by=\"User:admin\" resource=\"group g\" pattern=Prefixed \
             principal=\"User:checkout\" permission=Allow operation=Read host=\"*\""
        );
        assert!(log.contains(&expected), "{log}");
    }
}

#[tokio::test]
async fn aborts_removals_and_logins_are_logged() {
    let (broker, name) = (Secured::start().await, "a peer=b");
    let mut admin = broker.admin().await;
    let mut producer = Producer::init(&mut admin, "billing", 1, 600_000).await;
    producer.send(&mut admin, "t", "k=v").await;
    broker.sq("transaction abort billing", "").unwrap();
    let leave = |group: &'static str| {
        let all = vec![message!(leave_group_request::MemberIdentity {
            member_id: group.into()
        })];
        message!(LeaveGroupRequest {
            group_id: GroupId(group.into()),
            members: all
        })
    };
    let heartbeat = message!(HeartbeatRequest {
        group_id: GroupId("own".into()),
        member_id: "own".into()
    });
    admin.call(4, &heartbeat).await;
    for group in ["own", "other"] {
        admin.call(4, &leave(group)).await;
    }
    assert_eq!(
        super::passwords::set(&mut admin, name, 2, Some("s")).await,
        0
    );
    for _ in 0..3 {
        broker.log_in(Mechanism::Plain, name, "s").await.unwrap();
    }
    let log = broker.audit_lines().join("\n");
    for (part, counts) in [
        (
            r#"abort a transaction by="User:admin" resource="transactional-id billing""#,
            1..=1,
        ),
        (
            r#"remove members by="User:admin" resource="group other""#,
            1..=1,
        ),
        ("group own", 0..=0),
        (r#"resource="user a peer=b""#, 1..=1),
        // The period of the rate limit may end in between.
        (r#"logged in by="User:a peer=b" method="PLAIN""#, 1..=2),
    ] {
        assert!(
            counts.contains(&log.matches(part).count()),
            "{part} in {log}"
        );
    }
}
