use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::{assert_doubted, assert_fails, codec, framed, nested, round_trip};
use crate::Codec;
use crate::Format::Json;
use crate::sources::Sources;

#[test]
fn values_round_trip() {
    let json = "{ \"z\" : [ 1.10, 123456789012345678901234567890 ],\n \"a\": \"\\u00e9 \\\" \" } ";
    let expected = r#"{"z":[1.10,123456789012345678901234567890],"a":"é \" "}"#;
    assert_eq!(round_trip(&codec(Json, "{}"), json), expected);
}

fn documents() -> impl Strategy<Value = Value> {
    let text = || r#"[a\\"é\n ,:\]}]{0,4}"#;
    let leaf = prop_oneof![
        any::<Option<bool>>().prop_map(Value::from),
        any::<i32>().prop_map(Value::from),
        text().prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 20, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((text(), inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #[test]
    fn documents_are_read_and_compacted_as_serde_json_does(document in documents()) {
        let spaced = format!("\t{document:#}\r\n");
        for text in [document.to_string(), spaced.replace('é', "\\u00e9"), spaced] {
            let parsed = crate::json::Json::parse_record(&text).unwrap();
            assert_eq!(parsed.to_static().to_value().unwrap(), document);
            let compacted = crate::json::decode(text.as_bytes()).unwrap();
            assert_eq!(compacted.finish().unwrap(), document.to_string());
        }
    }
}

#[test]
fn the_last_member_of_a_name_counts_in_a_schema() {
    let text = r#"{"b":1,"a":1,"b":3,"a":1,"b":2}"#;
    let parsed = crate::json::Json::parse(text).unwrap();
    assert_eq!(parsed.to_value().unwrap(), json!({"a": 1, "b": 2}));
}

#[test]
fn damaged_records_are_refused() {
    let any = codec(Json, "{}");
    assert_fails(any.decode(b"{}x", None), "does not fit");
    assert_fails(any.decode(b"[1", None), "EOF");
    assert_fails(
        any.decode(nested("[", "", "]", 100_000).as_bytes(), None),
        "deeper than 100",
    );
}

#[test]
fn doubtful_records_have_a_warning() {
    let any = codec(Json, "{}");
    assert_doubted(&any, &framed(b"[1]\0\0"), "[1]", "2 bytes at the end");
    any.decode(&framed(b"\"caf\xe9\""), None).unwrap_err();
}

#[test]
fn a_member_cannot_hide_from_validation() {
    let codec = codec(Json, r#"{"properties":{"n":{"type":"integer"}}}"#);
    assert_fails(
        codec.encode(br#"{"n":"x","n":1}"#, None),
        "field n: it is given twice",
    );
}

#[test]
fn wrong_input_names_the_field() {
    for (id, name) in [
        ("", "n.json"),
        ("https://a.invalid/b/c", "../n.json"),
        ("", "https://a.invalid/n"),
    ] {
        let root =
            json!({"$id": id, "properties": {"n": {"$ref": name}}, "additionalProperties": false});
        let mut sources = Sources::new(Json, root.to_string()).unwrap();
        sources.add(name.into(), r#"{"minimum":1}"#.into()).unwrap();
        let codec = Codec::new(&sources, None).unwrap();
        codec.encode(br#"{"n":1}"#, None).unwrap();
        assert_fails(codec.encode(br#"{"n":0}"#, None), "field n:");
        assert_fails(codec.encode(br#"{"nope":0}"#, None), "nope");
    }
}

#[test]
fn references_stay_in_the_registry() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let file = format!("file://{}/src/samples/all.avsc", env!("CARGO_MANIFEST_DIR"));
    for url in [file, format!("http://{}/a", server.local_addr().unwrap())] {
        for keyword in ["$ref", "$schema"] {
            let codec = codec(Json, &json!({keyword: url}).to_string());
            assert_fails(codec.encode(b"1", None), "stored in the registry");
        }
    }
    assert!(server.accept().is_err());
}

#[test]
fn schemas_are_bounded() {
    let deepest = codec(Json, &nested(r#"{"items":"#, "{}", "}", 99));
    deepest
        .encode(nested("[", "", "]", 63).as_bytes(), None)
        .unwrap();
    assert_fails(codec(Json, r##"{"$ref":"#"}"##).encode(b"1", None), "cycle");
    let link = |n: usize| json!({"$ref": format!("#/definitions/{n}")});
    let mut chain: Map<_, _> = (0..50).map(|n| (n.to_string(), link(n + 1))).collect();
    chain.insert("50".into(), json!({"items": link(0)}));
    let long = codec(
        Json,
        &json!({"definitions": chain, "allOf": [link(0)]}).to_string(),
    );
    long.encode(nested("[", "", "]", 100).as_bytes(), None)
        .unwrap();
}

#[test]
fn multiples_are_decimal() {
    let price = json!({"properties": {"price": {"multipleOf": 0.01, "maximum": 20}}});
    let codec = codec(
        Json,
        &json!({"oneOf": [{"type": "null"}, price]}).to_string(),
    );
    codec.encode(br#"{"price":19.99}"#, None).unwrap();
    assert_fails(
        codec.encode(br#"{"price":19.991}"#, None),
        "field price: 19.991 is not",
    );
    assert_fails(
        codec.encode(br#"{"price":20.01}"#, None),
        "field price: must be",
    );
}
