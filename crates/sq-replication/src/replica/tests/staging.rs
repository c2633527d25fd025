//! Replicas that start in the staging log, under crashes, failed calls, full disks and damage.

use std::collections::BTreeSet;
use std::path::Path;

use futures_util::future::join_all;
use sq_sim::{Effect, Errno, Keep, PathPattern, Stop, SyncFailure, test_sample};
use sq_storage::Reserve;
use sq_storage::journal::{JournalConfig, RunningJournal, unjournaled};
use sq_storage::log::Executor;

use super::*;
use crate::model::messages::Query;
use crate::replica::staging::Obsolete;

const BASE: u64 = 10;
const DIR: &str = "/data/@segments";
const LOG: &str = "/data/@segments/catalog/1";
const SYNCS: [OpKind; 3] = [OpKind::SyncData, OpKind::SyncAll, OpKind::SyncDir];
/// Room for five entries.
const SMALL: StagingLimits = StagingLimits {
    bytes: 4000,
    burst_per_second: 0,
};
const LARGE: StagingLimits = StagingLimits {
    bytes: 64 << 20,
    ..SMALL
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    NoJournal,
    Journal,
    JournalDir,
}

const MODES: [Mode; 3] = [Mode::NoJournal, Mode::Journal, Mode::JournalDir];

struct Broker {
    store: Arc<Store>,
    _journal: Option<RunningJournal>,
}

impl Broker {
    async fn start(fs: &InMemoryFileSystem, mode: Mode, limits: StagingLimits) -> Self {
        let fs = unjournaled(Arc::new(fs.for_this_process()));
        let (clock, mut wal) = (Arc::new(SystemClock), WalConfig::new("/data"));
        for dir in ["/data", "/journal"] {
            create_dir_durably(&*fs, dir.as_ref()).await.unwrap();
        }
        let reserve = Reserve::take(fs.clone(), clock.clone(), "/data/@reserve", 64 << 10);
        (wal.reserve, wal.zero_ahead_bytes) = (Some(reserve.await.unwrap()), 0);
        let mut journal = None;
        if mode != Mode::NoJournal {
            let mut config = JournalConfig::new(&wal, clock.clone());
            (config.direct_files, config.max_bytes) = (0, 1 << 20);
            config.excluded.push("@segments/catalog".into());
            let executor = Executor::Runtime(tokio::runtime::Handle::current());
            let dir = (mode == Mode::JournalDir).then_some(Path::new("/journal"));
            config.recover(fs.clone(), dir, &executor).await.unwrap();
            journal = Some(fs.start(config, executor).await.unwrap());
        }
        wal.data_dir = DIR.into();
        let state = MetaState::default();
        let mut store = Box::pin(Store::open(fs, clock, wal, &state, None))
            .await
            .unwrap();
        store.staging_limits = limits;
        store.find_missing().await.unwrap();
        Self {
            store: Arc::new(store),
            _journal: journal,
        }
    }

    async fn plain(fs: &InMemoryFileSystem) -> Self {
        Self::start(fs, Mode::NoJournal, LARGE).await
    }

    fn call(&self, partition: u32, call: Call) -> Reply {
        self.store.clone().call(BrokerId(1), key(partition), call)
    }

    fn append(&self, partition: u32, entries: Vec<Entry>) -> Reply {
        let append = Append {
            base: BASE,
            high_watermark: entries[0].offset,
            segment_bytes: 1 << 30,
            entries,
            is_archive: false,
            is_only_copy: false,
            sync_interval_ms: None,
        };
        self.call(partition, Call::Append(append))
    }

    fn query(&self, partition: u32, offsets: std::ops::Range<u64>, query: Query) -> Reply {
        let read = Read {
            base: BASE,
            from: offsets.start,
            end: offsets.end,
            query: Some(query),
            ..Read::default()
        };
        self.call(partition, Call::Read(read))
    }

