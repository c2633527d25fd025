//! A flag that had no effect gets a warning, and one that had an effect gets none.

use super::with_broker;

#[test]
fn flags_that_do_not_fit_the_input_are_reported() {
    with_broker(async |sq, _| {
        for (flags, input, warning) in [
            (r"-K\t", "k,v\n", r"no line contains the key separator '\t'"),
            ("-K,", "k,v\nv\n", ""),
            ("-K,", "", ""),
            ("-D;", "a\nb\n", "does not contain the delimiter ';'"),
            ("-D;", "a;b", ""),
            ("-p0", "a", ""),
            ("--json --repartition", r#"{"value": ""}"#, "no effect"),
        ] {
            sq.warns(&format!("produce t {flags}"), input, warning);
        }
    });
}

#[test]
fn flags_that_match_nothing_or_are_overridden_are_reported() {
    with_broker(async |sq, _| {
        for (line, warning) in [
            (
                "topic create t --config compression.type=gzip --config compression.type=lz4",
                "compression.type=gzip has no effect",
            ),
            ("produce t -z zstd", "has compression.type=lz4"),
            ("produce t -z lz4", ""),
            (
                "topic alter t --delete-config segment.ms",
                "does not set it",
            ),
            ("topic alter t --delete-config compression.type", ""),
            ("topic trim t --before-time -1h", "nothing to trim"),
            ("topic trim t --before-offset 1", ""),
            ("consume t --from 2200-01-01", "no record is at or after"),
            ("consume t --from latest", "pass --follow"),
            ("consume t -F value", "has no token"),
            ("transaction list --state ongoing", "matches --state"),
            ("transaction list", ""),
        ] {
            sq.warns(line, "v\n", warning);
        }
    });
}
