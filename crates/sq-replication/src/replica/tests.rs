//! The replica store on a slow simulated disk, in virtual time.

mod bypass;
mod staging;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sq_meta::{SegmentId, TopicId};
use sq_sim::{Effect, Errno, Fault, InMemoryFileSystem, OpKind, SystemClock};
use sq_storage::journal::{JournalConfig, unjournaled};
use sq_storage::log::Executor;

use super::*;
use crate::model::entry::{Entry, StateSnapshot};
use crate::model::messages::Append;

const BURST: usize = 120;
const DELAY: Duration = Duration::from_millis(10);

fn first_append() -> Call {
    Call::Append(Append {
        is_archive: false,
        is_only_copy: false,
        sync_interval_ms: None,
        base: 0,
        high_watermark: 0,
        segment_bytes: 1 << 16,
        entries: vec![Entry::new("record".into(), 1, 0)],
    })
}

fn preparation() -> Call {
    Call::Prepare(Prepare {
        snapshot: StateSnapshot::default(),
        background: true,
        segment_bytes: Some(1 << 16),
        ..Prepare::default()
    })
}

async fn open(slow: OpKind) -> Arc<Store> {
    let clock = Arc::new(SystemClock);
    let fs = Arc::new(InMemoryFileSystem::with_clock(1, clock.clone()));
    let (config, state) = (WalConfig::new("/data"), MetaState::default());
    let store = Store::open(unjournaled(fs.clone()), clock, config, &state, None).await;
    fs.inject(Fault::delay(DELAY).on(&[slow]));
    Arc::new(store.unwrap())
}

fn key(partition: u32) -> SegmentKey {
    let topic = TopicId::from_random(1);
    SegmentKey::new(PartitionId { topic, partition }, 0, SegmentId(1))
}

/// Sends a burst from leader 1, then one call from `leader`, each for a new replica. Returns their latencies.
async fn latencies(burst: Call, leader: u32, last: Call) -> BTreeMap<usize, Duration> {
    let store = open(OpKind::SyncDir).await;
    let began = SystemClock.now();
    let calls = std::iter::repeat_n((1, burst), BURST).chain([(leader, last)]);
    let replies = (0..).zip(calls).map(|(partition, (leader, call))| {
        let reply = store.clone().call(BrokerId(leader), key(partition), call);
        async move {
            reply.await.unwrap();
            (partition as usize, SystemClock.now() - began)
        }
    });
    replies.collect::<FuturesUnordered<_>>().collect().await
}

