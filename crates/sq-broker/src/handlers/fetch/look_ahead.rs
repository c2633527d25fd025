//! Takes a pass through its partitions. Once one has had to wait for the disk, the next small reads start meanwhile.
//!
//! A small read takes the latency of the disk, which several can share. Large ones would only queue, and make a fast
//! disk pass for a slow one.

use std::future::poll_fn;
use std::pin::Pin;

use super::ahead::{Purpose, ReadAhead};
use super::read::Pass;
use super::request::FetchTarget;
use crate::broker::Broker;

const SMALL_BYTES: usize = 128 << 10;
const MAX_READS: usize = 8;

pub(super) struct LookAhead<'a> {
    wanted: &'a [FetchTarget],
    start: usize,
    /// The partitions that the pass has begun, and those that have been considered for an early read.
    begun: usize,
    considered: usize,
    has_waited: bool,
    /// Of the last partition that had records. It tells the size of the next reads.
    bytes_per_record: Option<usize>,
}

impl<'a> LookAhead<'a> {
    /// The pass goes from index `start` to the end, and on from the first.
    pub(super) fn new(wanted: &'a [FetchTarget], start: usize) -> Self {
        Self {
            wanted,
            start,
            begun: 0,
            considered: 0,
            has_waited: false,
            bytes_per_record: None,
        }
    }

    fn nth(&self, step: usize) -> Option<(usize, &'a FetchTarget)> {
        let at = (step < self.wanted.len()).then(|| (self.start + step) % self.wanted.len())?;
        Some((at, self.wanted.get(at)?))
    }

    /// Awaits the read of a partition.
    pub(super) async fn watch<T>(&mut self, mut read: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|context| {
            let polled = read.as_mut().poll(context);
            self.has_waited |= polled.is_pending();
            polled
        })
        .await
    }

    /// The next partition of the pass, and its index.
    pub(super) fn next(
        &mut self,
        broker: &Broker,
        ahead: &ReadAhead,
        pass: &Pass,
    ) -> Option<(usize, &'a FetchTarget)> {
        let next = self.nth(self.begun)?;
        self.begun += 1;
        self.considered = self.considered.max(self.begun);
        if self.has_waited
            && let Some((_, Ok(last))) = pass.outcomes.last()
        {
            let records = usize::try_from(last.records.count).unwrap_or(0);
            self.bytes_per_record = last
                .records
                .size_bytes()
                .checked_div(records)
                .or(self.bytes_per_record);
        }
        while let Some(bytes_per_record) = self.bytes_per_record
            && let steps @ ..=MAX_READS = self.considered + 1 - self.begun
            && let Some((_, wanted)) = self.nth(self.considered)
            // The pass uses a read only if it still has room for the partition's whole limit.
            && pass.bytes + steps * SMALL_BYTES + wanted.asked.max_bytes <= pass.max_bytes
        {
            self.considered += 1;
            start_if_small(broker, (ahead, pass), wanted, bytes_per_record);
        }
        Some(next)
    }
}

/// Starts the read of a partition that has a few records for the client on this broker's own disk.
fn start_if_small(
    broker: &Broker,
    (ahead, pass): (&ReadAhead, &Pass),
    wanted: &FetchTarget,
    bytes_per_record: usize,
) {
    let room = wanted.asked.max_bytes;
    if let Some(offset) = wanted.stored_offset().filter(|_| !wanted.is_offsets_view())
        && let Some(reader) = wanted
            .partition()
            .and_then(|partition| partition.try_readable().ok())
        && let Ok(records @ 1..) = usize::try_from(reader.high_watermark().saturating_sub(offset))
        && records.saturating_mul(bytes_per_record).min(room) <= SMALL_BYTES
        && offset >= reader.local_start_offset()
        && !reader.is_remote(offset)
        && let Some(place) = wanted.place(offset, room)
    {
        ahead.plan(broker, place, reader, &pass.budget, Purpose::ThisPass);
    }
}
