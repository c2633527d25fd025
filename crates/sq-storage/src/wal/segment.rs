//! A segment file's header and its name.
//!
//! ```text
//!  0       4     6     8                                   28      32
//!  +-------+-----+-----+-----------------------------------+-------+
//!  | "SQWL"| ver | len | topic, padded with zeros or cut   | part. |
//!  +-------+-----+-----+-----------------------------------+-------+
//! ```
//!
//! Integers are big-endian. The header has no offset, so it can be written before the base offset is
//! known.
//!
//! `ver` is 1, or 2 for a recycled file. Writes are zero-padded to a 4096-byte page. In version 1 only
//! zeros follow the last write. In version 2 stale frames with another segment id may follow, so the
//! padding is at least four bytes: a frame length of zero.

use std::ffi::OsStr;

use bytes::{Buf, BufMut};

use crate::TopicName;
pub use crate::error::SegmentHeaderError;
pub use crate::versions::{RECYCLED_SEGMENT_VERSION, SEGMENT_HEADER_LEN, SEGMENT_VERSION};

/// The magic bytes of a segment file.
pub const SEGMENT_MAGIC: [u8; 4] = *b"SQWL";

/// Exists in a log's directory while the log may have acknowledged records that are not synced.
#[doc(hidden)]
pub const CACHED_MARK: &str = "@cached";

/// How much of a topic's name fits the header, in bytes.
pub const HEADER_TOPIC_LEN: usize = 20;

/// A segment file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The untruncated length of the topic name in bytes.
    pub topic_len: u16,
    /// The name's first 20 bytes, padded with zeros.
    pub topic: [u8; HEADER_TOPIC_LEN],
    /// The partition.
    pub partition: u32,
    /// Whether the file is recycled and may hold stale data after the segment's end.
    pub is_recycled: bool,
}

impl SegmentHeader {
    /// The header for a partition's segments.
    pub fn new(topic: &TopicName, partition: u32) -> Self {
        let name = topic.as_str().as_bytes();
        let mut padded = [0; HEADER_TOPIC_LEN];
        for (to, from) in padded.iter_mut().zip(name) {
            *to = *from;
        }
        let topic_len = u16::try_from(name.len()).unwrap_or(u16::MAX);
        Self {
            topic_len,
            topic: padded,
            partition,
            is_recycled: false,
        }
    }

    /// Marks the header as that of a recycled file.
    pub(super) fn recycled(self) -> Self {
        Self {
            is_recycled: true,
            ..self
        }
    }

    /// The version of its format.
    pub fn version(&self) -> u16 {
        if self.is_recycled {
            RECYCLED_SEGMENT_VERSION
        } else {
            SEGMENT_VERSION
        }
    }

    /// The header's 32 bytes.
    pub fn encode(&self) -> [u8; SEGMENT_HEADER_LEN] {
        let mut out = [0; SEGMENT_HEADER_LEN];
        let mut rest = out.as_mut_slice();
        rest.put_slice(&SEGMENT_MAGIC);
        rest.put_u16(self.version());
        rest.put_u16(self.topic_len);
        rest.put_slice(&self.topic);
        rest.put_u32(self.partition);
        out
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// [`SegmentHeaderError`] for anything but 32 bytes of this format and version.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, SegmentHeaderError> {
        if bytes.len() != SEGMENT_HEADER_LEN {
            return Err(SegmentHeaderError::Size(bytes.len()));
        }
        let mut magic = [0; 4];
        bytes.copy_to_slice(&mut magic);
        if magic != SEGMENT_MAGIC {
            return Err(SegmentHeaderError::Magic(magic));
        }
        let version = bytes.get_u16();
        let is_recycled = version == RECYCLED_SEGMENT_VERSION;
        if version != SEGMENT_VERSION && !is_recycled {
            return Err(SegmentHeaderError::Version(version));
        }
        let topic_len = bytes.get_u16();
        let mut topic = [0; HEADER_TOPIC_LEN];
        bytes.copy_to_slice(&mut topic);
        let header = Self {
            topic_len,
            topic,
            partition: bytes.get_u32(),
            is_recycled,
        };
        if topic
            .iter()
            .skip(header.clamped_topic_len())
            .any(|&b| b != 0)
        {
            return Err(SegmentHeaderError::Padding);
        }
        Ok(header)
    }

