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
