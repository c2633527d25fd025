//! The `sq` commands that write, read, describe and trim records.
#![expect(clippy::disallowed_methods, reason = "a test damages a segment file")]

mod compression;
mod copying;
mod relay;
mod round_trips;
mod schemas;
mod selection;
mod several;
mod warnings;

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{ConsumerGroupHeartbeatRequest, GroupId, JoinGroupRequest};
use serde_json::{Value, json};
use sq_sim::{Clock, SystemClock};

use crate::process::{Process, serve};
use crate::support::child::{wait_for, wait_for_output};
use crate::support::stateful::Producer;
use crate::support::{Client, METADATA, TestBroker, block_on, eventually, metadata, name};

#[derive(Clone, Copy)]
struct Sq(SocketAddr);

impl Sq {
    fn command(self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        command
            // The developer's profiles would add warnings.
            .env("XDG_CONFIG_HOME", "/nonexistent")
            .args(line.split(' '))
            .args(["--timeout-ms=60000", &format!("--bootstrap={}", self.0)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Checks the exit status, and returns standard output and standard error.
    #[track_caller]
    fn run(self, line: &str, input: &[u8], status: i32) -> (Vec<u8>, String) {
        let mut child = self.command(line).spawn().unwrap();
        // A command that fails early does not read its input.
        let _ = child.stdin.take().unwrap().write_all(input);
        let output = wait_for_output(child);
        let errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(status), "{line}: {errors}");
        (output.stdout, errors)
    }

    #[track_caller]
    fn write(self, line: &str, input: &str) {
        self.run(line, input.as_bytes(), 0);
    }

    #[track_caller]
    fn text(self, line: &str) -> String {
        String::from_utf8(self.run(line, b"", 0).0).unwrap()
    }

    #[track_caller]
    fn json(self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} --json"))).unwrap()
    }

    /// Returns what was printed before the failure.
    #[track_caller]
    fn fails(self, line: &str, input: &[u8], reason: &str) -> String {
        let (output, errors) = self.run(line, input, 1);
        assert!(errors.contains(reason), "{line}: {errors}");
        String::from_utf8(output).unwrap()
    }

    /// Returns standard output. If `warning` is empty, standard error must be too.
    #[track_caller]
    fn warns(self, line: &str, input: &str, warning: &str) -> String {
        let (output, warned) = self.run(line, input.as_bytes(), 0);
        assert!(warned.contains(warning), "{line}: {warned}");
        assert_eq!(warned.is_empty(), warning.is_empty(), "{line}: {warned}");
        String::from_utf8(output).unwrap()
    }

    #[track_caller]
    fn committed(self, group: &str) -> Value {
        let described = self.json(&format!("group describe {group}"));
        column(&described["partitions"], "committed")
    }
}

fn column(rows: &Value, field: &str) -> Value {
    let rows = rows.as_array().unwrap();
    rows.iter().map(|row| row[field].clone()).collect()
}

fn with_broker(test: impl AsyncFnOnce(Sq, &TestBroker)) {
    block_on(async {
        let broker = TestBroker::start().await;
        test(Sq(broker.address), &broker).await;
        broker.stop().await;
    });
}

#[test]
fn text_is_read_as_it_was_saved() {
    // Flags, input, each record as `key<TAB>value|`, and the warning.
    let cases: [(&str, &[u8], &[u8], &str); 8] = [
        (r"-K\t", b"\xef\xbb\xbfk\tv\tw\n", b"k\tv\tw|", ""),
        (r"-K\", b"k\\v\n", b"k\tv|", ""),
        ("-K:", b"\xef\xbb\xbf", b"", ""),
        ("-K:", b"a\nb\r\n", b"\ta|\tb|", "no line contains"),
        (
            r"-D\r\n",
            b"a\nb\r\n\r\nc",
            b"\ta\nb|\t|\tc|",
            "line 1 has a line feed",
        ),
        ("--raw", b"\xef\xbb\xbfa\r\n", b"\t\xef\xbb\xbfa\r|", ""),
        (
            "--raw --delimiter=",
            b"\xff\xfe\n\0",
            b"\t\xff\xfe\n\0|",
            "",
        ),
        (r"-D\0 -K\x1f", b"k\x1fa\n\0b\0", b"k\ta\n|\tb|", ""),
    ];
    with_broker(async |sq, _| {
        for (topic, (flags, input, expected, warning)) in cases.into_iter().enumerate() {
            let (_, warned) = sq.run(&format!("produce {topic} {flags}"), input, 0);
            assert!(warned.contains(warning), "{flags}: {warned}");
            assert_eq!(warned.is_empty(), warning.is_empty(), "{flags}: {warned}");
            let consume = format!(r"consume {topic} --print key,value -D\x7c");
            assert_eq!(sq.run(&consume, b"", 0).0, expected, "{flags}");
        }
    });
}

#[test]
fn what_is_not_text_needs_raw() {
    with_broker(async |sq, _| {
        for input in [&b"caf\xe9\n"[..], b"a\0b\0\n\0", b"\xff\xfe\0\xd8"] {
            sq.fails(
                "produce t",
                input,
                "line 1: it has a NUL, or is not valid UTF-8",
            );
        }
        sq.fails("produce t", b"a\rb\r", "carriage returns but no line feed");
        sq.fails("produce t", b"a\n\xe9\nb\n", "--resume 2:");
        sq.run("produce t --raw", b"\xe9\0\r\n", 0);
        assert_eq!(sq.run("consume t", b"", 0).0, b"a\n\xe9\0\r\n");
    });
}

#[test]
fn json_lines_round_trip() {
    let binary = json!({"base64": "/wAK"});
    let headers = json!([
        {"key": "h", "value": "1"}, {"key": "h", "value": null}, {"key": "b", "value": binary},
    ]);
    let records = [
        json!({"partition": 0, "partition_count": 2, "offset": 0, "timestamp_ms": 2000, "key": "k", "value": null, "headers": []}),
        json!({"partition": 0, "offset": 1, "timestamp_ms": -1, "key": null, "value": "", "headers": headers}),
        json!({"partition": 1, "partition_count": 2, "offset": 0, "timestamp_ms": 7, "key": binary, "value": binary, "headers": []}),
        json!({"partition": 1, "partition_count": 2, "offset": 1, "timestamp_ms": 3, "key": "", "value": "é\r\n", "headers": []}),
    ];
    with_broker(async |sq, _| {
        let mut lines = records.each_ref().map(Value::to_string).join("\r\n\r\n");
        lines.insert(0, '\u{feff}');
        for topic in ["t", "copy"] {
            sq.text(&format!(
                "topic create {topic} --partitions 2 --config retention.ms=-1"
            ));
            sq.write(&format!("produce {topic} --json"), &lines);
            lines = sq.text(&format!("consume {topic} --json"));
            let read = lines
                .lines()
                .map(|line| serde_json::from_str(line).unwrap());
            assert_eq!(read.collect::<Vec<Value>>(), records);
        }
        let moved = br#"{"partition": 1, "value": "v"}"#;
        sq.fails("produce one --json", moved, "pass --repartition");
        sq.run("produce one --json --repartition -H a=b", moved, 0);
        assert_eq!(sq.text("consume one --print headers,value"), "a=b\tv\n");
    });
}

#[test]
fn a_bad_line_is_named() {
    with_broker(async |sq, _| {
        sq.text("topic create t --config cleanup.policy=compact");
        let cases = [
            ("[1]", "expected one object"),
            (r#"{"value": "v"#, "EOF while parsing a string at column 12"),
            (r#"{"key": "k"}"#, "missing field `value`"),
            (r#"{"vaule": "v"}"#, "unknown field `vaule`"),
            (r#"{"value": {"a": 1}}"#, "the value must be a string"),
            (
                r#"{"value": {"base64": "?"}}"#,
                "the value is not valid base64",
            ),
            (r#"{"value": "without a key"}"#, "t/0"),
        ];
        let good = r#"{"key": "k", "value": "v"}"#;
        for (bad, reason) in cases {
            let input = format!("{good}\n\n{bad}\n{good}\n");
            sq.fails(
                "produce t --json",
                input.as_bytes(),
                &format!("line 3: {reason}"),
            );
        }
        assert_eq!(sq.text("consume t"), "v\n".repeat(cases.len()));
    });
}

#[test]
fn a_group_resumes_after_what_was_printed() {
    with_broker(async |sq, _| {
        sq.text("topic create t --partitions 2");
        sq.write("produce t -p 0", "a\nb\nc\n");
        sq.write("produce t -p 1", "d\n");
        assert_eq!(sq.text("consume t -g late --from latest"), "");
        assert_eq!(sq.text("consume t -g g -n 2"), "a\nb\n");
        assert_eq!(sq.committed("g"), json!([2, 0]));

        let (reader, closed) = std::io::pipe().unwrap();
        drop(reader);
        wait_for_output(sq.command("consume t -g g").stdout(closed).spawn().unwrap());
        assert_eq!(sq.committed("g"), json!([2, 0]));

        assert_eq!(sq.text("consume t -g g"), "c\nd\n");
        assert_eq!(sq.text("consume t -g g"), "");
        sq.write("produce t -p 1", "e\nf\n");
        assert_eq!(sq.text("consume t -g late --from latest"), "e\nf\n");
        sq.text("topic trim t -p 1 --before-offset 2 --yes");
        let (printed, warned) = sq.run("consume t -g g", b"", 0);
        assert_eq!(printed, b"f\n");
        assert!(warned.contains("records below 2 were deleted"), "{warned}");
    });
}

#[test]
fn a_group_commits_nothing_past_an_open_transaction() {
    with_broker(async |sq, broker| {
        sq.write("produce t", "before\n");
        let client = &mut broker.client().await;
        let mut producer = Producer::init(client, "p", 1, 600_000).await;
        producer.send(client, "t", "k=open").await;
        let consume = "consume t -g g --isolation read-committed";
        assert_eq!(sq.text(consume), "before\n");
        assert_eq!(sq.committed("g"), json!([1]));
        assert_eq!(producer.end(client, true).await, 0);
        assert_eq!(sq.text(consume), "open\n");
        assert_eq!(sq.committed("g"), json!([3]));
    });
}

#[test]
fn a_group_with_members_is_left_alone() {
    with_broker(async |sq, broker| {
        sq.write("produce t", "a\n");
        let mut follower = sq.command("consume t -g g --follow").spawn().unwrap();
        let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
        let first = wait_for(&mut follower, "print a record", |_| lines.next());
        assert_eq!(first.unwrap().unwrap(), "a");
        eventually("it commits", async || sq.committed("g") == json!([1])).await;

        let client = &mut broker.client().await;
        let heartbeat = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(GroupId("g".into()))
            .with_rebalance_timeout_ms(600_000)
            .with_subscribed_topic_names(Some(vec![name("t")]))
            .with_topic_partitions(Some(Vec::new()));
        assert_eq!(client.call(0, &heartbeat).await.error_code, 0);
        sq.write("produce t", "b\n");
        let errors = String::from_utf8(wait_for_output(follower).stderr).unwrap();
        assert!(errors.contains("now has members"), "{errors}");
        assert_eq!(sq.committed("g"), json!([1]));

        let protocol = JoinGroupRequestProtocol::default().with_name("p".into());
        let join = JoinGroupRequest::default()
            .with_group_id(GroupId("classic".into()))
            .with_session_timeout_ms(600_000)
            .with_protocol_type("connect".into())
            .with_protocols(vec![protocol]);
        assert_eq!(client.call(0, &join).await.error_code, 0);
        for line in ["consume t -g g", "consume t -g classic"] {
            assert_eq!(sq.fails(line, b"", "has members; stop"), "");
        }
    });
}

#[test]
fn damaged_offsets_are_named_and_skipped() {
    block_on(async {
        let broker = TestBroker::start().await;
        for batch in ["a\n", "damaged\nb\nc\n", "d\n"] {
            Sq(broker.address).write("produce t", batch);
        }
        let file = broker.data_dir().join("t/0/00000000000000000000.wal");
        let dir = broker.stop().await;
        let mut bytes = fs::read(&file).unwrap();
        let at = bytes.windows(7).position(|w| w == b"damaged").unwrap();
        bytes[at] ^= 1;
        fs::write(&file, bytes).unwrap();

        let broker = TestBroker::again(dir).await;
        let sq = Sq(broker.address);
        let named = "t/0: offsets 1 to 3 are damaged";
        assert_eq!(sq.fails("consume t", b"", "-p 0 --from 4"), "a\n");
        assert_eq!(sq.text("consume t -p 0 --from 4"), "d\n");
        assert_eq!(sq.text("consume t --from -1"), "d\n");
        assert_eq!(sq.text("consume t --from -2 --skip-damaged"), "a\nd\n");
        assert_eq!(sq.fails("consume t -g g", b"", named), "a\n");
        let (printed, warned) = sq.run("consume t -g g --skip-damaged", b"", 0);
        assert_eq!(printed, b"d\n");
        assert!(warned.contains(named), "{warned}");
        broker.stop().await;
    });
}

#[test]
fn skip_damage_fails_unless_it_checks_all_that_was_asked() {
    with_broker(async |sq, broker| {
        sq.write("produce t", "a\nb\n");
        let client = &mut broker.client().await;
        let mut producer = Producer::init(client, "p", 1, 600_000).await;
        producer.send(client, "t", "k=open").await;
        let line = |flags| format!("topic skip-damage t -p 0 {flags}");
        let printed = sq.fails(&line("--yes --json"), b"", "2..3 were not checked");
        let report: Value = serde_json::from_str(&printed).unwrap();
        assert_eq!([&report["checked"]["end"], &report["end"]], [2, 3]);
        assert!(sq.text(&line("--before-offset 2")).contains("0..2 can"));
        sq.text("topic trim t -p 0 --before-offset 1 --yes");
        for flags in ["--from-offset 3", "--before-offset 4", "--before-offset 1"] {
            let reason = "outside the log, which has offsets 1..3";
            assert_eq!(sq.fails(&line(flags), b"", reason), "");
        }
    });
}

#[test]
fn skip_damage_drops_records_in_doubt_only_with_a_flag() {
    block_on(async {
        let broker = TestBroker::start().await;
        let sq = Sq(broker.address);
        sq.text("topic create t");
        sq.text("topic create u");
        let mut client = broker.client().await;
        let mut producer = Producer::init(&mut client, "p", 1, 600_000).await;
        producer.send(&mut client, "u", "k=elsewhere").await;
        assert_eq!(producer.end(&mut client, true).await, 0);
        producer.send(&mut client, "t", "k=a k=b").await;
        sq.write("produce t", "damaged\n");
        producer.send(&mut client, "t", "k=c").await;
        assert_eq!(producer.end(&mut client, true).await, 0);
        drop(client);
        let folder = broker.data_dir().join("t/0");
        let dir = broker.stop().await;
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|end| end == "sidecar") {
                fs::remove_file(path).unwrap();
            }
        }
        let file = folder.join("00000000000000000000.wal");
        let mut bytes = fs::read(&file).unwrap();
        let at = bytes.windows(7).position(|w| w == b"damaged").unwrap();
        bytes[at] ^= 1;
        fs::write(&file, bytes).unwrap();

        let broker = TestBroker::again(dir).await;
        let sq = Sq(broker.address);
        let report = sq.json("topic skip-damage t -p 0");
        let ends = ["in_doubt", "damaged"].map(|list| column(&report[list], "end"));
        assert_eq!(ends, [json!([2]), json!([3])]);
        sq.fails("topic skip-damage t -p 0 --yes", b"", "--drop-in-doubt");
        assert_eq!(
            sq.text("consume t -p 0 --from 0 --count 2 --isolation read-uncommitted"),
            "a\nb\n"
        );
        sq.text("topic skip-damage t -p 0 --yes --drop-in-doubt");
        assert_eq!(sq.text("consume t --isolation read-committed"), "c\n");
        broker.stop().await;
    });
}

fn check_describe_and_trim(sq: Sq) {
    sq.text("topic create t --partitions 2");
    let now_ms = SystemClock.wall_ms();
    let lines = [(0, 3), (0, 2), (0, 0), (1, 3)].map(|(partition, hours)| {
        let ms = now_ms - hours * 3_600_000;
        json!({"partition": partition, "timestamp_ms": ms, "value": "v"}).to_string()
    });
    sq.write("produce t --json", &lines.join("\n"));
    sq.text("consume t -g g -p 0 -n 1");
    sq.write("produce other", "v\n");
    sq.text("consume other -g elsewhere");
    let described = sq.json("topic describe t");
    assert_eq!(
        column(&described["partitions"], "end_offset"),
        json!([3, 1])
    );
    assert!(described["partitions"][0]["size_bytes"].as_u64() > Some(0));
    assert_eq!(
        described["groups"],
        json!([{"group": "g", "state": "Empty", "lag": 2}])
    );
    assert!(!sq.text("topic describe t").contains("LAG"));
    assert!(
        sq.text("topic describe t --wide")
            .ends_with("LAG\ng      Empty  2\n")
    );
    assert_eq!(sq.text("consume t --from -1h --print offset"), "2\n");

    for (flags, reason) in [
        ("--before-offset 1", "pass --partition"),
        (
            "--before-offset 2 -p 0 -p 1",
            "t/1: offset 2 is past the end (1)",
        ),
        ("--all -p 0 -p 2", "no partition 2"),
        ("--before-time 2200-01-01", "in the future"),
    ] {
        sq.fails(&format!("topic trim t --yes {flags}"), b"", reason);
    }
    assert!(sq.text("topic trim t --all").contains("repeat with --yes"));
    let starts = || column(&sq.json("topic describe t")["partitions"], "start_offset");
    assert_eq!(starts(), json!([0, 0]));
    let trimmed = sq.json("topic trim t --before-time -1h --yes");
    assert_eq!(column(&trimmed["partitions"], "trimmed"), json!([2, 1]));
    assert_eq!(starts(), json!([2, 1]));
    assert_eq!(sq.json("topic describe t")["groups"][0]["lag"], 1);
    sq.text("topic trim t --all --yes");
    assert_eq!(starts(), json!([3, 1]));

    sq.text("topic alter other --config cleanup.policy=compact");
    sq.text("topic trim other --all --yes");
    let trimmed = sq.json("topic describe other");
    let (start, end) = ("start_offset", "end_offset");
    assert_eq!(
        column(&trimmed["partitions"], start),
        column(&trimmed["partitions"], end)
    );
    let checked = sq.json("topic skip-damage t --partition 0 --yes");
    assert_eq!(
        (&checked["damaged"], &checked["checked"]["end"]),
        (&json!([]), &json!(3))
    );
    sq.fails("topic skip-damage t --partition 2", b"", "no partition 2");
}

#[test]
fn a_topic_is_described_and_trimmed() {
    with_broker(async |sq, _| check_describe_and_trim(sq));
}

#[test]
fn a_topic_is_described_and_trimmed_in_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let start = |name: &str, flag: &str| {
        let mut command = serve(&dir.path().join(name));
        command
            .env("SQ_RESERVE_BYTES", "0")
            .env("SQ_GROUP_LOG_PARTITIONS", "2");
        Process::run(command.arg(flag))
    };
    let first = start("1", "--bootstrap-cluster");
    let _second = start("2", &format!("--join={}", first.address));
    let sq = Sq(first.address);
    block_on(eventually("both brokers are alive", async || {
        let client = &mut Client::connect(first.address).await;
        let listed = client.call(METADATA, &metadata(None)).await;
        listed.brokers.len() == 2
    }));
    check_describe_and_trim(sq);
    selection::check_several_topics(sq);
}

#[test]
fn crossed_compaction_lags_get_a_warning() {
    with_broker(async |sq, _| {
        let crossed = "min.compaction.lag.ms=2000 is above max.compaction.lag.ms=1000";
        let lags = "--config min.compaction.lag.ms=2s --config max.compaction.lag.ms=1s";
        let compact = "--config cleanup.policy=compact";
        sq.warns(&format!("topic create a {lags} {compact}"), "", crossed);
        sq.warns(&format!("topic create b {lags}"), "", "");
        sq.warns(&format!("topic alter b {compact} --yes"), "", crossed);
        sq.warns("topic alter b --config min.compaction.lag.ms=1s", "", "");
        sq.warns(
            "topic alter a --delete-config max.compaction.lag.ms",
            "",
            "",
        );
    });
}
