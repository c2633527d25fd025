//! Concurrent opens, rolls, deletions and shutdowns.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sq_config::Settings;
use sq_meta::SegmentId;
use sq_partition::DeleteTo;
use sq_sim::{
    Effect, Errno, Fault, FileSystem, InMemoryFileSystem, Keep, OpKind, PathPattern, VirtualClock,
};
use sq_storage::Retention;

use super::tests::{append_on, new_topic};
use super::{NewTopic, Topic};
use crate::testing::{DIR, TestBroker, block_on, disk, in_time, try_start_with};

type Fs = InMemoryFileSystem;

/// The record size in bytes. A segment holds about four.
const RECORD: usize = 900;

/// Runs all ready tasks without advancing the clock.
async fn settle() {
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
}

/// Starts a broker whose metadata commits take `commit_delay`.
async fn start(fs: &Fs, clock: &VirtualClock, seed: u64, commit_delay: Duration) -> TestBroker {
    in_time(clock, Box::pin(start_now(fs, clock, seed, commit_delay))).await
}

/// Like `start`, without advancing the clock.
async fn start_now(fs: &Fs, clock: &VirtualClock, seed: u64, commit_delay: Duration) -> TestBroker {
    let set = |config: &mut Settings| {
        config.topic.segment_bytes = 4_096;
        config.topic.retention_ms = None;
        config.roll.longest_wait = Duration::from_secs(5);
        config.meta.commit_delay = commit_delay;
    };
    let started = try_start_with(fs, seed, Arc::new(clock.clone()), set).await;
    started.unwrap()
}

async fn create(clock: &VirtualClock, broker: &TestBroker) -> Arc<Topic> {
    let created = broker.topics.create(new_topic("t"));
    in_time(clock, created).await.unwrap()
}

async fn fill(clock: &VirtualClock, topic: &Topic, offsets: std::ops::Range<u64>) {
    for offset in offsets {
        assert_eq!(append_on(clock, topic, RECORD).await, Ok(offset));
    }
}

/// The first partition's start and end offsets.
async fn offsets(clock: &VirtualClock, topic: &Topic) -> (u64, u64) {
    let reader = topic.partition(0).unwrap().reader();
    let reader = in_time(clock, reader).await.unwrap();
    (reader.start_offset(), reader.end_offset())
}

/// Asserts that the metadata is valid and matches the first partition's log.
async fn is_in_line(topic: &Topic, broker: &TestBroker) {
    let metadata = &broker.topics.meta;
    let state = metadata.state();
    state.validate().unwrap();
    let reader = topic.partition(0).unwrap().reader().await.unwrap();
    let id = metadata.partition_id(&topic.record.name, 0).unwrap();
    let known = state.partition(id).unwrap();
    assert!(known.log_start <= reader.start_offset());
    assert!(known.active.base <= reader.end_offset());
    for segment in reader.segments() {
        let is_known = known.find(SegmentId(segment.id)).is_some();
        assert!(is_known || segment.base_offset < known.log_start);
    }
}

fn files(fs: &Fs, part: &str) -> Vec<PathBuf> {
    let files = fs.files().into_iter();
    files
        .filter(|path| path.to_string_lossy().contains(part))
        .collect()
}

#[test]
fn delete_records_is_safe_at_any_point_of_a_roll() {
    block_on(async {
        let delays = [Duration::ZERO, Duration::from_millis(30)];
        for (records, delay) in (1..14).flat_map(|records| delays.map(|delay| (records, delay))) {
            for to in [DeleteTo::Offset(records / 2), DeleteTo::End] {
                for stop in sq_sim::test_sample(13, [None, Some(Keep::None), Some(Keep::Mixed)]) {
                    let (fs, clock) = (disk(records).await, VirtualClock::new());
                    let broker = start(&fs, &clock, 1, delay).await;
                    let topic = create(&clock, &broker).await;
                    fill(&clock, &topic, 0..records).await;
                    if records % 2 == 0 {
                        settle().await;
                    }
                    let partition = topic.partition(0).unwrap();
                    let deleted = in_time(&clock, partition.delete_records(to)).await;
                    let start_offset = match to {
                        DeleteTo::End => records,
                        DeleteTo::Offset(offset) => offset,
                    };
                    let context = format!("{records} {delay:?} {to:?} {stop:?}");
                    assert_eq!(deleted, Ok(start_offset), "{context}");
                    // Append at once, across several rolls.
                    fill(&clock, &topic, records..records + 12).await;
                    assert_eq!(offsets(&clock, &topic).await, (start_offset, records + 12));
                    match stop {
                        None => assert_eq!(in_time(&clock, broker.close()).await, 0),
                        Some(keep) => fs.power_loss(keep),
                    }
                    drop((topic, broker));

                    let broker = start(&fs, &clock, 2, delay).await;
                    let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
                    let found = offsets(&clock, &topic).await;
                    assert_eq!(found, (start_offset, records + 12), "{context}");
                    is_in_line(&topic, &broker).await;
                    fill(&clock, &topic, records + 12..records + 18).await;
                    in_time(&clock, broker.close()).await;
                }
            }
        }
    });
}

