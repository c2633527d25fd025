//! The `sq` commands on transactions and compacted topics.
#![expect(clippy::disallowed_methods, reason = "these tests act as an operator")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kafka_protocol::messages::DescribeLogDirsRequest;
use rustix::process::Signal;
use serde_json::{Value, json};
use sq_protocol::ResponseError;
use sq_protocol::batch::BatchHeader;
use tempfile::TempDir;

use crate::commands;
use crate::process::{Process, output, serve};
use crate::support::stateful::Producer;
use crate::support::{Client, block_on, code, eventually, name};

const CONFIG: &str = "reserve_bytes = 0\ncompaction.check_interval_ms = 10";
/// Every record is compacted at once.
const COMPACTED: &str = "topic create t --config cleanup.policy=compact \
    --config max.compaction.lag.ms=1 --config min.cleanable.dirty.ratio=0 \
    --config delete.retention.ms=0 --config segment.bytes=65536";

struct Broker {
    process: Process,
    dir: TempDir,
}

impl Broker {
    fn start(flags: &[&str]) -> Self {
        Self::on(TempDir::new().unwrap(), flags)
    }

    fn on(dir: TempDir, flags: &[&str]) -> Self {
        let config = dir.path().join("sq.toml");
        fs::write(&config, CONFIG).unwrap();
        let mut command = serve(&dir.path().join("data"));
        command.arg("--config").arg(config).args(flags);
        let process = Process::run(&mut command);
        Self { process, dir }
    }

    fn stop(mut self) -> TempDir {
        self.process.signal(Signal::TERM);
        assert_eq!(self.process.wait(), Some(0));
        self.dir
    }

    #[track_caller]
    fn sq(&self, line: &str) -> String {
        commands::sq(self.process.address, line, "").unwrap()
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.sq(&format!("{line} --json"))).unwrap()
    }

    #[track_caller]
    fn refuses(&self, line: &str, reason: &str) {
        let error = commands::sq(self.process.address, line, "").unwrap_err();
        assert!(error.contains(reason), "{line}: {error}");
    }

    async fn client(&self) -> Client {
        Client::connect(self.process.address).await
    }

    /// Writes `key=value` lines to topic `t`.
    fn produce(&self, lines: &str) {
        commands::sq(self.process.address, "produce t -K =", lines).unwrap();
    }

    /// Waits until the archive of `t/0` ends at `end`, and the live log has no sealed segment.
    async fn archived(&self, end: u64) {
        eventually("the records are compacted", async || {
            let topic = self.json("topic segments t");
            let segments = topic["partitions"][0]["segments"].as_array().unwrap();
            segments.iter().all(|s| s["state"] != "sealed")
                && segments
                    .iter()
                    .any(|s| s["state"] == "archived" && s["end_offset"] == end)
        })
        .await;
    }
}

async fn producer(client: &mut Client, id: &'static str) -> Producer {
    Producer::init(client, id, 1, 600_000).await
}

fn column(rows: &Value, field: &str) -> Value {
    let rows = rows.as_array().unwrap();
    rows.iter().map(|row| row[field].clone()).collect()
}

