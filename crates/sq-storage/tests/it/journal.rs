//! Logs that share a journal.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use sq_sim::{
    Effect, Errno, Fault, FileSystem, Keep, OpKind, PathPattern, SyncFailure, test_sample,
};
use sq_storage::journal::{Journal, JournalConfig, JournaledFileSystem, RunningJournal, inspect};
use sq_storage::log::Executor;
use sq_storage::{Action, MaintenanceMode, Record, Reserve, TailCache, TopicName, WalWriter};
use tokio::task::JoinSet;

use crate::support::{Machine, Stop, as_time_passes, block_on, value};

type Log = WalWriter<JournaledFileSystem>;

const JOURNAL: &str = "/data/@journal";
const FIRST: &str = "/data/t/0/00000000000000000000.wal";

/// A process with a journal.
pub(crate) struct Process {
    pub(crate) fs: Arc<JournaledFileSystem>,
    pub(crate) journal: RunningJournal,
}

/// Journals every small append.
pub(crate) fn config(machine: &Machine, max_bytes: u64) -> JournalConfig {
    let mut config = JournalConfig::new(&machine.config, Arc::new(machine.clock.clone()));
    (config.direct_files, config.max_bytes) = (0, max_bytes);
    config
}

impl Process {
    pub(crate) async fn with(machine: &Machine, config: JournalConfig) -> io::Result<Self> {
        let fs = Arc::new(Journal::default().wrap(Arc::new(machine.fs.for_this_process())));
        let executor = Executor::Runtime(tokio::runtime::Handle::current());
        let journal = fs.start(config, executor).await?;
        Ok(Self { fs, journal })
    }

    async fn start(machine: &Machine) -> io::Result<Self> {
        Self::with(machine, config(machine, 1 << 20)).await
    }

    pub(crate) async fn open(&self, machine: &Machine, partition: u32) -> sq_storage::Result<Log> {
        let (topic, clock) = (
            TopicName::new("t").unwrap(),
            Arc::new(machine.clock.clone()),
        );
        WalWriter::with_clock(
            self.fs.clone(),
            machine.config.clone(),
            topic,
            partition,
            clock,
        )
        .await
    }
}

async fn append(log: &mut Log, count: u64) -> sq_storage::Result<()> {
    for _ in 0..count {
        log.append(None, &value(log.next_offset()), &[], 0).await?;
    }
    Ok(())
}

async fn check(log: &Log, acknowledged: u64) {
    assert_eq!(log.recovery_report().damage, []);
    assert!((acknowledged..=acknowledged + 1).contains(&log.next_offset()));
    for offset in 0..log.next_offset() {
        let frame = log.reader().read(offset, 1).await.unwrap().remove(0);
        assert_eq!(
            Record::decode(frame.payload).unwrap().value.unwrap(),
            value(offset)
        );
    }
}

async fn restart_and_check(machine: &Machine, stop: Stop, acknowledged: &[u64]) {
    stop.strike(&machine.fs);
    let process = Process::start(machine).await.unwrap();
    for (partition, acknowledged) in (0..).zip(acknowledged) {
        check(
            &process.open(machine, partition).await.unwrap(),
            *acknowledged,
        )
        .await;
    }
}

fn journal_files(machine: &Machine) -> Vec<PathBuf> {
    let files = machine.fs.files().into_iter();
    files.filter(|path| path.starts_with(JOURNAL)).collect()
}

fn disk_use(machine: &Machine) -> usize {
    let files = journal_files(machine).into_iter();
    files
        .map(|path| machine.fs.read_file(path).unwrap().len())
        .sum()
}

async fn with_default_policy(machine: &Machine, count: u32) -> (Process, Vec<Log>) {
    let mut config = config(machine, 1 << 20);
    config.direct_files = 4;
    let (process, mut logs) = (Process::with(machine, config).await.unwrap(), Vec::new());
    for partition in 0..count {
        logs.push(process.open(machine, partition).await.unwrap());
    }
    (process, logs)
}

