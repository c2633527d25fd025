//! Estimates where a log's readers are. Reads carry no identity, so one that continues another
//! counts as the same reader. A single read is a look at some records, and counts as none.

use std::ops::Range;

/// The slowest readers that are tracked.
const MAX_READERS: usize = 8;
const EXPIRY_TICKS: u32 = 3;

/// Each reader's last read, slowest first.
#[derive(Debug, Default)]
pub(super) struct Readers(Vec<Read>);

#[derive(Debug)]
struct Read {
    offsets: Range<u64>,
    tick: u32,
    is_continued: bool,
}

impl Read {
    fn is_recent(&self, tick: u32) -> bool {
        tick.saturating_sub(self.tick) <= EXPIRY_TICKS
    }

    /// A caller may use only a part of what it read.
    fn continues_at(&self, offset: u64) -> bool {
        let Range { start, end } = self.offsets;
        offset == end || start < offset && offset < end
    }
}

impl Readers {
    pub(super) fn note(&mut self, offsets: Range<u64>, tick: u32) {
        let reads = &mut self.0;
        reads.retain(|read| read.is_recent(tick));
        let last = (reads.iter()).position(|read| read.continues_at(offsets.start));
        let is_continued = last.map(|index| reads.remove(index)).is_some();
        let index = reads.partition_point(|read| read.offsets.end < offsets.end);
        reads.insert(
            index,
            Read {
                offsets,
                tick,
                is_continued,
            },
        );
        reads.truncate(MAX_READERS);
    }

    /// The next offset of the slowest reader.
    pub(super) fn slowest(&self, tick: u32) -> Option<u64> {
        let read = self
            .0
            .iter()
            .find(|read| read.is_continued && read.is_recent(tick))?;
        Some(read.offsets.end)
    }
}