    /// Checks that this header names the same partition as `expected`.
    ///
    /// # Errors
    /// [`SegmentHeaderError::Place`] if not.
    pub fn check_place(&self, expected: &Self) -> Result<(), SegmentHeaderError> {
        let is_recycled = expected.is_recycled;
        if (Self {
            is_recycled,
            ..*self
        }) == *expected
        {
            return Ok(());
        }
        Err(SegmentHeaderError::Place {
            found: self.place(),
            expected: expected.place(),
        })
    }

    /// Whether it has a valid topic name that one damaged byte of `expected` cannot explain.
    #[doc(hidden)]
    pub fn names_another_topic(&self, expected: &Self) -> bool {
        let pairs = self.topic.iter().zip(&expected.topic);
        let differences = pairs.filter(|(found, expected)| found != expected).count()
            + usize::from(self.topic_len != expected.topic_len);
        let name = self.topic.get(..self.clamped_topic_len());
        let name = str::from_utf8(name.unwrap_or_default());
        differences > 1 && name.is_ok_and(|name| TopicName::new(name).is_ok())
    }

    /// The length of the name's part in the header.
    fn clamped_topic_len(&self) -> usize {
        usize::from(self.topic_len).min(HEADER_TOPIC_LEN)
    }

    fn place(&self) -> String {
        let name = self
            .topic
            .get(..self.clamped_topic_len())
            .unwrap_or_default();
        let name = String::from_utf8_lossy(name);
        let more = if usize::from(self.topic_len) > HEADER_TOPIC_LEN {
            "…"
        } else {
            ""
        };
        format!(
            "topic {name:?}{more} ({} bytes), partition {}",
            self.topic_len, self.partition
        )
    }
}

/// A segment's file name. Recovery relies on it if the manifest is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentName {
    /// The segment's first offset.
    pub base_offset: u64,
    /// The segment's id, where an older file already has the plain name.
    pub id: Option<u64>,
}

impl SegmentName {
    /// `{base_offset}.wal` with 20 digits, or `{base_offset}-{id}.wal` with 16 hexadecimal ones.
    pub fn file_name(&self) -> String {
        match self.id {
            None => format!("{:020}.wal", self.base_offset),
            Some(id) => format!("{:020}-{id:016x}.wal", self.base_offset),
        }
    }

    /// Reads a file name; `None` if it is not one that [`file_name`](Self::file_name) gives.
    pub fn parse(name: &OsStr) -> Option<Self> {
        let stem = name.to_str()?.strip_suffix(".wal")?;
        let (base, id) = match stem.split_once('-') {
            Some((base, id)) => (base, Some(u64::from_str_radix(id, 16).ok()?)),
            None => (stem, None),
        };
        let parsed = Self {
            base_offset: base.parse().ok()?,
            id,
        };
        (name == OsStr::new(&parsed.file_name())).then_some(parsed)
    }
}

/// The readable part of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The offset after its last readable record.
    pub(crate) end_offset: u64,
    /// The length in bytes.
    pub(crate) bytes: u64,
}

/// Writes are padded to a page boundary.
const PAGE_LEN: u64 = 4096;

/// The source of all padding. The journal recognizes it by its address.
pub(crate) static ZEROS: [u8; u16::MAX as usize] = [0; u16::MAX as usize];

/// The size of a zero frame length, which ends the log even if stale data follows.
const END_LEN: u64 = 4;

