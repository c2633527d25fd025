//! `sq consume --share-group`, and `sq group` on share groups.

use serde_json::{Value, json};

use crate::commands::sq;
use crate::support::{TestBroker, block_on};

#[test]
fn a_share_group_is_consumed_described_reset_and_deleted() {
    block_on(async {
        let broker = TestBroker::start().await;
        let run = |line: &str| sq(broker.address, line, "");
        let json = |line| serde_json::from_str::<Value>(&run(line).unwrap()).unwrap();
        sq(broker.address, "produce t", "a\nb\nc\nd\n").unwrap();
        assert_eq!(run("consume t --share-group late").unwrap(), "");
        run("group reset q --share --topic t --to-earliest").unwrap();
        // Only what is printed is locked, so no other record uses up a delivery.
        assert_eq!(run("consume t --share-group q -n 1").unwrap(), "a\n");
        let group = json("group describe q --json");
        let columns = ["start", "end", "backlog", "in_flight", "accepted"];
        let row = columns.map(|column| &group["partitions"][0][column]);
        assert_eq!(
            (&group["type"], json!(row)),
            (&json!("share"), json!([1, 4, 3, 0, 1]))
        );
        assert_eq!(json("group list --json")[1]["lag"], 3);
        assert_eq!(run("consume t --share-group q").unwrap(), "b\nc\nd\n");
        assert_eq!(
            json("group describe q --json")["partitions"][0]["redeliveries"],
            0
        );

        run("group reset q --shift-by -1 --dry-run").unwrap();
        let moved = json("group reset q --shift-by -2 --json");
        assert_eq!([&moved[0]["old"], &moved[0]["new"]], [4, 2]);
        assert_eq!(
            run("consume t --share-group q --print offset").unwrap(),
            "2\n3\n"
        );
        run("group delete late").unwrap();
        let listed = run("group list").unwrap();
        let words: Vec<_> = listed.split_whitespace().collect();
        assert_eq!(words, ["GROUP", "TYPE", "STATE", "q", "share", "Empty"]);
    });
}

#[test]
fn mistakes_with_share_groups_name_their_cause() {
    block_on(async {
        let broker = TestBroker::start().await;
        sq(broker.address, "produce t", "a\n").unwrap();
        sq(broker.address, "consume t --group plain", "").unwrap();
        sq(
            broker.address,
            "group reset q --share --topic t --to-earliest",
            "",
        )
        .unwrap();
        for (line, cause) in [
            (
                "consume t --share-group plain",
                "belongs to a classic group",
            ),
            ("consume t --group q", "is a share group"),
            ("consume missing --share-group q", "missing"),
            ("consume t --share-group q --from 1", "cannot be used with"),
            (
                "group reset plain --share --topic t --to-earliest",
                "is not a share group",
            ),
            (
                "config set share.auto.offset.reset=by_duration:1h --group q",
                "by_duration:PT1H30M",
            ),
        ] {
            let error = sq(broker.address, line, "").unwrap_err();
            assert!(error.contains(cause), "{line}: {error}");
        }
    });
}