    /// The end that a failover would get. Every entry before it must be readable.
    async fn end(&self, partition: u32) -> Result<u64, ReplicaError> {
        let extent = self.call(partition, Call::Fence(0)).await?.extent.unwrap();
        assert!(!extent.damaged);
        for entry in entries(BASE..extent.end) {
            let read = self.query(partition, entry.offset..extent.end, Query::Entries(1));
            assert_eq!(read.await.unwrap().entries, [entry]);
        }
        Ok(extent.end.max(BASE))
    }

    async fn check(&self, confirmed: [u64; 3], case: &str) {
        for (partition, confirmed) in (0..).zip(confirmed) {
            let end = self.end(partition).await;
            assert!(
                end.as_ref().is_ok_and(|end| *end >= confirmed),
                "{case}: {end:?} of {confirmed}"
            );
        }
    }

    async fn clean_up(&self) -> Result<(), ReplicaError> {
        let store = &self.store;
        let cleaning = store.staging.clean_up(&store.disk, Obsolete::NoneIfEmpty);
        cleaning.await
    }

    async fn drain(&self) -> Result<(), ReplicaError> {
        self.store.unstage(|| 2).await?;
        self.clean_up().await
    }

    /// Takes three replicas through every step: one outgrows the memory, one is sealed while it is
    /// staged, and one continues in its files. Returns the confirmed ends.
    async fn live(&self) -> [u64; 3] {
        let mut ends = [BASE; 3];
        for round in 0..3 {
            if round == 2 {
                self.store.seal([key(0)].into_iter()).await;
                let _ = self.drain().await;
            }
            for (partition, end) in (0..).zip(&mut ends) {
                let appended = self.append(partition, entries(*end..*end + 1));
                *end += u64::from(appended.await.is_ok());
            }
        }
        ends
    }
}

fn files_in(fs: &InMemoryFileSystem, dir: &str) -> Vec<std::path::PathBuf> {
    let mut files = fs.files();
    files.retain(|file| file.starts_with(dir) && file.extension() == Some("wal".as_ref()));
    files
}

fn delete_tree(fs: &InMemoryFileSystem, dir: &str) {
    for file in fs.files().iter().filter(|file| file.starts_with(dir)) {
        fs.delete_file(file).unwrap();
    }
}

fn syncs(fs: &InMemoryFileSystem) -> usize {
    fs.take_trace()
        .iter()
        .filter(|op| SYNCS.contains(&op.kind))
        .count()
}

/// Every step of [`Broker::live`] in every mode, with each of `variants`.
async fn cases<T: Clone>(variants: &[T]) -> Vec<(Mode, u64, T)> {
    let mut cases = Vec::new();
    for mode in MODES {
        let fs = InMemoryFileSystem::new(0);
        let broker = Broker::start(&fs, mode, SMALL).await;
        let before = fs.operations();
        assert_eq!(broker.live().await, [BASE + 2, BASE + 3, BASE + 3]);
        assert!(files_in(&fs, LOG).is_empty());
        for step in 0..=fs.operations() - before {
            cases.extend(variants.iter().map(|v| (mode, step, v.clone())));
        }
    }
    cases
}

