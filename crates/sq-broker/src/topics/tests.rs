use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sq_config::{Settings, TopicOverrides};
use sq_partition::metadata::MetaError;
use sq_partition::{AppendError, NewBatch, Partition};
use sq_protocol::batch::BatchHeader;
use sq_sim::{
    Clock, Effect, Errno, Fault, InMemoryFileSystem, Keep, OpKind, SystemClock, VirtualClock,
};
use sq_storage::TopicName;

use super::{CreateTopicError, DeleteTopicError, NewTopic, Topic};
use crate::broker::StartError;
use crate::testing::{
    TestBroker, batch, block_on, broker, cut_short_anywhere, disk, failing_metadata, in_time, pass,
    try_start_with,
};

async fn try_start(fs: &InMemoryFileSystem, seed: u64) -> Result<TestBroker, StartError> {
    try_start_with(fs, seed, Arc::new(SystemClock), |_| {}).await
}

pub(super) async fn start(fs: &InMemoryFileSystem, seed: u64) -> TestBroker {
    try_start(fs, seed).await.unwrap()
}

pub(super) fn new_topic(name: &str) -> NewTopic {
    let name = TopicName::new(name).unwrap();
    NewTopic {
        name,
        partitions: 2,
        overrides: TopicOverrides::default(),
    }
}

/// Appends a batch that is identified by its size, `mark`.
pub(super) async fn append(topic: &Topic, mark: usize) -> Result<u64, AppendError> {
    append_to(topic.partition(0).unwrap(), mark).await
}

pub(super) async fn append_to(partition: &Partition, mark: usize) -> Result<u64, AppendError> {
    let bytes = batch(None, 1, mark);
    let header = BatchHeader::parse(&bytes).unwrap();
    let pending = partition.submit(NewBatch::new(bytes, &header)).await?;
    Ok(pending.committed().await?.base_offset)
}

/// Appends while advancing the clock, so that timeouts fire.
pub(super) async fn append_on(
    clock: &VirtualClock,
    topic: &Topic,
    mark: usize,
) -> Result<u64, AppendError> {
    let time = async {
        loop {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            clock.advance(Duration::from_millis(1));
        }
    };
    tokio::select! {
        biased;
        appended = append(topic, mark) => appended,
        () = time => unreachable!("it has no end"),
    }
}

/// The marks of a topic's batches.
pub(super) async fn marks(topic: &Topic) -> Vec<usize> {
    let reader = topic.partition(0).unwrap().reader().await.unwrap();
    let frames = reader.read(0, 1 << 20).await.unwrap();
    frames
        .iter()
        .map(|frame| frame.payload.len() - batch(None, 1, 0).len())
        .collect()
}

/// The operations that were acknowledged.
#[derive(Clone, Copy, Debug, Default)]
struct Told {
    deleted: bool,
    created: bool,
    stored: bool,
}

/// Deletes a topic that holds the mark 1, creates it again, and appends the mark 2.
async fn delete_and_create_again(broker: &TestBroker) -> Told {
    let mut told = Told::default();
    let old = broker.topics.current().by_name("t").unwrap().record.id;
    told.deleted = broker.topics.delete(old).await.is_ok();
    if !told.deleted {
        return told;
    }
    let Ok(topic) = broker.topics.create(new_topic("t")).await else {
        return told;
    };
    told.created = true;
    told.stored = append(&topic, 2).await.is_ok();
    told
}

#[test]
fn a_recreated_topic_exposes_no_old_records_without_an_undo_window() {
    let _no_undo = crate::testing::without_undo_window();
    a_recreated_topic_never_exposes_the_deleted_topics_records();
}

