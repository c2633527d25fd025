//! Measures the backlogs of share groups. The coordinator has their progress, and asks each leader for
//! the end of the log, the locks, and the timestamp of the first unfinished record.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use sq_config::OffsetReset;
use sq_coordinator::share::{Key, PartitionStatus, Probe, Reading};
use sq_meta::TopicId;
use sq_partition::{PartitionReader, StoredBatch};
use sq_sim::task::timeout;

use super::env::Env;
use super::read::first_offset;

/// A leader leaves out the timestamps that it has not read by then.
const READ_TIME: Duration = Duration::from_secs(1);
pub(super) const CALL_TIME: Duration = Duration::from_millis(1_500);
const CONCURRENT_READS: usize = 4;

/// The probes for each leader, and the partitions that they are about.
pub(super) fn by_leader<'a>(
    env: &Env,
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
                    is_new: share.is_new,
                    has_dead_letters: share.progress.dead_letters() > 0,
                });
                asked.push(share);
            }
        }
    }
    by_leader
}

/// Answers for the partitions that this broker leads, without their locks.
pub(super) async fn answer(env: &Env, probes: &[Probe]) -> Vec<Reading> {
    let (mut led, mut reads) = (led(env, probes), Vec::new());
    for partition in &mut led {
        reads.push(complete(env, partition).boxed());
    }
    let reads = stream::iter(reads)
        .buffer_unordered(CONCURRENT_READS)
        .count()
        .boxed();
    timeout(&*env.clock, READ_TIME, reads).await;
    let known = led.into_iter().filter(|led| led.offset.is_some());
    known.map(|led| led.reading).collect()
}

struct Led<'a> {
    reading: Reading,
    reader: PartitionReader,
    group_id: &'a str,
    /// That of the first unfinished record. `None` until a new group's start is found.
    offset: Option<u64>,
}

fn led<'a>(env: &Env, probes: &'a [Probe]) -> Vec<Led<'a>> {
    let Some(topics) = env.topics.upgrade().map(|topics| topics.current()) else {
        return Vec::new();
    };
    let led = (0..).zip(probes).filter_map(|(index, probe)| {
        let key = &probe.key;
        let partition = topics
            .by_id(TopicId::from_uuid(key.topic()))?
            .partition(key.partition)?;
        let reader = partition.try_readable().ok()?;
        let reading = Reading {
            index,
            start: reader.start_offset(),
            end: reader.high_watermark(),
            ..Reading::default()
        };
        // Only a start at a time needs a read.
        let is_searched =
            probe.is_new && env.config(&key.group_id)?.auto_offset_reset != OffsetReset::Earliest;
        Some(Led {
            offset: (!is_searched).then_some(reading.start.max(probe.offset)),
            group_id: &key.group_id,
            reading,
            reader,
        })
    });
    let mut led: Vec<_> = led.collect();
    // Those that need the bucket come last, so that they do not use up the time of the others.
    led.sort_by_cached_key(|led| {
        led.offset
            .is_some_and(|offset| led.reader.needs_download(offset))
    });
    led
}

/// Adds what needs a read.
async fn complete(env: &Env, led: &mut Led<'_>) {
    if led.offset.is_none()
        && let Some(config) = env.config(led.group_id)
        && let Ok(start) = first_offset(env, &led.reader, &config).await
    {
        (led.reading.start, led.offset) = (start, Some(start));
    }
    if let Some(offset) = led.offset.filter(|offset| *offset < led.reading.end) {
        led.reading.timestamp_ms = timestamp_ms(&led.reader, offset).await;
    }
}

/// The batch's first timestamp stands for that of the record, which would need decompression.
async fn timestamp_ms(reader: &PartitionReader, offset: u64) -> Option<u64> {
    let batches = reader.read(offset, 1).await.unwrap_or_default();
    let header = batches
        .iter()
        .find(|batch| !batch.is_empty())
        .and_then(StoredBatch::header);
    header.and_then(|header| {
        let is_stamped = header.attributes.is_log_append_time();
        let time_ms = if is_stamped {
            header.max_timestamp
        } else {
            header.base_timestamp
        };
        time_ms.try_into().ok()
    })
}
