//! Text as editors and shells save it.

/// Text in an encoding with 16-bit or 32-bit code units.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the text is encoded as {0}; save it as UTF-8")]
pub struct WideEncoding(&'static str);

/// Drops a UTF-8 byte order mark.
///
/// # Errors
///
/// If `bytes` starts with the byte order mark of UTF-16 or UTF-32.
pub fn strip_bom(bytes: &[u8]) -> Result<&[u8], WideEncoding> {
    match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => Ok(rest),
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => Err(WideEncoding("UTF-32")),
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] => Err(WideEncoding("UTF-16")),
        _ => Ok(bytes),
    }
}

/// Bytes that are not text in a supported encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Probably a legacy encoding, such as Latin-1.
    #[error("the text is not UTF-8; save it as UTF-8")]
    NotUtf8,
    /// UTF-32, or damaged UTF-16.
    #[error(transparent)]
    Wide(#[from] WideEncoding),
}

/// Decodes a file in UTF-8, or in the UTF-16 that Windows tools write. Drops byte order marks at its start.
///
/// # Errors
///
/// If `bytes` has another encoding.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, odd) = bytes.as_chunks();
        let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
        text.ok()
            .filter(|_| odd.is_empty())
            .ok_or(WideEncoding("invalid UTF-16"))
    };
    let text = match bytes {
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => {
            return Err(WideEncoding("UTF-32").into());
        }
        // Without a byte order mark, UTF-16 shows in the zero bytes of its ASCII characters.
        [0xFF, 0xFE, ..] | [1..0x80, 0, 1..0x80, 0, ..] => utf16(u16::from_le_bytes)?,
        [0xFE, 0xFF, ..] | [0, 1..0x80, 0, 1..0x80, ..] => utf16(u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|_| DecodeError::NotUtf8)?,
    };
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_utf8_and_utf16() {
        for text in ["a=é😀\r\n", "\u{feff}a=é😀\r\n"] {
            let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect();
            for bytes in [
                Vec::from(text),
                utf16(u16::to_le_bytes),
                utf16(u16::to_be_bytes),
            ] {
                assert_eq!(decode(&bytes).unwrap(), "a=é😀\r\n");
            }
        }
    }

    #[test]
    fn other_encodings_are_named() {
        for (bytes, name) in [
            (&b"caf\xe9"[..], "not UTF-8"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
            (b"\xff\xfea\0b", "invalid UTF-16"),
        ] {
            assert!(decode(bytes).unwrap_err().to_string().contains(name));
        }
        assert_eq!(strip_bom(b"\xef\xbb\xbfa"), Ok(&b"a"[..]));
        assert_eq!(strip_bom(b"\xff\xfea\0"), Err(WideEncoding("UTF-16")));
    }
}