#[test]
fn an_emptied_log_keeps_its_offsets_across_any_restart() {
    block_on(async {
        let nothing = Retention {
            max_age: Some(Duration::ZERO),
            ..Retention::default()
        };
        for stop in [None, Some(Keep::None), Some(Keep::Mixed)] {
            for records in sq_sim::test_sample(3, 1..10) {
                let (fs, clock) = (disk(records).await, VirtualClock::new());
                let mut next = 0;
                for life in 0..4 {
                    let broker = start(&fs, &clock, life, Duration::ZERO).await;
                    if life == 0 {
                        create(&clock, &broker).await;
                    }
                    let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
                    assert_eq!(offsets(&clock, &topic).await, (next, next));
                    is_in_line(&topic, &broker).await;
                    fill(&clock, &topic, next..next + records).await;
                    next += records;
                    let partition = topic.partition(0).unwrap();
                    assert_eq!(partition.delete_records(DeleteTo::End).await, Ok(next));
                    // One check seals the active segment and the next deletes it.
                    for _ in 0..life {
                        settle().await;
                        partition.retain(nothing, true).await;
                    }
                    match stop {
                        None => assert_eq!(in_time(&clock, broker.close()).await, 0),
                        Some(keep) => fs.power_loss(keep),
                    }
                }
            }
        }
    });
}

#[test]
fn a_topic_deleted_during_a_roll_without_an_undo_window_is_recreated_empty() {
    let _no_undo = crate::testing::without_undo_window();
    a_topic_deleted_during_a_roll_is_recreated_empty();
}

#[test]
fn a_topic_deleted_during_a_roll_is_recreated_empty() {
    block_on(async {
        let delay = Duration::from_millis(200);
        for records in sq_sim::test_sample(4, 1..12) {
            let (fs, clock) = (disk(records).await, VirtualClock::new());
            let broker = start(&fs, &clock, 1, delay).await;
            let topic = create(&clock, &broker).await;
            fill(&clock, &topic, 0..records).await;
            // Delete without waiting for any commit in flight.
            let partition = topic.partition(0).unwrap();
            let deleted = partition.delete_records(DeleteTo::Offset(records / 2));
            let gone = broker.topics.delete(topic.record.id);
            let both = async { tokio::join!(deleted, gone) };
            let (deleted, gone) = in_time(&clock, both).await;
            assert_eq!(deleted, Ok(records / 2));
            gone.unwrap();
            drop(topic);

            let topic = create(&clock, &broker).await;
            assert_eq!(offsets(&clock, &topic).await, (0, 0));
            fill(&clock, &topic, 0..9).await;
            is_in_line_soon(&clock, &topic, &broker).await;
            in_time(&clock, broker.close()).await;
            assert_eq!(files(&fs, ".prepared"), [] as [PathBuf; 0], "{records}");
            drop((topic, broker));

            let broker = start(&fs, &clock, 2, delay).await;
            let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
            assert_eq!(offsets(&clock, &topic).await, (0, 9));
            is_in_line(&topic, &broker).await;
            in_time(&clock, broker.close()).await;
        }
    });
}

/// Like `is_in_line`, after waiting for a roll's background commits.
async fn is_in_line_soon(clock: &VirtualClock, topic: &Topic, broker: &TestBroker) {
    crate::testing::pass(clock, Duration::from_secs(3)).await;
    is_in_line(topic, broker).await;
}

