//! The decoded content of a manifest.

use std::collections::{HashMap, HashSet};

use bytes::{BufMut, Bytes, BytesMut};

use super::line::{
    LINE_LEN_V1, LogStart, MANIFEST_LINE_LEN, ManifestEntry, ManifestLine, Truncation, decode_v1,
};
use super::repair::repair;
use crate::versions::MANIFEST_VERSION;
use crate::wal::segment::SegmentName;

/// Magic, version and two zero bytes.
const MANIFEST_HEADER: [u8; 8] = *b"SQMF\x00\x02\x00\x00";

/// The header of version 1, which is read and then upgraded.
const MANIFEST_HEADER_V1: [u8; 8] = *b"SQMF\x00\x01\x00\x00";

pub(super) const FIRST_LINE_END: usize = MANIFEST_HEADER.len() + MANIFEST_LINE_LEN;

/// The decoded content of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManifestContent {
    /// One entry for each segment of the log, in the order in which they were first listed.
    pub entries: Vec<ManifestEntry>,
    /// Removed segments, whose files may still exist.
    pub removed: Vec<ManifestEntry>,
    /// The log start, if the log was ever purged.
    pub log_start: Option<LogStart>,
    /// The truncations of the log.
    pub truncations: Vec<Truncation>,
    /// The number of damaged manifest lines, corrected or not, counting a damaged header as one.
    pub damaged_lines: usize,
    /// Whether the file is missing, too short or too new.
    pub unreadable: bool,
    /// The file's version, if it is newer than this code supports.
    pub later_version: Option<u16>,
    /// Whether the file has an older version and must be replaced before it is appended to.
    pub is_older: bool,
}

impl ManifestContent {
    /// Decodes a manifest. Damaged lines are counted instead of failing, and corrected if only one byte is wrong.
    pub fn decode(bytes: &[u8]) -> Self {
        let read = if let Some(lines) = bytes.strip_prefix(&MANIFEST_HEADER) {
            Self::of_lines(lines)
        } else if let Some(lines) = bytes.strip_prefix(&MANIFEST_HEADER_V1) {
            Self::of_lines_v1(lines)
        } else {
            return Self::behind_another_header(bytes);
        };
        if read.says_something() {
            return read;
        }
        // A damaged header may name the other version.
        Some(Self::behind_another_header(bytes))
            .filter(Self::says_something)
            .unwrap_or(read)
    }

    fn of_lines(bytes: &[u8]) -> Self {
        let mut lines = Lines::default();
        for line in bytes.chunks(MANIFEST_LINE_LEN) {
            let repaired = repair(line);
            lines.content.damaged_lines += usize::from(repaired.is_some());
            lines.take(repaired.or_else(|| ManifestLine::decode(line)));
        }
        lines.finish()
    }

    fn of_lines_v1(bytes: &[u8]) -> Self {
        let mut lines = Lines::default();
        lines.content.is_older = true;
        for line in bytes.chunks(LINE_LEN_V1) {
            lines.take(decode_v1(line).map(ManifestLine::Segment));
        }
        lines.finish()
    }

    /// Decodes a manifest with an unknown header. Lines have their own checksums, so they survive a damaged header. A
    /// higher version counts as damage only if every line is readable, since a newer format may add kinds of lines.
    fn behind_another_header(bytes: &[u8]) -> Self {
        let (header, lines) = bytes
            .split_at_checked(MANIFEST_HEADER.len())
            .unwrap_or_default();
        let read = [Self::of_lines(lines), Self::of_lines_v1(lines)];
        let read = read.into_iter().find(Self::says_something);
        let is_whole = read.as_ref().is_some_and(Self::is_intact);
        let later_version = later_version(header).filter(|_| !is_whole && !lines.is_empty());
        match read.filter(|_| later_version.is_none()) {
            Some(read) => Self {
                damaged_lines: read.damaged_lines + 1,
                ..read
            },
            None => Self {
                unreadable: true,
                later_version,
                ..Self::default()
            },
        }
    }

    /// Whether any line could be read.
    pub(super) fn says_something(&self) -> bool {
        let has_segments = !self.entries.is_empty() || !self.removed.is_empty();
        has_segments || self.log_start.is_some() || !self.truncations.is_empty()
    }

