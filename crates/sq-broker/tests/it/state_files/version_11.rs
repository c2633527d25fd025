//! Opens the fixture of directory version 11, which has a share group.

use serde_json::{Value, json};

use super::version_8::unpack;
use crate::commands;
use crate::process::{Process, serve};

#[test]
fn opens_with_its_share_group() {
    let dir = unpack("v11-share");
    // The second start reads what the first one wrote.
    for (unfinished, accepted) in [("d\nf\n", 2), ("", 4)] {
        let process = Process::run(&mut serve(&dir.path().join("data")));
        let sq = |line| commands::sq(process.address, line, "").unwrap();
        let group: Value = serde_json::from_str(&sq("group describe q --json")).unwrap();
        let counts = ["accepted", "rejected", "exhausted"].map(|key| &group["partitions"][0][key]);
        assert_eq!(json!(counts), json!([accepted, 1, 1]));
        assert_eq!(group["exhausted"][0]["first_exhausted"], 1);
        assert_eq!(group["members"][0]["client"], "rdkafka");
        assert_eq!(sq("consume t --share-group q"), unfinished);
    }
}