#[test]
fn a_recreated_topic_never_exposes_the_deleted_topics_records() {
    block_on(async {
        cut_short_anywhere(async |stop, at| {
            let fs = disk(at).await;
            let broker = start(&fs, 1).await;
            let topic = broker.topics.create(new_topic("t")).await.unwrap();
            let old = topic.record.id;
            assert_eq!(append(&topic, 1).await, Ok(0));
            fs.crash_after(at);
            let told = delete_and_create_again(&broker).await;
            let crashed = fs.is_crashed();
            drop((broker, topic));
            stop.strike(&fs);

            let broker = start(&fs, 2).await;
            let current = broker.topics.current();
            let context = format!("{stop:?} at {at}: {told:?}");
            let found = current.by_name("t");
            match found {
                Some(topic) if topic.record.id == old => {
                    assert!(!told.deleted, "{context}");
                    assert_eq!(marks(topic).await, [1], "{context}");
                }
                Some(topic) => {
                    let marks = marks(topic).await;
                    assert!(
                        marks == [2] || (marks.is_empty() && !told.stored),
                        "{context}"
                    );
                }
                None => assert!(!told.created, "{context}"),
            }
            if found.is_none() {
                let topic = broker.topics.create(new_topic("t")).await.unwrap();
                assert_eq!(append(&topic, 3).await, Ok(0), "{context}");
            }
            broker.close().await;
            crashed
        })
        .await;
    });
}

#[test]
fn an_unmovable_directory_blocks_its_topic_name_until_it_is_moved() {
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        append(&topic, 1).await.unwrap();
        let fault = Fault::new(Effect::Fail(Errno::Denied)).on(&[OpKind::Rename]);
        fs.inject(
            fault
                .path(sq_sim::PathPattern::Exactly("/data/t".into()))
                .times(2),
        );
        broker.topics.delete(topic.record.id).await.unwrap();
        let refused = broker.topics.create(new_topic("t")).await.unwrap_err();
        assert!(
            matches!(refused, CreateTopicError::InTheWay(_)),
            "{refused}"
        );
        assert_eq!(append(&topic, 1).await, Err(AppendError::Closed));

        let again = broker.topics.create(new_topic("t")).await.unwrap();
        assert_eq!(marks(&again).await, Vec::<usize>::new());
        broker.close().await;
    });
}

#[test]
fn an_unmovable_directory_does_not_affect_other_topics() {
    // Regression: one directory that could not be renamed (no permission, or a mount point) stopped
    // the broker from starting.
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        let deleted = broker.topics.create(new_topic("t")).await.unwrap();
        append(&deleted, 1).await.unwrap();
        let other = broker.topics.create(new_topic("u")).await.unwrap();
        append(&other, 1).await.unwrap();
        for path in ["/data/t", "/data/stray"] {
            let fault = Fault::new(Effect::Fail(Errno::Denied)).on(&[OpKind::Rename]);
            let path = sq_sim::PathPattern::Exactly(path.into());
            fs.inject(fault.path(path).always());
        }
        broker.topics.delete(deleted.record.id).await.unwrap();
        broker.close().await;
        drop((broker, deleted, other));
        fs.process_crash();
        let segment = "0/00000000000000000000.wal";
        fs.write_file(format!("/data/stray/{segment}"), "x")
            .unwrap();

        let broker = try_start(&fs, 2).await.unwrap();
        let current = broker.topics.current();
        assert_eq!(append(current.by_name("u").unwrap(), 2).await, Ok(1));
        for name in ["t", "stray"] {
            let refused = broker.topics.create(new_topic(name)).await.unwrap_err();
            assert!(
                matches!(refused, CreateTopicError::InTheWay(_)),
                "{name}: {refused}"
            );
        }
        fs.clear_faults();
        for name in ["t", "stray"] {
            let topic = broker.topics.create(new_topic(name)).await.unwrap();
            assert_eq!(marks(&topic).await, Vec::<usize>::new(), "{name}");
            assert_eq!(append(&topic, 3).await, Ok(0), "{name}");
        }
        // The deleted topic's files are removed; the unknown directory is quarantined.
        let files = fs.files().into_iter();
        let kept: Vec<_> = files.filter(|f| f.starts_with("/data/@orphans")).collect();
        let stray = format!("/data/@orphans/1/stray/{segment}");
        assert_eq!(kept, [std::path::PathBuf::from(stray)]);
        broker.close().await;
    });
}