#[test]
fn many_logs_share_syncs() {
    block_on(async {
        let machine = Machine::new(1);
        let (process, mut logs) = with_default_policy(&machine, 40).await;
        for log in &mut logs {
            append(log, 1).await.unwrap();
        }
        machine.fs.take_trace();
        let appends = logs.into_iter().map(|mut log| async move {
            append(&mut log, 5).await.unwrap();
            // A sync marker must not push the log out of the journal.
            log.mark().await.unwrap();
            append(&mut log, 4).await.unwrap();
            check(&log, 10).await;
        });
        appends.collect::<JoinSet<_>>().join_all().await;
        let mut syncs = machine.fs.take_trace();
        syncs.retain(|op| op.kind == OpKind::SyncData);
        assert!(syncs.iter().all(|op| op.path.starts_with(JOURNAL)));
        assert!((10..40).contains(&syncs.len()), "{}", syncs.len());
        let stats = process.journal.stats();
        assert!(stats.entries >= 400 && stats.used_bytes < stats.entries * 600);
        restart_and_check(&machine, Stop::Power(Keep::None), &[10; 40]).await;
    });
}

#[test]
fn a_journaled_log_keeps_its_tail_cached_only_once_it_is_read() {
    block_on(async {
        let (mut machine, cache) = (Machine::new(1), TailCache::new(1 << 20));
        machine.config.tail_cache = cache.clone();
        let process = Process::start(&machine).await.unwrap();
        let mut log = process.open(&machine, 0).await.unwrap();
        append(&mut log, 10).await.unwrap();
        assert!(cache.held_bytes() > 0);
        append(&mut log, 20).await.unwrap();
        assert_eq!(cache.held_bytes(), 0);
        check(&log, 30).await;
        let mut held = 0;
        for _ in 0..30 {
            append(&mut log, 1).await.unwrap();
            assert!(cache.held_bytes() > held);
            held = cache.held_bytes();
        }
        // One read spans the journal's pending bytes and the cache.
        let frames = log.reader().read(0, 1 << 20).await.unwrap();
        assert!(frames.iter().map(|frame| frame.base_offset).eq(0..60));
        check(&log, 60).await;
    });
}

#[test]
fn stopping_the_journal_fails_its_queued_appends() {
    block_on(async {
        let machine = Machine::new(1);
        let process = Process::start(&machine).await.unwrap();
        let mut log = process.open(&machine, 0).await.unwrap();
        append(&mut log, 3).await.unwrap();
        let entries = process.journal.stats().entries;
        let mut queued = Box::pin(append(&mut log, 1));
        // Polled without yielding, so the commit task does not run.
        let mut context = Context::from_waker(Waker::noop());
        while process.journal.stats().entries == entries {
            assert!(queued.as_mut().poll(&mut context).is_pending());
        }
        drop(process);
        assert!(queued.await.is_err());
        assert_eq!(log.next_offset(), 3);
    });
}

#[test]
fn few_logs_and_large_batches_bypass_the_journal() {
    block_on(async {
        let machine = Machine::new(1);
        let (process, mut logs) = with_default_policy(&machine, 20).await;
        for log in &mut logs {
            log.append(None, &vec![1; 70_000], &[], 0).await.unwrap();
        }
        for n in 0..100 {
            append(&mut logs[n % 4], 1).await.unwrap();
        }
        assert_eq!(disk_use(&machine), 0);
        for n in 0..100 {
            append(&mut logs[n % 20], 1).await.unwrap();
        }
        // A writer that is alone again returns to the direct path.
        append(&mut logs[0], 50).await.unwrap();
        let entries = process.journal.stats().entries;
        append(&mut logs[0], 10).await.unwrap();
        assert!(entries > 0);
        assert_eq!(process.journal.stats().entries, entries);
    });
}