    /// The latest entry for each file name.
    pub fn by_name(&self) -> HashMap<SegmentName, ManifestEntry> {
        self.entries.iter().map(|e| (e.name, *e)).collect()
    }

    /// Whether the whole file was readable.
    pub fn is_intact(&self) -> bool {
        !self.unreadable && self.damaged_lines == 0
    }

    /// Whether lines can be appended to the file that this was read from.
    pub(crate) fn takes_lines(&self) -> bool {
        self.is_intact() && !self.is_older
    }

    /// The offset below which the manifest proves all records durable, allowing for truncations.
    pub fn committed_before(&self) -> u64 {
        let of_entry = |e: &ManifestEntry| e.committed_before().min(self.limit_of(e.ordinal));
        let listed = self.entries.iter().map(of_entry).max().unwrap_or(0);
        listed.max(self.start_offset())
    }

    /// The recorded log start offset.
    pub fn start_offset(&self) -> u64 {
        self.log_start.map_or(0, |start| start.offset)
    }

    /// The offset from which a truncation invalidates the segment with this ordinal.
    pub fn limit_of(&self, ordinal: u32) -> u64 {
        let cuts = self.truncations.iter();
        let cuts = cuts.filter(|cut| ordinal < cut.before_ordinal);
        cuts.map(|cut| cut.offset).min().unwrap_or(u64::MAX)
    }

    /// Whether a segment is wholly purged or truncated.
    pub(crate) fn is_void(&self, entry: &ManifestEntry) -> bool {
        let (base, start) = (entry.name.base_offset, self.start_offset());
        let is_purged = base < start && entry.seal.is_some_and(|s| s.end_offset <= start);
        is_purged || base >= self.limit_of(entry.ordinal)
    }

    /// The last purged segment that is still listed, and its end offset. It is in `entries` if it was active during the
    /// purge and sealed later.
    pub(crate) fn last_purged(&self) -> Option<(ManifestEntry, u64)> {
        let listed = self.removed.iter().chain(&self.entries);
        let purged = listed.filter_map(|entry| {
            let end = entry.seal?.end_offset;
            // A truncated segment says nothing about the records that replaced it.
            let counts = end <= self.start_offset() && end <= self.limit_of(entry.ordinal);
            (counts && !entry.is_empty()).then_some((*entry, end))
        });
        // The end offsets are distinct, since the segments are contiguous and non-empty.
        purged.max_by_key(|(_, end)| *end)
    }

    /// Adds or replaces an entry. Returns `false` if the segment was removed.
    pub(crate) fn set(&mut self, entry: ManifestEntry) -> bool {
        if self.removed.iter().any(|e| e.id == entry.id) {
            return false;
        }
        // A roll changes the newest entries.
        match self.entries.iter_mut().rfind(|e| e.id == entry.id) {
            Some(known) => *known = entry,
            None => self.entries.push(entry),
        }
        true
    }

    /// Moves segments to `removed`.
    pub(crate) fn remove(&mut self, removed: &[ManifestEntry]) {
        let ids: HashSet<_> = removed.iter().map(|e| e.id).collect();
        self.entries.retain(|e| !ids.contains(&e.id));
        self.removed.retain(|e| !ids.contains(&e.id));
        self.removed.extend(removed);
    }

    /// Drops truncations that affect no listed segment or that a later one supersedes.
    pub(crate) fn drop_what_is_settled(&mut self) {
        let segments = self.entries.iter().chain(&self.removed);
        let oldest = segments.map(|e| e.ordinal).min();
        let cuts = std::mem::take(&mut self.truncations);
        for cut in cuts {
            if oldest.is_none_or(|ordinal| ordinal >= cut.before_ordinal) {
                continue;
            }
            self.truncations.retain(|earlier| {
                earlier.offset < cut.offset || earlier.before_ordinal > cut.before_ordinal
            });
            self.truncations.push(cut);
        }
    }

    /// Compares two manifests, ignoring the order of entries.
    pub(crate) fn says_the_same_as(&self, other: &Self) -> bool {
        let sorted = |content: &Self| {
            let mut content = content.clone();
            content.entries.sort_by_key(|e| e.id);
            content.removed.sort_by_key(|e| e.id);
            content
        };
        sorted(self) == sorted(other)
    }

