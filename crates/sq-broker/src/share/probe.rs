//! Measures the backlogs of share groups. The coordinator has their progress, and asks each leader for
//! the end of the log, the locks, and the timestamp of the first unfinished record.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use sq_coordinator::share::{Key, PartitionStatus, Probe, Reading};
use sq_meta::TopicId;
use sq_partition::{PartitionReader, StoredBatch};
use sq_sim::FileSystem;
use sq_sim::task::timeout;

use super::env::Env;

/// A leader leaves out the timestamps that it has not read by then.
const READ_TIME: Duration = Duration::from_secs(1);
pub(super) const CALL_TIME: Duration = Duration::from_millis(1_500);
const CONCURRENT_READS: usize = 4;

/// The probes for each leader, and the partitions that they are about.
pub(super) fn by_leader<'a, F: FileSystem>(
    env: &Env<F>,
    groups: Vec<(&str, &'a mut [PartitionStatus])>,
) -> BTreeMap<i32, (Vec<Probe>, Vec<&'a mut PartitionStatus>)> {
    let mut by_leader = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
    let Some(topics) = env.topics.upgrade().map(|topics| topics.current()) else {
        return by_leader;
    };
    for (group_id, shares) in groups {
        for share in shares {
            if let Some(topic) = topics.by_name(&share.topic)
                && let Some(partition) = topic.partition(share.partition)
                && let Some(leader) = partition.watch_leadership().borrow().leader
            {
                let (probes, asked) = by_leader.entry(leader).or_default();
                probes.push(Probe {
                    key: Key::new(group_id, (topic.record.id.uuid(), share.partition)),
                    offset: share.progress.start(),
                });
                asked.push(share);
            }
        }
    }
    by_leader
}

/// Answers for the partitions that this broker leads, without their locks.
pub(super) async fn answer<F: FileSystem>(env: &Env<F>, probes: &[Probe]) -> Vec<Reading> {
    let (mut led, mut reads) = (led(env, probes), Vec::new());
    for partition in &mut led {
        reads.push(read_timestamp(partition).boxed());
    }
    let reads = stream::iter(reads)
        .buffer_unordered(CONCURRENT_READS)
        .count()
        .boxed();
    timeout(&*env.clock, READ_TIME, reads).await;
    led.into_iter().map(|(reading, ..)| reading).collect()
}

/// A partition's reading so far, and where its first unfinished record is.
type Led<F> = (Reading, PartitionReader<F>, u64);

fn led<F: FileSystem>(env: &Env<F>, probes: &[Probe]) -> Vec<Led<F>> {
    let Some(topics) = env.topics.upgrade().map(|topics| topics.current()) else {
        return Vec::new();
    };
    let led = (0..)
        .zip(probes)
        .filter_map(|(index, Probe { key, offset })| {
            let partition = topics
                .by_id(TopicId::from_uuid(key.topic()))?
                .partition(key.partition)?;
            let reader = partition.try_readable().ok()?;
            let reading = Reading {
                index,
                start: reader.start_offset(),
                end: reader.high_watermark(),
                in_flight: 0,
                timestamp_ms: None,
            };
            Some((reading, reader, reading.start.max(*offset)))
        });
    let mut led: Vec<_> = led.collect();
    // Those that need the bucket come last, so that they do not use up the time of the others.
    led.sort_by_cached_key(|(_, reader, offset)| reader.needs_download(*offset));
    led
}

/// The batch's first timestamp stands for that of the record, which would need decompression.
async fn read_timestamp<F: FileSystem>((reading, reader, offset): &mut Led<F>) {
    if *offset >= reading.end {
        return;
    }
    let batches = reader.read(*offset, 1).await.unwrap_or_default();
    let header = batches
        .iter()
        .find(|batch| !batch.is_empty())
        .and_then(StoredBatch::header);
    reading.timestamp_ms = header.and_then(|header| {
        let is_stamped = header.attributes.is_log_append_time();
        let time_ms = if is_stamped {
            header.max_timestamp
        } else {
            header.base_timestamp
        };
        time_ms.try_into().ok()
    });
}
