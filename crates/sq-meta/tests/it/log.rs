//! A single-voter log on a simulated disk.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sq_meta::{
    BrokerId, MetaLog, MetaLogConfig, MetaLogPeers, NewPartition, OpenError, Operation, Outcome,
    PartitionId, Rejection, SegmentId, StartError, StoreConfig, SubmitError, Transport,
};
use sq_sim::{
    Clock, Effect, Errno, Fault, FileSystem, InMemoryFileSystem, Keep, OpKind, SystemClock,
    VirtualClock,
};
use sq_storage::journal::unjournaled;
use sq_storage::{Reserve, SegmentIds};
use tokio::task::JoinSet;

use crate::support::{block_on, broker, new_topic, segment, topic_id};

type Log = MetaLog;

fn config(seed: u64) -> MetaLogConfig {
    MetaLogConfig {
        store: StoreConfig {
            segment_bytes: 4096,
            segment_ids: SegmentIds::seeded(seed),
            clock: Arc::new(VirtualClock::new()),
            ..StoreConfig::new("/data/@raft")
        },
        snapshot_every: 20,
        ..MetaLogConfig::new(BrokerId(0), "/data/@raft")
    }
}

async fn try_start(fs: &InMemoryFileSystem, seed: u64) -> Result<Log, StartError> {
    MetaLog::start(unjournaled(Arc::new(fs.for_this_process())), config(seed)).await
}

async fn start(fs: &InMemoryFileSystem, seed: u64) -> Log {
    try_start(fs, seed).await.unwrap()
}

/// A log with broker 0 and a topic of one partition.
async fn begin(fs: &InMemoryFileSystem) -> Log {
    let log = start(fs, 1).await;
    log.submit(Operation::RegisterBroker(broker(0)))
        .await
        .unwrap();
    let partitions = vec![NewPartition::empty(BrokerId(0), segment(1, &[0]))];
    let created = log
        .submit(Operation::CreateTopic(new_topic(1, "orders", partitions)))
        .await;
    assert_eq!(created.unwrap(), Outcome::TopicCreated { repeated: false });
    log
}

fn orders() -> PartitionId {
    PartitionId {
        topic: topic_id(1),
        partition: 0,
    }
}

async fn roll(log: &Log, from: u64, end: u64) {
    let (partition, epoch) = (orders(), 0);
    log.submit(Operation::PrepareSegment {
        partition,
        epoch,
        predecessor: SegmentId(from),
        attempt: 0,
        successor: segment(from + 1, &[0]),
    })
    .await
    .unwrap();
    log.submit(Operation::SealSegment {
        partition,
        epoch,
        segment: SegmentId(from),
        end,
        successor: SegmentId(from + 1),
    })
    .await
    .unwrap();
}

#[test]
fn acknowledged_commands_survive_a_restart_or_power_loss() {
    block_on(async {
        for clean in [true, false] {
            let fs = InMemoryFileSystem::new(1);
            let log = begin(&fs).await;
            for n in 1..40 {
                roll(&log, n, n * 10).await;
            }
            let state = log.state();
            if clean {
                log.shut_down().await;
            } else {
                fs.power_loss(Keep::None);
            }
            drop(log);
            let log = start(&fs, 2).await;
            assert_eq!(*log.state(), *state, "clean: {clean}");
            roll(&log, 40, 400).await;
            assert_eq!(log.state().partition(orders()).unwrap().sealed.len(), 40);
        }
    });
}

#[test]
fn a_crash_during_startup_or_submit_loses_no_acknowledged_command() {
    let ids = |log: &Log| log.state().next_producer_id();
    for at in sq_sim::test_sample(5, (0..400).step_by(3)) {
        let fs = InMemoryFileSystem::new(at);
        fs.crash_after(at);
        let mut answered = 0;
        block_on(async {
            let Ok(log) = try_start(&fs, at).await else {
                return;
            };
            for _ in 0..30 {
                let command = Operation::AllocateProducerIds { count: 10 };
                match log.submit(command).await {
                    Ok(Outcome::ProducerIds(ids)) => answered = ids.end,
                    Ok(other) => panic!("{other:?}"),
                    Err(_) => return,
                }
            }
        });
        fs.power_loss(Keep::Mixed);
        block_on(async {
            let log = start(&fs, at + 1).await;
            let found = ids(&log);
            assert!(
                found == answered || found == answered + 10,
                "{at}: {found}, {answered}"
            );
        });
    }
}

