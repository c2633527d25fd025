//! Commands do not wait for a round trip for each batch or partition.

use std::io::Write;

use serde_json::{Value, json};

use super::relay::{Relay, listen};
use super::{column, with_broker};
use crate::support::child::wait_for_output;

#[test]
fn pipelined_batches_survive_a_lost_connection_and_stop_at_a_refusal() {
    with_broker(async |sq, _| {
        sq.text("topic create t --config cleanup.policy=compact");
        // A batch has 48 lines. The line without a key is in the fifth request, which is not the last in flight.
        let line = |n| format!("{n:03}{}{:16384}\n", if n == 150 { ' ' } else { ':' }, "");
        let lines: Vec<_> = (0..300).map(line).collect();
        let (listener, relayed) = listen();
        let mut child = relayed.command("produce t -K:").spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        input.write_all(lines[0].as_bytes()).unwrap();
        let relay = Relay::accept(&listener, sq);
        relay.pass_produce().unwrap();
        input.write_all(lines[1..].concat().as_bytes()).unwrap();
        drop(input);
        for _ in 0..2 {
            relay.pass_response();
            relay.pass_produce().unwrap();
        }
        relay.pass_produce().expect("a second request in flight");
        // The broker stores both, and the command never hears of it.
        relay.lose_response();
        relay.lose_response();
        drop(relay);
        Relay::accept(&listener, sq).pass_all();
        let error = String::from_utf8(wait_for_output(child).stderr).unwrap();
        assert!(
            error.contains("before line 151 were written, and no others"),
            "{error}"
        );
        let stored = sq.text(r"consume t -F %k:%v\n");
        assert!(stored == lines[..150].concat());
    });
}

#[test]
fn commands_ask_about_many_partitions_at_once() {
    with_broker(async |sq, _| {
        sq.text("topic create t -p 40");
        let record = |partition| json!({"partition": partition, "value": "v"}).to_string() + "\n";
        sq.write("produce t --json", &[3, 35, 35].map(record).concat());
        let ends = Value::from_iter((0..40).map(|n| u8::from(n == 3) + 2 * u8::from(n == 35)));
        let run = |line: &str| {
            let (listener, relayed) = listen();
            let child = relayed.command(line).spawn().unwrap();
            let requests = Relay::accept(&listener, sq).pass_all();
            let output = wait_for_output(child);
            assert!(
                output.status.success() && requests < 30,
                "{line}: {requests} requests, {output:?}"
            );
            String::from_utf8(output.stdout).unwrap()
        };
        let json = |line| serde_json::from_str::<Value>(&run(line)).unwrap();
        assert_eq!(run("consume t --from @-1h -F %p,"), "3,35,35,");
        run("group reset g --topic t --to-timestamp now");
        assert_eq!(sq.committed("g"), ends);
        let producers = json("transaction describe --topic t --json");
        assert_eq!(column(&producers, "partition"), json!([3, 35]));
        sq.write("produce t --json", &(0..40).map(record).collect::<String>());
        sq.write("produce t --json", &(0..40).map(record).collect::<String>());
        let last = (0..40).map(|n| format!("{n}:{},", ends[n].as_u64().unwrap() + 1));
        assert_eq!(
            run("consume t --from -1 -F %p:%o,"),
            last.collect::<String>()
        );
        let trimmed = json("topic trim t --all --yes --json");
        assert_eq!(
            column(&trimmed["partitions"], "partition"),
            Value::from_iter(0..40)
        );
        assert_eq!(trimmed["partitions"][35]["new_start"], 4);
        assert_eq!(sq.text("consume t"), "");
    });
}
