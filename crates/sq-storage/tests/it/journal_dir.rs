//! A journal in a directory of its own, and replay in rounds.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sq_sim::{
    Clock, Effect, Errno, Fault, FileLock, FileSystem, Keep, OpKind, OsFileSystem, PathPattern,
    SyncFailure, test_sample,
};
use sq_storage::journal::{Journal, JournaledFileSystem, inspect, replay};
use sq_storage::log::Executor;
use sq_storage::{Record, TopicName, WalWriter};

use crate::journal::{Process, config};
use crate::support::{Machine, Stop, as_time_passes, block_on, value};

const A: Option<&str> = Some("/a");
const B: Option<&str> = Some("/b");
const ACCEPT_LOSS: &str = "/data/@journal/accept-data-loss";

struct Broker {
    process: Process,
    log: WalWriter<JournaledFileSystem>,
    _lock: Option<Box<dyn FileLock>>,
}

async fn recover(
    machine: &Machine,
    dir: Option<&str>,
    max_bytes: u64,
) -> io::Result<(Process, Option<Box<dyn FileLock>>)> {
    let mut config = config(machine, max_bytes);
    let executor = Executor::Runtime(tokio::runtime::Handle::current());
    let fs = Arc::new(machine.fs.for_this_process());
    sq_sim::create_dir_durably(&*fs, &machine.config.data_dir).await?;
    let lock = config.recover(fs, dir.map(Path::new), &executor).await?;
    Ok((Process::with(machine, config).await?, lock))
}

impl Broker {
    async fn start(machine: &Machine, dir: Option<&str>) -> io::Result<Self> {
        let (process, lock) = recover(machine, dir, 1 << 18).await?;
        let (topic, clock) = (
            TopicName::new("t").unwrap(),
            Arc::new(machine.clock.clone()),
        );
        let log =
            WalWriter::with_clock(process.fs.clone(), machine.config.clone(), topic, 0, clock);
        let log = Box::pin(log).await.map_err(io::Error::other)?;
        Ok(Self {
            process,
            log,
            _lock: lock,
        })
    }

    /// Returns the log's end offset.
    async fn append(&mut self) -> Option<u64> {
        let value = value(self.log.next_offset());
        Some(self.log.append(None, &value, &[], 0).await.ok()? + 1)
    }

    async fn close(self) -> Option<()> {
        self.log.close().await.ok()?;
        self.process.journal.close().await.ok()
    }
}

/// Starts, reads the records, appends one that only the journal holds, and loses power.
async fn check(machine: &Machine, dir: Option<&str>, records: u64) {
    let mut broker = Broker::start(machine, dir).await.unwrap();
    for offset in 0..records {
        let frame = broker.log.reader().read(offset, 1).await.unwrap().remove(0);
        assert_eq!(
            Record::decode(frame.payload).unwrap().value.unwrap(),
            value(offset)
        );
    }
    broker.append().await.unwrap();
    assert!(broker.process.journal.stats().entries > 0);
    let log = format!("{}/log", dir.unwrap_or("/data/@journal"));
    assert!(!files(machine, &log).is_empty());
    machine.fs.power_loss(Keep::None);
}

/// One record, with the journal in `/a`.
async fn stopped(is_clean: bool) -> Machine {
    let machine = Machine::new(1);
    check(&machine, A, 0).await;
    if is_clean {
        Broker::start(&machine, A)
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
    }
    machine
}

type Files = Vec<(PathBuf, Vec<u8>)>;

fn files(machine: &Machine, dir: &str) -> Files {
    let read = |path: PathBuf| {
        Some((
            path.strip_prefix(dir).ok()?.into(),
            machine.fs.read_file(&path).ok()?,
        ))
    };
    machine.fs.files().into_iter().filter_map(read).collect()
}

/// Replaces the content of a directory.
async fn restore(machine: &Machine, dir: &str, content: Files) {
    let aside = format!("/old-{}", machine.fs.operations());
    let _ = machine.fs.rename(dir.as_ref(), aside.as_ref()).await;
    machine.fs.sync_dir("/".as_ref()).await.unwrap();
    for (path, bytes) in content {
        machine
            .fs
            .write_file(Path::new(dir).join(path), bytes)
            .unwrap();
    }
}