#[test]
fn submit_returns_the_state_machines_refusal() {
    block_on(async {
        let log = begin(&InMemoryFileSystem::new(1)).await;
        let abandon = Operation::AbandonSegment {
            partition: orders(),
            epoch: 0,
            segment: SegmentId(9),
        };
        let Err(SubmitError::Refused(refusal)) = log.submit(abandon).await else {
            panic!("not refused")
        };
        assert_eq!(refusal, Rejection::NotPrepared(SegmentId(9)));
    });
}

#[test]
fn watchers_see_a_change_before_submit_returns() {
    block_on(async {
        let log = begin(&InMemoryFileSystem::new(1)).await;
        let mut seen = log.watch();
        seen.mark_unchanged();
        log.submit(Operation::AllocateProducerIds { count: 5 })
            .await
            .unwrap();
        assert!(seen.has_changed().unwrap());
        assert_eq!(seen.borrow_and_update().next_producer_id(), 5);
        // A no-op wakes no watcher.
        log.submit(Operation::SkipProducerIds { below: 2 })
            .await
            .unwrap();
        assert!(!seen.has_changed().unwrap());
        // A state that someone holds stays as it is.
        let held = log.state();
        log.submit(Operation::AllocateProducerIds { count: 5 })
            .await
            .unwrap();
        assert_eq!(held.next_producer_id(), 5);
        assert_eq!(log.state().next_producer_id(), 10);
    });
}

#[test]
fn many_submissions_at_once_are_all_answered() {
    block_on(async {
        let log = begin(&InMemoryFileSystem::new(1)).await;
        let submit = |log: Log| async move {
            match log
                .submit(Operation::AllocateProducerIds { count: 1 })
                .await
            {
                Ok(Outcome::ProducerIds(ids)) => ids.start,
                other => panic!("{other:?}"),
            }
        };
        let tasks: Vec<_> = (0..200)
            .map(|_| tokio::spawn(submit(log.clone())))
            .collect();
        let mut given = Vec::new();
        for task in tasks {
            given.push(task.await.unwrap());
        }
        given.sort_unstable();
        assert_eq!(given, (0..200).collect::<Vec<_>>());
    });
}

#[test]
fn a_log_resumes_after_its_disk_recovers() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let log = begin(&fs).await;
        let allocate = || log.submit(Operation::AllocateProducerIds { count: 10 });
        allocate().await.unwrap();
        fs.inject(
            Fault::new(Effect::Fail(Errno::NoSpace))
                .on(&[OpKind::WriteAt])
                .always(),
        );
        assert!(matches!(allocate().await, Err(SubmitError::Unknown(_))));
        assert!(matches!(allocate().await, Err(SubmitError::Unavailable(_))));
        assert_eq!(
            log.state().next_producer_id(),
            10,
            "what was applied can be read"
        );
        fs.clear_faults();
        let Ok(Outcome::ProducerIds(ids)) = allocate().await else {
            panic!("not well")
        };
        assert!(
            ids.start == 10 || ids.start == 20,
            "the one in between may have taken place"
        );
        fs.power_loss(Keep::None);
        let log = start(&fs, 2).await;
        assert_eq!(log.state().next_producer_id(), ids.end);
    });
}

