use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sq_config::TopicOverrides;
use sq_partition::data_dir::end_offset_record;
use sq_partition::{NewBatch, Partition};
use sq_protocol::batch::BatchHeader;
use sq_sim::{Fault, FileSystem, InMemoryFileSystem, OpKind, PathPattern, VirtualClock};

use crate::testing::{self, DIR, TestBroker, batch, block_on, disk, in_time, new_topic, pass};
use crate::topics::{Alteration, NewTopic, Topic};

async fn append(partition: &Partition) {
    let bytes = batch(None, 1, 100);
    let header = BatchHeader::parse(&bytes).unwrap();
    let pending = partition.submit(NewBatch::new(bytes, &header)).await;
    pending.unwrap().committed().await.unwrap();
}

/// A broker that keeps records for a second, and a topic with a record in each partition.
async fn expiring(
    fs: &InMemoryFileSystem,
    clock: &VirtualClock,
    partitions: u32,
) -> (TestBroker, Arc<Topic>) {
    fs.create_dir_all(Path::new(DIR)).await.unwrap();
    let expires = Some(1_000);
    let broker = testing::broker(fs, clock, |c| c.topic.retention_ms = expires).await;
    let topic = NewTopic {
        partitions,
        ..new_topic("t")
    };
    let topic = in_time(clock, broker.topics.create(topic)).await.unwrap();
    for partition in topic.partitions() {
        append(partition).await;
    }
    pass(clock, Duration::from_secs(5)).await;
    (broker, topic)
}

#[test]
fn scrub_reports_each_damage_once() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let broker = testing::broker(&fs, &clock, |_| {}).await;
        let topic = NewTopic {
            partitions: 2,
            ..new_topic("t")
        };
        let topic = broker.topics.create(topic).await.unwrap();
        for partition in topic.partitions() {
            for _ in 0..3 {
                append(partition).await;
            }
        }
        let minutes = |n| Duration::from_mins(n);
        pass(&clock, minutes(11)).await;
        assert_eq!(broker.damage_found(), 0);
        let segment = format!("{DIR}/t/1/{:020}.wal", 0);
        fs.flip_bit(&segment, 32 + 70, 0).unwrap();
        // A week later, and once more a week after that.
        let week = Duration::from_hours(7 * 24);
        for found in [1, 1] {
            clock.advance(week);
            pass(&clock, minutes(1)).await;
            assert_eq!(broker.damage_found(), found);
        }
        // New damage is reported; a topic deleted during the scrub is not.
        let segment = format!("{DIR}/t/0/{:020}.wal", 0);
        fs.flip_bit(&segment, 32 + 70, 0).unwrap();
        clock.advance(week);
        pass(&clock, minutes(1)).await;
        assert_eq!(broker.damage_found(), 2);
        clock.advance(week);
        broker.topics.delete(topic.record.id).await.unwrap();
        pass(&clock, minutes(1)).await;
        assert_eq!(broker.damage_found(), 2);
    });
}

#[test]
fn retention_runs_on_two_logs_at_a_time_and_passes_a_stuck_one() {
    let _direct = crate::testing::without_forced_journal();
    let _no_undo = crate::testing::without_undo_window();
    // Regression: retention queued all logs on the append threads at once, so produce requests waited for their syncs.
    block_on(async {
        let clock = VirtualClock::new();
        let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
        let (_broker, topic) = expiring(&fs, &clock, 20).await;
        let slow = |time| Fault::delay(time).on(&[OpKind::SyncAll]);
        // The manifest is written after the log drops its segments.
        fs.inject(slow(Duration::from_secs(1)).path_ends_with(".manifest-tmp"));
        let stuck = PathPattern::Under("/data/t/3".into());
        fs.inject(slow(Duration::from_hours(1)).path(stuck));
        let emptied = || {
            let logs = topic.partitions().iter().map(|p| p.reader_now().unwrap());
            logs.filter(|log| log.start_offset() > 0).count()
        };
        clock.advance(Duration::from_mins(5));
        for seconds in 1..=60 {
            pass(&clock, Duration::from_secs(1)).await;
            assert!(emptied() <= 2 * seconds, "{} at {seconds} s", emptied());
        }
        assert!(emptied() >= 19, "{}: only one is stuck", emptied());
    });
}

#[test]
fn one_retention_check_deletes_an_expired_active_segment() {
    let _no_undo = crate::testing::without_undo_window();
    // Regression: an emptied active segment was not deleted until the next check, five minutes later.
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let (_broker, topic) = expiring(&fs, &clock, 3).await;
        clock.advance(Duration::from_mins(5));
        pass(&clock, Duration::from_mins(1)).await;
        for partition in topic.partitions() {
            let segments = partition.reader_now().unwrap().segments();
            assert!(segments.is_empty(), "{segments:?}");
        }
    });
}

#[test]
fn logs_that_expire_together_do_not_starve_topic_creation() {
    let _direct = crate::testing::without_forced_journal();
    let _no_undo = crate::testing::without_undo_window();
    // Regression: every emptied log requested a successor at once and retried on timeout. That
    // overloaded the metadata disk and stalled all topic creations and rolls.
    block_on(async {
        let clock = VirtualClock::new();
        let fs = InMemoryFileSystem::with_clock(1, Arc::new(clock.clone()));
        let (broker, topic) = expiring(&fs, &clock, 200).await;
        let tenth = Duration::from_millis(100);
        let slow = Fault::delay(tenth).on(&[OpKind::SyncData]);
        fs.inject(slow.path(PathPattern::Under("/data/@raft".into())));
        clock.advance(Duration::from_mins(5));
        let seconds = async |n| {
            for _ in 0..10 * n {
                pass(&clock, tenth).await;
            }
        };
        seconds(5).await;
        // Retention of one log does not wait for the rolls of others.
        let is_emptied = |p: &Partition| p.reader_now().unwrap().start_offset() == 1;
        assert!(topic.partitions().iter().all(is_emptied));
        seconds(15).await;
        tokio::select! {
            biased;
            created = broker.topics.create(new_topic("other")) => drop(created.unwrap()),
            () = seconds(10) => panic!("not created"),
        }
    });
}

#[test]
fn a_retention_change_does_not_wait_for_the_next_check() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let broker = testing::broker(&fs, &clock, |_| {}).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        let partition = &topic.partitions()[0];
        append(partition).await;
        pass(&clock, Duration::from_secs(5)).await;
        let overrides = TopicOverrides::from_pairs([("retention.ms", Some("1"))]).unwrap();
        let alteration = Alteration::ReplaceConfigs(overrides);
        broker
            .topics
            .alter(topic.record.id, alteration, false)
            .await
            .unwrap();
        pass(&clock, Duration::from_secs(2)).await;
        assert_eq!(partition.try_readable().unwrap().start_offset(), 1);
    });
}

#[test]
fn the_end_offset_record_of_an_idle_partition_catches_up() {
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let broker = testing::broker(&fs, &clock, |_| {}).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        for _ in 0..3 {
            append(&topic.partitions()[0]).await;
        }
        pass(&clock, Duration::from_mins(6)).await;
        let records = end_offset_record::read_all(&fs, Path::new(DIR)).await;
        assert_eq!(records.unwrap(), [(Path::new(DIR).join("t/0"), 3)]);
    });
}
