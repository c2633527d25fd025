use proptest::prelude::*;
use prost::encoding;

use super::{assert_fails, codec, compile, decoded, nested, round_trip, seeded};
use crate::Codec;
use crate::Format::Protobuf;
use crate::fuzz::PROTO;
use crate::sources::Sources;

fn wrap(number: u32, inner: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    encoding::bytes::encode(number, &inner.to_vec(), &mut out);
    out
}

#[test]
fn values_round_trip() {
    let all = codec(Protobuf, PROTO);
    for json in [
        r#"{"id":-9223372036854775808,"raw":"AP8=","big_id":18446744073709551615}"#,
        r#"{"side":"SELL","wide":"-Infinity","narrow":0.1,"boxed":"NaN"}"#,
        r#"{"side":7,"narrow":3.4028234663852886e+38,"mask":"bigId,next.id"}"#,
        r#"{"lists":{"numbers":[-1,300],"by_id":{"0":{},"1":{"id":0},"2":{}}}}"#,
        r#"{"at":"2024-02-29T12:00:00.500Z","took":"-1.500s"}"#,
        r#"{"any":{"@type":"type.googleapis.com/t.Lists.Inner","on":false}}"#,
        r#"{"any":{"@type":"type.googleapis.com/google.protobuf.Duration","value":"1s"}}"#,
        r#"{"free":{"a":[null,1.5,"x",true,{}],"b":null}}"#,
    ] {
        assert_eq!(round_trip(&all, json), json);
    }
}