#[test]
fn a_single_voter_is_readable_on_a_full_disk_and_resumes_later() {
    // A start rewrites the vote. If that were required on a full disk, nothing could be read or deleted.
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let log = begin(&fs).await;
        roll(&log, 1, 10).await;
        let state = log.state();
        drop(log);
        fs.power_loss(Keep::None);
        fs.set_free_space(Some(0));
        let log = MetaLog::open(unjournaled(Arc::new(fs.clone())), config(2))
            .await
            .unwrap();
        assert_eq!(*log.state(), *state, "all that was committed");
        let allocate = || log.submit(Operation::AllocateProducerIds { count: 10 });
        let refused = allocate().await;
        assert!(
            matches!(refused, Err(SubmitError::Unavailable(_))),
            "{refused:?}"
        );
        assert_eq!(*log.state(), *state);
        fs.set_free_space(None);
        assert_eq!(allocate().await.unwrap(), Outcome::ProducerIds(0..10));
        roll(&log, 2, 20).await;
        log.shut_down().await;
        let log = start(&fs, 3).await;
        assert_eq!(log.state().next_producer_id(), 10);
        assert_eq!(log.state().partition(orders()).unwrap().sealed.len(), 2);
    });
}

#[test]
fn the_reserve_keeps_the_log_writable_on_a_full_disk() {
    // If other data fills the disk, the reserve must be released for metadata too, so that a topic can be deleted.
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        begin(&fs).await.shut_down().await;
        let mut active = 1;
        for (seed, was_full_at_start) in [(2, false), (3, true)] {
            // Acquired before the log opens, as in the broker.
            fs.set_free_space(None);
            let reserve_fs = Arc::new(fs.for_this_process());
            let clock = Arc::new(VirtualClock::new());
            let taken = Reserve::take(reserve_fs.clone(), clock, "/data/@reserve", 1 << 20);
            let reserve = taken.await.unwrap();
            assert!(!reserve.is_given_back());
            fs.set_free_space(was_full_at_start.then_some(0));
            let mut config = config(seed);
            config.store.reserve = Some(reserve.clone());
            // So that a command, not a snapshot, runs out of space.
            config.snapshot_every = 1000;
            let log = MetaLog::start(unjournaled(reserve_fs), config)
                .await
                .unwrap();
            assert_eq!(reserve.is_given_back(), was_full_at_start);
            fs.set_free_space(Some(fs.free_space().unwrap_or(0)));
            for _ in 0..100 {
                roll(&log, active, active * 10).await;
                active += 1;
            }
            assert!(reserve.is_given_back());
            log.shut_down().await;
        }
    });
}

#[test]
fn shutdown_before_the_background_start_releases_the_files() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let log = begin(&fs).await;
        log.shut_down().await;
        let read = MetaLog::open(unjournaled(Arc::new(fs.clone())), config(2))
            .await
            .unwrap();
        // Before the background start has run.
        read.shut_down().await;
        let log = start(&fs, 3).await;
        roll(&log, 1, 10).await;
        tokio::task::yield_now().await;
        let refused = read
            .submit(Operation::AllocateProducerIds { count: 1 })
            .await;
        assert!(matches!(refused, Err(SubmitError::ShutDown)));
    });
}

#[test]
fn submit_fails_after_shutdown() {
    block_on(async {
        let log = begin(&InMemoryFileSystem::new(1)).await;
        log.shut_down().await;
        let refused = log
            .submit(Operation::AllocateProducerIds { count: 1 })
            .await;
        assert!(matches!(refused, Err(SubmitError::ShutDown)));
        log.shut_down().await;
    });
}

#[test]
fn commit_delay_adds_to_each_submissions_latency() {
    block_on(async {
        let fs = Arc::new(InMemoryFileSystem::new(1));
        let mut config = config(1);
        config.store.clock = Arc::new(SystemClock);
        config.commit_delay = Duration::from_millis(500);
        let log = MetaLog::start(unjournaled(fs), config).await.unwrap();
        let began = SystemClock.now();
        // Concurrent commands wait concurrently.
        let (a, b) = tokio::join!(
            log.submit(Operation::AllocateProducerIds { count: 1 }),
            log.submit(Operation::AllocateProducerIds { count: 1 }),
        );
        a.and(b).unwrap();
        assert_eq!(began.elapsed().as_millis() / 10, 50);
    });
}

