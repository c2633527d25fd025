//! The journal under load on a slow disk: group commit, backpressure and checkpoints beside appends.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sq_sim::{
    Clock, Effect, Fault, FileHandle, FileSystem, Keep, OpKind, PathPattern, SyncFailure,
    SystemClock, test_sample,
};
use sq_storage::wal::mutants::Mutant;
use tokio::task::JoinSet;

use crate::journal::{Process, config};
use crate::support::{Machine, Stop};

const SYNC: Duration = Duration::from_millis(100);
const SEGMENTS: &str = "/data/t";
const JOURNAL: &str = "/data/@journal";

/// Runs a future, and advances the machine's clock only when no task can run.
fn run<T>(machine: &Machine, future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let passing = async {
        while machine.clock.elapsed() < Duration::from_hours(1) {
            SystemClock.sleep(SYNC).await;
            machine.clock.advance_to_next().unwrap();
        }
    };
    runtime.block_on(async {
        tokio::select! {
            biased;
            output = future => output,
            () = passing => panic!("the test hangs"),
        }
    })
}

fn path(file: usize) -> String {
    format!("{SEGMENTS}/{file}.wal")
}

/// A machine with empty segment files.
fn with_files(seed: u64, count: usize) -> Machine {
    let machine = Machine::new(seed);
    for file in 0..count {
        machine.fs.write_file(path(file), "").unwrap();
    }
    machine
}

fn slow_down(machine: &Machine, dir: &str, kinds: &[OpKind]) {
    let slow = Fault::delay(SYNC).on(kinds).always();
    machine.fs.inject(slow.path(PathPattern::Under(dir.into())));
}

/// Appends to a file as a log does, and records what was acknowledged.
struct Writer {
    id: usize,
    file: Box<dyn FileHandle>,
    acknowledged: Vec<u8>,
}

impl Writer {
    async fn append(&mut self, len: usize) -> io::Result<()> {
        let at = self.acknowledged.len();
        let data = Bytes::from(vec![((self.id + at) % 251 + 1) as u8; len]);
        let parts = [data.clone(), vec![0; 4096 - (at + len) % 4096].into()];
        self.file.write_and_sync_at(at as u64, &parts).await?;
        self.acknowledged.extend_from_slice(&data);
        Ok(())
    }
}

async fn start(machine: &Machine, max_bytes: u64, count: usize) -> (Process, Vec<Writer>) {
    let process = Process::with(machine, config(machine, max_bytes));
    let (process, mut writers) = (process.await.unwrap(), Vec::new());
    for id in 0..count {
        writers.push(Writer {
            id,
            file: process.fs.open(path(id).as_ref()).await.unwrap(),
            acknowledged: Vec::new(),
        });
    }
    (process, writers)
}

/// Runs each writer in a task of its own.
async fn each<F>(writers: Vec<Writer>, work: impl FnMut(Writer) -> F) -> Vec<Writer>
where
    F: Future<Output = Writer> + Send + 'static,
{
    let tasks: JoinSet<_> = writers.into_iter().map(work).collect();
    let mut writers = tasks.join_all().await;
    writers.sort_by_key(|writer| writer.id);
    writers
}

async fn append_to_all(writers: Vec<Writer>, len: usize) -> Vec<Writer> {
    each(writers, |mut writer| async move {
        writer.append(len).await.unwrap();
        writer
    })
    .await
}

async fn restart_and_check(machine: &Machine, stop: Stop, writers: &[Writer]) {
    machine.fs.clear_faults();
    stop.strike(&machine.fs);
    start(machine, 1 << 20, 0).await;
    for writer in writers {
        let stored = machine.fs.read_durable(path(writer.id)).unwrap();
        assert!(stored.starts_with(&writer.acknowledged), "{}", writer.id);
    }
}

#[test]
fn one_commit_takes_all_that_waits() {
    let machine = with_files(1, 100);
    run(&machine, async {
        let (process, writers) = start(&machine, 128 << 20, 100).await;
        slow_down(&machine, JOURNAL, &[OpKind::SyncData]);
        let writers = append_to_all(writers, 40_000).await;
        // The first may begin before the others have queued.
        assert!(process.journal.stats().commits <= 2);
        restart_and_check(&machine, Stop::Power(Keep::None), &writers).await;
    });
}

#[test]
fn busy_writers_catch_every_commit() {
    let machine = with_files(1, 6);
    run(&machine, async {
        let (process, writers) = start(&machine, 16 << 20, 6).await;
        slow_down(&machine, JOURNAL, &[OpKind::SyncData]);
        each(writers, |mut writer| {
            let clock = machine.clock.clone();
            async move {
                for _ in 0..20 {
                    clock.sleep(SYNC / 100 * writer.id as u32).await;
                    writer.append(10).await.unwrap();
                }
                writer
            }
        })
        .await;
        let commits = process.journal.stats().commits;
        assert!(commits <= 24, "{commits}");
    });
}

