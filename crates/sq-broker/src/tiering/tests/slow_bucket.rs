//! A bucket that is far away, or behind a slow link.

use futures_util::future::join_all;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{ListOffsetsRequest, TopicName};

use super::*;
use crate::handlers::list_offsets;

const PARTITIONS: i32 = 12;
/// A request takes up to twice this.
const DELAY: Duration = Duration::from_secs(1);

fn record(time_ms: i64, value_bytes: usize) -> Bytes {
    let mut builder = BatchBuilder::new();
    builder.push(time_ms, None, Some(&vec![0; value_bytes]), &[]);
    builder.finish()
}

/// Each partition has the times 100 and 0. The first record is only in the bucket.
async fn cold_broker() -> TestBroker {
    let (disk, bucket) = (new_disk(1), new_bucket());
    let large_cache = |settings: &mut Settings| settings.remote.cache_bytes = 1 << 20;
    let broker = start_with(&disk, Some(&bucket), 1, Arc::new(SystemClock), large_cache);
    let broker = broker.await.unwrap();
    let topic = NewTopic {
        partitions: PARTITIONS.cast_unsigned(),
        overrides: overrides(&[EVICT]),
        ..new_topic("t")
    };
    let topic = broker.topics.create(topic).await.unwrap();
    for time_ms in [100, 0] {
        for partition in topic.partitions() {
            partition.append(record(time_ms, 1500)).await.unwrap();
        }
    }
    pass(6).await;
    for partition in topic.partitions() {
        assert!(partition.try_readable().unwrap().needs_download(0));
    }
    bucket.set_faults(Faults {
        max_delay: DELAY,
        ..Faults::default()
    });
    broker
}

/// The offsets, from a request whose turn comes after `wait`.
async fn look_up(broker: &TestBroker, indexes: Range<i32>, time: i64, wait: Duration) -> Vec<i64> {
    let asked = indexes.map(|index| {
        ListOffsetsPartition::default()
            .with_partition_index(index)
            .with_current_leader_epoch(-1)
            .with_timestamp(time)
    });
    let topic = ListOffsetsTopic::default()
        .with_name(TopicName("t".into()))
        .with_partitions(asked.collect());
    let request = ListOffsetsRequest::default().with_topics(vec![topic]);
    let response = list_offsets::handle(broker, SystemClock.sleep(wait), 7, request).await;
    let partitions = response.topics[0].partitions.iter();
    partitions.map(|partition| partition.offset).collect()
}

#[tokio::test(start_paused = true)]
async fn the_cold_lookups_of_a_request_run_at_once_unless_memory_is_short() {
    for (time, is_short) in [(100, false), (-3, false), (100, true)] {
        let broker = cold_broker().await;
        let (memory, began) = (&broker.fetch_memory, SystemClock.now());
        let held = memory.try_take(if is_short { memory.total_bytes() } else { 0 });
        let offsets = look_up(&broker, 0..PARTITIONS, time, Duration::ZERO).await;
        assert_eq!(offsets, [0; PARTITIONS as usize]);
        assert_eq!(SystemClock.now() > began + 3 * DELAY, is_short);
        drop(held);
        assert_eq!(memory.free_bytes(), memory.total_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn a_lookup_searches_before_its_turn_and_sees_the_writes_until_then() {
    let (broker, turn) = (cold_broker().await, 3 * DELAY);
    let began = SystemClock.now();
    let pipelined = (1..PARTITIONS).map(|index| look_up(&broker, index..index + 1, 100, turn));
    let append = async {
        SystemClock.sleep(2 * DELAY).await;
        let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
        topic.partitions()[0].append(record(200, 1)).await.unwrap();
    };
    let (found, later, greatest, ()) = tokio::join!(
        join_all(pipelined),
        look_up(&broker, 0..1, 200, turn),
        look_up(&broker, 0..1, -3, turn),
        append
    );
    assert_eq!(found.concat(), [0; PARTITIONS as usize - 1]);
    assert_eq!((later, greatest), (vec![2], vec![2]));
    assert!(SystemClock.now() < began + turn + DELAY / 10);
}

#[tokio::test(start_paused = true)]
async fn a_slow_upload_commits_its_work_in_several_objects() {
    let (disk, bucket) = (new_disk(1), new_bucket());
    let slow = |settings: &mut Settings| {
        settings.remote.upload_bytes_per_second = 1000;
        settings.remote.upload_interval = Duration::from_secs(20);
        settings.remote.delete_delay = Duration::from_hours(1);
        settings.retention_check_interval = Duration::from_hours(1);
    };
    let broker = start_with(&disk, Some(&bucket), 1, Arc::new(SystemClock), slow);
    let broker = broker.await.unwrap();
    let topic = NewTopic {
        overrides: overrides(&[("segment.bytes", "1048576")]),
        ..new_topic("t")
    };
    let topic = broker.topics.create(topic).await.unwrap();
    let partition = &topic.partitions()[0];
    for _ in 0..3 {
        partition.append(record(0, 200_000)).await.unwrap();
    }
    pass(500).await;
    assert_eq!(partition.try_readable().unwrap().tiered_end(), Some(2));
}
