//! Write caching: appends wait for no sync, their backlog is bounded, and a log knows when it may be short.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_sim::{Effect, Errno, Fault, FileSystem, Keep, OpKind, PathPattern, SyncFailure};
use sq_storage::journal::{
    JournalConfig, JournaledFileSystem, RunningJournal, inspect, unjournaled,
};
use sq_storage::log::Executor;
use sq_storage::wal::{MAX_UNSYNCED_OFFSETS, WriteCache};
use sq_storage::{Batch, Record, Spares, TopicName, WalWriter};
use tokio::runtime::Handle;

use crate::support::{DIR, Machine, Stop, block_on, segment, value};

type Writer = WalWriter<JournaledFileSystem>;

const INTERVAL: Duration = Duration::from_secs(1);
const BUDGET_BYTES: u64 = 1 << 20;
const POWER: Stop = Stop::Power(Keep::None);

struct Process {
    machine: Machine,
    fs: Arc<JournaledFileSystem>,
    journal: RunningJournal,
}

fn config(machine: &Machine) -> JournalConfig {
    let mut config = JournalConfig::new(&machine.config, Arc::new(machine.clock.clone()));
    config.max_cached_bytes = BUDGET_BYTES;
    config
}

impl Process {
    async fn try_start(machine: &Machine) -> std::io::Result<Self> {
        let fs = unjournaled(Arc::new(machine.fs.for_this_process()));
        let executor = Executor::Runtime(Handle::current());
        let journal = fs.start(config(machine), executor).await?;
        fs.allow_cache();
        let machine = machine.clone();
        Ok(Self {
            machine,
            fs,
            journal,
        })
    }

    async fn start(machine: &Machine) -> Self {
        Self::try_start(machine).await.unwrap()
    }

    async fn open(&self, partition: u32) -> Writer {
        let dir = format!("/data/orders/{partition}");
        self.fs.clear_cached_mark(dir.as_ref()).await.unwrap();
        let (topic, machine) = (TopicName::new("orders").unwrap(), &self.machine);
        let (config, clock) = (machine.config.clone(), Arc::new(machine.clock.clone()));
        let log = WalWriter::with_clock(self.fs.clone(), config, topic, partition, clock);
        let log = log.await.unwrap();
        assert!(log.recovery_report().damage.is_empty());
        log
    }

    /// A log whose next append is cached.
    async fn caching(&self, partition: u32) -> Writer {
        let mut log = self.open(partition).await;
        if log.active_segment().is_none() {
            let id = log.config().segment_ids.draw();
            log.begin(id).await.unwrap();
        }
        log.start_caching(INTERVAL).await.unwrap();
        pass(&self.machine, Duration::ZERO).await;
        log
    }

    async fn restart(self, stop: Stop) -> Self {
        stop.strike(&self.machine.fs);
        drop(self.journal);
        Self::start(&self.machine).await
    }
}

async fn open(machine: &Machine) -> (Process, Writer) {
    let process = Process::start(machine).await;
    let log = process.caching(7).await;
    (process, log)
}

async fn after(stop: Stop, process: Process, log: Writer) -> (Process, Writer) {
    drop(log);
    let process = process.restart(stop).await;
    let log = process.open(7).await;
    (process, log)
}

async fn values(log: &Writer) -> Vec<Vec<u8>> {
    let (reader, mut values) = (log.reader(), Vec::new());
    for offset in reader.start_offset()..log.next_offset() {
        let frame = reader.read(offset, 1).await.unwrap().remove(0);
        let record = Record::decode(frame.payload).unwrap();
        values.push(record.value.unwrap().to_vec());
    }
    values
}

fn ring(machine: &Machine) -> Vec<std::path::PathBuf> {
    let files = machine.fs.files().into_iter();
    files
        .filter(|path| path.starts_with("/data/@cache"))
        .collect()
}

async fn append(log: &mut Writer, offsets: std::ops::Range<u64>) {
    for n in offsets {
        assert_eq!(log.append(None, &value(n), &[], 0).await.unwrap(), n);
    }
}