/// Saturates a journal, and returns the longest time without an acknowledgement.
fn longest_pause(max_bytes: u64) -> Duration {
    const FILES: usize = 40;
    let machine = with_files(1, FILES);
    let answers = Arc::new(Mutex::new(Vec::new()));
    run(&machine, async {
        let (process, writers) = start(&machine, max_bytes, FILES).await;
        slow_down(&machine, SEGMENTS, &[OpKind::WriteAt, OpKind::SyncData]);
        let writers = each(writers, |mut writer| {
            let (answers, clock) = (Arc::clone(&answers), machine.clock.clone());
            async move {
                for round in 0..10 {
                    writer.append(max_bytes as usize / 200).await.unwrap();
                    answers.lock().push((clock.elapsed(), round));
                }
                writer
            }
        })
        .await;
        let stats = process.journal.stats();
        assert!(stats.checkpoints >= 2 && stats.stalled_appends > 0);
        restart_and_check(&machine, Stop::Power(Keep::None), &writers).await;
    });
    let answers = answers.lock();
    let stalled = answers.iter().filter(|(at, _)| !at.is_zero());
    let mut newest = 0;
    for (_, round) in stalled {
        newest = newest.max(*round);
        assert!(newest - round <= 1, "a writer was overtaken twice");
    }
    let pauses = answers.windows(2).map(|two| two[1].0.abs_diff(two[0].0));
    pauses.max().unwrap()
}

#[test]
fn a_full_journal_admits_appends_throughout_a_checkpoint() {
    for max_bytes in [64 << 10, 512 << 10] {
        assert!(longest_pause(max_bytes) <= 2 * SYNC);
    }
    assert!(Mutant::StopWhileFull.planted(|| longest_pause(64 << 10)) >= 20 * SYNC);
}

#[test]
fn a_checkpoint_writes_many_files_before_it_syncs_them() {
    let machine = with_files(1, 300);
    run(&machine, async {
        let (process, writers) = start(&machine, 1 << 20, 300).await;
        let writers = append_to_all(writers, 100).await;
        machine.fs.take_trace();
        process.journal.checkpoint().await.unwrap();
        let mut trace = machine.fs.take_trace();
        trace.retain(|op| op.path.starts_with(SEGMENTS));
        let runs = trace.chunk_by(|a, b| a.kind == b.kind);
        let runs: Vec<_> = runs.map(|run| (run[0].kind, run.len())).collect();
        let (write, sync) = (OpKind::WriteAt, OpKind::SyncData);
        assert_eq!(runs, [(write, 256), (sync, 256), (write, 44), (sync, 44)]);
        restart_and_check(&machine, Stop::Power(Keep::None), &writers).await;
    });
}

/// Checkpoints three files of 660 kB, and restarts. Returns the checkpoint's operations on them.
fn checkpoint_large_files(strike: impl FnOnce(&Machine), stop: Stop) -> Vec<OpKind> {
    let machine = with_files(1, 3);
    run(&machine, async {
        let (process, mut writers) = start(&machine, 16 << 20, 3).await;
        for _ in 0..11 {
            writers = append_to_all(writers, 60_000).await;
        }
        machine.fs.take_trace();
        strike(&machine);
        let _ = process.journal.checkpoint().await;
        let mut trace = machine.fs.take_trace();
        trace.retain(|op| op.path.starts_with(SEGMENTS));
        drop(process);
        restart_and_check(&machine, stop, &writers).await;
        trace.iter().map(|op| op.kind).collect()
    })
}

#[test]
fn an_unhurried_checkpoint_syncs_as_it_goes_and_survives_faults() {
    let power = Stop::Power(Keep::None);
    let kinds = checkpoint_large_files(|_| (), power);
    let runs = kinds.split(|&kind| kind == OpKind::SyncData);
    assert_eq!(runs.map(<[_]>::len).max(), Some(3), "{kinds:?}");
    let cases = (0..kinds.len() as u64).flat_map(|step| Stop::ALL.map(|stop| (step, stop)));
    for (step, stop) in test_sample(29, cases) {
        checkpoint_large_files(|machine| machine.fs.crash_after(step), stop);
    }
    for failure in test_sample(3, SyncFailure::ALL) {
        let failing = Fault::new(Effect::FailSync(failure)).times(1);
        let strike = |machine: &Machine| {
            machine.fs.inject(failing.path_ends_with(&path(1)));
        };
        checkpoint_large_files(strike, power);
    }
}