/// Appends to two logs across rolls and checkpoints, then stops cleanly. `None` if it failed.
async fn workload(machine: &Machine, acknowledged: &mut [u64; 2]) -> Option<()> {
    let process = Process::with(machine, config(machine, 16_000)).await.ok()?;
    let mut logs = [
        process.open(machine, 0).await.ok()?,
        process.open(machine, 1).await.ok()?,
    ];
    for n in 0..24 {
        append(&mut logs[n % 2], 1).await.ok()?;
        acknowledged[n % 2] += 1;
        if n % 10 == 5 {
            process.journal.checkpoint().await.ok()?;
        }
    }
    for log in logs {
        log.close().await.ok()?;
    }
    process.journal.close().await.ok()
}

#[test]
fn crash_at_every_step_of_append_checkpoint_and_close() {
    let new = |seed| Machine::new(seed).with_segment_bytes(2000);
    let whole = new(0);
    block_on(workload(&whole, &mut [0; 2])).unwrap();
    assert_eq!(disk_use(&whole), 0);
    let cases = (0..whole.fs.operations()).flat_map(|step| Stop::ALL.map(|stop| (step, stop)));
    for (step, stop) in test_sample(37, cases) {
        let (machine, mut acknowledged) = (new(step), [0; 2]);
        machine.fs.crash_after(step);
        block_on(workload(&machine, &mut acknowledged));
        block_on(restart_and_check(&machine, stop, &acknowledged));
    }
}

/// Appends to a successor before and after its rename. `None` if it failed.
async fn switch_and_rename(machine: &Machine, acknowledged: &mut u64) -> Option<()> {
    let process = Process::start(machine).await.ok()?;
    let mut log = process.open(machine, 0).await.ok()?;
    for n in 0..9 {
        append(&mut log, 1).await.ok()?;
        *acknowledged += 1;
        match n {
            0 | 5 => {
                let prepared = log.preparation(None).run().await.ok()?;
                assert!(log.arm(prepared).is_ok() && log.switch());
            }
            2 | 7 => log.maintenance().run().await.ok()?,
            6 => process.journal.checkpoint().await.ok()?,
            _ => {}
        }
    }
    Some(())
}

fn with_handed_maintenance(seed: u64) -> Machine {
    let mut machine = Machine::new(seed).with_segment_bytes(16 << 10);
    machine.config.maintenance = MaintenanceMode::Handed;
    machine
}

#[test]
fn crash_at_every_step_of_a_journaled_switch() {
    let whole = with_handed_maintenance(0);
    block_on(switch_and_rename(&whole, &mut 0)).unwrap();
    let cases = (0..whole.fs.operations()).flat_map(|step| Stop::ALL.map(|stop| (step, stop)));
    for (step, stop) in test_sample(11, cases) {
        let (machine, mut acknowledged) = (with_handed_maintenance(step), 0);
        machine.fs.crash_after(step);
        block_on(switch_and_rename(&machine, &mut acknowledged));
        block_on(restart_and_check(&machine, stop, &[acknowledged]));
    }
}

/// Logs that have just switched to a successor, with one record in the segment before.
async fn switched(machine: &Machine, process: &Process, count: u32) -> Vec<Log> {
    let mut logs = Vec::new();
    for partition in 0..count {
        let mut log = process.open(machine, partition).await.unwrap();
        append(&mut log, 1).await.unwrap();
        machine.fs.take_trace();
        let prepared = log.preparation(None).run().await.unwrap();
        let trace = machine.fs.take_trace();
        let syncs = |op: &&sq_sim::Op| matches!(op.kind, OpKind::SyncData | OpKind::SyncDir);
        assert_eq!(trace.iter().filter(syncs).count(), 2);
        assert!(log.arm(prepared).is_ok() && log.switch());
        logs.push(log);
    }
    logs
}

