//! A copy has each record once, also after the advice of a failure was followed.

use std::collections::BTreeSet;
use std::io::{Seek, Write};

use serde_json::json;
use sq_sim::{Clock, SystemClock};

use super::{Sq, with_broker};
use crate::support::child::wait_for_output;
use crate::support::stateful::Producer;
use crate::support::{TestBroker, block_on, eventually};

fn numbers(sq: Sq, topic: &str) -> Vec<u32> {
    let printed = sq.text(&format!("consume {topic}"));
    let mut all: Vec<u32> = printed
        .split_whitespace()
        .map(|n| n.parse().unwrap())
        .collect();
    all.sort_unstable();
    all
}

#[test]
fn a_topic_with_fewer_partitions_gets_each_record_once() {
    with_broker(async |sq, _| {
        sq.text("topic create t -p 3");
        let lines: Vec<_> = (0..60).map(|n| format!("k{n}:{n}")).collect();
        sq.write("produce t -K:", &lines.join("\n"));
        let dump = sq.text("consume t --json");
        let from_file = |line: &str| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(dump.as_bytes()).unwrap();
            file.rewind().unwrap();
            String::from_utf8(wait_for_output(sq.command(line).stdin(file).spawn().unwrap()).stderr)
                .unwrap()
        };
        assert!(from_file("produce by-key --json").contains("pass --repartition"));
        assert_eq!(from_file("produce by-key --json --repartition"), "");
        assert_eq!(numbers(sq, "by-key"), (0..60).collect::<Vec<_>>());

        let error = from_file("produce exact --json");
        sq.text(
            error
                .split('`')
                .nth(1)
                .unwrap()
                .strip_prefix("sq ")
                .unwrap(),
        );
        assert_eq!(from_file("produce exact --json"), "");
        assert_eq!(sq.text("consume exact --json"), dump);

        sq.warns("produce piped --json", &dump, "modulo 1");
        assert_eq!(numbers(sq, "piped"), (0..60).collect::<Vec<_>>());
    });
}

#[test]
fn a_key_stays_where_producers_would_put_it() {
    with_broker(async |sq, _| {
        let lines: Vec<_> = (0..30).map(|n| format!("k{n}:{n}")).collect();
        sq.text("topic create t -p 3");
        sq.write("produce t -K:", &lines.join("\n"));
        let dump = sq.text("consume t --json");
        for count in [2, 6] {
            let places = |topic: &str| sq.text(&format!("consume {topic}{count} -p 1 --print key"));
            sq.text(&format!(
                "topic create copy{count} direct{count} -p {count}"
            ));
            let copy = format!("produce copy{count} --json");
            sq.fails(&copy, dump.as_bytes(), "nothing was written");
            sq.write(&format!("{copy} --repartition"), &dump);
            sq.write(&format!("produce direct{count} -K:"), &lines.join("\n"));
            let [copied, direct] = ["copy", "direct"].map(places);
            let sorted = |keys: &str| keys.lines().map(str::to_owned).collect::<BTreeSet<_>>();
            assert_eq!(sorted(&copied), sorted(&direct));
        }
    });
}

#[test]
fn a_copy_has_only_committed_records() {
    with_broker(async |sq, broker| {
        sq.write("produce t", "1\n");
        let client = &mut broker.client().await;
        let mut producer = Producer::init(client, "p", 1, 600_000).await;
        producer.send(client, "t", "k=2").await;
        assert_eq!(
            sq.warns("consume t", "", "up to offset 1, where an open"),
            "1\n"
        );
        assert_eq!(producer.end(client, false).await, 0);
        sq.write("produce t", "3\n");
        eventually("the abort is stored", async || numbers(sq, "t") == [1, 3]).await;
    });
}

#[test]
fn a_copy_that_would_expire_is_refused() {
    with_broker(async |sq, _| {
        let old = json!({"value": "1", "timestamp_ms": 1_600_000_000_000_i64}).to_string();
        let (_, error) = sq.run("produce t --json", old.as_bytes(), 1);
        assert_eq!(numbers(sq, "t"), [0; 0]);
        sq.text(
            error
                .split('`')
                .nth(1)
                .unwrap()
                .strip_prefix("sq ")
                .unwrap(),
        );
        sq.write("produce t --json", &old);
        assert_eq!(numbers(sq, "t"), [1]);
        sq.write("produce other --json --allow-expired", &old);
    });
}

