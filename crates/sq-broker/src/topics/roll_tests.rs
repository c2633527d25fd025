//! Segment rolls as seen by producers.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sq_config::{RollMode, Settings};
use sq_sim::{
    Clock, Fault, FileSystem, InMemoryFileSystem, Keep, OpKind, PathPattern, SystemClock,
    VirtualClock,
};
use sq_storage::Retention;

use super::tests::{append, append_on, append_to, new_topic};
use super::{NewTopic, Topic};
use crate::testing::{TestBroker, block_on, broker, disk, in_time, pass, try_start_with};

type Fs = InMemoryFileSystem;

/// The record size in bytes.
const RECORD: usize = 900;

/// The sync interval for tests that acknowledge before syncing.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a paced producer across rolls, after a restart if `restarts`. Returns the number of appends
/// that had to wait and the number of rolls.
async fn paced_appends(restarts: bool, set: impl Fn(&mut Settings)) -> (usize, usize) {
    let (fs, clock) = (disk(1).await, VirtualClock::new());
    let set = |config: &mut Settings| {
        config.topic.segment_bytes = 16 << 10;
        config.meta.commit_delay = Duration::from_millis(50);
        config.roll.longest_wait = Duration::from_secs(5);
        set(config);
    };
    let start = |seed| Box::pin(try_start_with(&fs, seed, Arc::new(clock.clone()), set));
    let pass = |time: Duration| {
        let clock = clock.clone();
        async move {
            for _ in 0..time.as_millis() {
                for _ in 0..50 {
                    tokio::task::yield_now().await;
                }
                clock.advance(Duration::from_millis(1));
            }
        }
    };
    let mut waited = 0;
    let mut broker = tokio::select! {
        broker = start(1) => broker.unwrap(),
        () = pass(Duration::from_mins(1)) => panic!("no start"),
    };
    let mut topic = tokio::select! {
        topic = broker.topics.create(new_topic("t")) => topic.unwrap(),
        () = pass(Duration::from_mins(1)) => panic!("no topic"),
    };
    if restarts {
        tokio::select! {
            not_durable = broker.close() => assert_eq!(not_durable, 0),
            () = pass(Duration::from_mins(1)) => panic!("no stop"),
        }
        drop((topic, broker));
        broker = tokio::select! {
            broker = start(2) => broker.unwrap(),
            () = pass(Duration::from_mins(1)) => panic!("no second start"),
        };
        topic = Arc::clone(broker.topics.current().by_name("t").unwrap());
        pass(Duration::from_secs(1)).await;
    }
    for n in 0..300 {
        let before = clock.elapsed();
        assert_eq!(append_on(&clock, &topic, RECORD).await, Ok(n));
        waited += usize::from(clock.elapsed() != before);
        pass(Duration::from_millis(20)).await;
    }
    pass(Duration::from_secs(1)).await;
    let rolls = topic.partition(0).unwrap().rolls().await.unwrap().len();
    (waited, rolls)
}

#[test]
fn appends_do_not_wait_for_metadata_if_the_successor_is_ready() {
    // Requesting the successor only at the cap makes producers, and so consumers, wait for the commit.
    block_on(async {
        let (waited, rolls) = paced_appends(false, |_| {}).await;
        assert!(rolls > 10, "{rolls}");
        // At most the first append waits, for the log to open.
        assert!(waited <= 1, "{waited} of 300 waited, {rolls} rolls");

        let reactive = |config: &mut Settings| config.roll.mode = RollMode::Reactive;
        let (waited, rolls) = paced_appends(false, reactive).await;
        assert!(waited > 10, "{waited} of 300 waited, {rolls} rolls");
    });
}

#[test]
fn the_first_roll_allows_for_slow_metadata_commits() {
    // Regression: the first successor was requested at the default soft mark, too late for slow
    // commits. After a restart there may be no topic creation to measure them by.
    block_on(async {
        let slow = |config: &mut Settings| config.meta.commit_delay = Duration::from_millis(150);
        for restarts in [false, true] {
            let (waited, rolls) = paced_appends(restarts, slow).await;
            assert!(rolls > 10, "{rolls}");
            assert_eq!(waited, 0, "of 300, {rolls} rolls, {restarts}");
        }
    });
}

#[test]
fn partitions_that_fill_together_do_not_roll_together() {
    // Regression: the first segments of all partitions had the same jitter, because a value was mixed with itself.
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let small = |config: &mut Settings| config.topic.segment_bytes = 16 << 10;
        let broker = broker(&fs, &clock, small).await;
        let topic = NewTopic {
            partitions: 8,
            ..new_topic("t")
        };
        let topic = broker.topics.create(topic).await.unwrap();
        for _ in 0..120 {
            for partition in topic.partitions() {
                in_time(&clock, append_to(partition, 100)).await.unwrap();
            }
            settle().await;
        }
        pass(&clock, Duration::from_secs(1)).await;
        let mut ends = BTreeSet::new();
        for partition in topic.partitions() {
            ends.insert(partition.rolls().await.unwrap()[0].end);
        }
        assert!(ends.len() > 1, "all of them at {ends:?}");
    });
}