#[test]
fn transactions_are_listed_described_and_aborted() {
    block_on(async {
        let broker = Broker::start(&[]);
        broker.sq("topic create t");
        assert_eq!(broker.json("transaction list"), json!([]));
        broker.refuses("transaction describe typo", "\"typo\" does not exist");
        let client = &mut broker.client().await;
        let mut idle = producer(client, "idle").await;
        let mut busy = producer(client, "busy").await;
        busy.send(client, "t", "k=a").await;
        broker.refuses("transaction abort typo", "\"typo\" does not exist");
        broker.refuses("transaction abort idle", "no transaction in progress");
        for (filter, expected) in [
            ("", json!(["busy", "idle"])),
            (" --state ongoing,prepare-abort", json!(["busy"])),
            (" --min-duration 0", json!(["busy"])),
            (" --min-duration 1h", json!([])),
        ] {
            let listed = broker.json(&format!("transaction list{filter}"));
            assert_eq!(column(&listed, "transactional_id"), expected, "{filter}");
        }
        let described = broker.json("transaction describe busy");
        assert_eq!(described["state"], "Ongoing");
        assert_eq!(described["producer_id"], busy.id);
        assert_eq!(
            described["topics"],
            json!([{"topic": "t", "partitions": [0]}])
        );
        let producers = broker.json("transaction describe --topic t");
        assert_eq!(column(&producers, "transaction"), json!(["open"]));
        assert_eq!(column(&producers, "transactional_id"), json!(["busy"]));
        broker.refuses(
            "transaction abort --topic t --partition 0 --start-offset 0",
            "in progress under the transactional id \"busy\"",
        );

        assert_eq!(
            broker.json("transaction abort busy"),
            json!({"aborted": "busy"})
        );
        assert_eq!(
            busy.end(client, true).await,
            code(ResponseError::ProducerFenced)
        );
        idle.send(client, "t", "k=b").await;
        assert_eq!(idle.end(client, true).await, 0);
        assert_eq!(broker.sq("consume t --isolation read-committed"), "b\n");
    });
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.unwrap().success());
}

#[test]
fn a_hanging_transaction_is_marked_and_aborted() {
    block_on(async {
        let broker = Broker::start(&[]);
        broker.sq("topic create t");
        broker.produce("a=before\n");
        producer(&mut broker.client().await, "p").await;
        let (dir, old) = (broker.stop(), TempDir::new().unwrap());
        copy(&dir.path().join("data"), old.path());
        let broker = Broker::on(dir, &[]);
        let client = &mut broker.client().await;
        let mut producer = producer(client, "p").await;
        producer.send(client, "t", "k=hanging").await;
        broker.produce("b=after\n");
        // The coordinator is restored from a backup that is older than the partition.
        fs::remove_dir_all(old.path().join("data/t")).unwrap();
        copy(
            &broker.stop().path().join("data/t"),
            &old.path().join("data"),
        );

        let broker = Broker::on(old, &[]);
        let committed = || broker.sq("consume t --isolation read-committed");
        assert_eq!(committed(), "before\n");
        let mut rows = broker.json("transaction describe --topic t --partition 0");
        rows.as_array_mut()
            .unwrap()
            .retain(|row| row["start_offset"] == 1);
        assert_eq!(column(&rows, "transaction"), json!(["hanging"]));
        let abort = "transaction abort --topic t --partition 0";
        broker.refuses(
            &format!("{abort} --start-offset 0"),
            "no open transaction from offset 0",
        );
        let abort = format!("{abort} --producer-id {}", producer.id);
        assert_eq!(broker.json(&abort)["aborted"]["start_offset"], 1);
        assert_eq!(committed(), "before\nafter\n");
        broker.refuses(&abort, "no open transaction of producer");
    });
}

#[test]
fn consume_hides_markers_and_obeys_the_isolation_level() {
    block_on(async {
        let broker = Broker::start(&[]);
        broker.sq("topic create t");
        let client = &mut broker.client().await;
        let mut one = producer(client, "one").await;
        let mut two = producer(client, "two").await;
        one.send(client, "t", "k=aborted").await;
        two.send(client, "t", "k=first").await;
        one.send(client, "t", "k=aborted").await;
        assert_eq!(
            [one.end(client, false).await, two.end(client, true).await],
            [0, 0]
        );
        one.send(client, "t", "k=second").await;
        assert_eq!(one.end(client, true).await, 0);
        two.send(client, "t", "k=open").await;
        broker.produce("k=plain\n");
        for (flags, expected) in [
            ("", "first second "),
            (
                " --isolation read-uncommitted",
                "aborted first aborted second open plain ",
            ),
            (
                " --isolation read-uncommitted --from -4",
                "aborted second open plain ",
            ),
            (" --isolation read-committed", "first second "),
            (" --isolation read_committed --from 2", "second "),
            (" --isolation read-committed --from -1", "second "),
            (" --isolation read-committed --from -2", "first second "),
            (" --isolation read-committed --from 8", ""),
        ] {
            let printed = broker.sq(&format!("consume t{flags}"));
            assert_eq!(printed.replace('\n', " "), expected, "{flags}");
        }
        let dir = broker.stop();
        let dumped = dump(&segment_files(&dir.path().join("data/t"))[0]);
        assert_eq!(dumped.matches("abort marker").count(), 1, "{dumped}");
        assert_eq!(dumped.matches("commit marker").count(), 2, "{dumped}");
        assert_eq!(verify(&dir), Ok(()));
    });
}

fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(segment_files(&path));
        } else if path.extension() == Some("wal".as_ref()) {
            files.push(path);
        }
    }
    files
}

fn dump(file: &Path) -> String {
    String::from_utf8(output(&["segment", "dump", file.to_str().unwrap()]).stdout).unwrap()
}

fn verify(dir: &TempDir) -> Result<(), String> {
    let output = output(&[
        "segment",
        "verify",
        dir.path().join("data").to_str().unwrap(),
    ]);
    let report = String::from_utf8(output.stdout).unwrap();
    output.status.success().then_some(()).ok_or(report)
}

async fn check_compacted_topic(flags: &[&str]) {
    let broker = Broker::start(flags);
    broker.sq(COMPACTED);
    broker.produce("a=old\nb=survivor\nc=old\n");
    broker.produce("a=new\nc=new\n");
    let client = &mut broker.client().await;
    let mut producer = producer(client, "p").await;
    producer.send(client, "t", "k=aborted").await;
    assert_eq!(producer.end(client, false).await, 0);
    eventually(
        "an empty batch replaces the aborted record and its marker",
        async || {
            let fetched = client.fetch_at("t", 6, false, 1 << 20).await.records;
            BatchHeader::parse(&fetched.unwrap_or_default()).is_some_and(|h| h.record_count == 0)
        },
    )
    .await;
    broker.archived(7).await;
    assert_eq!(
        broker.json("topic segments t")["partitions"][0]["log_start_offset"],
        0
    );
    assert!(
        broker
            .sq("topic describe t")
            .contains("delete.retention.ms=")
    );
    for (from, expected) in [
        ("earliest", "1 3 4 "),
        ("2", "3 4 "),
        ("5", ""),
        ("-2", "3 4 "),
    ] {
        let printed = broker.sq(&format!("consume t --from {from} --print offset"));
        assert_eq!(printed.replace('\n', " "), expected, "{from}");
    }

    let request = DescribeLogDirsRequest::default().with_topics(None);
    let dirs = client.call(4, &request).await.results;
    let topic = dirs[0].topics.iter().find(|t| t.name == name("t")).unwrap();
    assert!(topic.partitions[0].partition_size > 350, "{topic:?}");

    let dir = broker.stop();
    assert_eq!(verify(&dir), Ok(()));
    let position = |bytes: &[u8]| bytes.windows(8).position(|window| window == b"survivor");
    let mut files = segment_files(&dir.path().join("data/@segments"));
    files.retain(|file| dump(file).contains("1 of 3 records"));
    let mut bytes = fs::read(&files[0]).unwrap();
    let at = position(&bytes).unwrap();
    bytes[at] ^= 1;
    fs::write(&files[0], bytes).unwrap();
    let report = verify(&dir).unwrap_err();
    assert!(
        report.contains(&format!("DAMAGED\t{}", files[0].display())),
        "{report}"
    );
}

#[test]
fn a_compacted_topic_is_read_listed_and_verified() {
    block_on(check_compacted_topic(&[]));
}

#[test]
fn a_compacted_topic_is_read_listed_and_verified_in_a_cluster() {
    block_on(check_compacted_topic(&["--bootstrap-cluster"]));
}