#[test]
fn crossing_records_share_a_sync() {
    block_on(async {
        let machine = with_handed_maintenance(1);
        let process = Process::start(&machine).await.unwrap();
        let logs = switched(&machine, &process, 20).await;
        let appends = logs.into_iter().map(|mut log| async move {
            append(&mut log, 1).await.unwrap();
            check(&log, 2).await;
        });
        appends.collect::<JoinSet<_>>().join_all().await;
        let mut syncs = machine.fs.take_trace();
        syncs.retain(|op| op.kind == OpKind::SyncData);
        assert!(syncs.iter().all(|op| op.path.starts_with(JOURNAL)));
        assert!((1..4).contains(&syncs.len()), "{}", syncs.len());
        machine.fs.power_loss(Keep::None);
        // Offline tools see the records that only the journal holds.
        let inspected = inspect(Arc::new(machine.fs.clone()), &config(&machine, 1 << 20)).await;
        let (view, problems) = inspected.unwrap();
        assert_eq!(problems, [] as [String; 0]);
        let is_successor = |path: &PathBuf| {
            path.starts_with("/data/t") && path.extension() == Some("prepared".as_ref())
        };
        let path = machine.fs.files().into_iter().find(is_successor).unwrap();
        let file = view.open_read_only(&path).await.unwrap();
        let has_record = |bytes: &[u8]| memchr::memmem::find(bytes, &value(1)).is_some();
        assert!(has_record(&file.read_at(0, 4096).await.unwrap()));
        assert!(!has_record(&machine.fs.read_file(&path).unwrap()));
        restart_and_check(&machine, Stop::Power(Keep::None), &[2; 20]).await;
    });
}

#[test]
fn a_backlog_of_renames_holds_up_no_append() {
    block_on(async {
        let machine = with_handed_maintenance(1);
        let process = Process::start(&machine).await.unwrap();
        let mut logs = switched(&machine, &process, 20).await;
        let slow = Fault::delay(Duration::from_secs(1)).on(&[OpKind::SyncData]);
        machine.fs.inject(slow.path_ends_with(".prepared"));
        let mut renames = JoinSet::new();
        for log in &mut logs {
            append(log, 1).await.unwrap();
            let maintenance = log.maintenance();
            renames.spawn(async move { maintenance.run().await.unwrap() });
        }
        let mut last = logs.pop().unwrap();
        let appended = tokio::spawn(async move { append(&mut last, 3).await.map(|()| last) });
        for _ in 0..2000 {
            tokio::task::yield_now().await;
        }
        assert!(appended.is_finished() && renames.try_join_next().is_none());
        as_time_passes(&machine.clock, renames.join_all()).await;
        check(&appended.await.unwrap().unwrap(), 5).await;
    });
}

#[test]
fn the_first_append_to_a_zero_filled_file_is_journaled() {
    block_on(async {
        let mut machine = with_handed_maintenance(1);
        machine.config.zero_ahead_bytes = 1 << 20;
        let process = Process::start(&machine).await.unwrap();
        let mut log = process.open(&machine, 0).await.unwrap();
        log.begin(7).await.unwrap();
        log.maintenance().run().await.unwrap();
        let is_fill =
            |op: &sq_sim::Op| op.kind == OpKind::ZeroRange && *op.path == *Path::new(FIRST);
        assert!(machine.fs.trace().iter().any(is_fill));
        append(&mut log, 1).await.unwrap();
        assert_eq!(process.journal.stats().entries, 1);
        restart_and_check(&machine, Stop::Power(Keep::None), &[1]).await;
    });
}

/// A disk on which two logs have 4 checkpointed records, and 4 that are only in the journal.
async fn crashed(seed: u64) -> Machine {
    let machine = Machine::new(seed);
    let process = Process::start(&machine).await.unwrap();
    let mut logs = [
        process.open(&machine, 0).await.unwrap(),
        process.open(&machine, 1).await.unwrap(),
    ];
    for _ in 0..2 {
        process.journal.checkpoint().await.unwrap();
        for log in &mut logs {
            append(log, 4).await.unwrap();
        }
    }
    machine.fs.power_loss(Keep::None);
    machine
}

