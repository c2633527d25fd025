//! Appends that go straight into the journal or its cache.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use sq_sim::{PathPattern, Stop};
use sq_storage::SegmentIds;
use sq_storage::journal::RunningJournal;
use tokio::task::JoinHandle;

use super::*;
use crate::replica::driver::Driver;
use crate::replica::file::write::Write;

struct Broker {
    store: Arc<Store>,
    driver: Driver,
    task: JoinHandle<()>,
    journal: RunningJournal,
    sync_interval_ms: Option<u32>,
    end: u64,
}

fn entry(offset: u64) -> Entry {
    // Some are too large for the bypass.
    let bytes = if offset % 23 == 22 { 70_000 } else { 300 };
    let mut entry = Entry::new(vec![offset.to_le_bytes()[0]; bytes].into(), 1, 0);
    entry.offset = offset;
    entry
}

impl Broker {
    async fn start(fs: &InMemoryFileSystem, sync_interval_ms: Option<u32>) -> Self {
        let (clock, config) = (Arc::new(SystemClock), WalConfig::new("/data"));
        let fs = unjournaled(Arc::new(fs.for_this_process()));
        let mut journal = JournalConfig::new(&config, clock.clone());
        journal.direct_files = 0;
        let executor = Executor::Runtime(tokio::runtime::Handle::current());
        let journal = fs.start(journal, executor).await.unwrap();
        fs.allow_cache();
        let store = Store::open(fs, clock.clone(), config, &MetaState::default(), None).await;
        let store = Arc::new(store.unwrap());
        let (driver, task) = Driver::new(store.clone(), Arc::default());
        Self {
            store,
            driver,
            task: tokio::spawn(task.run(clock, || None)),
            journal,
            sync_interval_ms,
            end: 0,
        }
    }

    /// One whose replica has four entries, and a bypass.
    async fn busy(fs: &InMemoryFileSystem, sync_interval_ms: Option<u32>) -> Self {
        let mut broker = Self::start(fs, sync_interval_ms).await;
        for _ in 0..4 {
            broker.append(1).await.unwrap();
            SystemClock.sleep(DELAY).await;
        }
        broker
    }

    fn call(&self, call: Call) -> Reply {
        self.driver.call(BrokerId(1), key(0), call)
    }

    fn append(&mut self, count: u64) -> Reply {
        self.end += count;
        self.call(Call::Append(Append {
            segment_bytes: 1 << 20,
            entries: (self.end - count..self.end).map(entry).collect(),
            sync_interval_ms: self.sync_interval_ms,
            ..Append::default()
        }))
    }

    /// The number of readable entries, which must be the right ones.
    async fn checked_end(&self) -> u64 {
        let replica = self.store.get(key(0)).unwrap();
        let reader = replica.reader(&self.store.disk).await.unwrap();
        for offset in 0..reader.end_offset() {
            let frame = reader.read(offset, 1).await.unwrap().remove(0);
            assert_eq!(envelope::decode_envelope(&frame).unwrap().0, entry(offset));
        }
        reader.end_offset()
    }
}

fn disk(seed: u64) -> InMemoryFileSystem {
    InMemoryFileSystem::with_clock(seed, Arc::new(SystemClock))
}