#[test]
fn a_failed_removal_of_a_deleted_topics_files_is_retried() {
    let _no_undo = crate::testing::without_undo_window();
    // Regression: one file that could not be removed left all remaining files on disk until the
    // next start, or forever if the error persisted.
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let set = |config: &mut Settings| config.topic.segment_bytes = 64 << 10;
        let broker = broker(&fs, &clock, set).await;
        let left = |place: &str| {
            let files = fs.files();
            let there = |f: &&std::path::PathBuf| f.to_string_lossy().contains(place);
            files.iter().filter(there).count()
        };
        for lasts in [false, true] {
            let topic = broker.topics.create(new_topic("t")).await.unwrap();
            for partition in topic.partitions() {
                append_to(partition, 1).await.unwrap();
            }
            let id = topic.record.id;
            let [first, second] = [0, 1].map(|n| format!("@deleted-{id}/{n}/"));
            let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::RemoveFile]);
            if lasts {
                // This directory is removed first.
                let path = sq_sim::PathPattern::Contains(second.clone());
                fs.inject(fault.path(path).always());
            } else {
                fs.inject(fault.path(sq_sim::PathPattern::Contains("@deleted-".into())));
            }
            broker.topics.delete(id).await.unwrap();
            pass(&clock, Duration::from_mins(3)).await;
            if lasts {
                assert_eq!(left(&first), 0);
                assert_ne!(left(&second), 0);
                fs.clear_faults();
                pass(&clock, Duration::from_mins(6)).await;
            }
            assert_eq!(fs.faults_left(), 0);
            assert_eq!(left("@deleted-"), 0, "{lasts}");
        }
        broker.close().await;
    });
}

#[test]
fn a_failed_rename_of_a_deleted_topics_directory_is_retried() {
    // Regression: a directory that could not be renamed on a full disk stayed until the next start
    // or until its name was reused.
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let held = || {
            let files = fs.files();
            let is_there = |f: &&std::path::PathBuf| {
                f.starts_with("/data/t") || f.to_string_lossy().contains("@deleted-")
            };
            files.iter().filter(is_there).count()
        };
        let inject = || {
            let fault = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::Rename]);
            let path = sq_sim::PathPattern::Exactly("/data/t".into());
            fs.inject(fault.path(path).always());
        };
        for restarts in [false, true] {
            let mut broker = broker(&fs, &clock, |_| {}).await;
            let topic = broker.topics.create(new_topic("t")).await.unwrap();
            append_to(&topic.partitions()[0], 1).await.unwrap();
            inject();
            broker.topics.delete(topic.record.id).await.unwrap();
            drop(topic);
            if restarts {
                broker.close().await;
                drop(broker);
                broker = self::broker(&fs, &clock, |_| {}).await;
            }
            pass(&clock, Duration::from_mins(1)).await;
            assert_ne!(held(), 0);
            fs.clear_faults();
            pass(&clock, Duration::from_mins(6)).await;
            assert_eq!(held(), 0, "{restarts}");
            // The retry must not remove a new topic of the same name.
            let again = broker.topics.create(new_topic("t")).await.unwrap();
            append_to(&again.partitions()[0], 1).await.unwrap();
            pass(&clock, Duration::from_mins(6)).await;
            assert_ne!(held(), 0);
            broker.topics.delete(again.record.id).await.unwrap();
            pass(&clock, Duration::from_mins(6)).await;
            broker.close().await;
        }
    });
}

#[test]
fn deletion_releases_the_reserve_to_rename_on_a_full_disk() {
    let _no_undo = crate::testing::without_undo_window();
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let set = |config: &mut Settings| config.reserve_bytes = 256 << 10;
        let broker = broker(&fs, &clock, set).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        append_to(&topic.partitions()[0], 1).await.unwrap();
        let fault = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::Rename]);
        fs.inject(fault.path(sq_sim::PathPattern::Exactly("/data/t".into())));
        broker.topics.delete(topic.record.id).await.unwrap();
        assert_eq!(fs.faults_left(), 0);
        assert_eq!(fs.read_file("/data/@reserve").unwrap().len(), 0);
        assert!(!fs.files().iter().any(|f| f.starts_with("/data/t")));
        broker.close().await;
    });
}