#[test]
fn a_time_does_not_pass_over_damage() {
    block_on(async {
        let broker = TestBroker::start().await;
        let (sq, start_ms) = (Sq(broker.address), SystemClock.wall_ms() - 60_000);
        for (number, value) in (0..).zip(["a", "hit-1", "hit-2", "b", "hit-3"]) {
            let line = json!({"value": value, "timestamp_ms": start_ms + number});
            sq.write("produce t --json", &line.to_string());
        }
        let file = broker.data_dir().join("t/0/00000000000000000000.wal");
        let dir = broker.stop().await;
        let mut bytes = std::fs::read(&file).unwrap();
        while let Some(at) = bytes.windows(4).position(|w| w == b"hit-") {
            bytes[at] ^= 1;
        }
        std::fs::write(&file, bytes).unwrap();

        let broker = TestBroker::again(dir).await;
        let sq = Sq(broker.address);
        let from = |number| format!("consume t --from @{}", start_ms + number);
        assert_eq!(sq.fails(&from(2), b"", "offsets 1 to 2 are damaged"), "");
        assert_eq!(sq.text(&format!("{} --skip-damaged", from(2))), "b\n");
        assert_eq!(sq.fails(&from(4), b"", "offsets 4 to 4 are damaged"), "");
        sq.text(&format!(
            "group reset g --topic t --to-timestamp {}",
            start_ms + 1
        ));
        assert_eq!(sq.committed("g"), json!([1]));
        broker.stop().await;
    });
}

#[test]
fn input_of_many_requests_is_stored_once_and_in_the_order_of_each_key() {
    with_broker(async |sq, _| {
        // Some batches fit this limit, and others must be split.
        sq.text("topic create t -p 5 --config max.message.bytes=60000");
        let key = |n: u32| (n % 7).min(4);
        let line = |n| format!("{}:{n:0200}\n", key(n));
        sq.write("produce t -K :", &(0..6000).map(line).collect::<String>());
        let stored = sq.text("consume t -F %k:%v\\n");
        let mut lines: Vec<_> = stored.split_inclusive('\n').collect();
        lines.sort_by_key(|line| &line[..1]);
        let mut expected: Vec<_> = (0..6000).map(line).collect();
        expected.sort();
        assert!(lines == expected);
    });
}

#[test]
fn a_run_resumes_after_each_kind_of_failure() {
    with_broker(async |sq, _| {
        let limits = [
            "max.message.bytes=1000",
            "cleanup.policy=compact",
            "message.timestamp.before.max.ms=1d",
        ];
        sq.text(&format!(
            "topic create t -p 3 --config retention.ms=-1 --config {}",
            limits.join(" --config ")
        ));
        let record = |n: u32| json!({"key": n.to_string(), "value": n.to_string()});
        let mut records: Vec<_> = (0..60).map(record).collect();
        records[15]["value"] = format!("{:2000}", 15).into();
        records[25]["key"].take();
        records[35]["timestamp_ms"] = 1_700_000_000_000_i64.into();
        records[45]["partition"] = 3.into();
        let input = records
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n");
        let mut line = "produce t --json".to_owned();
        for (written, remedy) in [
            (15, "--delete-config max.message.bytes"),
            (25, "--config cleanup.policy=delete"),
            (35, "--delete-config message.timestamp.before.max.ms"),
            (45, "-p 4"),
        ] {
            let (_, error) = sq.run(&line, input.as_bytes(), 1);
            let (_, advice) = error.split_once("and no others").expect(&error);
            line.push_str(advice[advice.find(" --resume").unwrap()..].trim_end());
            sq.fails(&line, input.as_bytes(), advice);
            assert_eq!(numbers(sq, "t"), (0..written).collect::<Vec<_>>());
            sq.text(&format!("topic alter t {remedy}"));
        }
        for other in ["", input.split_once('\n').unwrap().1] {
            sq.fails(&line, other.as_bytes(), "not what the failed run read");
        }
        sq.write(&line, &input);
        assert_eq!(numbers(sq, "t"), (0..60).collect::<Vec<_>>());
    });
}
