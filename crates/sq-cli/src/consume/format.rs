//! Format strings in the style of kcat and rpk. Where the two differ, a token means what it does in
//! kcat.

use std::io::{self, Write};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sq_protocol::batch::Record;

use crate::delimiter::{self, Delimiter};
use crate::output::{Cell, Format};
use crate::terminal;

const TOKENS: &str = "%t %p %o %k %s %v %K %S %V %R %T %d %h %H %i %% %{ %}";
const HEADER_TOKENS: &str = "%k %s %v %K %S %V %R %% %{ %}";

/// A record, and where it was read.
#[derive(Clone, Copy)]
pub(super) struct Consumed<'a> {
    pub(super) topic: &'a str,
    pub(super) partition: i32,
    pub(super) partition_count: Option<i32>,
    /// Its position in the output, from 1.
    pub(super) number: u64,
    pub(super) record: &'a Record,
}

/// How the bytes of a record are shown.
#[derive(Clone, Copy, Default)]
pub(super) struct View<'a> {
    /// The decoded key and value.
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) escapes: bool,
}

impl View<'_> {
    pub(super) fn write(self, bytes: &[u8], out: &mut dyn Write) -> io::Result<()> {
        if self.escapes {
            terminal::write_escaped(bytes, out)
        } else {
            out.write_all(bytes)
        }
    }
}

/// What to print for each record.
#[derive(Clone, Debug, Default)]
pub(super) struct Template(pub(super) Vec<Piece>);

#[derive(Clone, Debug)]
pub(super) enum Piece {
    Literal(Delimiter),
    Topic,
    Partition,
    Offset,
    Number,
    Timestamp,
    IsoTimestamp,
    Key(Encoding),
    Value(Encoding),
    KeySize,
    ValueSize { if_null: i32 },
    BinaryValueSize,
    Headers,
    EachHeader(Template),
    HeaderCount,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Encoding {
    Raw,
    Hex,
    Base64,
}

impl Template {
    pub(super) fn parse(mut text: &str) -> Result<Self, String> {
        Self::parse_from(&mut text, false)
    }

    /// Within `%h{`, it reads up to and including the closing brace.
    fn parse_from(rest: &mut &str, is_header: bool) -> Result<Self, String> {
        let mut pieces = Vec::new();
        loop {
            let end = rest.find(|c| c == '%' || is_header && c == '}');
            let (literal, after) = rest.split_at(end.unwrap_or(rest.len()));
            if !literal.is_empty() {
                let Ok(bytes) = delimiter::parse(literal);
                pieces.push(Piece::Literal(bytes));
            }
            let mut chars = after.chars();
            match chars.next() {
                Some('%') => {
                    let token = chars.next();
                    let token = token.ok_or("it ends in %; write %% for a percent sign")?;
                    *rest = chars.as_str();
                    pieces.push(Piece::parse(token, rest, is_header)?);
                }
                None if is_header => return Err("%h{ has no closing brace".to_owned()),
                _ => {
                    *rest = chars.as_str();
                    return Ok(Self(pieces));
                }
            }
        }
    }

    pub(super) fn has_token(&self) -> bool {
        self.0.iter().any(|p| !matches!(p, Piece::Literal(_)))
    }

    /// Whether it prints the key as text, and the value.
    pub(super) fn printed_parts(&self) -> [bool; 2] {
        [
            self.0
                .iter()
                .any(|p| matches!(p, Piece::Key(Encoding::Raw))),
            self.0
                .iter()
                .any(|p| matches!(p, Piece::Value(Encoding::Raw))),
        ]
    }

    pub(super) fn write(
        &self,
        consumed: Consumed<'_>,
        view: View<'_>,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let Record { key, value, .. } = consumed.record;
        self.write_pair(consumed, view, key.as_deref(), value.as_deref(), out)
    }

