//! What the leader of a partition tells a coordinator.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use sq_coordinator::lag::messages::{Found, Log, Read};
use sq_meta::TopicId;
use sq_partition::{PartitionReader, ReadError, StoredBatch};
use sq_sim::Clock;

use crate::topics::Topics;

/// The reads that have not ended by then, or within this many bytes, are left out.
const READ_TIME: Duration = Duration::from_secs(1);
const QUERY_BYTES: usize = 16 << 20;
const CONCURRENT_READS: usize = 4;
/// The records within this many bytes of a position are counted. Beyond them, each offset counts as one.
const COUNTED_BYTES: usize = 32 << 10;
/// The search for the first record ends after this many bytes.
const SEARCHED_BYTES: usize = 2 << 20;

/// `ids` has each topic's index in the query.
pub(super) fn logs(topics: &Topics, ids: &BTreeMap<TopicId, u32>) -> Vec<Log> {
    let (current, now_ms) = (topics.current(), topics.expiry_clock().earliest_ms());
    let mut logs = Vec::new();
    for (id, index) in ids {
        for partition in current
            .by_id(*id)
            .into_iter()
            .flat_map(|topic| topic.partitions())
        {
            let Ok(reader) = partition.try_readable() else {
                continue;
            };
            let (start, end) = (reader.start_offset(), reader.high_watermark());
            let stable = reader.stable_offset(start, end);
            let opened = || partition.with_state(|state, _| state.transactions.oldest_open_ms())?;
            let opened_ms = (stable < end).then(opened).flatten();
            logs.push(Log {
                topic: *index,
                partition: partition.id().partition,
                start,
                end,
                stable: Some(stable),
                open_ms: opened_ms.map_or(0, |ms| now_ms.saturating_sub(ms)),
            });
        }
    }
    logs
}

/// The readers of the partitions that this broker leads.
pub(super) fn readers(
    topics: &Topics,
    reads: &[Read],
    may_download: bool,
) -> Vec<(Read, PartitionReader)> {
    let current = topics.current();
    let led = reads.iter().filter_map(|read| {
        let topic = current.by_id(TopicId::from_uuid(read.topic.into()))?;
        let partition = topic.partitions().get(read.partition as usize)?;
        // Only offsets and times leave the broker, so it may see held records.
        let reader = partition.try_stored().ok()?;
        Some((
            reader.needs_download(read.offset),
            *read,
            PartitionReader::clone(&reader),
        ))
    });
    let mut led: Vec<_> = led.filter(|(is_far, ..)| may_download || !is_far).collect();
    // Those that need the bucket must not use up the time of the others.
    led.sort_by_key(|(is_far, ..)| *is_far);
    led.into_iter()
        .map(|(_, read, reader)| (read, reader))
        .collect()
}

pub(super) async fn read_all(
    readers: Vec<(Read, PartitionReader)>,
    clock: &dyn Clock,
) -> Vec<Found> {
    let (read_bytes, mut reads) = (&AtomicUsize::new(0), Vec::new());
    for (read, reader) in readers {
        let find = async move {
            if read_bytes.load(Relaxed) >= QUERY_BYTES {
                return None;
            }
            find(&reader, read, read_bytes).await
        };
        reads.push(find.boxed());
    }
    if reads.is_empty() {
        return Vec::new();
    }
    let reads = stream::iter(reads).buffer_unordered(CONCURRENT_READS);
    let found = reads.take_until(clock.sleep(READ_TIME)).collect::<Vec<_>>();
    found.boxed().await.into_iter().flatten().collect()
}

async fn find(reader: &PartitionReader, read: Read, read_bytes: &AtomicUsize) -> Option<Found> {
    let end = reader.high_watermark();
    let stable = reader.stable_offset(reader.start_offset(), end);
    let (mut found, mut bytes) = (
        Found {
            read,
            first_record: read.offset,
            end: read.offset,
            ..Found::default()
        },
        0,
    );
    while found.end < end
        && bytes
            < if found.records == 0 {
                SEARCHED_BYTES
            } else {
                COUNTED_BYTES
            }
    {
        let batches = if found.end < stable {
            reader
                .read_annotated(found.end, stable, COUNTED_BYTES)
                .await
        } else {
            reader.read_segment(found.end, COUNTED_BYTES).await
        };
        match batches {
            Ok(batches) if batches.is_empty() => break,
            Ok(batches) => {
                bytes += batches.iter().map(StoredBatch::size_bytes).sum::<usize>();
                for batch in &batches {
                    count(&mut found, batch);
                }
            }
            Err(ReadError::Damaged(_) | ReadError::AwaitsRepair) => {
                found.is_unreadable = found.records == 0;
                break;
            }
            Err(_) => return None,
        }
    }
    read_bytes.fetch_add(bytes, Relaxed);
    found.has_more = found.end < end;
    Some(found)
}

fn count(found: &mut Found, batch: &StoredBatch) {
    let is_aborted = batch
        .archived
        .is_some_and(|notes| notes.aborted_from.is_some());
    let header = batch
        .header()
        .filter(|header| !is_aborted && !header.attributes.is_control());
    let stored = header.map_or(0, |header| header.record_count.try_into().unwrap_or(0));
    let first = batch.base_offset.max(found.end);
    let records = batch.end_offset.saturating_sub(first).min(stored);
    if found.records == 0 && records == 0 {
        found.first_record = batch.end_offset;
    } else if found.records == 0 {
        found.first_record = first;
        found.bytes_per_record = (batch.size_bytes() as u64).div_ceil(stored);
        found.append_time_ms = Some(batch.append_time_ms).filter(|ms| *ms > 0);
        found.timestamp_ms = batch.max_timestamp_ms.try_into().ok();
    }
    (found.records, found.end) = (found.records + records, batch.end_offset);
}
