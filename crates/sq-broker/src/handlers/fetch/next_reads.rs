//! Chooses what to read for a consumer's next fetch, while it receives this response and works on it.

use sq_partition::PartitionReader;

use super::ahead::{Purpose, ReadAhead};
use super::read::{Pass, fair_share};
use super::request::{FetchTarget, ReadPosition};
use crate::broker::Broker;

/// A partition's smaller share of a response does not show that its consumer is catching up.
const MIN_BYTES: usize = 128 << 10;
const MAX_READS: usize = 16;
/// A single read may be larger.
const MAX_BYTES: usize = 16 << 20;

type Read = (ReadPosition, PartitionReader);

/// The partitions of a pass that still have a backlog.
#[derive(Debug, Default)]
pub(super) struct NextReads {
    /// Those that did not fit. The next pass begins with them.
    left_out: Vec<Read>,
    filled: Vec<Read>,
}

impl NextReads {
    /// Whether a partition that took `bytes` of its `room` is likely to be fetched again at once.
    pub(super) fn is_filled(bytes: usize, room: usize) -> bool {
        bytes >= MIN_BYTES && bytes >= room / 2
    }

    pub(super) fn add_filled(
        &mut self,
        wanted: &FetchTarget,
        offset: u64,
        reader: &PartitionReader,
    ) {
        add(&mut self.filled, wanted, offset, reader);
    }

    pub(super) fn add_left_out(
        &mut self,
        wanted: &FetchTarget,
        offset: u64,
        reader: &PartitionReader,
    ) {
        if !wanted.was_at_end {
            add(&mut self.left_out, wanted, offset, reader);
        }
    }

    /// Starts the reads that fit the limits.
    pub(super) fn start(self, broker: &Broker, ahead: &ReadAhead, pass: &Pass) {
        if self.filled.is_empty() {
            return;
        }
        ahead.forget_unless(|_| false);
        let mut allowance = Allowance::new(ahead.take_used(), pass.max_bytes);
        for (mut place, reader) in self.left_out.into_iter().chain(self.filled) {
            // The next pass uses only a read with the limit that it would set itself.
            let is_remote = reader.is_remote(place.offset);
            place.room = place.room.min(pass.max_read_bytes(broker, is_remote));
            let is_memory_short = fair_share(&pass.budget) < usize::MAX;
            if !allowance.take(place.room, is_memory_short) {
                return;
            }
            ahead.plan(broker, place, reader, &pass.budget, Purpose::NextFetch);
        }
    }
}

/// What may still be read for one fetch. All of it is wasted if the consumer pauses.
#[derive(Debug)]
struct Allowance {
    reads: usize,
    bytes: usize,
    is_first: bool,
}

impl Allowance {
    /// Allows twice as many reads as the last fetch has `used`, so a consumer that is always slow wastes only one.
    fn new(used: usize, max_bytes: usize) -> Self {
        Self {
            reads: (2 * used).min(MAX_READS),
            bytes: max_bytes.min(MAX_BYTES),
            is_first: true,
        }
    }

    fn take(&mut self, bytes: usize, is_memory_short: bool) -> bool {
        let fits = self.reads > 0 && bytes <= self.bytes && !is_memory_short;
        self.reads = self.reads.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        std::mem::take(&mut self.is_first) || fits
    }
}

fn add(reads: &mut Vec<Read>, wanted: &FetchTarget, offset: u64, reader: &PartitionReader) {
    // The bucket has a read-ahead of its own, which a discarded read would mislead.
    if reads.len() < MAX_READS && offset >= reader.local_start_offset() {
        let place = wanted.place(offset, wanted.asked.max_bytes);
        reads.extend(place.map(|place| (place, reader.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_read_may_pass_the_limits() {
        let reads = |used, max_mib: usize, read_mib: usize, is_memory_short| {
            let mut allowance = Allowance::new(used, max_mib << 20);
            let taken = (0..99).take_while(|_| allowance.take(read_mib << 20, is_memory_short));
            taken.count()
        };
        assert_eq!(
            [0, 1, 3, 50].map(|used| reads(used, 50, 0, false)),
            [1, 2, 6, 16]
        );
        assert_eq!([3, 20].map(|mib| reads(50, 50, mib, false)), [5, 1]);
        assert_eq!(reads(50, 4, 1, false), 4);
        assert_eq!(reads(50, 50, 1, true), 1);
    }
}