#[test]
fn a_topic_whose_deletion_is_in_doubt_refuses_appends() {
    // The deletion may still commit, which would lose any records acknowledged in the meantime.
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        append(&topic, 1).await.unwrap();
        fs.inject(failing_metadata());
        let error = broker.topics.delete(topic.record.id).await.unwrap_err();
        assert!(
            matches!(error, DeleteTopicError::Meta(MetaError::InDoubt(_))),
            "{error}"
        );
        assert_eq!(append(&topic, 2).await, Err(AppendError::Closed));
        let refused = broker.topics.create(new_topic("u")).await.unwrap_err();
        assert!(matches!(refused, CreateTopicError::Meta(_)), "{refused}");

        // The disk has recovered: the next topic change resolves the doubt without a restart.
        fs.clear_faults();
        broker.topics.create(new_topic("u")).await.unwrap();
        let current = broker.topics.current();
        match current.by_name("t") {
            Some(again) => {
                assert_eq!(append(again, 2).await, Ok(1), "it was not deleted");
                // The close may have lost unsynced records, so the epoch must grow.
                let epoch = |topic: &Topic| topic.partition(0).unwrap().leader_epoch();
                assert!(epoch(again) > epoch(&topic));
            }
            None => drop(broker.topics.create(new_topic("t")).await.unwrap()),
        }
        broker.close().await;
    });
}

#[test]
fn a_topic_whose_creation_is_in_doubt_is_served_after_a_retry() {
    block_on(async {
        for skip in 0..12 {
            let fs = disk(1).await;
            let broker = start(&fs, 1).await;
            broker.topics.create(new_topic("first")).await.unwrap();
            fs.inject(failing_metadata().skip(skip));
            let created = broker.topics.create(new_topic("t")).await;
            fs.clear_faults();
            let again = broker.topics.create(new_topic("t")).await;
            let is_there = matches!(
                again,
                Err(CreateTopicError::Meta(MetaError::TopicExists(_)))
            );
            assert!(again.is_ok() != is_there, "{skip}: {again:?}");
            assert!(created.is_err() || is_there, "{skip}");
            let current = broker.topics.current();
            let topic = current.by_name("t").unwrap();
            assert_eq!(append(topic, 1).await, Ok(0), "{skip}");
            let id = topic.record.id;
            broker.close().await;
            drop((broker, current));
            fs.power_loss(sq_sim::Keep::None);
            let broker = start(&fs, 2).await;
            let found = broker.topics.current();
            assert_eq!(found.by_name("t").unwrap().record.id, id, "{skip}");
            assert_eq!(marks(found.by_name("t").unwrap()).await, [1]);
            broker.close().await;
        }
    });
}

#[test]
fn a_partition_that_fails_to_open_does_not_affect_others() {
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        for name in ["a", "b"] {
            let topic = broker.topics.create(new_topic(name)).await.unwrap();
            append(&topic, 1).await.unwrap();
        }
        broker.close().await;
        fs.process_crash();
        let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::ListDir]);
        fs.inject(fault.path(sq_sim::PathPattern::Under("/data/a/0".into())));

        let broker = start(&fs, 2).await;
        let current = broker.topics.current();
        let refused = append(current.by_name("a").unwrap(), 2).await;
        assert!(
            matches!(refused, Err(AppendError::Unavailable(_))),
            "{refused:?}"
        );
        assert_eq!(append(current.by_name("b").unwrap(), 2).await, Ok(1));
        broker.close().await;
        drop((broker, current));
        let broker = start(&fs, 3).await;
        let current = broker.topics.current();
        assert_eq!(
            append(current.by_name("a").unwrap(), 2).await,
            Ok(1),
            "it was the disk"
        );
        broker.close().await;
    });
}

