//! Splits standard input into lines.

use std::io::{BufRead, BufReader, Read};

use anyhow::{Result, anyhow, ensure};
use sq_util::text::strip_bom;

use super::BATCH_BYTES;

const MAX_LINE_BYTES: usize = 96 << 20;

pub(super) struct Input<'a, R> {
    reader: BufReader<R>,
    /// If empty, the whole input is one line.
    delimiter: &'a [u8],
    is_raw: bool,
    /// The number of the last line that was read.
    pub(super) number: u64,
}

impl<'a, R: Read> Input<'a, R> {
    pub(super) fn new(reader: R, delimiter: &'a [u8], is_raw: bool) -> Self {
        Self {
            reader: BufReader::with_capacity(BATCH_BYTES, reader),
            delimiter,
            is_raw,
            number: 0,
        }
    }

    /// Whether the next line can be read without blocking.
    pub(super) fn has_line(&self) -> bool {
        !self.delimiter.is_empty()
            && memchr::memmem::find(self.reader.buffer(), self.delimiter).is_some()
    }

    /// The next line, without its delimiter.
    pub(super) fn read_line(&mut self) -> Result<Option<Vec<u8>>> {
        self.number += 1;
        let mut line = Vec::new();
        let limit = MAX_LINE_BYTES + self.delimiter.len().max(1);
        let mut reader = self.reader.by_ref().take(limit as u64);
        loop {
            let read = match self.delimiter.last() {
                Some(last) => reader.read_until(*last, &mut line),
                None => reader.read_to_end(&mut line),
            };
            let read = read.map_err(|error| anyhow!("can't read standard input: {error}"))?;
            let is_at_end = read == 0 || line.last() != self.delimiter.last();
            if is_at_end || line.ends_with(self.delimiter) {
                break;
            }
        }
        let content_bytes = line.strip_suffix(self.delimiter).unwrap_or(&line).len();
        ensure!(
            content_bytes <= MAX_LINE_BYTES,
            "it is longer than {MAX_LINE_BYTES} bytes"
        );
        let is_terminated = content_bytes < line.len();
        line.truncate(content_bytes);
        if self.number == 1 && !self.is_raw {
            line = as_text(&line)?.to_vec();
        }
        Ok((is_terminated || !line.is_empty()).then_some(line))
    }
}

/// Checks the encoding of the first line, and drops its byte order mark.
fn as_text(line: &[u8]) -> Result<&[u8]> {
    const REMEDY: &str = "or pass --raw to write the bytes as they are";
    let text = strip_bom(line).map_err(|error| anyhow!("{error}, {REMEDY}"))?;
    // Without a byte order mark, ASCII in UTF-16 shows as a zero in every other byte.
    let (units, _) = text.as_chunks();
    let is_wide = |decode: fn([u8; 2]) -> u16| {
        let is_ascii = |unit: &[u8; 2]| matches!(decode(*unit), 0x09 | 0x0d | 0x20..0x7f);
        units.len() > 1 && units.iter().all(is_ascii)
    };
    ensure!(
        !is_wide(u16::from_le_bytes) && !is_wide(u16::from_be_bytes),
        "the text looks like UTF-16; save it as UTF-8, {REMEDY}"
    );
    Ok(text)
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("`sq produce` line, bytes", MAX_LINE_BYTES);
}