#[test]
fn a_damaged_log_fails_startup_with_its_path() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let log = begin(&fs).await;
        for n in 1..5 {
            roll(&log, n, n).await;
        }
        log.shut_down().await;
        let journal = fs
            .files()
            .into_iter()
            .find(|p| p.extension().is_some_and(|e| e == "wal"));
        // More than a sync marker, whose loss is harmless.
        for position in 200..264 {
            fs.flip_bit(journal.as_ref().unwrap(), position, 1).unwrap();
        }
        let refused = try_start(&fs, 2).await.unwrap_err();
        assert!(
            matches!(refused, StartError::Open(OpenError::Journal(_))),
            "{refused}"
        );
        assert!(
            refused.to_string().contains("/data/@raft/log/0/"),
            "{refused}"
        );
    });
}

#[test]
fn a_vote_without_its_log_fails_startup() {
    // If it were taken for a new node, the start would wait forever for a leader.
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        begin(&fs).await.shut_down().await;
        for file in fs.files() {
            if !file.ends_with("vote") {
                fs.remove_file(&file).await.unwrap();
            }
        }
        let refused = try_start(&fs, 2).await.unwrap_err();
        assert!(
            refused.to_string().contains("the log was lost"),
            "{refused}"
        );
    });
}

#[test]
fn file_operations_are_deterministic() {
    let trace = || {
        let fs = InMemoryFileSystem::new(1);
        block_on(async {
            let log = begin(&fs).await;
            for n in 1..15 {
                roll(&log, n, n).await;
            }
            log.shut_down().await;
        });
        fs.trace_text()
    };
    assert_eq!(trace(), trace());
}

#[test]
fn a_commit_is_one_synced_write_and_its_marker() {
    block_on(async {
        let fs = InMemoryFileSystem::new(1);
        let log = begin(&fs).await;
        for count in 1..10 {
            fs.take_trace();
            log.submit(Operation::AllocateProducerIds { count })
                .await
                .unwrap();
            let kinds: Vec<_> = fs.trace().iter().map(|op| op.kind).collect();
            assert_eq!(kinds, [OpKind::WriteAt, OpKind::SyncData, OpKind::WriteAt]);
        }
    });
}

/// Submits `count` commands at once while a sync takes a second. Every third one is refused.
/// Returns the number of entries that they took.
async fn submit_at_once(peers: Option<MetaLogPeers>, count: u32) -> u64 {
    let fs = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
    let config = MetaLogConfig { peers, ..config(1) };
    let log = MetaLog::start(unjournaled(Arc::new(fs.clone())), config)
        .await
        .unwrap();
    SystemClock.sleep(Duration::from_secs(5)).await;
    let before = log.quorum().await.unwrap().applied;
    fs.inject(Fault::delay(Duration::from_secs(1)).on(&[OpKind::SyncData]));
    let submit = |n: u32| {
        let log = log.clone();
        async move {
            if n.is_multiple_of(3) {
                let topic = topic_id(9);
                let result = log.submit(Operation::DeleteTopic { topic }).await;
                assert!(matches!(result, Err(SubmitError::Refused(_))), "{result:?}");
            } else {
                let result = log
                    .submit(Operation::AllocateProducerIds { count: n })
                    .await;
                let Ok(Outcome::ProducerIds(ids)) = result else {
                    panic!("{result:?}")
                };
                assert_eq!(ids.end - ids.start, i64::from(n));
            }
        }
    };
    let submits: JoinSet<_> = (0..count).map(submit).collect();
    submits.join_all().await;
    SystemClock.sleep(Duration::from_secs(1)).await;
    log.quorum().await.unwrap().applied - before
}

#[test]
fn concurrent_commands_share_an_entry_and_get_their_own_results() {
    let entries = block_on(submit_at_once(None, 1000));
    assert!((1..=3).contains(&entries), "{entries}");
}

#[derive(Debug)]
struct NoPeers;

#[async_trait::async_trait]
impl Transport for NoPeers {
    async fn call(&self, _: BrokerId, _: Bytes) -> std::io::Result<Bytes> {
        Err(std::io::ErrorKind::NotConnected.into())
    }
}

#[test]
fn a_write_does_not_time_out_while_earlier_ones_commit() {
    let peers = MetaLogPeers {
        voters: [BrokerId(0)].into(),
        transport: Arc::new(NoPeers),
        heartbeat: Duration::from_millis(100),
    };
    assert_eq!(block_on(submit_at_once(Some(peers), 10)), 10);
}