#[test]
fn startup_releases_the_reserve_to_bump_the_epoch_on_a_full_disk() {
    // An ext4 rename adds the new name before removing the old one, which can need a new directory block. On
    // a full disk that stopped the broker from starting, so no topic could be deleted to free space.
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        let before = topic.partition(0).unwrap().leader_epoch();
        let reserved = fs.read_file("/data/@reserve").unwrap().len();
        assert!(reserved > 0);
        broker.close().await;
        drop((broker, topic));
        fs.process_crash();

        let full = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::Rename]);
        fs.inject(full.path(sq_sim::PathPattern::Contains("@epoch-".into())));
        fs.take_trace();
        let broker = start(&fs, 2).await;
        let mut done = fs.take_trace();
        done.retain(|op| matches!(op.kind, OpKind::Rename | OpKind::SetLen));
        let done: Vec<_> = done
            .into_iter()
            .map(|op| (op.kind, op.path, op.offset))
            .collect();
        let (epoch, reserve) = (&done[0].1, Path::new("/data/@reserve"));
        assert!(epoch.to_string_lossy().contains("@epoch-"), "{epoch:?}");
        assert_eq!(done[1], (OpKind::SetLen, reserve.into(), 0));
        assert_eq!(done[2], (OpKind::Rename, Arc::clone(epoch), 0));
        let current = broker.topics.current();
        let topic = current.by_name("t").unwrap();
        assert!(topic.partition(0).unwrap().leader_epoch() > before);
        let held = fs.read_file(reserve).unwrap().len();
        assert_eq!(held, reserved, "there is room again");
        broker.close().await;
    });
}

#[test]
fn a_broker_starts_and_serves_reads_on_a_full_disk() {
    let _direct = crate::testing::without_forced_journal();
    // Regression: the broker could not start on a full disk, so clients could neither read nor free space.
    block_on(async {
        let fs = disk(1).await;
        // A reserve would be reallocated a second after space is freed.
        let without_reserve = |config: &mut Settings| config.reserve_bytes = 0;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let broker = try_start_with(&fs, 1, Arc::clone(&clock), without_reserve)
            .await
            .unwrap();
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        for n in 0..10 {
            assert_eq!(append(&topic, 1).await, Ok(n));
        }
        drop((broker, topic));
        fs.set_free_space(Some(0));
        fs.process_crash();

        let broker = try_start_with(&fs, 2, clock, without_reserve)
            .await
            .unwrap();
        let current = broker.topics.current();
        let topic = current.by_name("t").unwrap();
        assert_eq!(marks(topic).await, [1; 10]);
        let refused = append(topic, 100_000).await;
        assert!(
            matches!(refused, Err(AppendError::Storage(_))),
            "{refused:?}"
        );
        // Take away the preallocated space that opening the log released.
        fs.set_free_space(Some(0));
        // The failure changed nothing, so no restart is needed.
        let refused = broker.topics.create(new_topic("u")).await.unwrap_err();
        assert!(
            matches!(refused, CreateTopicError::Meta(MetaError::Unavailable(_))),
            "{refused}"
        );
        let refused = append(topic, 100_000).await;
        assert!(
            matches!(refused, Err(AppendError::Storage(_))),
            "{refused:?}"
        );
        assert_eq!(marks(topic).await, [1; 10]);
        fs.set_free_space(None);
        assert_eq!(append(topic, 2).await, Ok(10));
        broker.topics.create(new_topic("u")).await.unwrap();
        broker.close().await;
    });
}

#[test]
fn missing_metadata_fails_startup_and_keeps_topic_data() {
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        append(&topic, 1).await.unwrap();
        broker.close().await;
        fs.process_crash();
        for vote_is_left in [true, false] {
            let raft: Vec<_> = fs
                .files()
                .into_iter()
                .filter(|f| f.starts_with("/data/@raft"))
                .collect();
            assert!(!raft.is_empty());
            for file in raft
                .iter()
                .filter(|f| !(vote_is_left && f.ends_with("vote")))
            {
                sq_sim::FileSystem::remove_file(&fs, file).await.unwrap();
            }
            let (files, errors) = (fs.files(), "is empty|was lost|is missing");
            let error = try_start(&fs, 2).await.unwrap_err().to_string();
            assert!(errors.split('|').any(|e| error.contains(e)), "{error}");
            let is_topics = |f: &&std::path::PathBuf| f.starts_with("/data/t");
            let left: Vec<_> = fs.files().into_iter().filter(|f| is_topics(&f)).collect();
            let before: Vec<_> = files.into_iter().filter(|f| is_topics(&f)).collect();
            assert_eq!(left, before);
        }
    });
}

