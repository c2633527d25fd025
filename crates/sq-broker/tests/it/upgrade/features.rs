//! Checks the quotas, settings, share group and mirror that `write_features` of `make_fixtures.py` leaves.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{Expected, run};
use crate::commands;
use crate::process::{Process, serve};
use crate::support::eventually;

fn sq(broker: SocketAddr, line: &str) -> String {
    commands::sq(broker, &format!("{line} --timeout-ms 60000"), "").unwrap()
}

fn query(broker: SocketAddr, line: &str) -> Value {
    serde_json::from_str(&sq(broker, &format!("{line} --json"))).unwrap()
}

/// The rows of a table, with one space between the columns.
fn rows(broker: SocketAddr, line: &str) -> Vec<String> {
    let row = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    sq(broker, line).lines().skip(1).map(row).collect()
}

/// No segment of any broker, and no object, has the last record of any partition of `journaled`.
pub(super) fn check_only_in_journal(dir: &Path, expected: &Expected) {
    for (index, partition) in expected.topics["journaled"].partitions.iter().enumerate() {
        let value = format!("journaled-{index}-{}.", partition.end - 1);
        let files = run(Command::new("grep").args(["-rlF", &value]).arg(dir));
        let files = String::from_utf8(files).unwrap();
        assert!(
            files.lines().all(|file| file.contains("/@journal/")),
            "{files}"
        );
        assert_eq!(files.lines().count(), expected.peers.len().max(1));
    }
}

pub(super) fn check_quotas_and_settings(broker: SocketAddr, has_broker_setting: bool) {
    assert_eq!(
        rows(broker, "quota list"),
        [
            "<default> app - request_percentage 12.5",
            "checkout - - producer_byte_rate 1048576",
            "- - 10.0.0.1 connection_creation_rate 5",
        ]
    );
    let mut settings = vec![
        "cluster log.retention.ms -1 cluster",
        "broker 1 max.connections.per.ip 500 broker",
        "group q share.auto.offset.reset earliest group",
        "group q share.delivery.count.limit 2 group",
    ];
    settings.retain(|row| has_broker_setting || !row.starts_with("broker"));
    assert_eq!(rows(broker, "config list"), settings);
}

/// Checks the group's progress, and accepts its unfinished records unless an earlier call has.
pub(super) fn check_share_group(broker: SocketAddr, is_first: bool) {
    let (unfinished, accepted) = if is_first { ("d\nf\n", 2) } else { ("", 4) };
    let group = query(broker, "group describe q");
    let counts = ["accepted", "rejected", "exhausted"].map(|key| &group["partitions"][0][key]);
    assert_eq!(json!(counts), json!([accepted, 1, 1]), "{group}");
    assert_eq!(group["exhausted"][0]["first_exhausted"], 1);
    assert_eq!(sq(broker, "consume jobs --share-group q"), unfinished);
}

/// The mirror's topics have what it copied before the kill and in `resumed` calls of [`resume_mirror`].
pub(super) fn check_copies(broker: SocketAddr, resumed: usize) {
    assert_eq!(sq(broker, "consume copied"), copied(resumed));
    assert_eq!(sq(broker, "consume promoted"), "a\nb\nown\n");
    let group = query(broker, "group describe h");
    assert_eq!(group["partitions"][0]["committed"], 1, "{group}");
}

fn copied(resumed: usize) -> String {
    format!("a\nb\n{}", "new\n".repeat(resumed))
}

/// Starts the fixture's source on a new port. The mirror must continue where it stopped.
#[expect(clippy::disallowed_methods, reason = "writes an operator's file")]
pub(super) async fn resume_mirror(dir: &Path, broker: SocketAddr, resumed: usize) {
    let refused = commands::sq(broker, "produce copied --timeout-ms 60000", "x").unwrap_err();
    assert!(refused.contains("read-only copy"), "{refused}");
    let source = Process::run(serve(&dir.join("source/data")).arg("--set=reserve_bytes=0"));
    for topic in ["promoted", "copied"] {
        commands::sq(source.address, &format!("produce {topic}"), "new").unwrap();
    }
    let file = dir.join(format!("source-{resumed}.properties"));
    std::fs::write(&file, format!("bootstrap.servers={}", source.address)).unwrap();
    sq(
        broker,
        &format!("mirror alter old --source-config={}", file.display()),
    );
    sq(broker, "mirror resume old");
    eventually("the new record is copied", async || {
        sq(broker, "consume copied") == copied(resumed + 1)
    })
    .await;
    // Another test may get the source's port.
    sq(broker, "mirror pause old");
    std::fs::remove_file(file).unwrap();
}
