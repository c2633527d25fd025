//! Corrects one damaged byte of a manifest line from the line's checksum.
//!
//! A CRC is linear, so the difference between the stored and the computed checksum depends only on the
//! damage. Within a line, each damaged byte and value gives a different one.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::line::{MANIFEST_LINE_LEN, ManifestLine};

type Line = [u8; MANIFEST_LINE_LEN];

/// The position and flipped bits that cause each checksum difference.
static ERRORS: LazyLock<BTreeMap<u32, (usize, u8)>> = LazyLock::new(|| {
    let zeros = [0; MANIFEST_LINE_LEN];
    let errors = (0..MANIFEST_LINE_LEN).flat_map(|at| (1..=u8::MAX).map(move |bits| (at, bits)));
    errors
        .map(|error| (difference(&flip(zeros, error)) ^ difference(&zeros), error))
        .collect()
});

fn difference(line: &Line) -> u32 {
    let [covered @ .., a, b, c, d] = line;
    crc32fast::hash(covered) ^ u32::from_be_bytes([*a, *b, *c, *d])
}

fn flip(mut line: Line, (at, bits): (usize, u8)) -> Line {
    if let Some(byte) = line.get_mut(at) {
        *byte ^= bits;
    }
    line
}

/// Decodes a line that has exactly one damaged byte.
pub(super) fn repair(line: &[u8]) -> Option<ManifestLine> {
    let line = Line::try_from(line).ok()?;
    let difference = Some(difference(&line)).filter(|bits| *bits != 0)?;
    ManifestLine::decode(&flip(line, *ERRORS.get(&difference)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::manifest::LogStart;

    #[test]
    fn every_damaged_byte_is_corrected() {
        assert_eq!(ERRORS.len(), MANIFEST_LINE_LEN * 255);
        let line = ManifestLine::LogStart(LogStart {
            offset: 77,
            next_ordinal: 3,
        });
        for error in ERRORS.values() {
            assert_eq!(repair(&flip(line.encode(), *error)), Some(line));
        }
        assert_eq!(repair(&[0; MANIFEST_LINE_LEN]), None);
        assert_eq!(repair(&line.encode()[1..]), None);
    }
}
