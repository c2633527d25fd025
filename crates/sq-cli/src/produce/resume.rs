//! What a failed run has written, and how the next one goes on without writing it again.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, ensure};

use super::input::Input;
use super::{READ_BYTES, Record};

/// How many small records one run sends alone. Each costs a round trip.
const MAX_PROBES: u32 = 100;

/// A line of the input, with a checksum of the lines before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) line: u64,
    /// Ignores their order, in which `sq consume` may differ from run to run.
    checksum: u32,
}

impl Position {
    pub(super) const START: Self = Self {
        line: 1,
        checksum: 0,
    };

    pub(super) fn after(self, line: &[u8]) -> Self {
        Self {
            line: self.line + 1,
            checksum: self.checksum.wrapping_add(crc32fast::hash(line)),
        }
    }

    /// Reads the lines before this position, and checks that they are the same.
    pub(super) fn seek(self, input: &mut Input<'_>) -> Result<()> {
        let mut reached = Self::START;
        while reached.line < self.line
            && let Some(line) = input.read_line()?
        {
            reached = reached.after(line);
        }
        ensure!(
            reached == self,
            "the input before line {} is not what the failed run read, so nothing was written now; resume with \
             that input, or start again with an empty topic",
            self.line
        );
        Ok(())
    }

    /// For a run whose first unacknowledged line is here. No line after `last_sent` was stored.
    pub(super) fn advice(self, last_sent: u64) -> String {
        let line = self.line;
        match (line, last_sent >= line) {
            (1, false) => "nothing was written".to_owned(),
            (1, true) => format!(
                "lines 1 to {last_sent} may have been written, and another run would write those twice"
            ),
            (_, false) => format!(
                "the lines before line {line} were written, and no others; once the cause is fixed, write the rest by \
                 repeating the command with --resume {self}"
            ),
            (_, true) => format!(
                "the lines before line {line} were written, and lines {line} to {last_sent} may have been; to lose none, \
                 but possibly write those twice, repeat the command with --resume {self}"
            ),
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{:08x}", self.line, self.checksum)
    }
}

impl FromStr for Position {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once(':').and_then(|(line, checksum)| {
            Some(Self {
                line: line.parse().ok()?,
                checksum: u32::from_str_radix(checksum, 16).ok()?,
            })
        });
        parsed.ok_or("expected the LINE:CHECKSUM that the failed run printed")
    }
}

/// Picks the records that the topic may refuse. Sent alone, they fail before any later line has reached
/// another partition. The topic's limits are unknown, because a producer need not be allowed to read them.
#[derive(Default)]
pub(super) struct Probes {
    largest_bytes: usize,
    has_keyless: bool,
    oldest_age_ms: i64,
    newest_age_ms: i64,
    count: u32,
}

impl Probes {
    /// Whether the record exceeds all earlier ones in a way that a topic can limit.
    pub(super) fn is_needed(&mut self, record: &Record<'_>, now_ms: i64) -> bool {
        let headers = record.headers.iter();
        let headers =
            headers.map(|(key, value)| key.len() + value.as_deref().map_or(0, <[u8]>::len));
        let bytes: usize = record
            .key
            .iter()
            .chain(&record.value)
            .map(|part| part.len())
            .chain(headers)
            .sum();
        let timestamp_ms = record.timestamp_ms.filter(|ms| *ms >= 0);
        let age_ms = timestamp_ms.map_or(0, |ms| now_ms.saturating_sub(ms));
        let is_first_keyless = record.key.is_none() && !self.has_keyless;
        let is_extreme = bytes > self.largest_bytes
            || !(self.newest_age_ms..=self.oldest_age_ms).contains(&age_ms);
        self.has_keyless |= is_first_keyless;
        self.largest_bytes = self.largest_bytes.max(bytes);
        self.oldest_age_ms = self.oldest_age_ms.max(age_ms);
        self.newest_age_ms = self.newest_age_ms.min(age_ms);
        self.count = self.count.saturating_add(is_extreme.into());
        is_first_keyless || bytes >= READ_BYTES || is_extreme && self.count <= MAX_PROBES
    }
}

#[test]
fn lines_in_doubt_are_never_called_unwritten() {
    let third = Position::START.after(b"a").after(b"b");
    assert_eq!(
        third.to_string().parse(),
        Ok(Position::START.after(b"b").after(b"a"))
    );
    assert_eq!(Position::START.advice(0), "nothing was written");
    assert!(Position::START.advice(1).starts_with("lines 1 to 1 may"));
    assert!(third.advice(2).contains("and no others"));
    assert!(third.advice(5).contains("lines 3 to 5 may"));
}
