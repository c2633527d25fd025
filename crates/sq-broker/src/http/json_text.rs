//! Spells JSON, or a part of it, in one way, so that a search need not know how a producer wrote it.

use std::borrow::Cow;

pub(super) const PUNCTUATION: &[u8] = b"{}[],:";
const ESCAPE_LEN: usize = br"\u0000".len();

/// The text as it stands between the quotes of a string.
pub(super) fn escape(text: &str) -> Vec<u8> {
    let mut quoted = serde_json::to_vec(text).unwrap_or_default();
    quoted.pop();
    quoted.into_iter().skip(1).collect()
}

/// Replaces the escapes that JSON does not need, such as `\u00fc` and `\/`.
pub(super) fn unescape(text: &[u8]) -> Cow<'_, [u8]> {
    let (mut out, mut rest) = (Vec::new(), text);
    while let Some(at) = memchr::memchr(b'\\', rest) {
        let (before, sequence) = rest.split_at(at);
        out.extend_from_slice(before);
        let length = if let Some((character, length)) = escaped_character(sequence) {
            out.extend(escape(character.encode_utf8(&mut [0; 4])));
            length
        } else {
            out.extend(sequence.iter().take(2));
            2
        };
        rest = sequence.get(length..).unwrap_or_default();
    }
    if out.is_empty() {
        return Cow::Borrowed(text);
    }
    out.extend_from_slice(rest);
    Cow::Owned(out)
}

/// The character of the `\u` or `\/` at the start, and the length of that.
fn escaped_character(text: &[u8]) -> Option<(char, usize)> {
    if text.starts_with(br"\/") {
        return Some(('/', 2));
    }
    let units = text.chunks(ESCAPE_LEN).map_while(|escape| {
        let mut unit = [0; 2];
        hex::decode_to_slice(escape.strip_prefix(br"\u")?, &mut unit).ok()?;
        Some(u16::from_be_bytes(unit))
    });
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, character.len_utf16() * ESCAPE_LEN))
}

/// Removes the white space around punctuation. `None` if the text cannot be a part of JSON that starts
/// inside a string, or outside of one, as `is_in_string` says.
pub(super) fn compact(text: &[u8], mut is_in_string: bool) -> Option<Vec<u8>> {
    let (mut out, mut bytes) = (Vec::with_capacity(text.len()), text.iter().copied());
    while let Some(byte) = bytes.next() {
        if byte == b'"' {
            is_in_string = !is_in_string;
        } else if is_in_string {
            if byte == b'\\' {
                out.push(byte);
                out.extend(bytes.next());
                continue;
            }
        } else if PUNCTUATION.contains(&byte) {
            out.truncate(out.trim_ascii_end().len());
        } else if byte.is_ascii_whitespace() {
            if out.last().is_some_and(|last| PUNCTUATION.contains(last)) {
                continue;
            }
        } else if !byte.is_ascii_digit() && !b"+-.Etruefalsn".contains(&byte) {
            return None;
        }
        out.push(byte);
    }
    Some(out)
}
