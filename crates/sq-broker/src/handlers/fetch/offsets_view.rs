//! A pass's read of `__consumer_offsets`, which translates the group state log.

use bytes::Bytes;
use sq_coordinator::group::Catalog;
use sq_coordinator::group::offsets_view::{SLOTS, Translation};
use sq_partition::{ReadError, StoredBatch};
use sq_protocol::{ResponseError, batch};
use sq_sim::Instant;

use super::ahead::ReadAhead;
use super::background::top_up;
use super::read::{Offsets, Outcome, Pass, Read, error_code};
use super::records::Records;
use super::request::{Fetch, FetchTarget};
use crate::broker::Broker;

/// Bounds the time for which one translation keeps its thread.
const MAX_BYTES: usize = 1 << 20;

impl Pass {
    pub(super) async fn read_offsets_view(
        &mut self,
        broker: &Broker,
        ahead: &ReadAhead,
        (fetch, wanted, at): (&Fetch, &FetchTarget, usize),
        deadline: Instant,
    ) -> Outcome {
        // Checked here, because the name may have been a user's topic when the request arrived.
        if fetch
            .authorizer(broker)
            .is_some_and(|auth| !auth.may_read_offsets_view())
        {
            return Err(ResponseError::TopicAuthorizationFailed);
        }
        let partition = wanted.partition().ok_or_else(|| wanted.error_code())?;
        let reader = self.reader(partition, fetch)?;
        let (offset, start) = (wanted.stored_offset(), reader.start_offset());
        let end = reader.high_watermark();
        let offsets = |end| Offsets::new(start * SLOTS, end * SLOTS, end * SLOTS);
        let offset = offset.filter(|offset| *offset <= end);
        let offset = offset.ok_or(ResponseError::OffsetOutOfRange)?;
        let (nothing, room) = (Read::from(offsets(end)), self.room(wanted).min(MAX_BYTES));
        let place = wanted.place(offset, room);
        let Some(mut place) = place.filter(|_| offset < end && !fetch.is_withheld) else {
            return Ok(nothing);
        };
        let found = self.find(broker, ahead, (wanted, at, &reader), &mut place, deadline);
        let (batches, mut held) = match found.await {
            Ok(Some(ready)) => ready,
            // After a trim during the read, the next pass begins at the new start.
            Ok(None) | Err(ReadError::OutOfRange(_)) => return Ok(nothing),
            Err(error) => return Err(error_code(partition, &reader, &error)),
        };
        let translation = Translation::new(wanted.asked.offset.cast_unsigned(), room);
        let (records, next) = translate(translation, &batches, &*broker.topics.current())
            .map_err(|error| ReadError::Storage(error.to_string().into()))
            .map_err(|error| error_code(partition, &reader, &error))?;
        let bytes = records.len();
        if (bytes > room && self.bytes > 0) || !top_up(&mut held, bytes, &self.budget) {
            self.had_no_room(wanted, at);
            return Ok(nothing);
        }
        held.shrink_to(bytes);
        self.memory.merge(held);
        self.bytes += bytes;
        let cut_off_at = (next < end * SLOTS).then_some(wanted.asked.max_bytes);
        self.add_readable(bytes.max(cut_off_at.unwrap_or(0)));
        Ok(Read {
            // No metric shows an internal topic.
            records: Records {
                buffers: vec![records],
                count: 0,
            },
            // The read may include records appended after `end` was sampled.
            ..offsets(end.max(next.div_ceil(SLOTS))).into()
        })
    }
}

fn translate(
    mut translation: Translation,
    batches: &[StoredBatch],
    topics: &dyn Catalog,
) -> anyhow::Result<(Bytes, u64)> {
    'batches: for stored in batches {
        let bytes = stored.to_bytes();
        for record in batch::records(&bytes, bytes.len())? {
            if translation.add(&record?, topics)?.is_break() {
                break 'batches;
            }
        }
    }
    let last = batches.last();
    let (end, time_ms) = last.map_or((0, -1), |last| (last.end_offset, last.max_timestamp_ms));
    Ok(translation.finish(end, time_ms))
}
