//! Turns a file's bytes into text: UTF-8, or what its byte order mark says.
//!
//! Rules:
//! - Every text file is read through this module, and nothing guesses another encoding. A guess changes passwords and records.
//!   Checked by `other_encodings_are_refused_with_their_line`.

use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};
use regex_lite::Regex;

/// A line that has a NUL, or is not valid in its encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} {}", Self::CAUSE)]
pub struct DecodeError {
    /// From 1.
    pub line: usize,
}

impl DecodeError {
    /// The rest of a sentence about a line.
    pub const CAUSE: &str = "has a NUL, or is not valid UTF-8; save the file as UTF-8";
}

/// The syntax of a format's comments, which may have any bytes.
#[derive(Clone, Copy, Debug)]
pub enum Comments {
    /// The format has none.
    None,
    /// Those of TOML, and the `!` lines of a properties file that is given in its place.
    Toml,
    /// Lines that begin with `#` or `!`.
    Properties,
    /// `//` and `/* */`.
    Slashes,
    /// All text outside the sections.
    Pem,
}

impl Comments {
    /// Captures a comment. Its other branches pass over text in which none can begin.
    fn pattern(self) -> Option<&'static str> {
        Some(match self {
            Self::None => return None,
            Self::Toml => {
                r#"(?sm)""".*?"""|'''.*?'''|"(?:\\.|[^"\\\n])*"|'[^'\n]*'|((?:#|^!)[^\n]*)"#
            }
            Self::Properties => r"(?s)([#!][^\r\n]*)|[^\s](?:\\\r\n|\\.|[^\r\n])*",
            Self::Slashes => r#"(?s)"(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|(//[^\n]*|/\*.*?\*/)"#,
            Self::Pem => r"(?s)-----BEGIN .*?-----END |([^-]+)",
        })
    }
}

/// Decodes a whole file. Invalid bytes and NULs in comments become U+FFFD.
///
/// # Errors
///
/// If there are any elsewhere.
pub fn decode(bytes: &[u8], comments: Comments) -> Result<String, DecodeError> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    let is_bad = |c: char| c == '\0' || is_malformed && c == char::REPLACEMENT_CHARACTER;
    let mut bad = text.match_indices(is_bad).map(|(at, _)| at).peekable();
    if bad.peek().is_some()
        && let Some(Ok(pattern)) = comments.pattern().map(Regex::new)
    {
        for comment in pattern
            .captures_iter(&text)
            .filter_map(|found| found.get(1))
        {
            while bad.next_if(|at| comment.range().contains(at)).is_some() {}
        }
    }
    match bad.next().and_then(|at| text.get(..at)) {
        Some(before) => Err(DecodeError {
            line: before.matches('\n').count() + 1,
        }),
        None => Ok(text.replace('\0', "\u{fffd}")),
    }
}

/// Decodes a stream as it arrives. It gives all text before an invalid sequence, and then fails with `InvalidData`.
pub struct Reader<R> {
    source: R,
    /// `None` after the end, or an invalid sequence.
    decoder: Option<Decoder>,
    is_malformed: bool,
}

impl<R> std::fmt::Debug for Reader<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").finish_non_exhaustive()
    }
}

impl<R: BufRead> Reader<R> {
    /// Read it through a `BufReader`, because each read needs room for a whole character.
    pub fn new(source: R) -> Self {
        Self {
            source,
            decoder: Some(UTF_8.new_decoder()),
            is_malformed: false,
        }
    }
}

impl<R: BufRead> Read for Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let bytes = self.source.fill_buf()?;
            let is_last = bytes.is_empty();
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(bytes, out, is_last);
            self.source.consume(read);
            self.is_malformed = matches!(result, DecoderResult::Malformed(..));
            if is_last || self.is_malformed {
                self.decoder = None;
            }
            if written > 0 {
                return Ok(written);
            } else if result == DecoderResult::OutputFull {
                return Err(io::ErrorKind::InvalidInput.into());
            }
        }
        if self.is_malformed {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    fn stream(bytes: &[u8]) -> (String, bool) {
        let (source, mut text) = (BufReader::with_capacity(1, bytes), Vec::new());
        let read = BufReader::new(Reader::new(source)).read_until(0, &mut text);
        (String::from_utf8(text).unwrap(), read.is_ok())
    }

    #[test]
    fn a_byte_order_mark_names_the_encoding() {
        let (text, marked) = ("a=é😀\u{fffd}\r\n", "\u{feff}a=é😀\u{fffd}\r\n");
        let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        for bytes in [Vec::from(text), Vec::from(marked), little, big] {
            assert_eq!(decode(&bytes, Comments::None).unwrap(), text);
            assert_eq!(stream(&bytes), (text.to_owned(), true));
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        for (bytes, line) in [
            (&b"a\ncaf\xe9\n"[..], 2),
            (b"a\0b\0", 1),
            (b"\xff\xfe\0\0a\0\0\0", 1),
            (b"\xff\xfe\n\0\0\xd8a\0", 2),
        ] {
            assert_eq!(decode(bytes, Comments::None), Err(DecodeError { line }));
        }
        assert_eq!(stream(b"a\ncaf\xe9\nb"), ("a\ncaf".to_owned(), false));
        assert_eq!(stream(b"a\xc3"), ("a".to_owned(), false));
    }

    #[test]
    fn only_a_comment_may_have_other_bytes() {
        use Comments::{Pem, Properties, Slashes, Toml};
        for (comments, text, line) in [
            (Toml, "a = 1 # it's ~\n# ~", None),
            (Toml, "# ~\na = '#~'", Some(2)),
            (Toml, "a = '''\n#~'''", Some(2)),
            (Properties, "  # ~\\\n! ~\r\na=1", None),
            (Properties, "# ~\na=#~", Some(2)),
            (Properties, "a=1\\\r\n  #~", Some(2)),
            (Slashes, "/* ~\n~ */ a // ~", None),
            (Slashes, "// ~\n\"http://~\"", Some(2)),
            (Pem, "a-~\n-----BEGIN A-----\nb\n-----END A-----\n~", None),
            (Pem, "~\n-----BEGIN A-----\n~\n-----END A-----", Some(3)),
        ] {
            for bad in [0, 0xe9] {
                let bytes = text.bytes().map(|b| if b == b'~' { bad } else { b });
                let error = decode(&bytes.collect::<Vec<_>>(), comments).err();
                assert_eq!(error.map(|error| error.line), line, "{text}");
            }
        }
    }
}