    /// An upper bound on the lines needed to encode it.
    pub(crate) fn line_count(&self) -> usize {
        self.entries.len() + self.removed.len() + self.truncations.len() + 1
    }

    /// Encodes the manifest without obsolete lines.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(8 + self.line_count() * MANIFEST_LINE_LEN);
        out.put_slice(&MANIFEST_HEADER);
        let start = self.log_start.map(ManifestLine::LogStart);
        let cuts = self
            .truncations
            .iter()
            .copied()
            .map(ManifestLine::Truncated);
        let removed = self.removed.iter().copied().map(ManifestLine::Removed);
        let entries = self.entries.iter().copied().map(ManifestLine::Segment);
        for line in start.into_iter().chain(cuts).chain(removed).chain(entries) {
            out.put_slice(&line.encode());
        }
        out.freeze()
    }
}

/// The header's version, if it is newer than this code supports.
fn later_version(header: &[u8]) -> Option<u16> {
    let [b'S', b'Q', b'M', b'F', high, low, ..] = header else {
        return None;
    };
    let version = u16::from_be_bytes([*high, *low]);
    (version > MANIFEST_VERSION).then_some(version)
}

/// Accumulates decoded lines.
#[derive(Default)]
struct Lines {
    content: ManifestContent,
    segments: Vec<ManifestLine>,
    places: HashMap<u64, usize>,
}

impl Lines {
    /// Adds the next line. `None` is an unreadable one.
    fn take(&mut self, line: Option<ManifestLine>) {
        let content = &mut self.content;
        let Some(line) = line else {
            content.damaged_lines += 1;
            return;
        };
        match line {
            ManifestLine::Segment(entry) | ManifestLine::Removed(entry) => {
                let place = *self.places.entry(entry.id).or_insert(self.segments.len());
                match self.segments.get_mut(place) {
                    Some(known) => *known = line,
                    None => self.segments.push(line),
                }
            }
            // The log's start never moves back.
            ManifestLine::LogStart(start) => {
                let further = content.log_start.is_none_or(|s| s.offset <= start.offset);
                if further {
                    content.log_start = Some(start);
                }
            }
            ManifestLine::Truncated(cut) => content.truncations.push(cut),
        }
    }

    fn finish(self) -> ManifestContent {
        let mut content = self.content;
        for line in self.segments {
            match line {
                ManifestLine::Removed(entry) => content.removed.push(entry),
                ManifestLine::Segment(entry) => content.entries.push(entry),
                ManifestLine::LogStart(_) | ManifestLine::Truncated(_) => {}
            }
        }
        content
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::manifest::line::tests::{entry, line};
    use crate::wal::manifest::line::{Seal, SegmentTimes};
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn file(lines: &[ManifestLine]) -> Vec<u8> {
        let mut bytes = MANIFEST_HEADER.to_vec();
        for line in lines {
            bytes.extend(line.encode());
        }
        bytes
    }

    proptest! {
        #[test]
        fn content_round_trip(lines in vec(line(), 0..8)) {
            let content = ManifestContent::decode(&file(&lines));
            prop_assert!(content.takes_lines());
            prop_assert_eq!(ManifestContent::decode(&content.encode()), content);
        }

        #[test]
        fn lines_are_decoded_despite_a_damaged_header(lines in vec(line(), 1..6), bit in 0..64usize) {
            let mut bytes = file(&lines);
            let content = ManifestContent::decode(&bytes);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let expected = ManifestContent { damaged_lines: 1, ..content };
            prop_assert_eq!(ManifestContent::decode(&bytes), expected);
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..500)) {
            let content = ManifestContent::decode(&bytes);
            prop_assert!(content.entries.len() <= bytes.len() / LINE_LEN_V1);
        }

        #[test]
        fn other_lines_are_decoded_despite_a_damaged_line(
            entries in vec(entry(), 1..6), at in any::<usize>(), bit in 0..512usize,
        ) {
            let lines: Vec<_> = entries.iter().copied().map(ManifestLine::Segment).collect();
            let mut bytes = file(&lines);
            let hit = at % entries.len();
            bytes[8 + hit * MANIFEST_LINE_LEN + bit / 8] ^= 1 << (bit % 8);
            let content = ManifestContent::decode(&bytes);
            prop_assert_eq!(content.damaged_lines, 1);
            prop_assert!(!content.is_intact());
            for (i, entry) in entries.iter().enumerate() {
                let same_id = entries.iter().filter(|e| e.id == entry.id).count();
                if i != hit && same_id == 1 {
                    prop_assert!(content.entries.contains(entry));
                }
            }
        }
    }