    /// `key` and `value` are those of the record or of one of its headers.
    fn write_pair(
        &self,
        consumed: Consumed<'_>,
        view: View<'_>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let size = |bytes: Option<&[u8]>| bytes.and_then(|bytes| i32::try_from(bytes.len()).ok());
        let record = consumed.record;
        self.0.iter().try_for_each(|piece| match piece {
            Piece::Literal(bytes) => out.write_all(bytes),
            Piece::Topic => out.write_all(consumed.topic.as_bytes()),
            Piece::Partition => write!(out, "{}", consumed.partition),
            Piece::Offset => write!(out, "{}", record.offset),
            Piece::Number => write!(out, "{}", consumed.number),
            Piece::Timestamp => write!(out, "{}", record.timestamp),
            Piece::IsoTimestamp => {
                let time = Cell::time_ms(record.timestamp).text(Format::Terminal);
                out.write_all(time.as_bytes())
            }
            Piece::Key(Encoding::Raw) if let Some(json) = view.key => view.write(json, out),
            Piece::Value(Encoding::Raw) if let Some(json) = view.value => view.write(json, out),
            Piece::Key(encoding) => encoding.write(key.unwrap_or_default(), view, out),
            Piece::Value(encoding) => encoding.write(value.unwrap_or_default(), view, out),
            Piece::KeySize => write!(out, "{}", size(key).unwrap_or(-1)),
            Piece::ValueSize { if_null } => write!(out, "{}", size(value).unwrap_or(*if_null)),
            Piece::BinaryValueSize => view.write(&size(value).unwrap_or(-1).to_be_bytes(), out),
            Piece::Headers => {
                let pairs = record
                    .headers
                    .iter()
                    .map(|(key, value)| [&**key, value.as_deref().unwrap_or_default()].join(&b'='));
                view.write(&pairs.collect::<Vec<_>>().join(&b','), out)
            }
            Piece::EachHeader(template) => record.headers.iter().try_for_each(|(key, value)| {
                let view = View {
                    key: None,
                    value: None,
                    ..view
                };
                template.write_pair(consumed, view, Some(key), value.as_deref(), out)
            }),
            Piece::HeaderCount => write!(out, "{}", record.headers.len()),
        })
    }
}

impl Piece {
    /// Reads the token's modifier from `rest`, if it has one.
    fn parse(token: char, rest: &mut &str, is_header: bool) -> Result<Self, String> {
        let unknown = |known| {
            let token = token.escape_debug();
            let place = if is_header { " within %h{...}" } else { "" };
            format!("unknown token %{token}{place}; expected one of {known}")
        };
        let plain = match token {
            '%' | '{' | '}' => return Ok(Self::Literal(token.to_string().into_bytes().into())),
            'k' => Self::Key(Encoding::Raw),
            's' | 'v' => Self::Value(Encoding::Raw),
            'K' => Self::KeySize,
            'S' => Self::ValueSize { if_null: -1 },
            'V' => Self::ValueSize { if_null: 0 },
            'R' => Self::BinaryValueSize,
            _ if is_header => return Err(unknown(HEADER_TOKENS)),
            't' => Self::Topic,
            'p' => Self::Partition,
            'o' => Self::Offset,
            'i' => Self::Number,
            'T' | 'd' => Self::Timestamp,
            'h' => Self::Headers,
            'H' => Self::HeaderCount,
            _ => return Err(unknown(TOKENS)),
        };
        let Some(inside) = rest.strip_prefix('{') else {
            return Ok(plain);
        };
        if matches!(plain, Self::Headers) {
            *rest = inside;
            return Template::parse_from(rest, true).map(Self::EachHeader);
        }
        let unclosed = || format!("%{token}{{ has no closing brace; write %{{ for a brace");
        let (modifier, after) = inside.split_once('}').ok_or_else(unclosed)?;
        *rest = after;
        Ok(match (plain, modifier) {
            (Self::Key(_), "hex") => Self::Key(Encoding::Hex),
            (Self::Key(_), "base64") => Self::Key(Encoding::Base64),
            (Self::Value(_), "hex") => Self::Value(Encoding::Hex),
            (Self::Value(_), "base64") => Self::Value(Encoding::Base64),
            (Self::Timestamp, "iso") => Self::IsoTimestamp,
            _ => {
                return Err(format!(
                    "%{token} has no modifier {{{}}}; keys and values take {{hex}} and {{base64}}, \
                     timestamps take {{iso}}, and %{{ prints a brace",
                    modifier.escape_debug()
                ));
            }
        })
    }
}

impl Encoding {
    fn write(self, bytes: &[u8], view: View<'_>, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Self::Raw => view.write(bytes, out),
            Self::Hex => bytes.iter().try_for_each(|byte| write!(out, "{byte:02x}")),
            Self::Base64 => out.write_all(BASE64_STANDARD.encode(bytes).as_bytes()),
        }
    }
}

#[cfg(any(test, fuzzing))]
fn print_sample(text: &str) -> Result<Vec<u8>, String> {
    let mut batch = sq_protocol::batch::BatchBuilder::new();
    let headers = [("a".into(), Some("1".into())), ("bc".into(), None)];
    batch.push(1_700_000_000_123, None, Some(b"\xff\0%k\n"), &headers);
    let batch = batch.finish();
    let records = sq_protocol::batch::records(&batch, 1024);
    let first = records.ok().and_then(|mut all| all.next()?.ok());
    let mut record = first.ok_or("the sample batch is invalid")?;
    record.offset = 7;
    let consumed = Consumed {
        topic: "t",
        partition: 2,
        partition_count: None,
        number: 1,
        record: &record,
    };
    let mut out = Vec::new();
    let written = Template::parse(text)?.write(consumed, View::default(), &mut out);
    written.map(|()| out).map_err(|error| error.to_string())
}

/// Entry point of the `format` fuzz target.
#[cfg(fuzzing)]
pub fn fuzz_format(text: &str) {
    let _ = print_sample(text);
    let quoted = text.replace('\\', r"\\").replace('%', "%%");
    assert_eq!(print_sample(&quoted).as_deref(), Ok(text.as_bytes()));
}

#[cfg(test)]
mod tests {
    use super::print_sample;

    #[test]
    fn tokens_print_their_fields() {
        for (format, expected) in [
            (r"%t/%p@%o #%i\n", &b"t/2@7 #1\n"[..]),
            ("%k|%s|%v", b"|\xff\0%k\n|\xff\0%k\n"),
            ("%K %S %V %R", b"-1 5 5 \0\0\0\x05"),
            ("%v{hex} %s{base64}", b"ff00256b0a /wAlawo="),
            ("%T %d", b"1700000000123 1700000000123"),
            ("%d{iso}", b"2023-11-14T22:13:20.123Z"),
            ("%H %h", b"2 a=1,bc="),
            ("%h{%k{hex}:%S:%V%} }.", b"61:1:1} 6263:-1:0} ."),
            (r#"{"o":%o}%o%{%%"#, br#"{"o":7}7{%"#),
            (r"\x25o\0\\%o\%o", b"%o\0\\7\\7"),
            ("", b""),
        ] {
            assert_eq!(print_sample(format).unwrap(), expected, "{format}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (format, expected) in [
            ("%é", "unknown token %é;"),
            ("100%", "ends in %"),
            ("%v{hex", "no closing brace"),
            ("%h{%k", "no closing brace"),
            ("%h{%h{}}", "unknown token %h within"),
            ("%o{hex}", "%o has no modifier {hex}"),
        ] {
            let error = print_sample(format).unwrap_err();
            assert!(error.contains(expected), "{format}: {error}");
        }
    }
}