pub(crate) async fn pass(machine: &Machine, time: Duration) {
    for step in [Duration::ZERO, time] {
        machine.clock.advance(step);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
}

fn numbered(end: u64) -> Vec<Vec<u8>> {
    (0..end).map(value).collect()
}

fn batch(bytes: usize, record_count: u32) -> Batch {
    Batch {
        payload: vec![vec![7; bytes].into()],
        record_count,
        max_timestamp_ms: 0,
        leader_epoch: 0,
    }
}

fn fail_next_sync(machine: &Machine, failure: SyncFailure) {
    let fault = Fault::new(Effect::FailSync(failure)).on(&[OpKind::SyncData]);
    machine.fs.inject(fault.path_ends_with(".wal"));
}

#[test]
fn a_record_is_synced_after_the_interval_and_not_before() {
    block_on(async {
        let machine = Machine::new(1);
        let (process, mut log) = open(&machine).await;
        append(&mut log, 0..10).await;
        pass(&machine, INTERVAL / 2).await;
        log.mark().await.unwrap();
        assert_eq!(log.durable_offset(), 0);
        assert_eq!(values(&log).await, numbered(10));
        pass(&machine, INTERVAL / 2).await;
        assert_eq!(process.fs.cached_bytes(), 0);
        append(&mut log, 10..15).await;
        assert_eq!(log.durable_offset(), 10);
        let (_process, log) = after(POWER, process, log).await;
        assert_eq!(values(&log).await, numbered(10));
    });
}

#[test]
fn the_appends_of_many_logs_share_one_write() {
    block_on(async {
        let machine = Machine::new(8);
        let (process, mut logs) = (Process::start(&machine).await, Vec::new());
        for partition in 0..50 {
            logs.push(process.caching(partition).await);
        }
        for offset in 0..2 {
            machine.fs.take_trace();
            let mut appends = tokio::task::JoinSet::new();
            for mut log in logs {
                appends.spawn(async move {
                    append(&mut log, offset..offset + 1).await;
                    log
                });
            }
            logs = appends.join_all().await;
        }
        // One to the ring, and one to shared memory.
        let trace = machine.fs.take_trace().into_iter();
        assert_eq!(trace.filter(|op| op.kind == OpKind::WriteAt).count(), 2);
    });
}

#[test]
fn a_sync_during_a_checkpoint_writes_nothing_twice() {
    block_on(async {
        let machine = Machine::new(16);
        let (process, mut log) = open(&machine).await;
        let mut slow = process.caching(8).await;
        append(&mut slow, 0..1).await;
        for _ in 0..4 {
            log.append_batches(&[batch(50_000, 1)]).await.unwrap();
        }
        // It keeps the checkpoint between its writes and its syncs.
        let delay = Fault::delay(INTERVAL).on(&[OpKind::WriteAt]);
        machine
            .fs
            .inject(delay.path(PathPattern::Under("/data/orders/8".into())));
        machine.fs.take_trace();
        pass(&machine, INTERVAL).await;
        log.cached_file().unwrap().sync_until(1000).await.unwrap();
        pass(&machine, INTERVAL).await;
        let trace = machine.fs.take_trace().into_iter();
        let writes = trace.filter(|op| op.kind == OpKind::WriteAt && *op.path == segment(0));
        assert_eq!((writes.count(), process.fs.cached_bytes()), (1, 0));
    });
}

#[test]
fn appends_are_synced_until_the_cache_is_allowed() {
    block_on(async {
        let machine = Machine::new(9);
        let fs = unjournaled(Arc::new(machine.fs.for_this_process()));
        let started = fs.start(config(&machine), Executor::Runtime(Handle::current()));
        let process = Process {
            journal: started.await.unwrap(),
            machine: machine.clone(),
            fs,
        };
        let mut log = process.caching(7).await;
        append(&mut log, 0..5).await;
        assert!(ring(&machine).is_empty());
        assert_eq!(after(POWER, process, log).await.1.next_offset(), 5);
    });
}

#[test]
fn unsynced_bytes_and_offsets_are_bounded_while_time_stands_still() {
    for (bytes, records) in [(100_000, 1), (10, 100_000), (10, 1 << 30)] {
        block_on(async {
            let machine = Machine::new(2).with_segment_bytes(64 << 20);
            let (process, mut log) = open(&machine).await;
            for _ in 0..40 {
                log.append_batches(&[batch(bytes, records)]).await.unwrap();
                let ring = ring(&machine).into_iter();
                let held: usize = ring.map(|f| machine.fs.read_file(f).unwrap().len()).sum();
                assert!(held as u64 <= BUDGET_BYTES * 5 / 4);
            }
            let end = log.next_offset();
            let lost = end - after(POWER, process, log).await.1.next_offset();
            assert!(lost <= MAX_UNSYNCED_OFFSETS / 2);
            assert!(lost / u64::from(records) * bytes as u64 <= BUDGET_BYTES);
        });
    }
}

#[test]
fn the_ring_is_never_synced_and_no_file_of_it_grows_old() {
    block_on(async {
        let machine = Machine::new(10).with_segment_bytes(64 << 20);
        let (process, mut log) = open(&machine).await;
        let (mut history, mut created) = (Vec::new(), 0);
        for _ in 0..40 {
            for _ in 0..5 {
                log.append_batches(&[batch(20_000, 1)]).await.unwrap();
            }
            pass(&machine, INTERVAL).await;
            for op in machine.fs.take_trace() {
                if op.path.starts_with("/data/@cache") {
                    assert!(![OpKind::SyncData, OpKind::SyncAll].contains(&op.kind));
                    created += usize::from(op.kind == OpKind::CreateNew);
                }
            }
            history.push(ring(&machine));
        }
        let is_kept = |seconds: &[Vec<_>]| seconds[0].iter().any(|f| seconds[14].contains(f));
        assert!(!history.windows(15).any(is_kept));
        // Without reuse, these writes would take a hundred files.
        assert!(created < 30, "{created}");
        log.close().await.unwrap();
        process.journal.close().await.unwrap();
        let is_left = |path: &std::path::PathBuf| !path.starts_with(DIR);
        assert!(!machine.fs.files().iter().any(is_left));
    });
}

#[test]
fn a_log_that_may_be_short_says_so_after_any_crash() {
    for (seed, stop) in (0..).zip(Stop::ALL) {
        block_on(async {
            let machine = Machine::new(seed).with_segment_bytes(4000);
            let (process, mut log) = open(&machine).await;
            append(&mut log, 0..30).await;
            let (process, log) = after(stop, process, log).await;
            // A clean close of the recovered log settles nothing, and neither does another crash.
            log.close().await.unwrap();
            let mut log = process.open(7).await;
            log.start_caching(INTERVAL).await.unwrap();
            pass(&machine, Duration::ZERO).await;
            let (process, mut log) = after(Stop::Process, process, log).await;
            let kept = log.next_offset();
            assert_eq!(values(&log).await, numbered(kept));
            if stop == Stop::Process {
                return assert!(!log.may_be_short() && kept == 30);
            }
            assert!(log.may_be_short());
            log.skip_unsynced(batch(1, 1000)).await.unwrap();
            let (_process, log) = after(POWER, process, log).await;
            assert!(!log.may_be_short() && log.next_offset() == kept + 1000);
        });
    }
}

#[test]
fn only_evidence_from_shared_memory_clears_a_mark() {
    // What is lost besides the process, and the records that are left.
    for (lost, kept) in [("nothing", 60), ("memory", 60), ("last", 59), ("first", 0)] {
        block_on(async {
            let machine = Machine::new(11);
            let (process, mut log) = open(&machine).await;
            let idle = process.caching(8).await;
            for _ in 0..60 {
                log.append_batches(&[batch(1000, 1)]).await.unwrap();
            }
            drop((log, idle));
            machine.fs.process_crash();
            let (fs, mut files) = (&machine.fs, ring(&machine));
            files.retain(|file| !fs.read_file(file).unwrap().is_empty());
            let memory = fs.shared_memory().unwrap();
            let evidence = memory.join(&fs.list_dir(memory).await.unwrap()[0].name);
            match lost {
                "memory" => fs.remove_file(&evidence).await.unwrap(),
                "first" => fs.remove_file(&files[0]).await.unwrap(),
                "last" => {
                    let file = fs.open(files.last().unwrap()).await.unwrap();
                    file.set_len(file.len().await.unwrap() - 1).await.unwrap();
                }
                _ => {}
            }
            // A log that does not open in between keeps its proof.
            let process = process.restart(Stop::Process).await;
            pass(&machine, Duration::ZERO).await;
            let process = process.restart(Stop::Process).await;
            let (log, idle) = (process.open(7).await, process.open(8).await);
            assert_eq!(log.next_offset(), kept, "{lost}");
            assert_eq!(log.may_be_short(), lost != "nothing", "{lost}");
            assert_eq!(idle.may_be_short(), lost != "nothing", "{lost}");
        });
    }
}

#[test]
fn a_replay_leaves_the_new_owner_of_a_name_alone() {
    for is_truncated in [true, false] {
        block_on(async {
            let machine = Machine::new(12);
            let (process, mut log) = open(&machine).await;
            log.append(None, b"old", &[], 0).await.unwrap();
            if is_truncated {
                log.truncate_from(0).await.unwrap();
                log.removal().run().await.unwrap();
            } else {
                log.let_go().await;
                let aside = Path::new("/data/orders/deleted");
                process.fs.rename(DIR.as_ref(), aside).await.unwrap();
                process.fs.create_dir_all(DIR.as_ref()).await.unwrap();
                log = process.open(7).await;
            }
            log.start_caching(INTERVAL).await.unwrap();
            log.suspend_caching(true);
            append(&mut log, 0..1).await;
            assert_eq!(machine.fs.files().contains(&segment(0)), !is_truncated);
            let (_process, log) = after(Stop::Process, process, log).await;
            assert_eq!(values(&log).await, numbered(1));
        });
    }
}

#[test]
fn an_inspection_sees_cached_records_and_an_erasure_leaves_no_copy() {
    block_on(async {
        let machine = Machine::new(13);
        let (process, mut log) = open(&machine).await;
        log.append(None, b"secret", &[], 0).await.unwrap();
        let has_it = |bytes: &[u8]| bytes.windows(6).any(|bytes| bytes == b"secret");
        let holders = || {
            let mut files = machine.fs.files();
            files.retain(|file| has_it(&machine.fs.read_file(file).unwrap()));
            files
        };
        assert_eq!(holders(), ring(&machine));
        let inspected = inspect(Arc::new(machine.fs.clone()), &config(&machine)).await;
        let file = inspected.unwrap().0.open_read_only(&segment(0)).await;
        assert!(has_it(&file.unwrap().read_at(0, 4096).await.unwrap()));
        process.journal.erase().await.unwrap();
        assert_eq!(holders(), [segment(0)]);
        pass(&machine, Duration::ZERO).await;
        append(&mut log, 1..2).await;
        assert_eq!(log.durable_offset(), 1);
    });
}

#[test]
fn a_log_that_has_closed_or_stopped_caching_is_whole() {
    for closes in [false, true] {
        block_on(async {
            let machine = Machine::new(3);
            let (process, mut log) = open(&machine).await;
            append(&mut log, 0..5).await;
            if closes {
                log.close().await.unwrap();
                log = process.open(7).await;
            } else {
                log.stop_caching().await.unwrap();
            }
            append(&mut log, 5..8).await;
            let (_process, log) = after(POWER, process, log).await;
            assert!(!log.may_be_short());
            assert_eq!(values(&log).await, numbered(8));
        });
    }
}

#[test]
fn a_synced_append_covers_the_cached_ones_before_it() {
    for (stop, kept) in [(POWER, 6), (Stop::Process, 9)] {
        block_on(async {
            let machine = Machine::new(4);
            let (process, mut log) = open(&machine).await;
            append(&mut log, 0..5).await;
            log.suspend_caching(true);
            append(&mut log, 5..6).await;
            log.suspend_caching(false);
            append(&mut log, 6..9).await;
            let (_process, log) = after(stop, process, log).await;
            assert_eq!(values(&log).await, numbered(kept));
        });
    }
}

#[test]
fn an_unsynced_batch_does_not_pin_its_request() {
    block_on(async {
        let (process, mut log) = open(&Machine::new(7)).await;
        let (request, mut small) = (bytes::Bytes::from(vec![7; 1 << 20]), batch(0, 1));
        small.payload = vec![request.slice(..5000)];
        log.append_batches(&[small]).await.unwrap();
        assert!(process.fs.cached_bytes() > 5000 && request.is_unique());
    });
}

#[test]
fn a_failed_write_back_loses_no_record() {
    // The cache writes the records again, unless the log's own sync fails too.
    for ((seed, failure), failures) in (0..).zip(SyncFailure::ALL).flat_map(|f| [(f, 1), (f, 2)]) {
        block_on(async {
            let machine = Machine::new(seed);
            let (process, mut log) = open(&machine).await;
            append(&mut log, 0..4).await;
            pass(&machine, INTERVAL).await;
            append(&mut log, 4..8).await;
            fail_next_sync(&machine, failure);
            pass(&machine, INTERVAL).await;
            machine.fs.evict_clean_pages();
            assert!(log.cached_file().unwrap().has_failed());
            assert_eq!(values(&log).await, numbered(8));
            if failures == 2 {
                fail_next_sync(&machine, failure);
                log.sync().await.unwrap();
                assert!(machine.fs.files().contains(&segment(4)));
            }
            pass(&machine, INTERVAL).await;
            assert_eq!(process.fs.cached_bytes(), 0);
            append(&mut log, 8..9).await;
            let (_process, log) = after(POWER, process, log).await;
            assert_eq!(values(&log).await, numbered(8));
        });
    }
}

#[test]
fn a_purge_of_the_file_of_stranded_records_leaves_the_log_in_doubt() {
    block_on(async {
        let machine = Machine::new(17);
        let (process, mut log) = open(&machine).await;
        append(&mut log, 0..4).await;
        log.sync().await.unwrap();
        append(&mut log, 4..8).await;
        fail_next_sync(&machine, SyncFailure::Lost);
        fail_next_sync(&machine, SyncFailure::Lost);
        log.advance_start(4).await.unwrap();
        log.removal().run().await.unwrap();
        assert!(!machine.fs.files().contains(&segment(0)));
        assert!(after(Stop::Process, process, log).await.1.may_be_short());
    });
}

#[test]
fn appends_are_synced_while_the_ring_takes_no_writes() {
    block_on(async {
        let machine = Machine::new(14);
        let (process, mut log) = open(&machine).await;
        append(&mut log, 0..2).await;
        let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
        let ring = PathPattern::Contains("@cache".into());
        machine.fs.inject(fault.path(ring).always());
        for end in 3..6 {
            append(&mut log, end - 1..end).await;
            log.catch_up();
            assert_eq!(log.durable_offset(), end);
            pass(&machine, INTERVAL).await;
        }
        machine.fs.clear_faults();
        pass(&machine, INTERVAL).await;
        append(&mut log, 5..7).await;
        assert_eq!(log.durable_offset(), 5);
        let (_process, log) = after(Stop::Process, process, log).await;
        assert!(!log.may_be_short() && values(&log).await == numbered(7));
    });
}

#[test]
fn a_switch_and_its_rename_hold_up_no_append() {
    block_on(async {
        let machine = Machine::new(15);
        let (process, mut log) = open(&machine).await;
        append(&mut log, 0..4).await;
        let successor = log.preparation(None).run().await.unwrap();
        log.arm(successor).unwrap();
        let sync = log.switch_unsynced().unwrap();
        append(&mut log, 4..6).await;
        assert!(sync.run().await);
        append(&mut log, 6..8).await;
        log.maintenance().run().await.unwrap();
        assert!(machine.fs.files().contains(&segment(4)));
        append(&mut log, 8..9).await;
        assert_eq!(log.durable_offset(), 4);
        let (_process, log) = after(Stop::Process, process, log).await;
        assert!(!log.may_be_short() && values(&log).await == numbered(9));
    });
}

#[test]
fn a_failed_sync_before_a_switch_rewrites_the_successor_too() {
    // What happens between the switch and that sync.
    for case in [
        "nothing",
        "the cache refuses a write",
        "the file is synced and changed",
    ] {
        block_on(async {
            let machine = Machine::new(5);
            let (process, mut log) = open(&machine).await;
            append(&mut log, 0..4).await;
            let successor = log.preparation(None).run().await.unwrap();
            log.arm(successor).unwrap();
            let sync = log.switch_unsynced().unwrap();
            if case == "the cache refuses a write" {
                let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::Allocate]);
                machine.fs.inject(fault);
            } else if case != "nothing" {
                let file = process.fs.open(&segment(0)).await.unwrap();
                file.set_len(file.len().await.unwrap()).await.unwrap();
            }
            fail_next_sync(&machine, SyncFailure::Lost);
            while log.next_offset() < 8 {
                let _ = log.append(None, &value(log.next_offset()), &[], 0).await;
            }
            assert!(!sync.run().await);
            pass(&machine, INTERVAL).await;
            log.sync().await.unwrap();
            assert_eq!(values(&log).await, numbered(8), "{case}");
            let (_process, log) = after(POWER, process, log).await;
            assert_eq!(values(&log).await, numbered(8), "{case}");
        });
    }
}

