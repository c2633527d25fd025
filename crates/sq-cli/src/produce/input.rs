//! Splits standard input into lines.

use std::io::{self, BufRead, BufReader, Read};

use anyhow::{Result, anyhow, ensure};
use memchr::memmem::Finder;
use sq_util::text;

use super::READ_BYTES;

const MAX_LINE_BYTES: usize = 96 << 20;
const BOM: &[u8] = "\u{feff}".as_bytes();
pub(super) const NOT_TEXT: &str = "it has a NUL, or is not valid UTF-8; save the input as UTF-8, or pass --raw to write the bytes as they are";

pub(super) struct Input<'a> {
    reader: BufReader<Box<dyn Read + Send + 'a>>,
    /// If empty, the whole input is one line.
    delimiter: &'a [u8],
    finder: Finder<'a>,
    is_raw: bool,
    /// The last line that was read.
    line: Vec<u8>,
    /// The number of the last line that was read.
    pub(super) number: u64,
    /// Whether the delimiter has occurred.
    pub(super) has_delimiter: bool,
}

impl<'a> Input<'a> {
    pub(super) fn new(source: impl Read + Send + 'a, delimiter: &'a [u8], is_raw: bool) -> Self {
        let source: Box<dyn Read + Send> = if is_raw {
            Box::new(source)
        } else {
            let source = BufReader::with_capacity(READ_BYTES, source);
            Box::new(text::Reader::new(source))
        };
        Self {
            reader: BufReader::with_capacity(READ_BYTES, source),
            delimiter,
            finder: Finder::new(delimiter),
            is_raw,
            line: Vec::new(),
            number: 0,
            has_delimiter: false,
        }
    }

    /// Whether the next line can be read without blocking.
    pub(super) fn has_line(&self) -> bool {
        self.buffered_line().is_some()
    }

    /// The next line with its delimiter, if all of it has been read.
    fn buffered_line(&self) -> Option<&[u8]> {
        let buffer = self.reader.buffer();
        let at = (self.finder.find(buffer)).filter(|_| !self.delimiter.is_empty())?;
        buffer.get(..at + self.delimiter.len())
    }

    /// The next line, without its delimiter.
    pub(super) fn read_line(&mut self) -> Result<Option<&[u8]>> {
        self.number += 1;
        let mut line = std::mem::take(&mut self.line);
        line.clear();
        line.extend_from_slice(self.buffered_line().unwrap_or_default());
        self.reader.consume(line.len());
        let mut is_whole = !line.is_empty();
        let limit = MAX_LINE_BYTES + self.delimiter.len().max(1);
        let mut reader = self.reader.by_ref().take(limit as u64);
        while !is_whole {
            // `read_to_end` would offer the decoder too little room for a character.
            let last = self.delimiter.last();
            let read = reader.read_until(last.copied().unwrap_or(0), &mut line);
            let is_at_end = read.map_err(|error| read_error(&error))? == 0
                || last.is_some() && line.last() != last;
            is_whole = is_at_end || last.is_some() && line.ends_with(self.delimiter);
        }
        let content_bytes = line.strip_suffix(self.delimiter).unwrap_or(&line).len();
        ensure!(
            content_bytes <= MAX_LINE_BYTES,
            "it is longer than {MAX_LINE_BYTES} bytes"
        );
        let is_terminated = content_bytes < line.len();
        self.has_delimiter |= is_terminated;
        if !self.is_raw {
            line = self.as_unix_text(line)?;
        }
        if is_terminated {
            line.truncate(line.len() - self.delimiter.len());
        }
        self.line = line;
        Ok((is_terminated || !self.line.is_empty()).then_some(&self.line))
    }

    /// Takes a line with its delimiter.
    fn as_unix_text(&self, mut line: Vec<u8>) -> Result<Vec<u8>> {
        // On any line, because files may have been joined.
        if line.starts_with(BOM) {
            line.drain(..BOM.len());
        }
        if self.delimiter.contains(&b'\r') || memchr::memchr(b'\r', &line).is_none() {
            return Ok(line);
        }
        ensure!(
            self.has_delimiter || self.delimiter != b"\n" || !line.trim_ascii().contains(&b'\r'),
            "the input has carriage returns but no line feed; pass -D '\\r' to split it there, or --raw to write it as one record"
        );
        Ok(String::from_utf8(line)?.replace("\r\n", "\n").into_bytes())
    }
}

fn read_error(error: &io::Error) -> anyhow::Error {
    match error.kind() {
        io::ErrorKind::InvalidData => anyhow!(NOT_TEXT),
        _ => anyhow!("can't read standard input: {error}"),
    }
}

#[cfg(test)]
fn lines(bytes: &[u8], delimiter: &str, is_raw: bool) -> Result<Vec<Vec<u8>>> {
    let mut input = Input::new(bytes, delimiter.as_bytes(), is_raw);
    std::iter::from_fn(|| Some(input.read_line().transpose()?.map(Vec::from))).collect()
}

#[test]
fn text_gives_the_same_lines_however_it_was_saved() {
    for (delimiter, expected) in [
        ("\n", &["Zoë;a", "", "b\rc"][..]),
        (";", &["Zoë", "a\n\nb\rc\n"]),
        ("", &["Zoë;a\n\nb\rc\n"]),
    ] {
        let windows = "\u{feff}Zoë;a\r\n\r\nb\rc\r\n";
        let utf16 = |order: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(order).collect();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        let expected: Vec<_> = expected.iter().map(|line| line.as_bytes()).collect();
        for bytes in [Vec::from("Zoë;a\n\nb\rc\n"), windows.into(), little, big] {
            assert_eq!(lines(&bytes, delimiter, false).unwrap(), expected);
            let raw = lines(&bytes, "", true).unwrap();
            assert_eq!(raw, [bytes]);
        }
    }
    assert_eq!(lines(b"a\nb\r\n", "\r\n", false).unwrap(), [b"a\nb"]);
    assert_eq!(lines(b"a\r\n", "\n", true).unwrap(), [b"a\r"]);
    lines(b"a\rb\r", "\n", false).unwrap_err();
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("`sq produce` line, bytes", MAX_LINE_BYTES);
}