const SYNCS: [OpKind; 3] = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];

/// What the rolls of an even load cost.
#[derive(Debug)]
struct Burst {
    rolls: usize,
    /// The rolls for which an append waited.
    late: usize,
    entries: usize,
    /// Without the one of each append.
    syncs: usize,
}

/// Appends to all partitions four times a second under `faults`. Eight records fill a segment.
async fn burst(partitions: u32, rounds: usize, faults: Vec<Fault>) -> Burst {
    let fs = Fs::with_clock(1, Arc::new(SystemClock));
    fs.create_dir_all("/data".as_ref()).await.unwrap();
    let set = |config: &mut Settings| {
        config.topic.segment_bytes = 16 << 10;
        config.topic.retention_ms = None;
        config.roll.longest_wait = Duration::from_mins(5);
        // As many turns as the default gives 1,000 partitions.
        config.roll.preparations = (partitions as usize).div_ceil(64);
    };
    let broker = try_start_with(&fs, 1, Arc::new(SystemClock), set).await;
    let broker = broker.unwrap();
    let topic = NewTopic {
        partitions,
        ..new_topic("t")
    };
    let topic = broker.topics.create(topic).await.unwrap();
    let round = async || {
        let appends = join_all(topic.partitions().iter().map(|p| append_to(p, 1700)));
        let (offsets, ()) = tokio::join!(appends, SystemClock.sleep(Duration::from_millis(250)));
        assert!(offsets.iter().all(Result::is_ok));
    };
    let entries = async || broker.meta.quorum().await.unwrap().high_watermark;
    round().await;
    let before = entries().await;
    fs.take_trace();
    for fault in faults {
        fs.inject(fault);
    }
    for _ in 0..rounds {
        round().await;
    }
    SystemClock.sleep(Duration::from_secs(30)).await;
    let mut rolls = Vec::new();
    for partition in topic.partitions() {
        rolls.extend(partition.rolls().await.unwrap());
    }
    let trace = fs.take_trace();
    let syncs = trace.iter().filter(|op| SYNCS.contains(&op.kind)).count();
    Burst {
        rolls: rolls.len(),
        late: rolls.iter().filter(|roll| !roll.waited.is_zero()).count(),
        entries: (entries().await - before).try_into().unwrap(),
        syncs: syncs - rounds * partitions as usize,
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_rolls_blocks_no_append_and_shares_its_commits() {
    let partitions = sq_sim::test_scale(64, 1000);
    let slow = Fault::delay(Duration::from_millis(10)).on(&SYNCS);
    let burst = Box::pin(burst(partitions, 10, vec![slow])).await;
    assert_eq!((burst.rolls, burst.late), (partitions as usize, 0));
    assert!(burst.entries < burst.rolls / 2, "{burst:?}");
    // Eight for the roll, and two for the next successor.
    assert!(burst.syncs <= 10 * burst.rolls + burst.entries, "{burst:?}");
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_still_waits_is_not_sent_again() {
    let slow = Fault::delay(Duration::from_secs(12)).on(&[OpKind::SyncData]);
    let slow = slow.path(PathPattern::Under("/data/@raft".into()));
    // A failure of the file repeats the request too.
    let full = Fault::new(sq_sim::Effect::Fail(sq_sim::Errno::Io)).on(&[OpKind::CreateNew]);
    let faults = vec![slow, full.path_ends_with(".prepared").times(3)];
    let burst = Box::pin(burst(1, 10, faults)).await;
    // The placement, the seal and the next placement.
    assert_eq!((burst.rolls, burst.entries), (1, 3));
}

#[test]
fn an_append_does_not_wait_after_all_records_expired() {
    // Regression: after retention sealed the active segment, only the next append requested a
    // successor. On a quiet topic, every record waited for a commit and a new file.
    block_on(async {
        let (fs, clock) = (disk(1).await, VirtualClock::new());
        let slow = |config: &mut Settings| {
            config.meta.commit_delay = Duration::from_millis(50);
            config.topic.segment_bytes = 1 << 20;
        };
        let broker = in_time(&clock, Box::pin(broker(&fs, &clock, slow))).await;
        let topic = in_time(&clock, broker.topics.create(new_topic("t"))).await;
        let topic = topic.unwrap();
        let partition = topic.partition(0).unwrap();
        let reader = in_time(&clock, partition.reader()).await.unwrap();
        let age = Duration::from_secs(sq_sim::test_scale(8, 60));
        let retention = Retention {
            max_age: Some(age),
            ..Retention::default()
        };
        for (n, checks) in (0..).zip([1, 1, 2, 1, 3]) {
            let before = clock.elapsed();
            assert_eq!(append_on(&clock, &topic, RECORD).await, Ok(n));
            assert_eq!(clock.elapsed(), before, "record {n}");
            for _ in 0..checks {
                pass(&clock, 2 * age).await;
                partition.retain(retention, true).await;
                assert_eq!((reader.start_offset(), reader.end_offset()), (n + 1, n + 1));
            }
        }
        // An idle log uses no disk space.
        pass(&clock, age).await;
        let is_segment = |path: &PathBuf| {
            let kind = path.extension().and_then(|e| e.to_str());
            path.starts_with("/data/t/0") && matches!(kind, Some("wal" | "prepared"))
        };
        let left: Vec<_> = fs.files().into_iter().filter(is_segment).collect();
        assert_eq!(left, [] as [PathBuf; 0]);
    });
}

#[test]
fn appends_resume_on_a_full_disk_once_records_expire() {
    let _direct = crate::testing::without_forced_journal();
    // Regression: the successor needed the emptied segment's space, but that segment was kept until
    // there was a successor. If the successor came late, only the next check deleted the segment.
    block_on(async {
        for checks in [1, 2] {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let small = |config: &mut Settings| config.topic.segment_bytes = 64 << 10;
            let broker = broker(&fs, &clock, small).await;
            let topic = in_time(&clock, broker.topics.create(new_topic("t"))).await;
            let topic = topic.unwrap();
            let partition = topic.partition(0).unwrap();
            assert_eq!(append_on(&clock, &topic, RECORD).await, Ok(0));
            fs.set_free_space(Some(100 << 10));
            let mut end = 1;
            while append_on(&clock, &topic, RECORD).await.is_ok() {
                end += 1;
                assert!(end < 1_000);
            }
            let age = Duration::from_secs(sq_sim::test_scale(8, 60));
            let retention = Retention {
                max_age: Some(age),
                ..Retention::default()
            };
            for _ in 0..checks {
                pass(&clock, 2 * age).await;
                partition.retain(retention, true).await;
            }
            pass(&clock, age).await;
            if checks == 1 {
                fs.set_free_space(Some(0));
                // Appends are rejected only until a file is freed.
                let mut refused = 0;
                while append_on(&clock, &topic, RECORD).await.is_err() {
                    refused += 1;
                    assert!(refused < 5);
                    pass(&clock, Duration::from_secs(1)).await;
                }
                assert!(refused > 0);
                end += 1;
            }
            for n in end..end + 10 {
                assert_eq!(append_on(&clock, &topic, RECORD).await, Ok(n), "{checks}");
            }
        }
    });
}

/// Runs all ready tasks without advancing the clock.
async fn settle() {
    for _ in 0..2_000 {
        tokio::task::yield_now().await;
    }
}

async fn start_with_small_segments(fs: &Fs, clock: &VirtualClock, seed: u64) -> TestBroker {
    let set = |config: &mut Settings| {
        config.sync_interval = Some(SYNC_INTERVAL);
        config.topic.segment_bytes = 16 << 10;
        config.roll.longest_wait = Duration::from_secs(5);
    };
    let broker = try_start_with(fs, seed, Arc::new(clock.clone()), set).await;
    broker.unwrap()
}

async fn segments(topic: &Topic) -> usize {
    let reader = topic.partition(0).unwrap().reader().await.unwrap();
    reader.segments().len()
}

/// A deterministic broker whose log holds `records` records.
async fn filled(records: u64) -> (Fs, VirtualClock, TestBroker, Arc<Topic>) {
    let (fs, clock) = (disk(1).await, VirtualClock::new());
    let broker = start_with_small_segments(&fs, &clock, 1).await;
    let topic = broker.topics.create(new_topic("t")).await.unwrap();
    for n in 0..records {
        assert_eq!(append_on(&clock, &topic, RECORD).await, Ok(n));
        settle().await;
    }
    (fs, clock, broker, topic)
}

#[test]
fn a_log_keeps_rolling_if_power_loss_drops_only_the_crossing_record() {
    // Regression: the log kept appending to the sealed segment and could never roll, so all appends
    // failed once it was full, even after a restart.
    block_on(async {
        let mut room = 10;
        while segments(&filled(room + 1).await.3).await < 2 {
            room += 1;
        }
        let (fs, clock, broker, topic) = filled(room).await;
        // Sync the existing records. The next one is the crossing record, acknowledged before it is synced.
        clock.advance(2 * SYNC_INTERVAL);
        settle().await;
        fs.take_trace();
        assert_eq!(append(&topic, RECORD).await, Ok(room));
        settle().await;
        let commits =
            |op: &sq_sim::Op| op.kind == OpKind::SyncData && op.path.starts_with("/data/@raft");
        let trace = fs.take_trace();
        assert!(trace.iter().any(commits), "the seal is not committed");
        fs.power_loss(Keep::None);
        drop((broker, topic));

        let broker = start_with_small_segments(&fs, &clock, 2).await;
        let current = broker.topics.current();
        let topic = current.by_name("t").unwrap();
        for n in room..3 * room {
            let offset = n + sq_storage::wal::MAX_UNSYNCED_OFFSETS;
            assert_eq!(append_on(&clock, topic, RECORD).await, Ok(offset));
            settle().await;
        }
        assert!(segments(topic).await > 2);
        broker.close().await;
    });
}