/// The end of the zero padding after a write that ends at `end`, in a recycled file.
pub(crate) fn end_of_zeros(end: u64) -> u64 {
    end.saturating_add(END_LEN)
        .checked_next_multiple_of(PAGE_LEN)
        .unwrap_or(u64::MAX)
}

/// The default maximum frame size in bytes.
pub(crate) const DEFAULT_MAX_FRAME_BYTES: usize = 64 << 20;

/// The name of the prepared file of segment `id`.
pub(crate) fn prepared_name(id: u64) -> String {
    format!("{id:016x}.prepared")
}

/// Parses the segment id from a successor's file name, `{id}.prepared`.
///
/// Such a file holds records only between a switch and its rename, which a crash can interrupt.
pub fn prepared_id(name: &OsStr) -> Option<u64> {
    let id = name.to_str()?.strip_suffix(".prepared")?;
    let id = u64::from_str_radix(id, 16).ok()?;
    (name == OsStr::new(&prepared_name(id))).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn topic() -> impl Strategy<Value = TopicName> {
        "[a-zA-Z0-9_-]{1,249}".prop_map(|name| TopicName::new(&name).unwrap())
    }

    proptest! {
        #[test]
        fn header_round_trip(
            topic in topic(), partition in any::<u32>(), is_recycled in any::<bool>(),
        ) {
            let header = SegmentHeader { is_recycled, ..SegmentHeader::new(&topic, partition) };
            let bytes = header.encode();
            prop_assert_eq!(bytes.len(), 32);
            prop_assert_eq!(SegmentHeader::decode(&bytes).unwrap(), header);
        }

        #[test]
        fn every_header_bit_flip_fails_decoding_or_the_location_check(
            topic in topic(), partition in any::<u32>(), is_recycled in any::<bool>(),
            bit in 0..256usize,
        ) {
            let header = SegmentHeader { is_recycled, ..SegmentHeader::new(&topic, partition) };
            let mut bytes = header.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let read = SegmentHeader::decode(&bytes).and_then(|h| h.check_place(&header));
            prop_assert!(read.is_err());
        }

        #[test]
        fn name_round_trip(base in any::<u64>(), id in proptest::option::of(any::<u64>())) {
            let name = SegmentName { base_offset: base, id };
            prop_assert_eq!(SegmentName::parse(OsStr::new(&name.file_name())), Some(name));
        }
    }

    #[test]
    fn the_layout_is_the_documented_one() {
        let topic = TopicName::new("orders").unwrap();
        let bytes = SegmentHeader::new(&topic, 7).encode();
        assert_eq!(&bytes[..8], b"SQWL\x00\x01\x00\x06");
        assert_eq!(&bytes[8..28], b"orders\0\0\0\0\0\0\0\0\0\0\0\0\0\0");
        assert_eq!(&bytes[28..], [0, 0, 0, 7]);
        let recycled = SegmentHeader::new(&topic, 7).recycled();
        assert_eq!(&recycled.encode()[..8], b"SQWL\x00\x02\x00\x06");
        assert_eq!(recycled.check_place(&SegmentHeader::new(&topic, 7)), Ok(()));
    }

    #[test]
    fn every_other_size_is_refused() {
        let bytes = [SegmentHeader::new(&TopicName::new("t").unwrap(), 0).encode(); 2].concat();
        for len in (0..=64).filter(|&len| len != 32) {
            assert_eq!(
                SegmentHeader::decode(&bytes[..len]),
                Err(SegmentHeaderError::Size(len))
            );
        }
    }

    #[test]
    fn names_that_are_not_exactly_ours_are_not_segments() {
        for name in [
            "0.wal",
            "00000000000000000000",
            "+0000000000000000000.wal",
            "00000000000000000000-0.wal",
            "99999999999999999999.wal",
            "00000000000000000001.WAL",
        ] {
            assert_eq!(SegmentName::parse(OsStr::new(name)), None, "{name}");
        }
    }
}
