//! A copy has each record once, also after the advice of a failure was followed.

use std::io::{Seek, Write};

use serde_json::json;

use super::{Sq, with_broker};
use crate::support::child::wait_for_output;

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

        sq.text("topic create piped -p 2");
        sq.warns("produce piped --json", &dump, "modulo 2");
        assert_eq!(numbers(sq, "piped"), (0..60).collect::<Vec<_>>());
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
