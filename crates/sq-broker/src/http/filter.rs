//! What a key, value or header must contain.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sq_schema::Integer;

use super::decode::{Format, Outcome};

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

    /// Also matches `text` as compact JSON has it: escaped within a string, or without the space that
    /// the page shows after a field's name.
    pub(super) fn for_json(text: &str) -> Self {
        let escaped = text.replace('\\', r"\\").replace('"', "\\\"");
        let mut parts = vec![escaped, text.to_owned(), text.replace("\": ", "\":")];
        parts.dedup();
        parts.retain(|part| !part.is_empty());
        Self(parts.into_iter().map(String::into_bytes).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn is_in(&self, bytes: &[u8]) -> bool {
        let mut parts = self.0.iter();
        parts.any(|part| memchr::memmem::find(bytes, part).is_some())
    }

    pub(super) fn matches(&self, bytes: Option<&[u8]>, format: Format) -> bool {
        // The bytes of an integer are no text: 55 is stored as the character 7.
        let is_hex = self.0.iter().any(|part| part.starts_with(b"0x"));
        let is_integer = |size| format == Format::Integer && Integer::of_len(size).is_some();
        let bytes = bytes.filter(|bytes| is_hex || !is_integer(bytes.len()));
        self.is_empty() || bytes.is_some_and(|bytes| self.is_in(bytes))
    }

    pub(super) fn is_in_decoded(&self, outcome: &Outcome) -> bool {
        matches!(outcome, Some(Ok(decoded)) if self.is_in(decoded.json.as_bytes()))
    }

    /// Reads each header as `name=value`.
    pub(super) fn matches_headers(&self, headers: &[(Bytes, Option<Bytes>)]) -> bool {
        self.is_empty()
            || headers.iter().any(|(name, value)| match value {
                Some(value) => self.is_in(&[&**name, &**value].join(&b'=')),
                None => self.is_in(name),
            })
    }
}
