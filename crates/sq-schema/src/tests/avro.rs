use proptest::prelude::*;

use super::{
    assert_doubted, assert_fails, codec, compile, decoded, framed, nested, round_trip, seeded,
};
use crate::Format::Avro;
use crate::fuzz::AVRO;
use crate::wire::put_count;

const PRICE: &str = r#"{"type":"bytes","logicalType":"decimal","precision":30,"scale":2}"#;

fn logical(kind: &str, name: &str) -> String {
    format!(r#"{{"type":"{kind}","logicalType":"{name}","name":"F","size":16,"precision":9}}"#)
}

fn record(fields: &str) -> String {
    format!(r#"{{"type":"record","name":"R","fields":[{fields}]}}"#)
}

#[test]
fn values_round_trip() {
    let largest = [254, 255, 255, 255, 255, 255, 255, 255, 255, 1];
    let cases: &[(&str, &[u8], &str)] = &[
        (r#""long""#, &largest, "9223372036854775807"),
        (r#""float""#, &0.1_f32.to_le_bytes(), "0.1"),
        (r#""double""#, &f64::NAN.to_le_bytes(), r#""NaN""#),
        (r#""bytes""#, &[4, 0, 255], r#""AP8=""#),
        (r#"["null","string"]"#, &[2, 2, 27], r#""\u001b""#),
        (r#"["int","long"]"#, &[2, 2], r#"{"long":1}"#),
        (PRICE, &[2, 251], r#""-0.05""#),
        (
            r#"{"type":"bytes","logicalType":"decimal","precision":1,"scale":3}"#,
            &[4, 4, 226],
            r#""1.250""#,
        ),
        (
            r#"{"type":"bytes","logicalType":"decimal","precision":5,"scale":-2}"#,
            &[2, 12],
            r#""12E+2""#,
        ),
        (
            r#"{"type":"bytes","connect.name":"org.apache.kafka.connect.data.Decimal","connect.parameters":{"scale":"1"}}"#,
            &[2, 12],
            r#""1.2""#,
        ),
        (
            &logical("bytes", "big-decimal"),
            &[8, 4, 4, 226, 4],
            r#""12.50""#,
        ),
        (
            &logical("bytes", "big-decimal"),
            &[6, 2, 255, 5],
            r#""-1E+3""#,
        ),
        (&logical("bytes", "other"), &[4, 0, 255], r#""AP8=""#),
        (&logical("fixed", "decimal"), &[255; 16], r#""-1""#),
        (
            &logical("fixed", "uuid"),
            &[17; 16],
            r#""11111111-1111-1111-1111-111111111111""#,
        ),
        (&logical("int", "date"), &[1], r#""1969-12-31""#),
        (&logical("int", "time-millis"), &[2], r#""00:00:00.001""#),
        (&logical("int", "time-millis"), &[1], "-1"),
        (
            &logical("long", "timestamp-micros"),
            &[1],
            r#""1969-12-31T23:59:59.999999Z""#,
        ),
        (
            &logical("long", "timestamp-millis"),
            &largest,
            "9223372036854775807",
        ),
        (
            &logical("long", "local-timestamp-nanos"),
            &[2],
            r#""1970-01-01T00:00:00.000000001""#,
        ),
    ];
    for (schema, bytes, json) in cases {
        let codec = codec(Avro, schema);
        assert_eq!(decoded(&codec, bytes), *json);
        assert_eq!(
            codec.encode(json.as_bytes(), None).unwrap(),
            *bytes,
            "{json}"
        );
    }
}

#[test]
fn defaults_and_other_spellings_are_accepted() {
    let with_default = record(r#"{"name":"b","type":["bytes","null"],"default":"\u00ff"}"#);
    for (schema, json, expected) in [
        (with_default.as_str(), "{}", r#"{"b":"/w=="}"#),
        (
            r#"["float","double"]"#,
            "0.1234567890123",
            r#"{"double":0.1234567890123}"#,
        ),
        (
            r#"["double","long"]"#,
            "9007199254740993",
            r#"{"long":9007199254740993}"#,
        ),
        (r#"["bytes","string"]"#, r#""test""#, r#"{"string":"test"}"#),
        (PRICE, "-10e-03", r#""-0.01""#),
        (PRICE, "0.015E+4", r#""150.00""#),
        (r#"["null","int"]"#, r#"{"int":1}"#, "1"),
        (r#"["int","long"]"#, "4000000000", r#"{"long":4000000000}"#),
        (
            PRICE,
            "12345678901234567890.1",
            r#""12345678901234567890.10""#,
        ),
    ] {
        assert_eq!(round_trip(&codec(Avro, schema), json), expected);
    }
    let blocks = codec(Avro, r#"{"type":"array","items":"int"}"#);
    assert_eq!(decoded(&blocks, &[1, 2, 4, 2, 6, 0]), "[2,3]");
}

#[test]
fn the_prefix_is_optional() {
    let all = codec(Avro, AVRO);
    for bytes in [&b"\0\x08\x06abc"[..], b"\0\0\0\0\x07\0\x08\x06abc"] {
        assert_eq!(decoded(&all, bytes), r#"{"id":0,"any":{"string":"abc"}}"#);
    }
    let bytes = codec(Avro, r#""bytes""#).with_id(7);
    assert_eq!(
        bytes.encode(br#""/w==""#, None).unwrap(),
        [0, 0, 0, 0, 7, 255]
    );
}

#[test]
fn wrong_input_names_the_field() {
    for (json, expected) in [
        ("{}", "field id: it is missing"),
        (r#"{"id":1.5}"#, "field id: expected long, found 1.5"),
        (
            r#"{"id":1,"i\n":1}"#,
            "field i : the schema has no such field",
        ),
        (
            r#"{"id":1,"any":{"array":[{"id":"x"}]}}"#,
            "field any.0.id: expected long",
        ),
        (r#"{"id":1,"any":{"bytes":"1.234"}}"#, "and 2 after it"),
        (r#"{"id":1,"any":{"t.Side":"HOLD"}}"#, "one of BUY, SELL"),
        (r#"{"id":1,"any":{"float":1e39}}"#, "expected float"),
        (
            r#"{"id":1,"any":{"long":"2020-01-01T00:00:00.0000001Z"}}"#,
            "text like",
        ),
        (r#"{"id":1} 2"#, "invalid JSON"),
    ] {
        assert_fails(codec(Avro, AVRO).encode(json.as_bytes(), None), expected);
    }
}

#[test]
fn damaged_records_are_refused() {
    let all = codec(Avro, AVRO);
    let bytes = all
        .encode(br#"{"id":300,"any":[null,{"id":1,"any":"text"}]}"#, None)
        .unwrap();
    assert!((0..bytes.len()).all(|len| all.decode(&bytes[..len], None).is_err()));
    assert_fails(
        all.decode(&[2, 8, 254, 255, 255, 255, 127], None),
        "ends too early",
    );
    assert_fails(
        codec(Avro, r#""int""#).decode(b"text", None),
        "does not fit",
    );
    assert_fails(
        all.decode(&[2, 100], None),
        "field any: the union has no index 50",
    );
}

#[test]
fn a_framed_decimal_has_no_length() {
    let (codec, bytes) = (codec(Avro, PRICE).with_id(7), framed(&[2, 88]));
    assert_eq!(decoded(&codec, &bytes), r#""6.00""#);
    assert_eq!(codec.encode(b"6", None).unwrap(), bytes);
    let in_header = codec.decode(&[2, 88], Some(&framed(&[])));
    assert_eq!(in_header.unwrap().json, r#""6.00""#);
}

#[test]
fn base64_that_looks_like_a_number_can_be_marked() {
    let other = logical("bytes", "other");
    let marked = br#"{"base64":"1250"}"#;
    let bare = codec(Avro, &other);
    assert_fails(bare.encode(br#""1250""#, None), r#"{"base64": value}"#);
    assert_eq!(bare.encode(marked, None), Ok(vec![6, 0xd7, 0x6e, 0x74]));
    let optional = codec(Avro, &format!(r#"["null",{other}]"#));
    assert_eq!(
        optional.encode(marked, None),
        Ok(vec![2, 6, 0xd7, 0x6e, 0x74])
    );
}

#[test]
fn doubtful_values_are_refused() {
    let of = |name: &str, more: &str| {
        format!(
            r#"{{"type":"record","name":"{name}","fields":[{{"name":"n","type":"int"}}{more}]}}"#
        )
    };
    let twins = format!("[{},{}]", of("A", ""), of("B", ""));
    for (schema, json, expected) in [
        (&logical("string", "uuid"), r#""order-7""#, "a UUID"),
        (
            &logical("string", "uuid"),
            &format!("\"{}\"", "1".repeat(32)),
            "hyphens",
        ),
        (
            &logical("bytes", "other"),
            r#""1250""#,
            "looks like a number",
        ),
        (&logical("bytes", "big-decimal"), r#""AP8=""#, "a decimal"),
        (&twins, r#"{"n":1}"#, "fits both A and B"),
    ] {
        assert_fails(codec(Avro, schema).encode(json.as_bytes(), None), expected);
    }
    assert_eq!(
        codec(Avro, &twins).encode(br#"{"B":{"n":1}}"#, None),
        Ok(vec![2, 2])
    );
    let wider = format!(
        "[{},{}]",
        of("A", ""),
        of("B", r#",{"name":"m","type":"int","default":0}"#)
    );
    assert_eq!(
        codec(Avro, &wider).encode(br#"{"n":1}"#, None),
        Ok(vec![0, 2])
    );
}

#[test]
fn a_string_that_is_not_utf8_is_not_decoded() {
    let error = codec(Avro, AVRO).decode(&[2, 8, 2, 233], None).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("field any: the text is not UTF-8"),
        "{error}"
    );
}

#[test]
fn doubtful_records_have_a_warning() {
    let all = codec(Avro, AVRO);
    for (bytes, any, expected) in [
        (&[2, 0, 0, 0][..], "null", "2 bytes at the end"),
        (&[2, 2, 9], r#"{"boolean":9}"#, "9 is not a boolean"),
        (&[2, 20, 4], r#"{"t.Side":2}"#, "the enum has no index 2"),
    ] {
        let json = format!(r#"{{"id":1,"any":{any}}}"#);
        assert_doubted(&all, bytes, &json, expected);
        assert_doubted(&all, &framed(bytes), &json, expected);
    }
    let wide = [&[0; 4], &framed(&[2, 0])[..]].concat();
    assert_doubted(&all, &wide, r#"{"id":1,"any":null}"#, "8 bytes");
}

#[test]
fn schemas_may_have_comments() {
    let text = "/* é \" */ {\"type\": \"enum\", // \"\n \"name\": \"E\", \"symbols\": [\"/*\\\"//\"]} // End";
    assert_eq!(decoded(&codec(Avro, text), &[0]), r#""/*\"//""#);
    assert_fails(compile(Avro, "\"int\" /*/"), "a comment has no end");
    assert_fails(compile(Avro, "/*\n*/ / 1"), "line 2");
}

#[test]
fn records_are_bounded() {
    let list = codec(Avro, &record(r#"{"name":"n","type":["null","R"]}"#));
    let deepest = nested(r#"{"n":"#, "null", "}", 100);
    assert_eq!(round_trip(&list, &deepest), deepest);
    assert_fails(list.decode(&vec![2; 100_000], None), "deeper than 100");
    let endless = codec(Avro, &record(r#"{"name":"n","type":"R","default":{}}"#));
    assert_fails(endless.decode(&[], None), "deeper than 100");
    assert_fails(endless.encode(b"{}", None), "deeper than 100");

    let item = record(&format!(
        r#"{{"name":"{}","type":"null"}}"#,
        "n".repeat(500)
    ));
    let array = codec(Avro, &format!(r#"{{"type":"array","items":{item}}}"#));
    for (count, expected) in [(1 << 20, "larger than"), (1 << 30, "too many")] {
        let mut bytes = Vec::new();
        put_count(count, &mut bytes);
        assert_fails(array.decode(&bytes, None), expected);
    }
}

#[test]
fn trying_branches_is_bounded() {
    let twins = record(
        r#"{"name":"n","type":["R",{"type":"record","name":"S","fields":[{"name":"n","type":["R","S"]}]}]}"#,
    );
    let json = nested(r#"{"n":"#, "1", "}", 60);
    assert_fails(
        codec(Avro, &twins).encode(json.as_bytes(), None),
        "too many steps",
    );
}

#[test]
fn schemas_are_bounded() {
    let arrays = |depth| nested(r#"{"type":"array","items":"#, r#""int""#, "}", depth);
    compile(Avro, &arrays(100)).unwrap();
    assert_fails(compile(Avro, &arrays(101)), "deeper than 100");
    assert_fails(compile(Avro, &arrays(100_000)), "larger than");
    assert_fails(
        compile(Avro, &format!("\"{}\"", "n".repeat(600))),
        "longer than",
    );
    assert_fails(compile(Avro, r#"["null","Lost"]"#), "Lost is not defined");
}

#[test]
fn decoded_records_encode_again() {
    let all = codec(Avro, AVRO);
    proptest!(seeded(1000), |(branch in 0..13_u8, rest in prop::collection::vec(prop_oneof![0..9_u8, any::<u8>()], 12))| {
        let bytes = [vec![2, 2 * branch], rest].concat();
        for first in (2..bytes.len()).flat_map(|len| all.decode(&bytes[..len], None)) {
            if first.warning.is_some() {
                continue;
            }
            // The order of a map's keys may change.
            let value = |json: &str| crate::json::Json::parse(json).unwrap().to_value();
            prop_assert_eq!(value(&round_trip(&all, &first.json)), value(&first.json));
        }
    });
}