async fn assert_refused(machine: &Machine, dir: Option<&str>, parts: &[&str]) {
    let before = files(machine, "/a");
    for _ in 0..2 {
        let error = Broker::start(machine, dir).await.err().unwrap().to_string();
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
    assert!(files(machine, "/a") == before, "the journal was changed");
}

async fn workload(machine: &Machine, dir: Option<&str>, acknowledged: &mut u64) -> Option<()> {
    let mut broker = Broker::start(machine, dir).await.ok()?;
    *acknowledged = broker.append().await?;
    broker.process.journal.checkpoint().await.ok()?;
    *acknowledged = broker.append().await?;
    broker.close().await
}

#[test]
fn crash_at_every_step_of_a_change_of_directory() {
    let new = |seed| Machine::new(seed).with_segment_bytes(16 << 10);
    for (from, to) in [(None, A), (A, A), (A, B), (A, None)] {
        let whole = new(0);
        block_on(check(&whole, from, 0));
        let before = whole.fs.operations();
        block_on(workload(&whole, to, &mut 1)).unwrap();
        let steps = 0..whole.fs.operations() - before;
        let cases = steps.flat_map(|step| Stop::ALL.map(|stop| (step, stop)));
        let cases = cases.flat_map(|case| [(case, from), (case, to)]);
        for ((step, stop), next) in test_sample(211, cases) {
            let (machine, mut acknowledged) = (new(step), 1);
            block_on(check(&machine, from, 0));
            machine.fs.crash_after(step);
            block_on(workload(&machine, to, &mut acknowledged));
            stop.strike(&machine.fs);
            block_on(check(&machine, next, acknowledged));
            block_on(check(&machine, to, acknowledged + 1));
        }
    }
}

#[test]
fn a_missing_journal_with_records_is_refused() {
    for remedy in ["mount", "move", "accept"] {
        block_on(async {
            let machine = stopped(false).await;
            let journal = files(&machine, "/a");
            restore(&machine, "/a", Files::new()).await;
            for dir in [A, B, None] {
                assert_refused(&machine, dir, &["/a is missing", ACCEPT_LOSS]).await;
            }
            let inspected = inspect(Arc::new(machine.fs.clone()), &config(&machine, 1 << 18)).await;
            assert_eq!(inspected.unwrap().1, ["the journal in /a is missing"]);
            if remedy == "accept" {
                machine.fs.write_file(ACCEPT_LOSS, "").unwrap();
                check(&machine, A, 0).await;
                assert!(machine.fs.read_file(ACCEPT_LOSS).is_err());
            } else {
                let dir = if remedy == "move" { "/b" } else { "/a" };
                restore(&machine, dir, journal).await;
                check(&machine, Some(dir), 1).await;
                check(&machine, None, 2).await;
            }
        });
    }
}

#[test]
fn a_missing_journal_after_a_clean_stop_is_refused() {
    for next in [A, B, None] {
        block_on(async {
            let machine = stopped(true).await;
            restore(&machine, "/a", Files::new()).await;
            assert_refused(&machine, A, &["/a is missing", "delete /data/@journal-dir"]).await;
            if next == A {
                restore(&machine, "/data/@journal-dir", Files::new()).await;
            }
            check(&machine, next, 1).await;
        });
    }
}

#[test]
fn a_journal_that_was_forgotten_after_a_crash_is_refused() {
    block_on(async {
        let machine = stopped(false).await;
        restore(&machine, "/data/@journal-dir", Files::new()).await;
        assert_refused(&machine, A, &["move the directory log"]).await;
        restore(&machine, "/data/@journal/log", files(&machine, "/a/log")).await;
        restore(&machine, "/a/log", Files::new()).await;
        check(&machine, A, 1).await;
    });
}

#[test]
fn another_path_to_the_data_directory_is_not_a_copy() {
    let root = tempfile::tempdir().unwrap();
    let (disk, dir) = (
        Arc::new(OsFileSystem::inline()),
        root.path().join("journal"),
    );
    block_on(disk.create_dir_all(&root.path().join("data"))).unwrap();
    std::os::unix::fs::symlink("data", root.path().join("link")).unwrap();
    let mut machine = Machine::new(1);
    for name in ["data", "link", "journal/../data"] {
        machine.config.data_dir = root.path().join(name);
        block_on(async {
            let mut config = config(&machine, 1 << 18);
            let executor = Executor::Runtime(tokio::runtime::Handle::current());
            config
                .recover(disk.clone(), Some(&dir), &executor)
                .await
                .unwrap();
            assert!(!dir.join("log").exists());
            let fs = Journal::default().wrap(disk.clone());
            fs.start(config, executor).await.unwrap();
            assert!(dir.join("log").exists());
        });
    }
}

#[test]
fn another_brokers_directory_is_refused() {
    for is_clean in [false, true] {
        block_on(async {
            let machine = stopped(is_clean).await;
            let mut other = machine.clone();
            other.config.data_dir = "/other".into();
            assert_refused(&other, A, &["another data directory"]).await;
            assert_refused(&other, Some("/data"), &["/data contains"]).await;
            let running = Broker::start(&machine, A).await.unwrap();
            let error = Broker::start(&other, A).await.err().unwrap().to_string();
            assert!(error.contains("in use by another process"), "{error}");
            running.close().await.unwrap();
            check(&machine, None, 1).await;
            check(&other, A, 0).await;
        });
    }
}

#[test]
fn a_copy_of_the_data_directory_is_refused() {
    block_on(async {
        let machine = stopped(false).await;
        let mut copy = machine.clone();
        copy.config.data_dir = "/copy".into();
        restore(&machine, "/copy", files(&machine, "/data")).await;
        for dir in [A, B, None] {
            assert_refused(&copy, dir, &["copied or moved", "delete /a/owner"]).await;
        }
        restore(&machine, "/b", files(&machine, "/a")).await;
        assert_refused(&copy, B, &["delete /b/owner"]).await;
        machine.fs.delete_file("/b/owner").unwrap();
        check(&copy, B, 1).await;
        check(&machine, A, 1).await;
    });
}

#[test]
fn an_older_copy_of_either_disk_is_refused() {
    for (dir, is_clean) in [
        ("/a", false),
        ("/a", true),
        ("/data", false),
        ("/data", true),
    ] {
        block_on(async {
            let machine = Machine::new(1);
            let mut broker = Broker::start(&machine, A).await.unwrap();
            broker.append().await.unwrap();
            let old = files(&machine, dir);
            broker.append().await.unwrap();
            if is_clean {
                broker.close().await.unwrap();
            } else {
                broker.process.journal.checkpoint().await.unwrap();
                drop(broker);
            }
            machine.fs.power_loss(Keep::None);
            let current = files(&machine, dir);
            restore(&machine, dir, old).await;
            assert_refused(&machine, A, &["older or newer copy"]).await;
            restore(&machine, dir, current).await;
            check(&machine, A, 2).await;
        });
    }
}

#[test]
fn appends_survive_the_loss_of_the_journal_disk() {
    block_on(async {
        let machine = Machine::new(1);
        let mut broker = Broker::start(&machine, A).await.unwrap();
        broker.append().await.unwrap();
        let fault = || {
            Fault::new(Effect::Fail(Errno::Io))
                .path(PathPattern::Under("/a".into()))
                .always()
        };
        machine.fs.inject(fault());
        assert_eq!(broker.append().await, None);
        broker.process.journal.checkpoint().await.unwrap();
        assert_eq!(broker.append().await, Some(2));
        machine.fs.power_loss(Keep::None);
        machine.fs.inject(fault());
        assert_refused(&machine, A, &["cannot be opened", "needs no records"]).await;
        check(&machine, B, 2).await;
    });
}

fn failing(dir: &str) -> Fault {
    Fault::new(Effect::Fail(Errno::Io))
        .path(PathPattern::Under(dir.into()))
        .always()
}

#[test]
fn a_journal_disk_that_fails_at_any_step_and_returns_needs_no_operator() {
    let whole = block_on(stopped(false));
    whole.fs.take_trace();
    block_on(workload(&whole, A, &mut 1)).unwrap();
    let trace = whole.fs.take_trace();
    let steps = trace.iter().filter(|op| op.path.starts_with("/a")).count() as u64;
    for step in test_sample(17, 0..steps) {
        let machine = block_on(stopped(false));
        let mut acknowledged = 1;
        machine.fs.inject(failing("/a").skip(step));
        block_on(workload(&machine, A, &mut acknowledged));
        machine.fs.power_loss(Keep::None);
        machine.fs.clear_faults();
        block_on(check(&machine, A, acknowledged));
    }
}

#[test]
fn only_a_log_that_the_broker_has_retired_is_deleted_without_a_replay() {
    block_on(async {
        let machine = stopped(false).await;
        let mut broker = Broker::start(&machine, A).await.unwrap();
        broker.append().await.unwrap();
        machine.fs.inject(failing("/a"));
        broker.process.journal.close().await.unwrap();
        drop(broker);
        machine.fs.power_loss(Keep::None);
        machine.fs.clear_faults();
        assert!(!files(&machine, "/a/log").is_empty());
        check(&machine, A, 2).await;
        assert_eq!(files(&machine, "/data/@journal-dir").len(), 1);

        machine.fs.delete_file("/data/@journal-in-use").unwrap();
        assert_refused(&machine, A, &["create it again", "delete /a/log"]).await;
        machine.fs.write_file("/data/@journal-in-use", "").unwrap();
        check(&machine, A, 3).await;
    });
}

/// Recovers the journal in `/a` with pauses between its attempts. Fails in place of any loss.
async fn recover_without_loss(machine: &Machine) -> io::Result<()> {
    let mut config = config(machine, 1 << 18);
    config.retry_pause = Duration::from_secs(1);
    let fs = Arc::new(machine.fs.for_this_process());
    let before_loss = Box::pin(async { Err(io::Error::other("about to lose records")) });
    let recovered = config.recover_with(fs, A.map(Path::new), &Executor::Inline, before_loss);
    as_time_passes(&machine.clock, recovered).await.map(drop)
}

#[test]
fn a_passing_error_at_any_step_of_a_replay_loses_nothing() {
    let whole = block_on(stopped(false));
    let before = whole.fs.operations();
    block_on(recover_without_loss(&whole)).unwrap();
    let steps = 0..whole.fs.operations() - before;
    let cases = steps.flat_map(|step| [(step, 1), (step, 4)]);
    for (step, errors) in test_sample(13, cases) {
        let machine = block_on(stopped(false));
        machine.fs.write_file(ACCEPT_LOSS, "").unwrap();
        machine.fs.inject(failing("/").skip(step).times(errors));
        block_on(recover_without_loss(&machine)).unwrap();
        machine.fs.power_loss(Keep::None);
        machine.fs.clear_faults();
        block_on(check(&machine, A, 1));
    }
}

#[test]
fn an_accepted_loss_waits_for_the_retries_and_for_its_announcement() {
    for fault in [failing("/a"), failing("/a/log").on(&[OpKind::ReadAt])] {
        block_on(async {
            let machine = stopped(false).await;
            machine.fs.write_file(ACCEPT_LOSS, "").unwrap();
            machine.fs.inject(fault);
            let began = machine.clock.now();
            let error = recover_without_loss(&machine)
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains("about to lose"), "{error}");
            assert_eq!(machine.clock.now() - began, Duration::from_secs(31));
            machine.fs.clear_faults();
            check(&machine, A, 1).await;
        });
    }
}