#[test]
fn crash_at_every_step_of_replay() {
    let steps = block_on(async {
        let machine = crashed(0).await;
        let before = machine.fs.operations();
        Process::start(&machine).await.unwrap();
        machine.fs.operations() - before
    });
    let cases = (0..steps).flat_map(|step| Stop::ALL.map(|stop| (step, stop)));
    for (step, stop) in test_sample(17, cases) {
        block_on(async {
            let machine = crashed(step).await;
            machine.fs.crash_after(step);
            let _ = Process::start(&machine).await;
            stop.strike(&machine.fs);
            // A direct append, which a second replay would overwrite with padding.
            let (_process, mut logs) = with_default_policy(&machine, 1).await;
            append(&mut logs[0], 1).await.unwrap();
            restart_and_check(&machine, Stop::Power(Keep::None), &[9, 8]).await;
        });
    }
}

#[test]
fn replay_skips_released_files() {
    for case in [
        "overwrite",
        "truncate",
        "zero",
        "delete",
        "recycle",
        "move directory",
    ] {
        block_on(async {
            let machine = Machine::new(1);
            machine.fs.write_file(FIRST, "head").unwrap();
            let process = Process::start(&machine).await.unwrap();
            let (fs, path) = (&process.fs, Path::new(FIRST));
            let (file, other) = (fs.open(path).await.unwrap(), fs.open(path).await.unwrap());
            file.write_and_sync_at(4, &["old".into(), Bytes::from_static(&[0; 9])])
                .await
                .unwrap();
            assert_eq!(machine.fs.read_durable(path).unwrap(), b"head");
            assert_eq!(other.read_at(2, 5).await.unwrap(), "adold");
            match case {
                "overwrite" => other.write_at(5, &["newer".into()]).await,
                "truncate" => other.set_len(5).await,
                "zero" => other.zero_range(5, 2).await,
                "delete" => fs.remove_file(path).await,
                "recycle" => fs.rename(path, &path.with_extension("spare")).await,
                _ => fs.rename("/data/t".as_ref(), "/data/gone".as_ref()).await,
            }
            .unwrap();
            if machine.fs.read_file(path).is_err() {
                machine.fs.write_file(path, "another file").unwrap();
            }
            let expected = machine.fs.read_file(path).unwrap();
            machine.fs.process_crash();
            Process::start(&machine).await.unwrap();
            assert!(machine.fs.read_file(path).unwrap() == expected, "{case}");
        });
    }
}

#[test]
fn failed_checkpoint_frees_nothing() {
    for (failure, is_retried) in SyncFailure::ALL
        .into_iter()
        .flat_map(|f| [(f, false), (f, true)])
    {
        block_on(async {
            let machine = Machine::new(1);
            let process = Process::start(&machine).await.unwrap();
            let mut log = process.open(&machine, 0).await.unwrap();
            let mut other = process.open(&machine, 1).await.unwrap();
            append(&mut log, 30).await.unwrap();
            append(&mut other, 1).await.unwrap();
            let used = process.journal.stats().used_bytes;
            machine.fs.inject(
                Fault::new(Effect::FailSync(failure))
                    .path_ends_with(FIRST)
                    .always(),
            );
            process.journal.checkpoint().await.unwrap_err();
            assert_eq!(process.journal.stats().used_bytes, used);
            machine.fs.evict_clean_pages();
            check(&log, 30).await;
            append(&mut other, 20).await.unwrap();
            assert!(process.journal.stats().used_bytes < used + 200);
            machine.fs.clear_faults();
            if is_retried {
                process.journal.checkpoint().await.unwrap();
                assert_eq!(process.journal.stats().used_bytes, 0);
            }
            restart_and_check(&machine, Stop::Power(Keep::None), &[30, 21]).await;
        });
    }
}