/// Checks a restart, and a power loss after it has emptied the staging log.
async fn check_restarts(fs: &InMemoryFileSystem, mode: Mode, ends: [u64; 3], case: &str) {
    for _ in 0..2 {
        let broker = Broker::start(fs, mode, SMALL).await;
        broker.check(ends, case).await;
        broker.drain().await.expect(case);
        assert_eq!(broker.store.staging.memory_bytes(), 0, "{case}");
        drop(broker);
        fs.power_loss(Keep::None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_step_loses_no_confirmed_entry() {
    for (mode, step, stop) in test_sample(251, cases(&Stop::ALL).await) {
        let fs = InMemoryFileSystem::new(step);
        let broker = Broker::start(&fs, mode, SMALL).await;
        fs.crash_after(step);
        let ends = broker.live().await;
        drop(broker);
        stop.strike(&fs);
        check_restarts(&fs, mode, ends, &format!("{mode:?}, {stop:?} at {step}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_at_any_step_loses_no_confirmed_entry() {
    let mut effects = SyncFailure::ALL.map(Effect::FailSync).to_vec();
    effects.extend([Errno::Io, Errno::NoSpace].map(Effect::Fail));
    effects.push(Effect::FailAfterwards(Errno::Io));
    for (mode, step, effect) in test_sample(251, cases(&effects).await) {
        let (fs, case) = (
            InMemoryFileSystem::new(step),
            format!("{mode:?}, {effect:?} at {step}"),
        );
        let broker = Broker::start(&fs, mode, SMALL).await;
        fs.inject(Fault::new(effect).at_op(fs.operations() + step));
        let ends = broker.live().await;
        fs.clear_faults();
        fs.evict_clean_pages();
        broker.check(ends, &case).await;
        if step % 2 == 0 {
            broker.drain().await.expect(&case);
        }
        drop(broker);
        fs.power_loss(Keep::None);
        check_restarts(&fs, mode, ends, &case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_keeps_staged_entries_readable() {
    for mode in MODES {
        for pages in test_sample(7, 0..24) {
            let (fs, case) = (
                InMemoryFileSystem::new(pages),
                format!("{mode:?}, {pages} pages"),
            );
            let broker = Broker::start(&fs, mode, SMALL).await;
            fs.set_free_space(Some(pages << 12));
            let ends = broker.live().await;
            broker.check(ends, &case).await;
            let is_full = broker.store.disk.is_full();
            assert!(is_full || ends[1..] == [BASE + 3; 2], "{case}");
            drop(broker);
            fs.power_loss(Keep::None);
            if mode == Mode::NoJournal {
                Broker::plain(&fs).await.check(ends, &case).await;
                fs.process_crash();
            }
            fs.set_free_space(None);
            check_restarts(&fs, mode, ends, &case).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn losing_the_log_or_the_files_at_any_step_shortens_no_replica() {
    let mut cases = cases(&[LOG.to_owned(), format!("{DIR}/{}", key(2))]).await;
    cases.retain(|(mode, ..)| *mode == Mode::NoJournal);
    for (mode, step, lost) in test_sample(9, cases) {
        let fs = InMemoryFileSystem::new(step);
        let broker = Broker::start(&fs, mode, SMALL).await;
        fs.crash_after(step);
        let ends = broker.live().await;
        drop(broker);
        fs.power_loss(Keep::All);
        delete_tree(&fs, &lost);
        let broker = Broker::plain(&fs).await;
        for (partition, confirmed) in (0..).zip(ends) {
            // Repair and `safe-to-stop` rely on this before anything reads the replica.
            let is_reported = broker.store.is_damaged(key(partition)) != Some(false);
            match broker.end(partition).await {
                Ok(end) => assert!(end >= confirmed, "{lost} at {step}"),
                Err(ReplicaError::Damaged(_)) => assert!(is_reported, "{lost} at {step}"),
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_with_a_damaged_record_counts_as_damaged_until_it_is_repaired() {
    for lost in 0..3 {
        let fs = InMemoryFileSystem::new(1);
        let broker = Broker::plain(&fs).await;
        for entry in entries(BASE..BASE + 3) {
            broker.append(0, vec![entry]).await.unwrap();
        }
        broker.clean_up().await.unwrap();
        drop(broker);
        fs.power_loss(Keep::All);
        fs.flip_bit(&files_in(&fs, LOG)[0], 400 + 620 * lost, 0)
            .unwrap();
        // The second round reads a rewritten log.
        for round in 0..2 {
            let broker = Broker::plain(&fs).await;
            assert_eq!(broker.store.is_damaged(key(0)), Some(true));
            let extent = broker
                .call(0, Call::Fence(0))
                .await
                .unwrap()
                .extent
                .unwrap();
            // A recovery keeps the readable entries up to this end.
            assert_eq!(
                (extent.damaged, extent.base, extent.end),
                (true, Some(BASE), 3 - lost / 2)
            );
            for n in 0..3 {
                let read = broker.query(0, BASE + n..BASE + 3, Query::Entries(1 << 20));
                assert_eq!(read.await.is_ok(), n != lost);
            }
            if round == 0 {
                force_rewrite(&broker, &fs).await;
            } else {
                let source = |from| async move { Ok(entries(from..BASE + 3)) };
                broker
                    .store
                    .install(key(0), BASE..BASE + 3, source)
                    .await
                    .unwrap();
                assert_eq!(broker.end(0).await, Ok(BASE + 3));
            }
            drop(broker);
            fs.power_loss(Keep::None);
        }
        assert_eq!(Broker::plain(&fs).await.end(0).await, Ok(BASE + 3));
    }
}

/// Fills the log with removed replicas.
async fn add_garbage(broker: &Broker) {
    let large = Entry {
        offset: BASE,
        ..Entry::new(vec![7; 250_000].into(), 1, 0)
    };
    for partition in 10..27 {
        broker.append(partition, vec![large.clone()]).await.unwrap();
        assert!(broker.store.staging.keys().contains(&key(partition)));
        broker.store.remove(key(partition), 1).await.unwrap();
    }
}

async fn force_rewrite(broker: &Broker, fs: &InMemoryFileSystem) {
    add_garbage(broker).await;
    let old = files_in(fs, LOG);
    broker.drain().await.unwrap();
    assert!(files_in(fs, LOG).iter().all(|file| !old.contains(file)));
}

#[tokio::test(start_paused = true)]
async fn a_crash_at_any_step_of_a_rewrite_loses_no_entry() {
    for (step, stop) in test_sample(13, (0..).zip(Stop::ALL.into_iter().cycle())) {
        let fs = InMemoryFileSystem::new(step);
        let broker = Broker::plain(&fs).await;
        broker.append(0, entries(BASE..BASE + 2)).await.unwrap();
        add_garbage(&broker).await;
        fs.crash_after(step);
        let store = &broker.store;
        let _ = store.staging.maintain(&store.disk, Obsolete::Many).await;
        let is_last = !fs.is_crashed();
        drop(broker);
        stop.strike(&fs);
        assert_eq!(Broker::plain(&fs).await.end(0).await, Ok(BASE + 2));
        if is_last {
            assert!(step > 10);
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn queries_get_the_same_answers_from_memory_and_from_files() {
    let broker = Broker::plain(&InMemoryFileSystem::new(1)).await;
    for (n, timestamp_ms) in (0..).zip([5, -1, 9, 3, 12]) {
        let entry = Entry {
            offset: BASE + 2 * n,
            append_time_ms: 100 + n,
            leader_epoch: 3,
            ..Entry::new("two".into(), 2, timestamp_ms)
        };
        broker.append(0, vec![entry]).await.unwrap();
    }
    let mut queries = vec![Query::Summary(()), Query::Intact(())];
    queries.extend([1, 60, 1 << 20].map(Query::Entries));
    queries.extend([0, 6, 10, 13].map(Query::Timestamp));
    let ask = async || {
        let mut answers = vec![(String::new(), broker.call(0, Call::Fence(0)).await)];
        for (from, end) in (0..12).flat_map(|from| [4, 8, 10, 12].map(|end| (from, end))) {
            for query in &queries {
                let answer = broker.query(0, BASE + from..BASE + end, *query).await;
                answers.push((format!("{query:?} in {from}..{end}"), answer));
            }
        }
        answers
    };
    let staged = ask().await;
    assert_eq!(broker.store.staging.keys(), [key(0)]);
    broker.store.unstage(|| 1).await.unwrap();
    assert_eq!(broker.store.staging.keys(), []);
    for (staged, stored) in staged.into_iter().zip(ask().await) {
        assert_eq!(staged, stored);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_shares_its_syncs_and_defers_files_and_seals() {
    let fs = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
    let limits = StagingLimits {
        burst_per_second: 1,
        ..LARGE
    };
    let broker = Broker::start(&fs, Mode::NoJournal, limits).await;
    let (store, first) = (&broker.store, |n| broker.append(n, entries(BASE..BASE + 1)));
    tokio::spawn(store.clone().run_unstaging());
    first(0).await.unwrap();
    SystemClock.sleep(Duration::from_millis(1)).await;
    assert_eq!(store.staging.keys(), []);
    fs.take_trace();
    fs.inject(Fault::delay(Duration::from_millis(1)).on(&SYNCS));
    assert!(
        join_all((1..100).map(first))
            .await
            .iter()
            .all(Result::is_ok)
    );
    let mut backlog = BTreeSet::new();
    let all = (0..100).map(key).collect();
    store.seal_between_bursts(all, &mut backlog).await;
    SystemClock.sleep(Duration::from_secs(1)).await;
    assert!(syncs(&fs) < 15 && store.is_open(key(0)));
    SystemClock.sleep(Duration::from_secs(5)).await;
    // A replica that was sealed in the staging log is written in one piece.
    let syncs = syncs(&fs);
    assert!(syncs < 8 * 100, "{syncs}");
    store.seal_between_bursts(Vec::new(), &mut backlog).await;
    assert!(store.staging.keys().is_empty() && !store.is_open(key(0)));
    // With the catalog's, and an empty one of the staging log.
    assert_eq!(files_in(&fs, DIR).len(), 102);
    assert_eq!(broker.end(99).await, Ok(BASE + 1));
}

#[tokio::test(start_paused = true)]
async fn no_append_waits_for_a_file_to_be_created() {
    // With 0, every replica is part of a burst, and only its size gets it its files.
    for burst_per_second in [0, 16] {
        let fs = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
        let limits = StagingLimits {
            burst_per_second,
            ..LARGE
        };
        let broker = Broker::start(&fs, Mode::NoJournal, limits).await;
        tokio::spawn(broker.store.clone().run_unstaging());
        SystemClock.sleep(Duration::from_secs(1)).await;
        fs.inject(Fault::delay(Duration::from_millis(100)).on(&[OpKind::CreateNew]));
        for offset in BASE..BASE + 150 {
            let began = SystemClock.now();
            let entry = Entry {
                offset,
                ..Entry::new(vec![7; 10_000].into(), 1, 0)
            };
            broker.append(0, vec![entry]).await.unwrap();
            assert_eq!(SystemClock.now() - began, Duration::ZERO, "at {offset}");
            SystemClock.sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(broker.store.staging.keys(), []);
        let stored = broker.query(0, BASE..BASE + 150, Query::Entries(4 << 20));
        let offsets = stored.await.unwrap().entries.into_iter().map(|e| e.offset);
        assert!(offsets.eq(BASE..BASE + 150));
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_append_goes_to_the_files_of_its_replica() {
    let fs = InMemoryFileSystem::new(1);
    let broker = Broker::plain(&fs).await;
    // Partition 0 stays small, 1 begins with the large append, and 2 is staged before it.
    for partition in [0, 2] {
        let appended = broker.append(partition, entries(BASE..BASE + 1));
        appended.await.unwrap();
    }
    let records = broker.store.staging.end().await;
    for (partition, offset) in [(1, BASE), (2, BASE + 1)] {
        let entry = Entry {
            offset,
            ..Entry::new(vec![7; 256 << 10].into(), 1, 0)
        };
        broker.append(partition, vec![entry]).await.unwrap();
        let stored = broker.query(partition, BASE..offset + 1, Query::Entries(1 << 20));
        let offsets = stored.await.unwrap().entries.into_iter().map(|e| e.offset);
        assert!(offsets.eq(BASE..=offset));
    }
    assert_eq!(broker.store.staging.keys(), [key(0)]);
    // Only the release of partition 2.
    assert_eq!(broker.store.staging.end().await, records + 1);
}

#[tokio::test(start_paused = true)]
async fn a_crash_while_appends_pass_the_creation_of_the_files_loses_no_entry() {
    for (step, stop) in test_sample(7, (0..).zip(Stop::ALL.into_iter().cycle())) {
        let fs = InMemoryFileSystem::with_clock(step, Arc::new(SystemClock));
        let broker = Broker::plain(&fs).await;
        broker.append(0, entries(BASE..BASE + 1)).await.unwrap();
        fs.inject(Fault::delay(Duration::from_millis(1)));
        fs.crash_after(step);
        let appending = async {
            let mut end = BASE + 1;
            while end < BASE + 30 && broker.append(0, entries(end..end + 1)).await.is_ok() {
                end += 1;
            }
            end
        };
        let (end, _) = tokio::join!(appending, broker.store.unstage(|| 1));
        let is_last = !fs.is_crashed();
        drop(broker);
        stop.strike(&fs);
        fs.clear_faults();
        let found = Broker::plain(&fs).await.end(0).await;
        assert!(found.as_ref().is_ok_and(|found| *found >= end), "at {step}");
        if is_last {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_endless_burst_does_not_starve_background_work() {
    let burst = burst::Burst::new(Arc::new(SystemClock));
    for second in 0..40 {
        burst.record(0);
        assert_eq!(burst.remaining().is_zero(), second >= 30);
        SystemClock.sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_fence_refuses_a_staged_append_that_it_did_not_report() {
    let fs = InMemoryFileSystem::with_clock(1, Arc::new(SystemClock));
    let broker = Broker::plain(&fs).await;
    broker.append(0, entries(BASE..BASE + 1)).await.unwrap();
    fs.inject(Fault::delay(DELAY).on(&SYNCS));
    let late = tokio::spawn(broker.append(0, entries(BASE + 1..BASE + 2)));
    SystemClock.sleep(DELAY / 2).await;
    let answer = broker.call(0, Call::Fence(1)).await.unwrap();
    assert_eq!(answer.extent.unwrap().end, BASE + 1);
    assert_eq!(late.await.unwrap(), Err(ReplicaError::Fenced(1)));
}

#[tokio::test(start_paused = true)]
async fn a_clean_stop_leaves_only_files() {
    let fs = InMemoryFileSystem::new(1);
    let broker = Broker::plain(&fs).await;
    broker.append(0, entries(BASE..BASE + 2)).await.unwrap();
    broker.store.close().await;
    assert!(files_in(&fs, LOG).is_empty());
    fs.power_loss(Keep::None);
    assert_eq!(Broker::plain(&fs).await.end(0).await, Ok(BASE + 2));
}

#[tokio::test(start_paused = true)]
async fn a_staged_replica_that_the_metadata_lacks_is_set_aside_as_files() {
    let fs = InMemoryFileSystem::new(1);
    Broker::plain(&fs)
        .await
        .append(0, entries(BASE..BASE + 2))
        .await
        .unwrap();
    fs.power_loss(Keep::None);
    let (dir, state) = (Path::new(DIR), MetaState::default());
    let offline = unjournaled(Arc::new(fs.for_this_process()));
    let staged = || crate::replica::staging::staged_keys(&*offline, dir);
    assert_eq!(staged().await.unwrap(), [key(0)]);
    let pending = unlisted::Pending::Keep;
    unlisted::set_aside_unassigned(&offline, dir, &state, BrokerId(1), pending)
        .await
        .unwrap();
    assert_eq!(staged().await.unwrap(), []);
    let name = key(0).to_string();
    offline
        .rename(&dir.join("@unlisted").join(&name), &dir.join(name))
        .await
        .unwrap();
    assert_eq!(Broker::plain(&fs).await.end(0).await, Ok(BASE + 2));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_staged_replica_is_set_aside_with_every_readable_entry() {
    let fs = InMemoryFileSystem::new(1);
    let broker = Broker::plain(&fs).await;
    for entry in entries(BASE..BASE + 3) {
        broker.append(0, vec![entry]).await.unwrap();
    }
    drop(broker);
    fs.power_loss(Keep::All);
    // The second of the three entries.
    fs.flip_bit(&files_in(&fs, LOG)[0], 400 + 620, 0).unwrap();
    let offline = unjournaled(Arc::new(fs.for_this_process()));
    let (dir, state) = (Path::new(DIR), MetaState::default());
    unlisted::set_aside_unassigned(&offline, dir, &state, BrokerId(1), unlisted::Pending::Keep)
        .await
        .unwrap();
    let kept = files_in(&fs, &format!("{DIR}/@unlisted/{}/0", key(0)));
    let kept = fs.read_file(&kept[0]).unwrap();
    let payloads = kept.split(|byte| *byte != 7).filter(|run| run.len() >= 500);
    assert_eq!(payloads.count(), 2);
}

#[tokio::test(start_paused = true)]
async fn archive_segments_and_only_copies_are_not_staged() {
    let fs = InMemoryFileSystem::new(1);
    let broker = Broker::plain(&fs).await;
    for is_archive in [false, true] {
        let append = Append {
            entries: entries(0..1),
            is_archive,
            is_only_copy: !is_archive,
            ..Append::default()
        };
        broker
            .call(is_archive.into(), Call::Append(append))
            .await
            .unwrap();
    }
    assert!(files_in(&fs, LOG).is_empty());
}

#[tokio::test(start_paused = true)]
async fn losing_only_the_last_file_of_the_log_shortens_no_replica() {
    let fs = InMemoryFileSystem::new(1);
    let broker = Broker::plain(&fs).await;
    broker.append(0, entries(BASE..BASE + 1)).await.unwrap();
    let mut log = broker.store.staging.writer.lock().await;
    log.close_active_segment().await.unwrap();
    drop(log);
    broker.append(0, entries(BASE + 1..BASE + 2)).await.unwrap();
    drop(broker);
    fs.power_loss(Keep::All);
    fs.delete_file(files_in(&fs, LOG).pop().unwrap()).unwrap();
    for other in 1..3 {
        let broker = Broker::plain(&fs).await;
        let answer = broker.call(0, Call::Fence(0)).await.unwrap();
        assert!(answer.extent.unwrap().damaged);
        broker.append(other, entries(BASE..BASE + 1)).await.unwrap();
        assert_eq!(broker.end(1).await, Ok(BASE + 1));
        drop(broker);
        fs.power_loss(Keep::All);
    }
}

#[tokio::test(start_paused = true)]
async fn removing_a_shared_log_file_with_a_bad_sector_shortens_no_replica() {
    for dir in ["/data/@segments/catalog/0", LOG] {
        let fs = InMemoryFileSystem::new(1);
        let broker = Broker::plain(&fs).await;
        broker.append(0, entries(BASE..BASE + 1)).await.unwrap();
        broker.drain().await.unwrap();
        broker.append(1, entries(BASE..BASE + 1)).await.unwrap();
        drop(broker);
        fs.power_loss(Keep::All);
        let file = files_in(&fs, dir).pop().unwrap();
        let bad_sector = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::ReadAt]);
        fs.inject(bad_sector.path(PathPattern::Exactly(file.clone())).always());
        let process = Arc::new(fs.for_this_process());
        let state = MetaState::default();
        let opening = Store::open(
            unjournaled(process),
            Arc::new(SystemClock),
            WalConfig::new(DIR),
            &state,
            None,
        );
        let error = Box::pin(opening).await.unwrap_err().to_string();
        assert!(error.contains(file.to_str().unwrap()), "{error}");

        fs.clear_faults();
        fs.delete_file(&file).unwrap();
        let broker = Broker::plain(&fs).await;
        assert_eq!(broker.end(0).await, Ok(BASE + 1));
        match broker.end(1).await {
            Ok(end) => assert_eq!(end, BASE + 1),
            Err(error) => assert!(dir == LOG && matches!(error, ReplicaError::Damaged(_))),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_mark_covers_what_was_neither_created_nor_verified_under_it() {
    let fs = InMemoryFileSystem::new(1);
    let rounds: [(u64, &[u32]); 5] = [
        (6, &[]),
        (6, &[]),
        (7, &[0, 1]),
        (7, &[1]),
        (8, &[0, 1, 2, 3]),
    ];
    for (new, (mark, expected)) in (0..).zip(rounds) {
        let broker = Broker::plain(&fs).await;
        broker.store.apply_mark(mark, &MetaState::default());
        broker.append(new, entries(BASE..BASE + 1)).await.unwrap();
        for partition in 0..5 {
            let answer = broker.call(partition, Call::Fence(0)).await.unwrap();
            assert_eq!(
                answer.extent.unwrap().is_unverified,
                expected.contains(&partition)
            );
        }
        broker.store.set_verified(key(0)).await.unwrap();
        drop(broker);
        fs.power_loss(Keep::None);
    }
}
