//! Schema files and integer keys. `terminal.py` and `schemas.py` test a registry.

use serde_json::json;

use super::with_broker;

#[test]
fn records_are_encoded_decoded_and_copied() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("n.avsc");
    let schema = json!({"type": "record", "name": "N", "fields": [{"name": "n", "type": "long"}]});
    std::fs::write(&file, schema.to_string()).unwrap();
    let flags = format!("--key-type int32 --value-schema {}", file.display());
    with_broker(async |sq, _| {
        let produce = format!("produce t -K| {flags} --value-schema-id 7");
        let (_, error) = sq.run(&produce, b"-2|{\"n\":3}\n\n4|{\"n\":[]}\n5|{\"n\":1}\n", 1);
        assert!(
            error.contains("line 3: can't encode the value") && error.contains("--resume 3:"),
            "{error}"
        );
        let record = sq.json(&format!("consume t {flags}"));
        assert_eq!(
            json!([record["key"], record["value"], record["value_format"]]),
            json!([-2, {"n": 3}, "avro"])
        );

        sq.write("produce t --json", "{\"value\":\"text\"}\n{\"value\":null}");
        let stored = |topic: &str| {
            sq.text(&format!(
                "consume {topic} {flags} -F %k{{hex}}:%v{{hex}}:%S,"
            ))
        };
        assert_eq!(stored("t"), "fffffffe:000000000706:6,:74657874:4,::-1,");
        let printed = sq.warns(
            &format!("consume t {flags} -F %k=%v,"),
            "",
            "t/0 at offset 1: can't decode the value",
        );
        assert_eq!(printed, r#"-2={"n":3},=text,=,"#);

        let decoded = sq.text(&format!("consume t {flags} --json"));
        sq.fails("produce copy --json", decoded.as_bytes(), "was decoded");
        sq.write(
            &format!("produce copy --json {flags} --value-schema-id 7"),
            &decoded,
        );
        assert_eq!(stored("copy"), stored("t"));
        for line in ["consume t --decode", "produce t --encode"] {
            sq.fails(line, b"", "pass --schema-registry");
        }
    });
}

#[test]
fn a_decoded_copy_keeps_every_byte() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("n.avsc");
    std::fs::write(&file, r#"{"type": "array", "items": "int"}"#).unwrap();
    let flags = format!("--value-schema {}", file.display());
    with_broker(async |sq, _| {
        // The usual form of [1, 2], the same in two blocks, and one with a spare byte.
        let stored = b"\x04\x02\x04\0\n\x02\x02\x02\x04\0\n\x04\x02\x04\0\x01\n";
        sq.run("produce t --raw", stored, 0);
        let printed = sq.fails(&format!("consume t {flags}"), b"", "pass --json");
        assert_eq!(printed, "[1,2]\n[1,2]\n");
        let lines = sq.text(&format!("consume t {flags} --json"));
        assert_eq!(lines.matches("value_bytes").count(), 2);
        let produce = format!("produce copy --json {flags}");
        sq.write(&produce, &lines);
        assert_eq!(sq.run("consume copy", b"", 0).0, stored);
        sq.write(
            &produce,
            &lines.lines().nth(1).unwrap().replace("[1,2]", "[3]"),
        );
        assert_eq!(sq.text("consume copy --from 3 -F %v{hex}"), "020600");
    });
}