#[test]
fn an_unwritable_journal_is_retired_and_created_again() {
    for errno in [Errno::NoSpace, Errno::Io] {
        block_on(async {
            let machine = Machine::new(1);
            let process = Process::start(&machine).await.unwrap();
            let mut log = process.open(&machine, 0).await.unwrap();
            append(&mut log, 5).await.unwrap();
            let fault = Fault::new(Effect::Fail(errno))
                .on(&[OpKind::WriteAt])
                .always();
            machine
                .fs
                .inject(fault.path(PathPattern::Under(JOURNAL.into())));
            assert_eq!(
                append(&mut log, 1).await.unwrap_err().action(),
                Action::Retry
            );
            append(&mut log, 50).await.unwrap();
            assert_eq!(
                (disk_use(&machine), process.journal.stats().used_bytes),
                (0, 0)
            );
            machine.fs.clear_faults();
            machine.clock.advance(Duration::from_secs(30));
            append(&mut log, 100).await.unwrap();
            assert!(process.journal.stats().used_bytes > 0);
            restart_and_check(&machine, Stop::Power(Keep::None), &[155]).await;
        });
    }
}

#[test]
fn full_journal_applies_backpressure() {
    block_on(async {
        let machine = Machine::new(1);
        let process = Process::with(&machine, config(&machine, 20_000))
            .await
            .unwrap();
        let mut log = process.open(&machine, 0).await.unwrap();
        let slow = Fault::delay(Duration::from_secs(1)).on(&[OpKind::SyncData]);
        machine
            .fs
            .inject(slow.path(PathPattern::Exactly(FIRST.into())));
        let appends = tokio::spawn(async move { append(&mut log, 100).await });
        for _ in 0..2000 {
            tokio::task::yield_now().await;
        }
        let stats = process.journal.stats();
        assert!(!appends.is_finished() && stats.stalled_appends == 1);
        assert!((12_500..13_500).contains(&stats.used_bytes));
        as_time_passes(&machine.clock, appends)
            .await
            .unwrap()
            .unwrap();
        machine.fs.clear_faults();
        restart_and_check(&machine, Stop::Power(Keep::None), &[100]).await;
    });
}

#[test]
fn disk_use_is_bounded() {
    block_on(async {
        let machine = Machine::new(1);
        let process = Process::with(&machine, config(&machine, 200_000))
            .await
            .unwrap();
        let mut log = process.open(&machine, 0).await.unwrap();
        for _ in 0..400 {
            log.append(None, &[1; 4000], &[], 0).await.unwrap();
            assert!(disk_use(&machine) <= 400_000);
        }
        assert!(process.journal.stats().checkpoints > 7);
    });
}

#[test]
fn journaled_segments_are_not_zero_filled() {
    block_on(async {
        let mut machine = Machine::new(1).with_segment_bytes(1 << 30);
        machine.config.zero_ahead_bytes = 1 << 20;
        let process = Process::start(&machine).await.unwrap();
        let mut log = process.open(&machine, 0).await.unwrap();
        for _ in 0..30 {
            log.append(None, &[1; 10_000], &[], 0).await.unwrap();
        }
        let mut fills = machine
            .fs
            .trace()
            .into_iter()
            .filter(|op| op.kind == OpKind::ZeroRange);
        assert!(fills.all(|op| op.path.starts_with(JOURNAL)));
    });
}

#[test]
fn full_disk_is_retriable() {
    for free in [0, 5000, 40_000] {
        block_on(async {
            let machine = Machine::new(1);
            let process = Process::start(&machine).await.unwrap();
            let mut log = process.open(&machine, 0).await.unwrap();
            append(&mut log, 1).await.unwrap();
            machine.fs.set_free_space(Some(free));
            let error = append(&mut log, 1000).await.unwrap_err();
            assert!(
                error.is_out_of_space() && error.action() == Action::Retry,
                "{error}"
            );
            check(&log, log.next_offset()).await;
            machine.fs.set_free_space(None);
            append(&mut log, 3).await.unwrap();
            restart_and_check(&machine, Stop::Power(Keep::None), &[log.next_offset()]).await;
        });
    }
}