#[test]
fn an_unknown_partition_directory_is_quarantined() {
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        append(&topic, 1).await.unwrap();
        broker.close().await;
        fs.process_crash();
        let stray = std::path::Path::new("/data/t/2");
        sq_sim::FileSystem::create_dir_all(&fs, stray)
            .await
            .unwrap();
        fs.write_file(stray.join("00000000000000000000.wal"), "x")
            .unwrap();

        let broker = start(&fs, 2).await;
        let moved = std::path::Path::new("/data/@orphans/1/t/2/00000000000000000000.wal");
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
        assert_eq!(fs.read_file(moved).unwrap(), b"x");
        assert_eq!(
            marks(broker.topics.current().by_name("t").unwrap()).await,
            [1]
        );
        broker.close().await;
    });
}

#[test]
fn a_cancelled_creation_leaves_no_partial_topic() {
    block_on(async {
        for polls in 0.. {
            let fs = disk(1).await;
            let broker = start(&fs, 1).await;
            let created = broker.topics.create(new_topic("t"));
            let done = sq_sim::poll_n_then_drop(created, polls).await.is_some();
            // The next call waits for the one in progress, and sees all of its effect or none.
            let again = broker.topics.create(new_topic("t")).await;
            let taken = matches!(
                again,
                Err(CreateTopicError::Meta(MetaError::TopicExists(_)))
            );
            assert!(again.is_ok() || taken, "{polls}");
            let current = broker.topics.current();
            assert_eq!(
                append(current.by_name("t").unwrap(), 1).await,
                Ok(0),
                "{polls}"
            );
            broker.close().await;
            if done {
                break;
            }
        }
    });
}

#[test]
fn a_stopped_broker_refuses_topic_changes() {
    block_on(async {
        let fs = disk(1).await;
        let broker = start(&fs, 1).await;
        let topic = broker.topics.create(new_topic("t")).await.unwrap();
        broker.close().await;
        let refused = broker.topics.create(new_topic("u")).await.unwrap_err();
        assert!(matches!(refused, CreateTopicError::Stopping));
        let refused = broker.topics.delete(topic.record.id).await.unwrap_err();
        assert!(matches!(refused, DeleteTopicError::Stopping));
    });
}

#[test]
fn on_a_full_disk_topics_can_be_deleted_and_the_broker_closed() {
    let _direct = crate::testing::without_forced_journal();
    // Regression: deleting the topic that had filled the disk failed, because deletion needs space too.
    block_on(async {
        const RESERVE: u64 = 256 << 10;
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let begin = |fs: InMemoryFileSystem, clock: VirtualClock| async move {
            let set = |config: &mut Settings| {
                config.reserve_bytes = RESERVE;
                config.topic.segment_bytes = 64 << 10;
                config.limits.tail_cache_bytes = 0;
            };
            let clock = Arc::new(clock);
            try_start_with(&fs, 1, clock, set).await.unwrap()
        };
        let broker = begin(fs.clone(), clock.clone()).await;
        let kept = broker.topics.create(new_topic("kept")).await.unwrap();
        append_on(&clock, &kept, 10).await.unwrap();
        let large = broker.topics.create(new_topic("large")).await.unwrap();
        append_on(&clock, &large, 10).await.unwrap();
        let fresh = broker.topics.create(new_topic("fresh")).await.unwrap();
        assert_eq!(
            fs.read_file("/data/@reserve").unwrap().len() as u64,
            RESERVE
        );
        fs.set_free_space(Some(600 << 10));
        let mut acknowledged = 1;
        let full = loop {
            match append_on(&clock, &large, 3_000).await {
                Ok(offset) => assert_eq!(offset, acknowledged),
                Err(error) => break error,
            }
            acknowledged += 1;
            assert!(acknowledged < 1_000);
        };
        assert!(matches!(full, AppendError::Storage(_)), "{full}");
        // The released reserve must stay free.
        let held = || fs.read_file("/data/@reserve").unwrap().len() as u64;
        // The reserve was released when the disk filled up.
        assert_eq!(held(), 0);
        assert!(fs.free_space().unwrap() >= RESERVE, "{:?}", fs.free_space());
        // A new log's first segment does not use that space either.
        let room = fs.free_space();
        append_on(&clock, &fresh, 10).await.unwrap_err();
        assert_eq!(fs.free_space(), room);
        for _ in 0..20 {
            // Long enough to retry the successor and the reserve.
            for _ in 0..50 {
                tokio::task::yield_now().await;
                clock.advance(Duration::from_millis(20));
            }
            match append_on(&clock, &large, 3_000).await {
                // A small append may fit once the reserve is reallocated.
                Ok(offset) => {
                    assert_eq!(offset, acknowledged);
                    acknowledged += 1;
                }
                // Retried appends never consume the released space.
                Err(_) if held() == 0 => {
                    assert!(fs.free_space().unwrap() >= RESERVE, "{:?}", fs.free_space());
                }
                Err(_) => {}
            }
        }

        // A clean stop, and a start.
        broker.close().await;
        drop((kept, large, fresh, broker));
        let broker = begin(fs.clone(), clock.clone()).await;
        let current = broker.topics.current();
        let large = Arc::clone(current.by_name("large").unwrap());
        let reader = large.partition(0).unwrap().reader().await.unwrap();
        assert_eq!(reader.end_offset(), acknowledged);
        // Deleting the large topic frees space without a restart.
        broker.topics.delete(large.record.id).await.unwrap();
        let kept = Arc::clone(current.by_name("kept").unwrap());
        for _ in 0..2_000 {
            tokio::task::yield_now().await;
            clock.advance(Duration::from_millis(10));
        }
        assert_eq!(append_on(&clock, &kept, 11).await, Ok(1));
        assert_eq!(marks(&kept).await, [10, 11]);
        assert_eq!(
            fs.read_file("/data/@reserve").unwrap().len() as u64,
            RESERVE
        );
        broker.close().await;
    });
}