#[test]
fn shutdown_during_a_roll_leaves_no_prepared_file() {
    block_on(async {
        for delay in [Duration::ZERO, Duration::from_millis(200)] {
            for records in sq_sim::test_sample(3, 1..12) {
                let (fs, clock) = (disk(records).await, VirtualClock::new());
                let broker = start(&fs, &clock, 1, delay).await;
                let topic = create(&clock, &broker).await;
                fill(&clock, &topic, 0..records).await;
                let partition = topic.partition(0).unwrap();
                let deleted = partition.delete_records(DeleteTo::End);
                let stopped = async { tokio::join!(deleted, broker.close()) };
                let (deleted, not_durable) = in_time(&clock, stopped).await;
                assert_eq!((deleted, not_durable), (Ok(records), 0));
                assert_eq!(files(&fs, ".prepared"), [] as [PathBuf; 0], "{records}");
                fs.power_loss(Keep::None);
                let broker = start(&fs, &clock, 2, delay).await;
                let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
                assert_eq!(offsets(&clock, &topic).await, (records, records));
                is_in_line(&topic, &broker).await;
            }
        }
    });
}

#[test]
fn cleanup_after_a_crash_does_not_delay_appends() {
    // Regression: after a power loss, a log opened only once its unused successor was abandoned, and the
    // broker served nothing until all tombstones were removed. Slow commits delayed everything.
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let broker = start(&fs, &clock, 1, Duration::ZERO).await;
        let gone = broker.topics.create(new_topic("gone")).await.unwrap();
        fill(&clock, &gone, 0..1).await;
        let topic = create(&clock, &broker).await;
        let mut next = 0;
        while files(&fs, ".prepared").is_empty() {
            fill(&clock, &topic, next..next + 1).await;
            settle().await;
            next += 1;
        }
        // A failed move leaves the tombstone for the next start.
        let denied = Fault::new(Effect::Fail(Errno::Denied)).on(&[OpKind::Rename]);
        fs.inject(denied.path(PathPattern::Exactly("/data/gone".into())));
        broker.topics.delete(gone.record.id).await.unwrap();
        assert_eq!(fs.faults_left(), 0);
        fs.power_loss(Keep::None);
        drop((gone, topic, broker));

        let never = Duration::from_hours(1);
        let begun = clock.elapsed();
        let broker = tokio::select! {
            biased;
            broker = Box::pin(start_now(&fs, &clock, 2, never)) => broker,
            () = async { for _ in 0..10 { settle().await } } => panic!("it waits for something"),
        };
        let topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
        assert_eq!(append_on(&clock, &topic, RECORD).await, Ok(next));
        let took = clock.elapsed().saturating_sub(begun);
        assert!(took < Duration::from_secs(2), "{took:?}");
    });
}

#[test]
fn shutdown_and_deletion_skip_partitions_queued_for_opening() {
    // Regression: queued partitions were fully recovered just to be closed, so a shutdown or
    // deletion waited for the rest of start-up.
    block_on(async {
        let clock = VirtualClock::new();
        let fs = Fs::with_clock(1, Arc::new(clock.clone()));
        fs.create_dir_all(Path::new(DIR)).await.unwrap();
        let broker = start(&fs, &clock, 1, Duration::ZERO).await;
        for (name, partitions) in [("large", 48), ("small", 1)] {
            let topic = NewTopic {
                partitions,
                ..new_topic(name)
            };
            let topic = in_time(&clock, broker.topics.create(topic)).await.unwrap();
            fill(&clock, &topic, 0..1).await;
        }
        in_time(&clock, broker.close()).await;
        drop(broker);

        // Sixteen are opened at a time, and each takes 20 s.
        let slow = Fault::delay(Duration::from_secs(10)).on(&[OpKind::ListDir]);
        fs.inject(slow.path(PathPattern::Contains("/data/large/".to_owned())));
        let broker = start(&fs, &clock, 2, Duration::ZERO).await;
        settle().await;
        let begun = clock.elapsed();
        let took = || clock.elapsed().saturating_sub(begun);
        let small = broker.topics.current().by_name("small").unwrap().record.id;
        let deleted = in_time(&clock, broker.topics.delete(small)).await;
        deleted.unwrap();
        assert!(took() < Duration::from_secs(10), "{:?}", took());
        assert_eq!(files(&fs, "/data/small/"), [] as [PathBuf; 0]);
        in_time(&clock, broker.close()).await;
        assert!(took() < Duration::from_secs(40), "{:?}", took());
        drop(broker);

        // The partitions that were never opened are intact.
        fs.clear_faults();
        let broker = start(&fs, &clock, 3, Duration::ZERO).await;
        let topic = Arc::clone(broker.topics.current().by_name("large").unwrap());
        assert_eq!(offsets(&clock, &topic).await, (0, 1));
        in_time(&clock, broker.close()).await;
    });
}