#[test]
fn releasing_the_reserve_frees_the_journal() {
    block_on(async {
        let mut machine = Machine::new(1);
        let (fs, clock) = (
            Arc::new(machine.fs.clone()),
            Arc::new(machine.clock.clone()),
        );
        let reserve = Reserve::take(fs, clock, "/reserve", 4096).await.unwrap();
        machine.config.reserve = Some(reserve.clone());
        let process = Process::start(&machine).await.unwrap();
        let mut log = process.open(&machine, 0).await.unwrap();
        append(&mut log, 5).await.unwrap();
        assert!(disk_use(&machine) > 0);
        reserve.give_back().await;
        machine.clock.advance(Duration::from_secs(30));
        for _ in 0..2000 {
            tokio::task::yield_now().await;
        }
        assert_eq!(disk_use(&machine), 0);
        restart_and_check(&machine, Stop::Power(Keep::None), &[5]).await;
    });
}

#[test]
fn a_full_journal_disk_leaves_the_reserve_of_the_data_disk() {
    for fails_checkpoint in [false, true] {
        block_on(async {
            let mut machine = Machine::new(1);
            let (fs, clock) = (Arc::new(machine.fs.clone()), machine.clock.clone());
            sq_sim::create_dir_durably(&*fs, Path::new("/data"))
                .await
                .unwrap();
            let reserve = Reserve::take(fs.clone(), Arc::new(clock), "/reserve", 4096);
            let reserve = reserve.await.unwrap();
            machine.config.reserve = Some(reserve.clone());
            let (mut config, dir) = (config(&machine, 1 << 20), Path::new("/journal"));
            let _lock = config
                .recover(fs, Some(dir), &Executor::Inline)
                .await
                .unwrap();
            let process = Process::with(&machine, config).await.unwrap();
            let mut log = process.open(&machine, 0).await.unwrap();
            append(&mut log, 5).await.unwrap();
            let full = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::WriteAt]);
            machine
                .fs
                .inject(full.always().path(PathPattern::Under(dir.into())));
            if fails_checkpoint {
                process.journal.checkpoint().await.unwrap_err();
            } else {
                assert!(!append(&mut log, 1).await.unwrap_err().is_out_of_space());
            }
            assert!(!reserve.is_given_back());
            append(&mut log, 20).await.unwrap();
            check(&log, 25).await;
        });
    }
}

#[test]
fn another_directorys_journal_is_never_deleted() {
    block_on(async {
        let (machine, marker) = (crashed(1).await, "/data/@journal-in-use");
        let fs = &machine.fs;
        fs.delete_file(marker).unwrap();
        let inspected = inspect(Arc::new(fs.clone()), &config(&machine, 1 << 20)).await;
        assert_eq!(inspected.unwrap().1.len(), 1);
        for _ in 0..2 {
            let error = Process::start(&machine).await.err().unwrap().to_string();
            assert!(
                error.contains("@journal link") && !error.contains("accept"),
                "{error}"
            );
            fs.write_file("/data/@journal/accept-data-loss", "")
                .unwrap();
        }
        fs.write_file(marker, "").unwrap();
        restart_and_check(&machine, Stop::Power(Keep::None), &[8, 8]).await;
    });
}

