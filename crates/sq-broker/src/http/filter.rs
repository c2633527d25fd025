//! What a key, value or header must contain.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sq_schema::Integer;

use super::decode::{Format, Outcome};
use super::json_text::{PUNCTUATION, compact, escape, unescape};

/// The bytes must contain one of these parts, unless there are none.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Filter(pub(super) Vec<Vec<u8>>);

impl Filter {
    /// `0x…` may be text or hex, so it matches both.
    pub(super) fn new(text: &str) -> Self {
        let hex = text
            .strip_prefix("0x")
            .and_then(|hex| hex::decode(hex).ok());
        let parts = hex.into_iter().chain([text.as_bytes().to_vec()]);
        Self(parts.filter(|part| !part.is_empty()).collect())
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
        Self(parts)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn is_in(&self, bytes: &[u8]) -> bool {
        let mut parts = self.0.iter();
        parts.any(|part| memchr::memmem::find(bytes, part).is_some())
    }

    /// Whether JSON contains a part, whatever its escapes and the white space between its tokens.
    fn is_in_json(&self, json: &[u8]) -> bool {
        let json = unescape(json);
        let spans_tokens = || self.0.iter().flatten().any(|b| PUNCTUATION.contains(b));
        self.is_in(&json) || spans_tokens() && compact(&json, false).is_some_and(|c| self.is_in(&c))
    }

    /// `as_json` is the same text, from [`Self::for_json`].
    pub(super) fn matches(&self, as_json: &Self, bytes: Option<&[u8]>, format: Format) -> bool {
        // The bytes of an integer are no text: 55 is stored as the character 7.
        let is_hex = self.0.iter().any(|part| part.starts_with(b"0x"));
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

    proptest! {
        #[test]
        fn any_string_is_found_in_its_escaped_form(text in r#"[\\"/ ,:u0ü😀\n]{1,8}"#) {
            let units = text.encode_utf16().map(|unit| format!("\\u{unit:04x}"));
            let stored = format!("{{ \"k\" : \"{}\" }}", units.collect::<Vec<_>>().concat());
            let shown = format!("\"k\": {}", serde_json::json!(text));
            prop_assert!(finds(&text, stored.as_bytes()) && finds(&shown, stored.as_bytes()));
        }
    }
}
