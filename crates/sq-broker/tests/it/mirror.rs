//! Mirroring from another sq.
#![expect(clippy::disallowed_methods, reason = "writes a file for a real broker")]

use tempfile::TempDir;

use crate::commands::sq;
use crate::process::{Process, serve};
use crate::support::stateful::{Producer, words};
use crate::support::{Client, block_on, eventually};

#[test]
fn committed_records_whose_marker_has_expired_stay_committed() {
    mirror_without_marker("min.compaction.lag.ms=1000000000000000");
}

#[test]
fn committed_records_of_a_topic_that_is_no_longer_compacted_stay_committed() {
    mirror_without_marker("cleanup.policy=delete --config retention.ms=-1");
}

/// `setting` stops compaction after it has removed a marker.
fn mirror_without_marker(setting: &str) {
    let dir = TempDir::new().unwrap();
    let start = |name: &str| {
        let mut command = serve(&dir.path().join(name));
        command.env("SQ_COMPACTION_CHECK_INTERVAL_MS", "10");
        command.env("SQ_MIRROR_QUIET_MS", "0");
        Process::run(&mut command)
    };
    let (source, target) = (start("source"), start("target"));
    block_on(async {
        let client = &mut Client::connect(source.address).await;
        let settings = [
            ("cleanup.policy", "compact"),
            ("max.compaction.lag.ms", "20"),
            ("delete.retention.ms", "1"),
        ];
        assert_eq!(client.create("t", 1, &settings).await, 0);
        let mut producer = Producer::init(client, "p", 1, 60_000).await;
        producer.send(client, "t", "a=1").await;
        assert_eq!(producer.end(client, true).await, 0);
        eventually("the marker has expired", async || {
            let records = client
                .fetch_at("t", 0, false, 1 << 20)
                .await
                .records
                .unwrap();
            sq_protocol::batch::split(records)
                .all(|b| sq_protocol::batch::Marker::parse(&b).is_none())
        })
        .await;
        let keep =
            format!("topic alter t --config {setting} --delete-config max.compaction.lag.ms");
        sq(source.address, &keep, "").unwrap();
        producer.send(client, "t", "b=aborted").await;
        assert_eq!(producer.end(client, false).await, 0);

        let file = dir.path().join("source.properties");
        std::fs::write(&file, format!("bootstrap.servers={}", source.address)).unwrap();
        let create = format!("mirror create old --source-config {}", file.display());
        for printed in ["created old\n", ""] {
            let line = format!("{create} --if-not-exists");
            assert_eq!(sq(target.address, &line, "").unwrap(), printed);
        }
        sq(
            target.address,
            "mirror promote old --yes --verify --max-wait 1m",
            "",
        )
        .unwrap();
        let copy = &mut Client::connect(target.address).await;
        assert_eq!(copy.end("t").await, 4);
        assert_eq!(
            words(&copy.consume("t", 0, true, 1 << 20).await.unwrap()),
            "0:a=1"
        );
    });
}

#[test]
fn share_groups_and_their_settings_move_and_filters_add_up() {
    let dir = TempDir::new().unwrap();
    let start =
        |name: &str| Process::run(serve(&dir.path().join(name)).env("SQ_MIRROR_QUIET_MS", "0"));
    let (source, target) = (start("source"), start("target"));
    let old = |line: &str| sq(source.address, line, "a\nb\nc\n").unwrap();
    let new = |line: &str| sq(target.address, line, "");
    for topic in ["jobs", "x", "y"] {
        old(&format!("produce {topic}"));
    }
    old("group reset workers --share --topic jobs --to-offset 1");
    old("config set share.delivery.count.limit=3 --group workers");
    old("config set share.auto.offset.reset=earliest --group later");
    let file = dir.path().join("source.properties");
    // With several addresses, a mirror also asks each for its controller.
    std::fs::write(&file, format!("bootstrap.servers={0},{0}", source.address)).unwrap();
    let filters = "--exclude-topics x --groups workers,later,typo";
    new(&format!(
        "mirror create old --source-config {} {filters}",
        file.display()
    ))
    .unwrap();
    new("mirror alter old --exclude-topics y").unwrap();
    new("mirror promote old --yes --verify --max-wait 1m").unwrap();
    let status = new("mirror status old").unwrap();
    for expected in [
        "filters: --exclude-topics 'x|y' --groups 'workers,later,typo'",
        "--groups 'typo' matches no group",
    ] {
        assert!(status.contains(expected), "{status}");
    }
    let settings = new("config list").unwrap();
    let settings = settings.split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in [
        "group workers share.delivery.count.limit 3",
        "group later share.auto.offset.reset earliest",
    ] {
        assert!(settings.contains(expected), "{settings}");
    }
    assert_eq!(
        new("consume jobs --share-group workers -n 2").unwrap(),
        "b\nc\n"
    );
}