#[test]
fn a_creation_whose_directory_can_not_be_synced_loses_nothing() {
    // A name is durable only once its directory is synced, so fail each of those syncs in turn.
    block_on(async {
        let (mut creations, mut appends) = (0, 0);
        for skip in 0..8 {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let first = broker(&fs, &clock, |_| {}).await;
            let failing = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SyncDir]);
            fs.inject(failing.skip(skip));
            let create = async || in_time(&clock, first.topics.create(new_topic("t"))).await;
            let topic = if let Ok(topic) = create().await {
                topic
            } else {
                creations += 1;
                create().await.unwrap()
            };
            let mut stored = Vec::new();
            for mark in 1..5 {
                match in_time(&clock, append(&topic, mark)).await {
                    Ok(offset) => {
                        assert_eq!(offset, stored.len() as u64);
                        stored.push(mark);
                    }
                    Err(_) => appends += 1,
                }
            }
            drop((first, topic));
            fs.clear_faults();
            fs.power_loss(Keep::None);
            let second = broker(&fs, &clock, |_| {}).await;
            let current = second.topics.current();
            assert_eq!(marks(current.by_name("t").unwrap()).await, stored, "{skip}");
        }
        // One sync of the data directory, and four to create the first segment.
        assert_eq!((creations, appends), (1, 4));
    });
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("Partitions per topic", super::MAX_PARTITIONS_PER_TOPIC);
    sq_util::testing::assert_limit(
        "Partitions of a standalone broker, or of a whole cluster",
        super::MAX_PARTITIONS,
    );
    sq_util::testing::assert_limit(
        "Topic name length",
        (1..999)
            .filter(|n| TopicName::new(&"t".repeat(*n)).is_ok())
            .count(),
    );
}

#[test]
fn an_internal_topic_is_created_at_the_partition_limit() {
    block_on(async {
        let broker = start(&disk(1).await, 1).await;
        let topics = &broker.topics;
        topics.edit(|map| map.partitions = super::MAX_PARTITIONS);
        let internal = topics.create_internal("kind", 2, TopicOverrides::default());
        assert_eq!(internal.await.unwrap().partitions().len(), 2);
        let refused = topics.create(new_topic("t")).await;
        assert_eq!(
            refused.unwrap_err().to_string(),
            "there are 100000 partitions, and 2 more do not fit in the limit of 100000 over all topics"
        );
    });
}