#[tokio::test(start_paused = true)]
async fn only_a_large_write_back_is_progress_for_the_appends_that_wait() {
    for (bytes, completed) in [(1000, u64::MAX), (500_000, 0)] {
        let (clock, config) = (Arc::new(SystemClock), WalConfig::new("/data"));
        let fs = unjournaled(Arc::new(InMemoryFileSystem::with_clock(1, clock.clone())));
        let executor = Executor::Runtime(tokio::runtime::Handle::current());
        let started = fs.start(JournalConfig::new(&config, clock.clone()), executor);
        let _journal = started.await.unwrap();
        fs.allow_cache();
        let store = Store::open(fs, clock, config, &MetaState::default(), None).await;
        let store = Arc::new(store.unwrap());
        let prepare = Prepare {
            sync_interval_ms: Some(10_000),
            segment_bytes: Some(1 << 20),
            ..Prepare::default()
        };
        let append = Call::Append(Append {
            is_archive: false,
            is_only_copy: false,
            sync_interval_ms: Some(10_000),
            base: 0,
            high_watermark: 0,
            segment_bytes: 1 << 20,
            entries: vec![Entry::new(vec![0; bytes].into(), 1, 0)],
        });
        let call = |call| store.clone().call(BrokerId(1), key(0), call);
        call(Call::Prepare(prepare)).await.unwrap();
        SystemClock.sleep(DELAY).await;
        call(append).await.unwrap();
        store.take_earliest_completed();
        call(Call::Sync(())).await.unwrap();
        assert_eq!(store.take_earliest_completed(), completed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_answered_gradually() {
    for call in [first_append, preparation] {
        let took = latencies(call(), 1, call()).await;
        assert!(took[&0] * 4 < took[&BURST], "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn leaders_take_turns() {
    for call in [first_append, preparation] {
        let took = latencies(call(), 2, call()).await;
        assert!(took[&BURST] <= took[&0] * 2, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_delays_no_other_kind_of_creation() {
    let urgent = Call::Prepare(Prepare {
        segment_bytes: Some(1 << 16),
        ..Prepare::default()
    });
    for (burst, last) in [
        (preparation(), urgent),
        (first_append(), preparation()),
        (preparation(), first_append()),
    ] {
        let took = latencies(burst, 1, last).await;
        assert!(took[&BURST] <= took[&0] * 2, "{took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn neither_small_nor_large_staged_appends_wait_for_a_flood_of_the_others() {
    for (flood_bytes, last_bytes) in [(64 << 10, 200), (8_000, 64 << 10)] {
        let store = open(OpKind::SyncData).await;
        store.staging.prepare_file(&store.disk).await.unwrap();
        let count = (8 << 20) / flood_bytes;
        let sizes = std::iter::repeat_n(flood_bytes, count).chain([last_bytes]);
        let appends = (0..).zip(sizes).map(async |(partition, bytes)| {
            let append = Append {
                entries: vec![Entry::new(vec![0; bytes].into(), 1, 0)],
                ..Append::default()
            };
            let staged = store.staging.append(key(partition), append, u64::MAX);
            assert!(staged.await.unwrap());
            bytes
        });
        let done: Vec<_> = appends.collect::<FuturesUnordered<_>>().collect().await;
        let passed = done.iter().take_while(|bytes| **bytes != last_bytes);
        assert!(passed.sum::<usize>() < 2 << 20);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_catalog_write_fails_no_other() {
    let store = open(OpKind::SyncData).await;
    // The second call writes the third's record along with its own.
    let [_, second, third] = [0, 1, 2].map(|n| {
        let store = store.clone();
        tokio::spawn(async move { store.catalog.write(Record::created(key(n), None)).await })
    });
    SystemClock.sleep(DELAY * 3 / 2).await;
    second.abort();
    assert!(second.await.is_err());
    third.await.unwrap().unwrap();
    assert!(store.was_created(key(2)));
    let reopened = Catalog::open(&store.disk, Vec::new(), |_| false)
        .await
        .unwrap();
    assert!(reopened.contents.lock().created.contains(&key(2)));
}

async fn reopen(fs: &InMemoryFileSystem) -> Arc<Store> {
    let config = WalConfig {
        recovery_point_bytes: 1000,
        ..WalConfig::new("/data")
    };
    let (fs, state) = (Arc::new(fs.for_this_process()), MetaState::default());
    let store = Store::open(unjournaled(fs), Arc::new(SystemClock), config, &state, None)
        .await
        .unwrap();
    store.find_missing().await.unwrap();
    Arc::new(store)
}

fn entries(offsets: std::ops::Range<u64>) -> Vec<Entry> {
    let entry = |offset| {
        let mut entry = Entry::new(vec![7; 500].into(), 1, 0);
        entry.offset = offset;
        entry
    };
    offsets.map(entry).collect()
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_step_of_an_install_keeps_the_old_or_the_new_replica() {
    let source = |from| async move { Ok(entries(from..4)) };
    for stop in sq_sim::Stop::ALL {
        for step in sq_sim::test_sample(5, 0..) {
            let fs = InMemoryFileSystem::new(step);
            let store = reopen(&fs).await;
            store.install(key(0), 0..2, source).await.unwrap();
            fs.crash_after(step);
            let is_installed = store.install(key(0), 0..4, source).await.is_ok();
            let is_last = !fs.is_crashed();
            drop(store);
            stop.strike(&fs);
            let store = reopen(&fs).await;
            let replica = store.get(key(0)).expect("the replica is lost");
            let reader = replica.reader(&store.disk).await.unwrap();
            let records = reader.read(0, 1 << 20).await.unwrap().len();
            assert!(
                records == 4 || records == 2 && !is_installed,
                "{stop:?} at {step}: {records}"
            );
            if is_last {
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_at_any_step_of_a_deletion_leaves_the_whole_log_or_none_of_it() {
    let source = |from| async move { Ok(entries(from..4)) };
    for step in 0.. {
        let fs = InMemoryFileSystem::new(step);
        let store = reopen(&fs).await;
        store.install(key(0), 0..4, source).await.unwrap();
        let dir = store.disk.path(&key(0).to_string());
        let whole = store.disk.list(&dir.join("0")).await.unwrap();
        fs.crash_after(step);
        let is_last = store.remove(key(0), 0).await.is_ok();
        drop(store);
        sq_sim::Stop::Process.strike(&fs);
        let store = reopen(&fs).await;
        let left = store.disk.list(&dir.join("0")).await.unwrap();
        assert!(left == whole || left.is_empty(), "at {step}: {left:?}");
        assert_eq!(store.intact_size(key(0)).is_some(), left == whole);
        for key in store.keys() {
            store.remove(key, 0).await.unwrap();
        }
        assert!(fs.list_dir(&dir).await.is_err(), "at {step}");
        if is_last {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_shortened_replica_does_not_answer_a_fence_as_intact() {
    for len in [0, 10, 32, 700] {
        let fs = InMemoryFileSystem::new(1);
        let store = reopen(&fs).await;
        for offset in 0..10 {
            let append = Append {
                base: 0,
                high_watermark: 0,
                segment_bytes: 1 << 16,
                entries: entries(offset..offset + 1),
                is_archive: false,
                is_only_copy: false,
                sync_interval_ms: None,
            };
            store
                .clone()
                .call(BrokerId(1), key(0), Call::Append(append))
                .await
                .unwrap();
        }
        SystemClock.sleep(DELAY).await;
        drop(store);
        fs.process_crash();
        let path = format!("/data/{}/0/{:020}.wal", key(0), 0);
        fs.write_file(&path, &fs.read_file(&path).unwrap()[..len])
            .unwrap();
        if len < 32 {
            // The catalog and the manifest are evidence enough.
            fs.delete_file(path.replace(".wal", ".point")).unwrap();
        }
        for _ in 0..2 {
            match reopen(&fs)
                .await
                .call(BrokerId(1), key(0), Call::Fence(1))
                .await
            {
                Ok(response) => assert!(response.extent.unwrap().damaged, "{len} bytes"),
                Err(error) => assert!(matches!(error, ReplicaError::Damaged(_)), "{error}"),
            }
            fs.process_crash();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_scrub_has_a_replica_repaired_only_for_a_bad_sector() {
    let source = |from| async move { Ok(entries(from..4)) };
    // Without its manifest, a replica does not open.
    for (file, errno, times, is_damaged) in [
        (".wal", Errno::Io, 3, false),
        (".wal", Errno::Io, u64::MAX, true),
        ("manifest", Errno::Io, 3, false),
        ("manifest", Errno::TooManyOpenFiles, u64::MAX, false),
        ("manifest", Errno::Io, u64::MAX, true),
    ] {
        let fs = InMemoryFileSystem::new(1);
        reopen(&fs)
            .await
            .install(key(0), 0..4, source)
            .await
            .unwrap();
        fs.process_crash();
        let store = reopen(&fs).await;
        let fault = Fault::new(Effect::Fail(errno)).on(&[OpKind::ReadAt]);
        let scrub = sq_storage::Scrub::new(Arc::new(SystemClock), std::num::NonZeroU64::MAX);
        fs.inject(fault.path_ends_with(file).times(times));
        store.scrub(&scrub, key(0), 4).await;
        assert_eq!(
            store.is_damaged(key(0)),
            Some(is_damaged),
            "{file} {errno:?} {times}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_fence_refuses_queued_and_later_appends() {
    let (driver, task) = driver::Driver::new(open(OpKind::SyncData).await, Arc::default());
    let task = tokio::spawn(task.run(Arc::new(SystemClock), || None));
    let call = |partition, call| driver.call(BrokerId(1), key(partition), call);
    let [fenced, other] = [0, 1].map(|partition| call(partition, first_append()));
    SystemClock.sleep(DELAY / 2).await;
    for partition in [0, 2] {
        call(partition, Call::Fence(1)).await.unwrap();
        assert_eq!(
            call(partition, first_append()).await,
            Err(ReplicaError::Fenced(1))
        );
    }
    // The writes in flight outlive the driver.
    drop(driver);
    assert_eq!(fenced.await, Err(ReplicaError::Fenced(1)));
    other.await.unwrap();
    task.await.unwrap();
}