#[test]
fn commits_and_releases_overtake_a_slow_checkpoint() {
    let machine = with_files(1, 10);
    run(&machine, async {
        let (process, writers) = start(&machine, 1 << 20, 10).await;
        let (mut writers, clock) = (append_to_all(writers, 100).await, &machine.clock);
        slow_down(&machine, SEGMENTS, &[OpKind::SyncData]);
        slow_down(&machine, JOURNAL, &[OpKind::SyncAll, OpKind::SyncDir]);
        let (checkpointed, ()) = tokio::join!(process.journal.checkpoint(), async {
            clock.sleep(SYNC / 2).await;
            let (began, last) = (clock.now(), &writers[9]);
            last.file.set_len(100).await.unwrap();
            assert_eq!(clock.now() - began, SYNC);
            while process.journal.stats().checkpoints == 0 {
                let began = clock.now();
                writers[5].append(100).await.unwrap();
                assert_eq!(clock.now(), began);
                clock.sleep(SYNC).await;
            }
        });
        checkpointed.unwrap();
        restart_and_check(&machine, Stop::Power(Keep::None), &writers).await;
    });
}

#[test]
fn a_checkpoint_rewrites_a_file_whose_release_failed() {
    for failure in SyncFailure::ALL {
        let machine = with_files(1, 2);
        run(&machine, async {
            let (process, writers) = start(&machine, 1 << 20, 2).await;
            let writers = append_to_all(writers, 9_000).await;
            let slow = Fault::delay(SYNC).on(&[OpKind::SyncData]);
            machine.fs.inject(slow.path_ends_with(&path(0)));
            let failing = Fault::new(Effect::FailSync(failure)).times(1);
            machine.fs.inject(failing.path_ends_with(&path(1)));
            let (checkpointed, released) = tokio::join!(process.journal.checkpoint(), async {
                // Between the checkpoint's write of this file and its sync.
                machine.clock.sleep(SYNC / 2).await;
                writers[1].file.sync_data().await
            });
            assert!(checkpointed.is_ok() && released.is_err());
            restart_and_check(&machine, Stop::Power(Keep::None), &writers).await;
        });
    }
}

#[test]
fn a_hot_file_is_flushed_ahead_of_the_checkpoint() {
    let failures = test_sample(3, SyncFailure::ALL).map(Some);
    for failure in failures.chain([None]) {
        let machine = with_files(1, 1);
        run(&machine, async {
            let (process, mut writers) = start(&machine, 32 << 20, 1).await;
            if let Some(failure) = failure {
                let failing = Fault::new(Effect::FailSync(failure)).times(1);
                machine.fs.inject(failing.path_ends_with(&path(0)));
            }
            for _ in 0..150 {
                writers[0].append(60_000).await.unwrap();
            }
            machine.clock.sleep(SYNC).await;
            let stored = machine.fs.read_durable(path(0)).unwrap();
            assert!(stored.starts_with(&writers[0].acknowledged[..8 << 20]));
            assert_eq!(process.journal.stats().checkpoints, 0);
            restart_and_check(&machine, Stop::Power(Keep::None), &writers).await;
        });
    }
}

/// Keeps a small journal full while files leave and enter it. Returns the operations before the restart.
fn crash_under_load(crash_at: Option<u64>, stop: Stop) -> u64 {
    let machine = with_files(crash_at.unwrap_or(0), 6);
    run(&machine, async {
        let (process, writers) = start(&machine, 64 << 10, 6).await;
        let before = machine.fs.operations();
        slow_down(&machine, "/data", &[OpKind::SyncData, OpKind::SyncDir]);
        if let Some(operations) = crash_at {
            machine.fs.crash_after(operations);
        }
        let writers = each(writers, |mut writer| async move {
            for round in 0..14 {
                let is_released = round == 2 * writer.id + 3;
                if writer.append(700 + 400 * writer.id).await.is_err()
                    || is_released && writer.file.sync_data().await.is_err()
                {
                    break;
                }
            }
            writer
        })
        .await;
        assert!(crash_at.is_some() || process.journal.stats().checkpoints >= 2);
        let operations = machine.fs.operations() - before;
        drop(process);
        restart_and_check(&machine, stop, &writers).await;
        operations
    })
}

#[test]
fn crash_at_every_step_of_concurrent_checkpoints() {
    let steps = crash_under_load(None, Stop::Power(Keep::None));
    let cases = (0..steps).flat_map(|step| Stop::ALL.map(|stop| (step, stop)));
    for (step, stop) in test_sample(97, cases) {
        crash_under_load(Some(step), stop);
    }
}
