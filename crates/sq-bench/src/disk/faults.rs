//! Decides when a modelled disk hangs, and which operations fail.

use serde::{Deserialize, Serialize};

/// How many more reads and writes fail with EIO.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Errors {
    reads: u64,
    writes: u64,
    /// Only data with this text fails. An error in the file system's own blocks would stop the file system.
    containing: String,
}

impl Errors {
    pub(super) fn fails_read(&mut self, data: &[u8]) -> bool {
        take_error(&mut self.reads, self.containing.as_bytes(), data)
    }

    pub(super) fn fails_write(&mut self, data: &[u8]) -> bool {
        take_error(&mut self.writes, self.containing.as_bytes(), data)
    }
}

fn take_error(left: &mut u64, text: &[u8], data: &[u8]) -> bool {
    let fails = *left > 0 && (text.is_empty() || data.windows(text.len()).any(|part| part == text));
    *left -= u64::from(fails);
    fails
}

#[derive(Default)]
pub(super) struct Faults {
    pub(super) errors: Errors,
    /// The disk hangs once this many more flushes have arrived, without doing the last one.
    pub(super) flushes_left: Option<u32>,
}

impl Faults {
    pub(super) fn count_flush(&mut self) {
        self.flushes_left = self.flushes_left.map(|left| left.saturating_sub(1));
    }

    pub(super) fn is_hung(&self) -> bool {
        self.flushes_left == Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_limited_by_count_direction_and_content() {
        let mut errors: Errors =
            serde_json::from_str(r#"{"writes": 2, "containing": "ab"}"#).unwrap();
        assert!(!errors.fails_read(b"ab"));
        let failed = ["a", "cab", "ba", "ab", "ab"].map(|data| errors.fails_write(data.as_bytes()));
        assert_eq!(failed, [false, true, false, true, false]);
        errors = serde_json::from_str(r#"{"reads": 1}"#).unwrap();
        assert_eq!([b"x"; 2].map(|data| errors.fails_read(data)), [true, false]);
    }

    #[test]
    fn a_hang_starts_at_the_chosen_flush_and_lasts() {
        let mut faults = Faults {
            flushes_left: Some(2),
            ..Faults::default()
        };
        let hung = [(); 3].map(|()| {
            faults.count_flush();
            faults.is_hung()
        });
        assert_eq!(hung, [false, true, true]);
    }
}
