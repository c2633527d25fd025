//! Listings in a pipe and with `--json`.

use std::process::{Command, Output};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::process::{Process, delete_records, serve};
use crate::support::child::RunToExit;
use crate::support::{Batch, Client, block_on};

/// A broker whose topic `t` has 20 records in several segments.
struct Fixture {
    process: Process,
    dir: TempDir,
}

impl Fixture {
    fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let process = Process::run(&mut serve(dir.path()));
        let sq = Self { process, dir };
        assert_eq!(
            sq.json("topic create t --config segment.bytes=4KiB"),
            json!({"created": "t"})
        );
        block_on(async {
            let mut client = Client::connect(sq.process.address).await;
            for _ in 0..20 {
                client.append("t", Batch::of(1).sized(500).bytes()).await;
            }
        });
        sq
    }

    fn run(&self, line: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        command.current_dir(&self.dir).args(line.split(' '));
        if !line.starts_with("segment") {
            command.args([
                "--bootstrap",
                &format!("PLAINTEXT://{}", self.process.address),
            ]);
        }
        command.run_to_exit()
    }

    fn text(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} --json"))).unwrap()
    }
}

#[test]
fn topic_settings_take_units() {
    let sq = Fixture::start();
    sq.text("topic alter t --config Retention_Ms=2d --config flush.ms=1s --config preallocate=yes");
    let text = sq.text("topic describe t");
    for setting in [
        "segment.bytes=4096",
        "retention.ms=172800000",
        "flush.ms=1000",
        "preallocate=true",
    ] {
        assert!(
            text.contains(&format!("\n{setting}\t(set for this topic)\n")),
            "{text}"
        );
    }
    let refused = sq.run("topic alter t --config segment.bytes=1G");
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("GiB"));
}

#[test]
fn topics_rolls_and_records() {
    let sq = Fixture::start();
    assert_eq!(sq.text("topic list"), "t\t1 partitions\n");
    assert_eq!(
        sq.json("topic list"),
        json!([{"topic": "t", "partitions": 1}])
    );
    let setting = json!({"key": "segment.bytes", "value": "4096", "source": "topic"});
    assert!(
        sq.json("topic describe t")["settings"]
            .as_array()
            .unwrap()
            .contains(&setting)
    );
    assert_eq!(sq.json("topic segments t")["partitions"][0]["partition"], 0);
    assert_eq!(sq.json("consume t --from -1")["offset"], 19);

    let (roll, text) = (&sq.json("roll log t")[0], sq.text("roll log t"));
    assert!(text.lines().all(|line| line.split('\t').count() == 17));
    let start = format!(
        "\n0\t{}\t{}\tsize\t{}\t",
        roll["time_ms"], roll["offset"], roll["size_bytes"]
    );
    assert!(text.contains(&start), "{text}");
}

#[test]
fn groups() {
    let sq = Fixture::start();
    assert_eq!(sq.json("group list"), json!([]));
    assert_eq!(
        sq.json("group reset a\"b --topic t --to-offset 5"),
        json!([{"topic": "t", "partition": 0, "old": null, "new": 5}])
    );
    assert_eq!(sq.json("group list")[0]["group"], "a\"b");
    assert_eq!(sq.json("group describe a\"b")["partitions"][0]["lag"], 15);
    block_on(async {
        let mut client = Client::connect(sq.process.address).await;
        assert_eq!(delete_records(&mut client, 12).await, (0, 12));
    });
    assert_eq!(sq.json("group describe a\"b")["lag"], 8);
}

#[test]
fn segments() {
    let mut sq = Fixture::start();
    sq.process.signal(Signal::TERM);
    sq.process.wait();
    let report = sq.json("segment verify t");
    assert_eq!(
        json!([report["records"], report["problems"]]),
        json!([20, 0])
    );
    let mut findings = report["findings"].as_array().unwrap().iter();
    let path = findings.find(|row| row["base"] == 0).unwrap()["path"]
        .as_str()
        .unwrap();
    let dump = sq.json(&format!("segment dump {path}"));
    assert_eq!(
        json!([dump["topic"], dump["frames"][0]["records"]]),
        json!(["t", 1])
    );

    rustix::fs::unlink(sq.dir.path().join(path)).unwrap();
    let damaged = sq.run("segment verify t --json");
    assert_eq!(damaged.status.code(), Some(1));
    assert_eq!(
        serde_json::from_slice::<Value>(&damaged.stdout).unwrap()["problems"],
        1
    );
}

#[test]
fn completions() {
    for shell in ["bash", "zsh", "fish"] {
        let output = Command::new(env!("CARGO_BIN_EXE_sq"))
            .args(["completions", shell])
            .run_to_exit();
        let script = String::from_utf8(output.stdout).unwrap();
        for word in ["decommission", "replication-factor", "json"] {
            assert!(script.contains(word), "{shell}: {word}");
        }
    }
}
