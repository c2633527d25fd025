//! The commands on records, for a user with few ACLs.

use serde_json::{Value, json};

use super::{PASSWORD, Secured};
use crate::commands;
use crate::support::block_on;

#[test]
fn a_user_needs_only_the_acls_of_the_topic_and_group() {
    let broker = block_on(Secured::start());
    let password = broker.dir.path().join("checkout");
    std::fs::write(&password, PASSWORD).unwrap();
    let sq = |line: &str| {
        let login = "--timeout-ms 60000 --sasl-username checkout --sasl-password-file";
        let line = format!("{line} {login} {}", password.display());
        commands::sq(broker.process.address, &line, "")
    };
    broker.sq("produce t", "a\nb\n").unwrap();
    broker.sq("consume t --group other", "").unwrap();
    broker.allow("--operation read --topic t");
    broker.allow("--operation read --group mine");

    assert_eq!(sq("consume t --group mine -n 1").unwrap(), "a\n");
    let error = sq("consume t --group other").unwrap_err();
    assert!(error.contains("not authorized for this group"), "{error}");
    let described: Value = serde_json::from_str(&sq("topic describe t --json").unwrap()).unwrap();
    let partition = &described["partitions"][0];
    assert_eq!(
        json!([
            partition["end_offset"],
            partition["size_bytes"],
            described["settings"]
        ]),
        json!([2, null, null])
    );
    assert_eq!(
        described["groups"],
        json!([{"group": "mine", "state": "Empty", "lag": 1}])
    );

    // The oldest record, and so the cause, is in a topic that the user may not see.
    broker.sq("produce hidden", "a\n").unwrap();
    broker
        .sq("group reset mine --topic hidden --to-earliest", "")
        .unwrap();
    for line in ["group describe mine --json", "group list --json"] {
        let output = sq(line).unwrap();
        assert!(
            output.contains(r#""lag":1,"#)
                && !output.contains("hidden")
                && !output.contains("other"),
            "{output}"
        );
    }
    sq("group undo other --missed").unwrap_err();

    sq("topic trim t --before-offset 1 --yes").unwrap_err();
    assert_eq!(sq("consume t").unwrap(), "a\nb\n");
    broker.allow("--operation delete --topic t");
    sq("topic trim t --before-offset 1 --yes").unwrap();
    assert_eq!(sq("consume t").unwrap(), "b\n");
}