#[test]
fn successors_leave_their_predecessors_a_turn_to_flush() {
    block_on(async {
        let machine = Machine::new(20);
        let (process, mut log) = open(&machine).await;
        append(&mut log, 0..1).await;
        let (fs, mut files) = (&process.fs, Vec::new());
        for path in (1..=8).map(segment) {
            let old = fs.open(&segment(0)).await.unwrap();
            let sync = Box::pin(async move { old.sync_all().await.is_ok() });
            let file = fs.create_new(&path).await.unwrap();
            let cached = fs.adopt(&*file, &path, fs.new_mark().unwrap(), Some(sync));
            cached.as_ref().unwrap().set_interval(Some(INTERVAL));
            file.write_at(0, &[vec![1; 100].into()]).await.unwrap();
            files.push((file, cached));
        }
        let sync = |(file, cached): (Box<dyn sq_sim::FileHandle>, _)| {
            tokio::spawn(async move { (file.sync_all().await, cached) })
        };
        let syncs: Vec<_> = files.into_iter().map(sync).collect();
        pass(&machine, Duration::ZERO).await;
        for sync in syncs {
            assert!(sync.is_finished());
            sync.await.unwrap().0.unwrap();
        }
    });
}

#[test]
fn a_log_that_is_dropped_after_a_failed_switch_holds_up_nothing() {
    block_on(async {
        let machine = Machine::new(19);
        let (process, mut log) = open(&machine).await;
        append(&mut log, 0..4).await;
        let successor = log.preparation(None).run().await.unwrap();
        log.arm(successor).unwrap();
        let sync = log.switch_unsynced().unwrap();
        append(&mut log, 4..8).await;
        fail_next_sync(&machine, SyncFailure::Lost);
        assert!(!sync.run().await);
        drop(log);
        process.journal.close().await.unwrap();
        let process = process.restart(POWER).await;
        let log = process.open(7).await;
        assert_eq!(values(&log).await, numbered(8));
    });
}