const FILES: u8 = 20;

fn target(file: u8) -> PathBuf {
    format!("/data/t/{file}/00000000000000000000.wal").into()
}

/// Three journaled writes to each file. The first file is released and changed after two of them.
async fn crashed_with_many_files(seed: u64) -> Machine {
    let machine = Machine::new(seed);
    let (process, _) = recover(&machine, None, 1 << 20).await.unwrap();
    let mut handles = Vec::new();
    for file in 0..FILES {
        machine.fs.write_file(target(file), "").unwrap();
        handles.push(process.fs.open(&target(file)).await.unwrap());
    }
    for round in 0..3 {
        for (handle, file) in handles.iter().zip(0..) {
            let data = [vec![file + round; 1500].into()];
            handle
                .write_and_sync_at(u64::from(round) * 1500, &data)
                .await
                .unwrap();
        }
        if round == 1 {
            handles[0]
                .write_and_sync_at(0, &["new".into()])
                .await
                .unwrap();
        }
    }
    machine.fs.power_loss(Keep::None);
    machine.fs.take_trace();
    machine
}

async fn replay_and_check(machine: &Machine) {
    replay(Arc::new(machine.fs.clone()), &config(machine, 70_000))
        .await
        .unwrap();
    for file in 0..FILES {
        let mut expected = [0, 1, 2].map(|round| [file + round; 1500]).concat();
        if file == 0 {
            expected[..3].copy_from_slice(b"new");
        }
        assert!(
            machine
                .fs
                .read_durable(target(file))
                .unwrap()
                .starts_with(&expected),
            "{file}"
        );
    }
}

