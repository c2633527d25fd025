use proptest::prelude::*;
use prost::encoding;

use super::{
    assert_doubted, assert_fails, codec, compile, decoded, framed, nested, round_trip, seeded,
};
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
    assert_fails(
        old.encode(br#"{"g":[{}]}"#, None),
        "field g.n: it is required",
    );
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
    assert_eq!(inner.encode(b"{}", None).unwrap(), [0, 0, 0, 0, 7, 4, 2, 0]);
    for index in [0, 2] {
        assert_eq!(
            decoded(&all, &[0, 0, 0, 0, 7, 4, 2, index]),
            r#"{"on":false}"#
        );
    }
    assert_fails(
        all.decode(&[0, 0, 0, 0, 7, 2, 18], None),
        "no message at the indexes [9]",
    );
    assert_fails(
        all.decode(&[0, 0, 0, 0, 7, 254, 255, 127], None),
        "indexes are invalid",
    );
}

#[test]
fn wrong_input_names_the_field() {
    let all = codec(Protobuf, PROTO);
    assert_fails(
        all.encode(br#"{"next":{"id":true}}"#, None),
        "field next.id: expected an integer",
    );
    assert_fails(all.encode(br#"{"nope":1}"#, None), "nope");
    assert_fails(all.encode(br#"{"side":"HOLD"}"#, None), "field side:");
    assert_fails(
        all.encode(br#"{"id":-9223372036854775809}"#, None),
        "field id:",
    );
    for (json, expected) in [
        (r#"{"id":1.5}"#, "field id:"),
        (r#"{"id":9007199254740993.0}"#, "field id:"),
        (r#"{"narrow":"1e39"}"#, "field narrow:"),
        (
            r#"{"big_id":1,"bigId":2}"#,
            "field big_id: it is also given as bigId",
        ),
        (r#"{"text":"","raw":""}"#, "its oneof"),
        (
            r#"{"lists":{"numbers":[1,null]}}"#,
            "field lists.numbers.1:",
        ),
        (r#"{"any":{"@type":"/X"}}"#, "no message for the type /X"),
        (r#"{"at":{"seconds":1}}"#, "field at: expected a string"),
    ] {
        assert_fails(all.encode(json.as_bytes(), None), expected);
    }
}

#[test]
fn damaged_records_are_refused() {
    let all = codec(Protobuf, PROTO);
    assert_fails(
        all.decode(&[26, 255, 255, 255, 127], None),
        "ends too early",
    );
    assert_fails(all.decode(&[8, 1, 0], None), "tag is truncated or invalid");
}

#[test]
fn doubtful_records_have_a_warning() {
    let all = codec(Protobuf, PROTO);
    let milliseconds = [8, 128, 208, 149, 255, 188, 49];
    for (bytes, json, expected) in [
        (
            vec![24, 1, 8, 5],
            r##"{"id":5,"#3":[1]}"##,
            "field text: the record has another type",
        ),
        (
            vec![18, 1, 255, 72, 5],
            r##"{"#2":["/w=="],"big_id":5}"##,
            "field next: a field's tag",
        ),
        (
            wrap(2, &[26, 1, 233]),
            r##"{"next":{"#3":["6Q=="]}}"##,
            "field next.text: the text is not UTF-8",
        ),
        (
            wrap(10, &milliseconds),
            r#"{"at":{"seconds":1700000000000,"nanos":0}}"#,
            "field at: a timestamp",
        ),
        (
            framed(&[8, 2, 72, 4, 72, 6]),
            r#"{"id":2,"big_id":6}"#,
            "no message indexes, and is read as t.All",
        ),
        (framed(&[]), "{}", "no message indexes"),
        (
            framed(b"\x07\x0a\x05Inner\x08\x01"),
            r#"{"on":true}"#,
            "Apicurio",
        ),
    ] {
        assert_doubted(&all, &bytes, json, expected);
    }
    // Its first bytes are valid indexes too.
    let chosen = Codec::new(&Sources::new(Protobuf, PROTO.into()).unwrap(), Some("All")).unwrap();
    assert_doubted(
        &chosen,
        &framed(&[8, 2, 26, 2, 98, 98, 72, 4]),
        r#"{"id":2,"text":"bb","big_id":4}"#,
        "no message indexes",
    );
    let old = codec(
        Protobuf,
        "message M { required int32 a = 1; optional int32 b = 2; }",
    );
    assert_doubted(&old, &[16, 1], r#"{"b":1}"#, "field a: it is required");
}

#[test]
fn similar_field_names_stay_apart() {
    for (text, json) in [
        (
            "syntax = 'proto3'; message M { optional int32 id = 1; int32 _id = 2; }",
            r#"{"id":1,"_id":2}"#,
        ),
        (
            "syntax = 'proto3'; message M { int32 username = 1; int32 user_name = 2; }",
            r#"{"username":1,"user_name":2}"#,
        ),
        (
            "message M { optional int32 a_b = 1; optional int32 aB = 2; }",
            r#"{"a_b":1,"aB":2}"#,
        ),
        (
            "syntax = 'proto3'; message M { int32 a = 1 [json_name = 'b']; int32 b = 2 [json_name = 'a']; }",
            r#"{"a":1,"b":2}"#,
        ),
    ] {
        let codec = codec(Protobuf, text);
        assert_eq!(decoded(&codec, &[8, 1, 16, 2]), json);
        assert_eq!(codec.encode(json.as_bytes(), None).unwrap(), [8, 1, 16, 2]);
    }
}

#[test]
fn imports_keep_what_a_record_can_hold() {
    let import = "import 'google/protobuf/descriptor.proto'; package p;
        message Base { optional Side side = 1; extensions 5; } enum Side { BUY = 0; }
        message Holder { extend Base { optional Extra extra = 5; } } message Extra {} message Loose {}
        message Rules {} extend google.protobuf.FieldOptions { optional Rules rules = 50000; }";
    let compile = |field: &str| {
        let root = format!(
            "import 'p.proto'; import 'google/protobuf/any.proto'; message M {{ optional {field} = 1 [(p.rules) = {{}}]; }}"
        );
        let mut sources = Sources::new(Protobuf, root).unwrap();
        sources.add("p.proto".into(), import.into()).unwrap();
        let schema = crate::protobuf::Schema::parse(&sources, None).unwrap();
        assert!(schema.find("p.Rules").is_none() && schema.memory_bytes < 100_000);
        (
            Codec::new(&sources, None).unwrap(),
            schema.find("p.Loose").is_some(),
        )
    };
    for (field, json, needs_loose) in [
        (
            "p.Base b",
            r#"{"b":{"side":"BUY","[p.Holder.extra]":{}}}"#,
            false,
        ),
        (
            "google.protobuf.Any a",
            r#"{"a":{"@type":"/p.Loose"}}"#,
            true,
        ),
    ] {
        let (codec, has_loose) = compile(field);
        assert_eq!(
            (round_trip(&codec, json).as_str(), has_loose),
            (json, needs_loose)
        );
    }
}

#[test]
fn encoding_matches_prost_reflect() {
    let kinds =
        "int32 int64 uint32 uint64 sint32 sint64 fixed32 fixed64 sfixed32 sfixed64 float double";
    let mut cases: Vec<_> = kinds
        .split(' ')
        .map(|kind| {
            (
                kind,
                &["0", "1e2", r#""7""#, "-1", "4294967296", "0.5", "true"][..],
            )
        })
        .collect();
    cases.extend([
        ("bool", &["true", "false", "1"][..]),
        ("string", &[r#""""#, r#""\u0000""#, "1"]),
        ("bytes", &[r#""""#, r#""_-8""#, r#""AA==""#, r#""*""#]),
        ("E", &[r#""A""#, r#""B""#, "-3", r#""C""#]),
        ("google.protobuf.Int32Value", &["0", "5", "{}"]),
        (
            "google.protobuf.Value",
            &["null", "0", r#""""#, "[false,[null]]", r#"{"k":1}"#],
        ),
        ("google.protobuf.Empty", &["{}", r#"{"k":1}"#]),
    ]);
    for (kind, values) in cases {
        let text = format!(
            "syntax = 'proto3'; import 'google/protobuf/wrappers.proto'; import 'google/protobuf/struct.proto';
            import 'google/protobuf/empty.proto'; enum E {{ A = 0; B = 1; }}
            message M {{ {kind} d = 1; optional {kind} c = 2; repeated {kind} b = 3; repeated {kind} a_a = 4 [packed = false]; }}"
        );
        let schema =
            crate::protobuf::Schema::parse(&Sources::new(Protobuf, text).unwrap(), None).unwrap();
        for value in values {
            let text =
                format!(r#"{{"d":{value},"c":{value},"b":[{value},{value}],"aA":[{value}]}}"#);
            let json = crate::json::Json::parse(&text).unwrap();
            let theirs = prost_reflect::DynamicMessage::deserialize(
                schema.find("M").unwrap(),
                json.to_value().unwrap(),
            );
            let theirs = theirs
                .ok()
                .map(|message| prost::Message::encode_to_vec(&message));
            assert_eq!(
                schema.encode(json, None, false).ok(),
                theirs,
                "{kind} {value}"
            );
        }
    }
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
        assert_fails(all.decode(&bytes, None), "deeper than 100");
    }
    assert_fails(
        all.decode(&[8, 1].repeat(500_001), None),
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
        prop_assert_eq!(all.encode(decoded(&all, &bytes).as_bytes(), None).unwrap(), bytes);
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
