//! Chooses the size of a queue's next read, so that the broker reads about as much as it delivers.
//!
//! A read covers the fetch that asked for it. It doubles while each one is used up.

use std::ops::Range;

use sq_coordinator::share::Demand;

pub(super) const MIN_READ_BYTES: usize = 16 << 10;

/// Assumed until the first read.
const RECORD_BYTES: usize = 2 << 10;

#[derive(Default)]
pub(super) struct ReadSize {
    /// The records and bytes that the last fetch had room for.
    wanted: (usize, usize),
    /// The offsets and bytes of the last read.
    last: Option<(Range<u64>, usize)>,
}

impl ReadSize {
    pub(super) fn note_demand(&mut self, demand: Demand) {
        self.wanted = (
            demand.max_records.try_into().unwrap_or(usize::MAX),
            demand.max_bytes,
        );
    }

    pub(super) fn note_read(&mut self, offsets: Range<u64>, bytes: usize) {
        self.last = Some((offsets, bytes));
    }

    pub(super) fn bytes_at(&self, offset: u64) -> usize {
        let (record_bytes, doubled) =
            self.last
                .as_ref()
                .map_or((RECORD_BYTES, 0), |(offsets, bytes)| {
                    let records =
                        usize::try_from(offsets.end - offsets.start).unwrap_or(usize::MAX);
                    let doubled = if offset == offsets.end { 2 * bytes } else { 0 };
                    (bytes.div_ceil(records.max(1)), doubled)
                });
        let (records, max_bytes) = self.wanted;
        let needed = records.saturating_mul(record_bytes).min(max_bytes);
        needed
            .saturating_add(needed / 4)
            .max(doubled)
            .max(MIN_READ_BYTES)
    }
}

#[test]
fn a_read_grows_only_while_the_last_one_is_used_up() {
    let mut size = ReadSize::default();
    let demand = |max_records, max_bytes| Demand {
        max_records,
        max_bytes,
        is_exact: false,
        is_first: true,
    };
    size.note_demand(demand(1, 1 << 20));
    assert_eq!(size.bytes_at(0), MIN_READ_BYTES);
    size.note_read(0..16, 16_000);
    assert_eq!(
        [16, 5].map(|offset| size.bytes_at(offset)),
        [32_000, MIN_READ_BYTES]
    );
    size.note_demand(demand(400, 1 << 20));
    assert_eq!(size.bytes_at(5), 500_000);
    size.note_demand(demand(400, 40_000));
    assert_eq!(size.bytes_at(5), 50_000);
}
