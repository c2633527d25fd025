//! What a key, value or header must contain.

use bytes::Bytes;
use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};
use sq_schema::Integer;

use super::decode::{Format, Outcome};
use super::json_text::{PUNCTUATION, compact, escape, unescape};

const MAX_PIECES: usize = 8;

/// The bytes must contain one of these parts, unless there are none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Vec<u8>>", into = "Vec<Vec<u8>>")]
pub(super) struct Filter(Vec<Part>);

#[derive(Clone, Debug)]
struct Part {
    whole: Finder<'static>,
    /// Some of the text between its punctuation, if it has any. JSON that lacks one cannot match with other white space either.
    pieces: Option<Vec<Finder<'static>>>,
}

impl From<Vec<Vec<u8>>> for Filter {
    fn from(parts: Vec<Vec<u8>>) -> Self {
        let finder = |bytes: &[u8]| Finder::new(bytes).into_owned();
        let is_punctuation = |byte: &u8| PUNCTUATION.contains(byte);
        let part = |bytes: Vec<u8>| {
            let pieces = bytes.split(is_punctuation).take(MAX_PIECES).map(finder);
            Part {
                whole: finder(&bytes),
                pieces: bytes.iter().any(is_punctuation).then(|| pieces.collect()),
            }
        };
        Self(parts.into_iter().map(part).collect())
    }
}

impl From<Filter> for Vec<Vec<u8>> {
    fn from(filter: Filter) -> Self {
        let parts = filter.0.iter();
        parts.map(|part| part.whole.needle().to_vec()).collect()
    }
}

impl Filter {
    /// `0x…` may be text or hex, so it matches both.
    pub(super) fn new(text: &str) -> Self {
        let hex = text
            .strip_prefix("0x")
            .and_then(|hex| hex::decode(hex).ok());
        let parts = hex.into_iter().chain([text.as_bytes().to_vec()]);
        Vec::from_iter(parts.filter(|part| !part.is_empty())).into()
    }

    /// For [`Self::is_in_json`]. The text may be the content of a string, or JSON that starts inside or outside of one.
    pub(super) fn for_json(text: &str) -> Self {
        let json = unescape(text.as_bytes());
        let mut parts = vec![escape(text), json.to_vec()];
        parts.extend(
            [false, true]
                .into_iter()
                .filter_map(|at| compact(&json, at)),
        );
        parts.sort_unstable();
        parts.dedup();
        parts.retain(|part| !part.is_empty());
        parts.into()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn is_in(&self, bytes: &[u8]) -> bool {
        self.0.iter().any(|part| part.whole.find(bytes).is_some())
    }

    /// Whether JSON contains a part, whatever its escapes and the white space between its tokens.
    fn is_in_json(&self, json: &[u8]) -> bool {
        let json = unescape(json);
        let has_all = |pieces: &Vec<Finder<'_>>| pieces.iter().all(|p| p.find(&json).is_some());
        let may_match = || self.0.iter().filter_map(|p| p.pieces.as_ref()).any(has_all);
        self.is_in(&json) || may_match() && compact(&json, false).is_some_and(|c| self.is_in(&c))
    }

    /// `as_json` is the same text, from [`Self::for_json`].
    pub(super) fn matches(&self, as_json: &Self, bytes: Option<&[u8]>, format: Format) -> bool {
        // The bytes of an integer are no text: 55 is stored as the character 7.
        let is_hex = self
            .0
            .iter()
            .any(|part| part.whole.needle().starts_with(b"0x"));
        let is_integer = |size| format == Format::Integer && Integer::of_len(size).is_some();
        let bytes = bytes.filter(|bytes| is_hex || !is_integer(bytes.len()));
        self.is_empty() || bytes.is_some_and(|bytes| self.is_in(bytes) || as_json.is_in_json(bytes))
    }

    pub(super) fn is_in_decoded(&self, outcome: &Outcome) -> bool {
        matches!(outcome, Some(Ok(decoded)) if self.is_in_json(decoded.json.as_bytes()))
    }

    /// Reads each header as `name=value`.
    pub(super) fn matches_headers(
        &self,
        as_json: &Self,
        headers: &[(Bytes, Option<Bytes>)],
    ) -> bool {
        self.is_empty()
            || headers.iter().any(|(name, value)| match value {
                Some(value) => {
                    self.is_in(&[&**name, &**value].join(&b'=')) || as_json.is_in_json(value)
                }
                None => self.is_in(name),
            })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn finds(text: &str, stored: &[u8]) -> bool {
        Filter::new(text).matches(&Filter::for_json(text), Some(stored), Format::Raw)
    }

    #[test]
    fn json_matches_whatever_its_spelling() {
        for (text, stored, expected) in [
            (r#""city": "Zürich""#, r#"{"city":"Zürich"}"#, true),
            (
                r#""city":"Zürich""#,
                "{\n \"city\" : \"Z\\u00FCrich\"}",
                true,
            ),
            (
                r#"ity": "Zürich", "n": 1"#,
                r#"{"city":"Z\u00fcrich","n":1}"#,
                true,
            ),
            (r#""a": [ 1, true ]"#, r#"{"a":[1,true]}"#, true),
            (r"Z\u00fcrich", r#""Zürich""#, true),
            ("ü", r#"INFO {"city":"Z\u00fcrich"}"#, true),
            ("😀/<", r#""\ud83d\ude00\/\u003c""#, true),
            (r#"say "hi""#, r#""say \u0022hi\"""#, true),
            (r#""a": "\", b""#, r#"{"a" :"\", b"}"#, true),
            ("ü", r#""\\u00fc""#, false),
            ("ü", r#""\ud83d\u00f"#, false),
            ("1 2", "[12]", false),
            ("hello, world", r#""hello,world""#, false),
            (r#""a,b""#, r#"["a, b"]"#, false),
        ] {
            assert_eq!(
                finds(text, stored.as_bytes()),
                expected,
                "{text} in {stored}"
            );
        }
    }

    #[test]
    fn brokers_exchange_a_filter_as_its_parts() {
        let sent = serde_json::to_string(&Filter::new("0x2c")).unwrap();
        assert_eq!(sent, "[[44],[48,120,50,99]]");
        assert!(serde_json::from_str::<Filter>(&sent).unwrap().is_in(b"a,b"));
    }

    proptest! {
        #[test]
        fn any_part_of_compact_json_is_found(json in r#"[12" ,:]{1,24}"#, start in 0..24usize, len in 1..24usize) {
            let compacted = compact(json.as_bytes(), false).unwrap();
            let part = compacted.iter().skip(start % compacted.len()).take(len).copied();
            prop_assert!(Filter::from(vec![part.collect()]).is_in_json(json.as_bytes()));
        }

        #[test]
        fn any_string_is_found_in_its_escaped_form(text in r#"[\\"/ ,:u0ü😀\n]{1,8}"#) {
            let units = text.encode_utf16().map(|unit| format!("\\u{unit:04x}"));
            let stored = format!("{{ \"k\" : \"{}\" }}", units.collect::<Vec<_>>().concat());
            let shown = format!("\"k\": {}", serde_json::json!(text));
            prop_assert!(finds(&text, stored.as_bytes()) && finds(&shown, stored.as_bytes()));
        }
    }
}
