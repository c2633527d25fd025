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

    /// Starts twice as many reads as the client has used since the last call, so that a slow one wastes only one.
    pub(super) fn start(self, broker: &Broker, ahead: &ReadAhead, pass: &Pass) {
        if self.filled.is_empty() {
            return;
        }
        ahead.forget_unless(|_| false);
        let (count, mut bytes) = ((2 * ahead.take_used()).clamp(1, MAX_READS), 0);
        for (mut place, reader) in self.left_out.into_iter().chain(self.filled).take(count) {
            // The next pass uses only a read with the limit that it would set itself.
            place.room = place.room.min(if reader.is_remote(place.offset) {
                pass.remote_bytes(broker)
            } else {
                pass.max_bytes
            });
            let is_first = bytes == 0;
            bytes += place.room;
            let is_memory_short = fair_share(&pass.budget) < usize::MAX;
            if !is_first && (bytes > pass.max_bytes.min(MAX_BYTES) || is_memory_short) {
                return;
            }
            ahead.plan(broker, place, reader, &pass.budget, Purpose::NextFetch);
        }
    }
}

fn add(reads: &mut Vec<Read>, wanted: &FetchTarget, offset: u64, reader: &PartitionReader) {
    // The bucket has a read-ahead of its own, which a discarded read would mislead.
    if reads.len() < MAX_READS && offset >= reader.local_start_offset() {
        let place = wanted.place(offset, wanted.asked.max_bytes);
        reads.extend(place.map(|place| (place, reader.clone())));
    }
}