#[tokio::test(start_paused = true)]
async fn a_busy_replica_needs_no_task_and_still_checks_its_fence() {
    for interval in [None, Some(10_000)] {
        let fs = disk(1);
        let mut broker = Broker::busy(&fs, interval).await;
        broker.task.abort();
        let stored = broker.store.totals.stored.load(Relaxed);
        for reply in [broker.append(1), broker.append(2)] {
            reply.await.unwrap();
        }
        assert_eq!(broker.checked_end().await, 7);
        let added = broker.store.totals.stored.load(Relaxed) - stored;
        assert_eq!(added, 3 * envelope::stored_bytes(&entry(0)));
        fs.inject(Fault::delay(DELAY));
        let late = broker.append(1);
        let extent = broker.call(Call::Fence(1)).await.unwrap().extent.unwrap();
        assert_eq!((extent.end, late.await), (7, Err(ReplicaError::Fenced(1))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_queued_append_does_not_pin_the_buffer_that_it_came_in() {
    for must_copy in [false, true] {
        let broker = Broker::start(&disk(1), None).await;
        let buffer = Bytes::from(vec![0; 10_000]);
        let append = Append {
            segment_bytes: 1 << 20,
            entries: vec![Entry::new(buffer.slice(..300), 1, 0)],
            ..Append::default()
        };
        let write = Write::new(broker.store.clone(), BrokerId(1), key(0), &append).unwrap();
        write.replica.enqueue(append, must_copy, &mut None).unwrap();
        assert_eq!(buffer.is_unique(), must_copy);
    }
}

#[tokio::test(start_paused = true)]
async fn an_append_that_may_not_be_cached_leaves_a_cached_bypass() {
    let fs = disk(1);
    let mut broker = Broker::busy(&fs, Some(10_000)).await;
    broker.append(1).await.unwrap();
    broker.sync_interval_ms = None;
    broker.append(1).await.unwrap();
    fs.power_loss(sq_sim::Keep::None);
    assert_eq!(Broker::start(&fs, None).await.checked_end().await, 6);
}

#[tokio::test(start_paused = true)]
async fn a_replica_whose_bypass_is_in_use_is_not_idle() {
    let mut broker = Broker::busy(&disk(1), None).await;
    for (appends, is_marked) in [(true, false), (true, false), (true, false), (false, true)] {
        if appends {
            broker.append(1).await.unwrap();
        }
        broker.store.mark_idle().await.unwrap();
        assert_eq!(broker.store.work().appended.lock().is_empty(), is_marked);
    }
    broker.append(1).await.unwrap();
    assert_eq!(broker.checked_end().await, 8);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_rests_after_a_burst_gets_a_recovery_point() {
    for interval in [None, Some(10_000)] {
        let fs = disk(1);
        let mut broker = Broker::busy(&fs, interval).await;
        broker.append(350).await.unwrap();
        for has_point in [false, true] {
            for _ in 0..40 {
                broker.store.mark_idle().await.unwrap();
                SystemClock.sleep(Duration::from_secs(1)).await;
            }
            let mut trace = fs.take_trace().into_iter();
            let is_written = trace.any(|op| op.path.to_string_lossy().contains(".point"));
            let is_done = broker.store.work().resting.lock().is_empty();
            assert_eq!((is_written, is_done), (has_point, has_point));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_suspended_journal_leaves_the_appends_to_the_writer() {
    let fs = disk(1);
    let mut broker = Broker::busy(&fs, None).await;
    fs.inject(Fault::delay(DELAY));
    let first = broker.append(1);
    SystemClock.sleep(DELAY / 2).await;
    // These wait for the next commit, which never comes.
    let second = broker.append(2);
    broker.journal.erase().await.unwrap();
    for reply in [first, second] {
        reply.await.unwrap();
    }
    fs.power_loss(sq_sim::Keep::None);
    assert_eq!(Broker::start(&fs, None).await.checked_end().await, 7);
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_fails_its_appends_with_the_error_of_the_disk() {
    let fs = disk(1);
    let mut broker = Broker::busy(&fs, None).await;
    let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
    let journal = PathPattern::Contains("journal".to_owned());
    fs.inject(fault.path(journal).always());
    let error = broker.append(1).await.unwrap_err().to_string();
    assert!(error.contains("Input/output error"), "{error}");
    assert_eq!(broker.append(1).await, Err(ReplicaError::Closed(())));
    assert_eq!(broker.checked_end().await, 4);
}

/// Returns the end of the acknowledged entries.
async fn run_history(broker: &mut Broker, draws: &SegmentIds) -> u64 {
    let (mut replies, mut acknowledged) = (Vec::new(), broker.end);
    for _ in 0..30 {
        match draws.draw() % 32 {
            0 => broker.store.seal([key(0)].into_iter()).await,
            1..=3 => drop(broker.store.mark_idle().await),
            4 => drop(broker.journal.checkpoint().await),
            5..=12 => SystemClock.sleep(DELAY / 4).await,
            draw => replies.push((broker.append(1 + draw % 3), broker.end)),
        }
    }
    for (reply, end) in replies {
        if reply.await.is_ok() {
            acknowledged = end;
        }
    }
    acknowledged
}

#[test]
fn bypassed_appends_survive_faults_seals_and_any_crash() {
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn run(seed: u64) {
        let (fs, draws) = (disk(seed), SegmentIds::seeded(seed));
        let interval = seed.is_multiple_of(2).then_some(10_000);
        let mut broker = Broker::busy(&fs, interval).await;
        fs.inject(Fault::delay(DELAY / 10));
        match seed % 3 {
            0 => fs.crash_after(draws.draw() % 40),
            1 => {
                let fault = Fault::new(Effect::Fail(Errno::Io)).skip(draws.draw() % 20);
                fs.inject(fault.times(1 + draws.draw() % 2));
            }
            _ => {}
        }
        let acknowledged = run_history(&mut broker, &draws).await;
        if seed % 3 == 2 && broker.store.is_open(key(0)) {
            let ends = [broker.checked_end().await, acknowledged];
            assert_eq!(ends, [broker.end; 2], "seed {seed}");
        }
        // Only a sync makes cached entries outlast a power loss.
        let is_synced = interval.is_none() || broker.call(Call::Sync(())).await.is_ok();
        let stop = Stop::ALL[usize::try_from(draws.draw()).unwrap() % Stop::ALL.len()];
        stop.strike(&fs);
        fs.clear_faults();
        let end = Broker::start(&fs, None).await.checked_end().await;
        assert!(end >= acknowledged || !is_synced, "seed {seed}: {end}");
    }
    (0..sq_sim::test_scale(60, 3_000)).for_each(run);
}