#[test]
fn a_log_that_is_never_wholly_synced_gets_recovery_points() {
    block_on(async {
        let mut machine = Machine::new(6);
        machine.config.recovery_point_bytes = 2000;
        let (process, mut log) = open(&machine).await;
        append(&mut log, 0..12).await;
        log.cached_file()
            .unwrap()
            .sync_until(u64::MAX)
            .await
            .unwrap();
        append(&mut log, 12..40).await;
        let (_process, log) = after(Stop::Process, process, log).await;
        let points = &log.recovery_report().recovery_points;
        assert!((1..12).contains(&points[0].offset), "{points:?}");
        assert_eq!(values(&log).await, numbered(40));
    });
}

/// One random operation. Errors are those of the faults and the crash.
async fn step(process: &Process, log: &mut Writer, rng: &mut StdRng) {
    let machine = &process.machine;
    match rng.random_range(0..24) {
        0 => pass(machine, INTERVAL).await,
        1 => drop(log.mark().await),
        2 => log.suspend_caching(rng.random_ratio(1, 3)),
        3 => drop(log.stop_caching().await),
        4 | 5 => drop(log.start_caching(INTERVAL).await),
        6 | 7 => {
            if let Ok(successor) = log.preparation(None).run().await {
                drop(log.arm(successor));
                if let Some(sync) = log.switch_unsynced().filter(|_| rng.random()) {
                    sync.run().await;
                }
            }
        }
        8 => {
            let _ = log.advance_start(log.next_offset().saturating_sub(8)).await;
            let _ = log.removal().run().await;
        }
        9 if rng.random_ratio(1, 3) => {
            fail_next_sync(machine, SyncFailure::ALL[rng.random_range(0..3)]);
            log.allow_writes();
        }
        _ => drop(log.append(None, &value(log.next_offset()), &[], 0).await),
    }
}

