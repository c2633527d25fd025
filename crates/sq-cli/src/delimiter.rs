//! Delimiters as they are typed in a flag.

/// The bytes between records, or between a key and its value.
pub(crate) type Delimiter = Box<[u8]>;

/// Reads `\t`, `\n`, `\r`, `\0`, `\\` and `\xHH`. Any other backslash stands for itself.
pub(crate) fn parse(text: &str) -> Result<Delimiter, !> {
    let hex = |digit: &u8| u8::try_from(char::from(*digit).to_digit(16)?).ok();
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    loop {
        let (byte, after) = match rest {
            [] => return Ok(bytes.into()),
            [b'\\', b't', after @ ..] => (b'\t', after),
            [b'\\', b'n', after @ ..] => (b'\n', after),
            [b'\\', b'r', after @ ..] => (b'\r', after),
            [b'\\', b'0', after @ ..] => (0, after),
            [b'\\', b'\\', after @ ..] => (b'\\', after),
            [b'\\', b'x', high, low, after @ ..]
                if let Some((high, low)) = hex(high).zip(hex(low)) =>
            {
                ((high << 4) | low, after)
            }
            [byte, after @ ..] => (*byte, after),
        };
        bytes.push(byte);
        rest = after;
    }
}

#[test]
fn escapes_become_bytes() {
    for (text, bytes) in [
        (r"\t\n\r\0\\t", &b"\t\n\r\0\\t"[..]),
        (r"a\x1f\xFF", b"a\x1f\xff"),
        (r"\d\x+1\x1\", br"\d\x+1\x1\"),
        ("é", "é".as_bytes()),
    ] {
        assert_eq!(&*parse(text).unwrap(), bytes, "{text}");
    }
}
