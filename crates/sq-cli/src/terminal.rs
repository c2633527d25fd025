//! Keeps text that clients choose from controlling a terminal.

use std::io::{self, IsTerminal, Write};

/// Escapes control characters other than tabs and line feeds, and bytes that are not UTF-8. JSON keeps
/// its meaning, because those that it may contain get JSON's escapes.
pub(crate) fn write_escaped(bytes: &[u8], out: &mut dyn Write) -> io::Result<()> {
    for chunk in bytes.utf8_chunks() {
        for part in chunk.valid().split_inclusive(is_control) {
            let (text, control) = part.split_at(part.trim_end_matches(is_control).len());
            out.write_all(text.as_bytes())?;
            match control.chars().next().map(u32::from) {
                None => {}
                Some(code @ ..0x20) => write!(out, "\\x{code:02x}")?,
                Some(code) => write!(out, "\\u{code:04x}")?,
            }
        }
        write!(out, "{}", chunk.invalid().escape_ascii())?;
    }
    Ok(())
}

/// Includes the characters that reorder the text after them.
fn is_control(c: char) -> bool {
    c.is_control() && !matches!(c, '\t' | '\n')
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes only for a terminal.
pub(crate) fn write(mut out: impl Write + IsTerminal, bytes: &[u8]) -> io::Result<()> {
    if out.is_terminal() {
        write_escaped(bytes, &mut out)?;
    } else {
        out.write_all(bytes)?;
    }
    out.flush()
}

#[test]
fn control_bytes_are_escaped_and_json_keeps_its_meaning() {
    let escaped = |bytes: &[u8]| {
        let mut out = Vec::new();
        write_escaped(bytes, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    };
    assert_eq!(escaped("é\t注文\\\"\n".as_bytes()), "é\t注文\\\"\n");
    assert_eq!(
        escaped(b"\x1b[2J\r\0\x7f\xc2\x9b\x9b\xe2\x80"),
        r"\x1b[2J\x0d\x00\u007f\u009b\x9b\xe2\x80"
    );
    let all: String = ('\0'..'\u{3000}').collect();
    let json = escaped(&serde_json::to_vec(&all).unwrap());
    assert!(!json.contains(is_control));
    assert_eq!(serde_json::from_str::<String>(&json).unwrap(), all);
}