#[test]
fn damage_stops_replay_until_accepted() {
    let segment = "/data/@journal/log/0/00000000000000000000.wal";
    for (case, left) in [
        ("bit", 8),
        ("segment", 4),
        ("journal", 4),
        ("target", 8),
        ("short target", 8),
    ] {
        block_on(async {
            let machine = crashed(1).await;
            let fs = &machine.fs;
            match case {
                "bit" => {
                    let at = memchr::memmem::find(&fs.read_file(segment).unwrap(), b"record 5");
                    fs.flip_bit(segment, at.unwrap() as u64, 0)
                }
                "segment" => fs.delete_file(segment),
                "journal" => journal_files(&machine)
                    .iter()
                    .try_for_each(|path| fs.delete_file(path)),
                "target" => fs.delete_file(FIRST),
                _ => fs.write_file(FIRST, "short"),
            }
            .unwrap();
            let inspected = inspect(Arc::new(fs.clone()), &config(&machine, 1 << 20)).await;
            assert_eq!(inspected.unwrap().1.len(), 1, "{case}");
            for _ in 0..2 {
                let error = Process::start(&machine).await.err().unwrap();
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{case}");
                assert!(
                    error
                        .to_string()
                        .contains("/data/@journal/accept-data-loss")
                );
            }
            fs.write_file("/data/@journal/accept-data-loss", "")
                .unwrap();
            let process = Process::start(&machine).await.unwrap();
            assert!(fs.read_file("/data/@journal/accept-data-loss").is_err());
            check(&process.open(&machine, 1).await.unwrap(), left).await;
        });
    }
}

#[test]
fn a_damaged_manifest_never_replays_checkpointed_entries() {
    const MANIFEST: &str = "/data/@journal/log/0/manifest";
    for case in ["bit", "torn", "line", "cut", "empty", "missing"] {
        block_on(async {
            let machine = Machine::new(1);
            let fs = &machine.fs;
            fs.write_file(FIRST, "head").unwrap();
            let process = Process::start(&machine).await.unwrap();
            let file = process.fs.open(Path::new(FIRST)).await.unwrap();
            let padded = ["old".into(), Bytes::from_static(&[0; 9])];
            file.write_and_sync_at(4, &padded).await.unwrap();
            process.journal.checkpoint().await.unwrap();
            fs.process_crash();
            // A direct append, which the padding would overwrite.
            fs.overwrite(FIRST, 7, b"newer").unwrap();
            let (expected, good) = (
                fs.read_file(FIRST).unwrap(),
                fs.read_file(MANIFEST).unwrap(),
            );
            match case {
                "bit" => fs.flip_bit(MANIFEST, 8 + 23, 0),
                "torn" => fs.write_file(MANIFEST, [&good[..], &[1; 30]].concat()),
                "line" => fs.overwrite(MANIFEST, 8 + 20, &[0xff; 4]),
                "cut" => fs.write_file(MANIFEST, &good[..8]),
                "empty" => fs.write_file(MANIFEST, ""),
                _ => fs.delete_file(MANIFEST),
            }
            .unwrap();
            if !["bit", "torn"].contains(&case) {
                for _ in 0..2 {
                    let error = Process::start(&machine).await.err().unwrap().to_string();
                    assert!(
                        error.contains(MANIFEST) && error.contains("accept-data-loss"),
                        "{error}"
                    );
                }
                fs.write_file("/data/@journal/accept-data-loss", "")
                    .unwrap();
            }
            Process::start(&machine).await.unwrap();
            assert_eq!(fs.read_file(FIRST).unwrap(), expected, "{case}");
        });
    }
}

#[test]
fn a_truncated_replica_keeps_the_end_that_the_journal_proves() {
    block_on(async {
        let machine = crashed(1).await;
        let file = machine.fs.read_file(FIRST).unwrap();
        machine.fs.write_file(FIRST, &file[..40]).unwrap();
        let mut config = config(&machine, 1 << 20);
        config.replicated.push("t".into());
        let process = Process::with(&machine, config).await.unwrap();
        let log = process.open(&machine, 0).await.unwrap();
        assert_eq!(log.next_offset(), 8);
        assert_eq!(log.recovery_report().damage[0].offsets, 0..4);
    });
}