    fn created() -> ManifestEntry {
        let (base_offset, id) = (5, None);
        ManifestEntry {
            id: 9,
            ordinal: 1,
            name: SegmentName { base_offset, id },
            seal: None,
            closed_at: None,
        }
    }

    fn sealed() -> ManifestEntry {
        let times = SegmentTimes {
            max_timestamp_ms: -1,
            last_append_ms: 77,
        };
        ManifestEntry {
            seal: Some(Seal {
                times: Some(times),
                index_checksum: 3,
                ..Seal::new(8, 300)
            }),
            ..created()
        }
    }

    #[test]
    fn last_line_for_a_segment_wins() {
        let lines = [created(), sealed()].map(ManifestLine::Segment);
        let content = ManifestContent::decode(&file(&lines));
        assert_eq!(content.entries, [sealed()]);
        assert!(content.takes_lines());
        let removed = ManifestLine::Removed(sealed());
        let content = ManifestContent::decode(&file(&[lines[0], lines[1], removed]));
        assert_eq!(content.entries, []);
        assert_eq!(content.removed, [sealed()]);
    }

    #[test]
    fn the_layout_is_the_documented_one() {
        let line = ManifestLine::Segment(sealed()).encode();
        assert_eq!(line[..8], [2, 2, 0, 0, 0, 0, 0, 1]);
        assert_eq!(
            line[8..24],
            [0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 5]
        );
        assert_eq!(
            line[24..40],
            [0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 1, 44]
        );
        assert_eq!(line[40..48], [255; 8]);
        assert_eq!(line[48..60], [0, 0, 0, 0, 0, 0, 0, 77, 0, 0, 0, 3]);
    }

    #[test]
    fn a_manifest_of_version_1_is_read() {
        let mut bytes = MANIFEST_HEADER_V1.to_vec();
        for (kind, end, length) in [(1u8, 0u64, 0u64), (2, 8, 300)] {
            let mut line = vec![kind, 0, 0, 0, 0, 0, 0, 1];
            for field in [9, 5, end, length] {
                line.put_u64(field);
            }
            line.put_u32(0);
            let crc = crc32fast::hash(&line);
            line.put_u32(crc);
            assert_eq!(line.len(), LINE_LEN_V1);
            bytes.extend(line);
        }
        let content = ManifestContent::decode(&bytes);
        let seal = Some(Seal::new(8, 300));
        assert_eq!(content.entries, [ManifestEntry { seal, ..created() }]);
        assert!(content.is_intact() && !content.takes_lines());
        for version in [0, 3] {
            bytes[5] = version;
            let damaged = ManifestContent::decode(&bytes);
            assert_eq!(
                (damaged.entries, damaged.damaged_lines),
                (content.entries.clone(), 1)
            );
        }
        bytes[5] = 1;
        // A damaged line does not affect the others.
        bytes[20] ^= 1;
        let content = ManifestContent::decode(&bytes);
        assert_eq!((content.entries.len(), content.damaged_lines), (1, 1));
    }

    #[test]
    fn newer_manifest_version_is_detected_as_unreadable() {
        let mut bytes = file(&[ManifestLine::Segment(created())]);
        bytes[5] = 3;
        assert_eq!(ManifestContent::decode(&bytes).later_version, None);
        // A line that only that version has.
        bytes.extend([6; MANIFEST_LINE_LEN]);
        for lines in [8, 8 + MANIFEST_LINE_LEN] {
            let bytes = [&bytes[..8], &bytes[lines..]].concat();
            let content = ManifestContent::decode(&bytes);
            assert_eq!((content.later_version, content.unreadable), (Some(3), true));
            assert_eq!(content.entries, []);
        }
    }

    #[test]
    fn an_empty_file_is_unreadable_and_not_an_error() {
        assert!(ManifestContent::decode(&[]).unreadable);
    }
}