#[test]
fn a_log_that_passes_for_whole_has_every_record_after_any_crash() {
    let (mut crashes, mut proofs) = (0, 0);
    // In seed 4730, an undone successor's replacement starts at the same offset.
    for seed in (0..sq_sim::test_scale(60, 4000)).chain([4730]) {
        block_on(async {
            let (mut rng, mut machine) = (StdRng::seed_from_u64(seed), Machine::new(seed));
            machine.config.max_segment_bytes = 6000;
            machine.config.spares = Spares::new(1 << 20);
            let mut process = Process::start(&machine).await;
            for _ in 0..3 {
                let mut logs = [process.caching(0).await, process.caching(1).await];
                machine.fs.crash_after(rng.random_range(1..400));
                for _ in 0..150 {
                    let log = &mut logs[rng.random_range(0..2)];
                    as_time_passes_slowly(&machine, step(&process, log, &mut rng)).await;
                    if machine.fs.is_crashed() {
                        break;
                    }
                }
                let ends = logs.map(|log| (log.durable_offset(), log.next_offset()));
                let is_power: bool = rng.random();
                let stop = Stop::ALL[usize::from(is_power) * rng.random_range(1..8)];
                machine.fs.clear_faults();
                stop.strike(&machine.fs);
                // The replay may be interrupted too.
                machine.fs.crash_after(rng.random_range(0..80));
                drop(Process::try_start(&machine).await);
                process = process.restart(Stop::Process).await;
                for (partition, (durable, end)) in (0..).zip(ends) {
                    let mut log = process.open(partition).await;
                    let offsets = log.reader().start_offset()..log.next_offset();
                    assert!(offsets.end >= durable, "seed {seed}");
                    assert!(offsets.end >= end || log.may_be_short(), "seed {seed}");
                    crashes += usize::from(!is_power);
                    proofs += usize::from(!is_power && !log.may_be_short());
                    let expected: Vec<_> = offsets.clone().map(value).collect();
                    assert_eq!(values(&log).await, expected, "seed {seed}");
                    if log.may_be_short() {
                        let mut gap = batch(0, 1);
                        gap.payload = vec!["gap".into()];
                        log.skip_unsynced(gap).await.unwrap();
                        log.advance_start(offsets.end + 1).await.unwrap();
                    }
                    log.close().await.unwrap();
                }
            }
        });
    }
    assert!(proofs > crashes / 2, "{proofs} of {crashes}");
}

/// Advances the clock only if `work` waits for it.
pub(crate) async fn as_time_passes_slowly<T>(
    machine: &Machine,
    work: impl Future<Output = T>,
) -> T {
    let passing = async {
        loop {
            pass(machine, Duration::ZERO).await;
            pass(machine, Duration::ZERO).await;
            machine.clock.advance(INTERVAL);
        }
    };
    tokio::select! {
        biased;
        output = work => output,
        () = passing => unreachable!("time does not end"),
    }
}