#[test]
fn repeated_and_unknown_fields_follow_the_specification() {
    let all = codec(Protobuf, PROTO);
    for (bytes, json) in [
        (&[8, 1, 8, 2][..], r#"{"id":2}"#),
        (&[40, 1, 26, 0], r#"{"text":""}"#),
        (
            &[18, 2, 8, 1, 18, 2, 40, 0],
            r#"{"next":{"id":1,"side":"BUY"}}"#,
        ),
        (
            &[50, 5, 8, 1, 10, 1, 2],
            r#"{"lists":{"numbers":[-1,1],"by_id":{}}}"#,
        ),
        (&[160, 1, 5], r##"{"#20":[5]}"##),
        (
            b"\x62\x07\x0a\x02/X\x12\x01\xff",
            r#"{"any":{"@type":"/X","@bytes":"/w=="}}"#,
        ),
    ] {
        assert_eq!(decoded(&all, bytes), json);
    }
}

#[test]
fn proto2_has_groups_extensions_and_required_fields() {
    let old = codec(
        Protobuf,
        "message M {
            repeated group G = 1 { required int32 n = 2; }
            repeated E m = 3;
            message E { option map_entry = true; optional string key = 1; optional bool value = 2; }
            extensions 10 to 20 [(o) = { a: [1] }];
        }
        extend M { optional string x = 10; }",
    );
    let json = r#"{"g":[{"n":1}],"m":{"k":true},"[x]":"y"}"#;
    assert_eq!(round_trip(&old, json), json);
    assert_fails(old.encode(br#"{"g":[{}]}"#), "field g.n: it is required");
}

#[test]
fn indexes_select_the_message() {
    let (sources, all) = (
        Sources::new(Protobuf, PROTO.into()).unwrap(),
        codec(Protobuf, PROTO),
    );
    let inner = Codec::new(&sources, Some("Lists.Inner"))
        .unwrap()
        .with_id(7);
    assert_eq!(inner.encode(b"{}").unwrap(), [0, 0, 0, 0, 7, 4, 2, 0]);
    for index in [0, 2] {
        assert_eq!(
            decoded(&all, &[0, 0, 0, 0, 7, 4, 2, index]),
            r#"{"on":false}"#
        );
    }
    assert_fails(
        all.decode(&[0, 0, 0, 0, 7, 2, 18]),
        "no message at the indexes [9]",
    );
    assert_fails(
        all.decode(&[0, 0, 0, 0, 7, 254, 255, 127]),
        "indexes are invalid",
    );
}

#[test]
fn wrong_input_names_the_field() {
    let all = codec(Protobuf, PROTO);
    assert_fails(
        all.encode(br#"{"next":{"id":true}}"#),
        "field next.id: invalid type",
    );
    assert_fails(all.encode(br#"{"nope":1}"#), "nope");
    assert_fails(all.encode(br#"{"side":"HOLD"}"#), "field side:");
    assert_fails(all.encode(br#"{"id":-9223372036854775809}"#), "field id:");
    assert_fails(all.encode(br#"{"id":1.5}"#), "field id:");
}

#[test]
fn damaged_records_are_refused() {
    let all = codec(Protobuf, PROTO);
    assert_fails(all.decode(&[26, 255, 255, 255, 127]), "ends too early");
    assert_fails(all.decode(&[8, 1, 0]), "tag is truncated or invalid");
    assert_fails(
        all.decode(&[24, 1]),
        "field text: the record has another type",
    );
    assert_fails(all.decode(&[26, 1, 255]), "not UTF-8");
}

#[test]
fn records_are_bounded() {
    let all = codec(Protobuf, PROTO);
    let deepest = nested(r#"{"next":"#, "{}", "}", 99);
    assert_eq!(round_trip(&all, &deepest), deepest);
    let (mut next, mut any) = (Vec::new(), Vec::new());
    for _ in 0..2000 {
        next = wrap(2, &next);
        any = wrap(12, &[wrap(1, b"/t.All"), wrap(2, &any)].concat());
    }
    for bytes in [next, any, vec![11; 100_000]] {
        assert_fails(all.decode(&bytes), "deeper than 100");
    }
    assert_fails(
        all.decode(&[8, 1].repeat(500_001)),
        "more than 500000 fields",
    );
}

#[test]
fn schemas_are_bounded() {
    let long = "é".repeat(30_000);
    for text in [
        nested("message M {", "", "}", 31),
        format!("option (o) = {};", nested("{a", ":1", "}", 10_000)),
        format!("// {long}\n/* {long} */ option (o) = '{long}';"),
    ] {
        compile(Protobuf, &text).unwrap();
    }
    for (text, expected) in [
        (nested("message M {", "", "}", 5000), "recursion limit"),
        (";".repeat(100_001), "tokens"),
        (format!("package {}a;", "a.".repeat(300)), "longer than"),
        (
            format!("extend {}a {{}}", "a . ".repeat(300)),
            "longer than",
        ),
        (
            "message M { option map_entry = true; }".into(),
            "not a valid map entry",
        ),
        ("edition = '2023';".into(), "no editions"),
        ("/*\n*/ message {".into(), "line 2:"),
    ] {
        assert_fails(compile(Protobuf, &text), expected);
    }
}

#[test]
fn decoded_records_encode_again() {
    let all = codec(Protobuf, PROTO);
    proptest!(seeded(500), |(id: i64, text: String, wide: f64, narrow: f32, big_id: u64)| {
        let mut bytes = Vec::new();
        encoding::int64::encode(1, &id, &mut bytes);
        encoding::string::encode(3, &text, &mut bytes);
        encoding::double::encode(7, &wide, &mut bytes);
        encoding::float::encode(8, &narrow, &mut bytes);
        encoding::uint64::encode(9, &big_id, &mut bytes);
        prop_assert_eq!(all.encode(decoded(&all, &bytes).as_bytes()).unwrap(), bytes);
    });
}

#[test]
fn indexes_skip_the_entries_of_map_fields() {
    let text = "syntax = 'proto3'; message O { map<bool, bool> m = 1; message A {} message B { bool b = 1; } }";
    assert_eq!(
        decoded(&codec(Protobuf, text), &[0, 0, 0, 0, 7, 4, 0, 2]),
        r#"{"b":false}"#
    );
}