#[test]
fn replay_writes_many_files_before_it_syncs_in_rounds_of_half_the_journal() {
    block_on(async {
        let machine = crashed_with_many_files(1).await;
        replay_and_check(&machine).await;
        let mut trace = machine.fs.take_trace();
        trace.retain(|op| op.path.starts_with("/data/t"));
        let before_sync = trace.iter().take_while(|op| op.kind != OpKind::SyncData);
        assert_eq!(
            before_sync.filter(|op| op.kind == OpKind::WriteAt).count(),
            16
        );
        trace.retain(|op| op.kind == OpKind::SyncData && *op.path == *target(FILES - 1));
        assert_eq!(trace.len(), 3);
    });
}

#[test]
fn replay_keeps_the_journal_if_a_sync_fails() {
    for failure in SyncFailure::ALL {
        block_on(async {
            let machine = crashed_with_many_files(1).await;
            let fault = Fault::new(Effect::FailSync(failure)).path(PathPattern::Exactly(target(7)));
            machine.fs.inject(fault.always());
            // No acceptance covers records that are intact.
            machine.fs.write_file(ACCEPT_LOSS, "").unwrap();
            let error = recover(&machine, None, 70_000)
                .await
                .err()
                .unwrap()
                .to_string();
            assert!(
                error.contains("start the broker again") && !error.contains("accept"),
                "{error}"
            );
            machine.fs.clear_faults();
            replay_and_check(&machine).await;
        });
    }
}

#[test]
fn crash_at_every_step_of_a_replay_in_rounds() {
    let whole = block_on(crashed_with_many_files(0));
    let before = whole.fs.operations();
    block_on(replay_and_check(&whole));
    let steps = 0..whole.fs.operations() - before;
    for (step, stop) in test_sample(
        97,
        steps.flat_map(|step| Stop::ALL.map(|stop| (step, stop))),
    ) {
        let machine = block_on(crashed_with_many_files(step));
        machine.fs.crash_after(step);
        let _ = block_on(recover(&machine, None, 70_000));
        stop.strike(&machine.fs);
        block_on(replay_and_check(&machine));
    }
}

#[test]
fn a_replay_rewrites_each_file_whose_sync_fails_once() {
    for failure in SyncFailure::ALL {
        block_on(async {
            let machine = crashed_with_many_files(1).await;
            for file in 1..FILES {
                let fault = Fault::new(Effect::FailSync(failure));
                machine
                    .fs
                    .inject(fault.path(PathPattern::Exactly(target(file))));
            }
            replay_and_check(&machine).await;
        });
    }
}

#[test]
fn a_bad_sector_costs_only_the_files_with_entries_in_it() {
    const SEGMENT: &str = "/data/@journal/log/0/00000000000000000000.wal";
    block_on(async {
        let machine = crashed_with_many_files(1).await;
        let journal = machine.fs.read_file(SEGMENT).unwrap();
        let at = memchr::memmem::find(&journal, &[7; 1500]).unwrap() as u64;
        machine.fs.inject(failing(SEGMENT).bytes(at..at + 1));
        let error = recover(&machine, None, 1 << 20)
            .await
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.contains("bad sector") && error.contains(ACCEPT_LOSS),
            "{error}"
        );
        machine.fs.write_file(ACCEPT_LOSS, "").unwrap();
        let fs = Arc::new(machine.fs.clone());
        replay(fs, &config(&machine, 1 << 20)).await.unwrap();
        let is_short = |file: &u8| {
            let expected = [0, 1, 2].map(|round| [file + round; 1500]).concat();
            !machine
                .fs
                .read_durable(target(*file))
                .unwrap()
                .starts_with(&expected)
        };
        let short: Vec<_> = (1..FILES).filter(is_short).collect();
        // A page has parts of at most four entries.
        assert!(short.contains(&7) && short.len() <= 4, "{short:?}");
    });
}
