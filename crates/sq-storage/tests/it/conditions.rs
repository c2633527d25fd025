//! Full, failing and read-only disks and descriptor exhaustion: no data loss, and recovery without a restart.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::{
    Clock, Effect, Errno, Fault, FileSystem, Keep, OpKind, SyncFailure, poll_n_then_drop,
};
use sq_storage::log::{AppendError, Executor, Log, LogConfig};
use sq_storage::{Action, Reserve, SyncPolicy};

use crate::disk::Disk;
use crate::support::{Machine, Stop, block_on, segment, value, values};

/// Bytes reserved for operations that must work on a full disk.
const RESERVE: u64 = 256 << 10;

async fn open(machine: &Machine) -> Log<Disk> {
    let executor = Executor::Runtime(tokio::runtime::Handle::current());
    let config = LogConfig {
        executor,
        ..LogConfig::default()
    };
    Log::new(machine.open().await, config)
}

async fn append(log: &Log<Disk>, n: u64) -> Result<u64, AppendError> {
    log.append(None, &value(n), &[], n).await
}

/// Starts a disk condition, which lasts until faults and limits are cleared.
type Begin = fn(&Machine);

fn always(machine: &Machine, effect: Effect, kinds: &[OpKind]) {
    machine.fs.inject(Fault::new(effect).on(kinds).always());
}

const CONDITIONS: &[(&str, Begin)] = &[
    ("full", |m| m.fs.set_free_space(Some(0))),
    ("nearly full", |m| m.fs.set_free_space(Some(700))),
    ("quota", |m| {
        always(
            m,
            Effect::Fail(Errno::Quota),
            &[OpKind::WriteAt, OpKind::CreateNew],
        );
    }),
    ("writes fail", |m| {
        always(m, Effect::Fail(Errno::Io), &[OpKind::WriteAt]);
    }),
    ("syncs fail", |m| {
        let lost = Effect::FailSync(sq_sim::SyncFailure::Lost);
        always(m, lost, &[OpKind::SyncData]);
    }),
    ("writes are short", |m| {
        always(
            m,
            Effect::ShortWrite {
                bytes: 9,
                errno: Errno::Io,
            },
            &[OpKind::WriteAt],
        );
    }),
    ("read-only", |m| {
        let kinds = &[
            OpKind::CreateNew,
            OpKind::WriteAt,
            OpKind::SetLen,
            OpKind::Rename,
            OpKind::RemoveFile,
            OpKind::CreateDirAll,
            OpKind::Allocate,
            OpKind::ZeroRange,
        ];
        always(m, Effect::Fail(Errno::ReadOnly), kinds);
    }),
    ("no handles", |m| m.fs.set_max_open_files(Some(0))),
    ("no handles in the system", |m| {
        let opens = &[OpKind::CreateNew, OpKind::Open];
        always(m, Effect::Fail(Errno::TooManyOpenFilesInSystem), opens);
    }),
    ("no directory syncs", |m| {
        always(m, Effect::Fail(Errno::Io), &[OpKind::SyncDir]);
    }),
];

fn lift(machine: &Machine) {
    machine.fs.clear_faults();
    machine.fs.set_free_space(None);
    machine.fs.set_max_open_files(None);
}

#[test]
fn appends_resume_without_a_restart_when_a_fault_clears() {
    for (number, (name, begin)) in CONDITIONS.iter().enumerate() {
        for before in [0, 1, 5, 9] {
            block_on(async {
                let machine = Machine::new(number as u64).with_segment_bytes(1200);
                let log = open(&machine).await;
                let mut stored = Vec::new();
                for n in 0..before {
                    assert_eq!(append(&log, n).await.unwrap(), n);
                    stored.push(value(n));
                }
                begin(&machine);
                let mut refused = 0;
                for n in 100..112 {
                    match append(&log, n).await {
                        Ok(offset) => {
                            assert_eq!(offset, stored.len() as u64, "{name}");
                            stored.push(value(n));
                        }
                        Err(error) => {
                            let retry = [Action::Retry, Action::Reopen].contains(&error.action());
                            assert!(retry, "{name}: {error}");
                            refused += 1;
                        }
                    }
                }
                assert!(refused > 0, "{name} was not felt");
                lift(&machine);
                if let Err(error) = append(&log, 200).await {
                    // After several failed files in a row, writes must be re-enabled explicitly.
                    assert_eq!(error.action(), Action::Reopen, "{name}: {error}");
                    let allow = |writer: &mut Option<_>| -> Option<()> {
                        let writer: &mut sq_storage::WalWriter<Disk> = writer.as_mut()?;
                        writer.allow_writes();
                        Some(())
                    };
                    let allowed = log.with_writer(move |writer, _| {
                        let allowed = allow(writer);
                        Box::pin(async move { allowed })
                    });
                    assert_eq!(allowed.await.unwrap(), Some(()));
                    append(&log, 200).await.unwrap();
                }
                stored.push(value(200));
                for n in 201..210 {
                    assert_eq!(
                        append(&log, n).await.unwrap(),
                        stored.len() as u64,
                        "{name}"
                    );
                    stored.push(value(n));
                }
                assert_eq!(values(&log.reader()).await, stored, "{name}");
                drop(log);
                let stop = Stop::ALL[(number + usize::try_from(before).unwrap()) % Stop::ALL.len()];
                stop.strike(&machine.fs);
                let writer = machine.open().await;
                assert!(
                    writer.recovery_report().damage.is_empty(),
                    "{name}, {stop:?}"
                );
                assert_eq!(values(&writer.reader()).await, stored, "{name}, {stop:?}");
            });
        }
    }
}

#[test]
fn roll_blocked_by_the_open_file_limit_happens_once_it_lifts() {
    // The roll must neither panic nor hang without an error.
    block_on(async {
        let machine = Machine::new(20).with_segment_bytes(2000);
        let log = open(&machine).await;
        append(&log, 0).await.unwrap();
        machine.fs.set_max_open_files(Some(machine.fs.open_files()));
        let mut end = 1;
        let mut refused = 0;
        for _ in 0..50 {
            match append(&log, end).await {
                Ok(offset) => {
                    assert_eq!((offset, refused), (end, 0));
                    end += 1;
                }
                Err(error) => {
                    assert_eq!(error.action(), Action::Retry, "{error}");
                    refused += 1;
                }
            }
        }
        assert!(end > 2 && refused > 0);
        assert_eq!(machine.segments().len(), 1);
        machine.fs.set_max_open_files(None);
        assert_eq!(append(&log, end).await.unwrap(), end);
        assert_eq!(machine.segments().len(), 2);
        let expected: Vec<_> = (0..=end).map(value).collect();
        assert_eq!(values(&log.reader()).await, expected);
    });
}

/// A segment past its age limit must keep accepting appends if there is no handle for the next one.
#[test]
fn expired_segment_accepts_appends_at_the_open_file_limit() {
    block_on(async {
        let machine = Machine::new(24);
        let mut log = machine.open().await;
        log.append(None, &value(0), &[], 0).await.unwrap();
        machine.fs.set_max_open_files(Some(machine.fs.open_files()));
        machine.clock.advance(machine.config.max_segment_age);
        machine.fs.take_trace();
        for n in 1..20 {
            assert_eq!(log.append(None, &value(n), &[], 0).await.unwrap(), n);
        }
        let trace = machine.fs.take_trace();
        let attempts = trace.iter().filter(|op| op.kind == OpKind::CreateNew);
        assert_eq!(attempts.count(), 1, "an append costs what it did");
        machine.fs.set_max_open_files(None);
        machine.clock.advance(Duration::from_secs(1));
        log.append(None, &value(20), &[], 0).await.unwrap();
        assert_eq!(machine.segments(), [segment(0), segment(20)]);
        let expected: Vec<_> = (0..=20).map(value).collect();
        assert_eq!(values(&log.reader()).await, expected);
    });
}

#[test]
fn too_many_open_files_is_retriable_and_loses_nothing() {
    // `EMFILE` and `ENFILE` are the same to a log: no file was touched, so none is set aside.
    for errno in [Errno::TooManyOpenFiles, Errno::TooManyOpenFilesInSystem] {
        block_on(async {
            let machine = Machine::new(23).with_segment_bytes(1000);
            let log = open(&machine).await;
            let mut stored = Vec::new();
            let out_of_handles = || {
                let opens = &[OpKind::CreateNew, OpKind::Open];
                always(&machine, Effect::Fail(errno), opens);
            };
            for round in 0..3 {
                out_of_handles();
                let mut refused = 0;
                while refused < 20 {
                    match append(&log, stored.len() as u64).await {
                        Ok(offset) => {
                            assert_eq!((offset, refused), (stored.len() as u64, 0));
                            stored.push(value(offset));
                        }
                        Err(AppendError::Failed { error, .. }) => {
                            assert!(error.is_out_of_handles(), "{errno:?}: {error}");
                            assert_eq!(error.action(), Action::Retry);
                            refused += 1;
                        }
                        Err(error) => panic!("{error}"),
                    }
                    assert!(stored.len() < 100);
                }
                lift(&machine);
                // A retry gets the offset that the rejected append would have had.
                let next = stored.len() as u64;
                assert_eq!(
                    append(&log, next).await.unwrap(),
                    next,
                    "{errno:?}, {round}"
                );
                stored.push(value(next));
            }
            assert_eq!(values(&log.reader()).await, stored);
            drop(log);
            machine.fs.process_crash();
            out_of_handles();
            let refused = machine.try_open().await.unwrap_err();
            assert!(refused.is_out_of_handles(), "{errno:?}: {refused}");
            lift(&machine);
            let writer = machine.open().await;
            assert!(writer.recovery_report().damage.is_empty());
            assert_eq!(values(&writer.reader()).await, stored);
        });
    }
}

/// Gives the log a reserve of `bytes` bytes.
pub(crate) async fn with_reserve(machine: &mut Machine, bytes: u64) -> Reserve {
    let fs: Arc<dyn FileSystem> = Arc::new(Disk::new(&machine.fs, machine.habits));
    let clock: Arc<dyn Clock> = Arc::new(machine.clock.clone());
    sq_sim::create_dir_durably(&*fs, "/data".as_ref())
        .await
        .unwrap();
    let reserve = Reserve::take(fs, clock, "/data/@reserve", bytes)
        .await
        .unwrap();
    machine.config.reserve = Some(reserve.clone());
    reserve
}

#[test]
fn cancelled_reserve_restore_leaks_no_space() {
    // A failed allocation may keep all free space. If a cancelled caller leaked it while the reserve was released,
    // nothing could be deleted to make room.
    block_on(async {
        for (seed, polls) in (0..8).flat_map(|seed| (0..20).map(move |polls| (seed, polls))) {
            let mut machine = Machine::new(seed);
            let reserve = with_reserve(&mut machine, RESERVE).await;
            reserve.give_back().await;
            machine.fs.set_free_space(Some(RESERVE));
            machine.clock.advance(Duration::from_secs(10));
            let taken = poll_n_then_drop(reserve.restore(), polls).await;
            assert!(taken.is_some() || polls < 19);
            reserve.give_back().await;
            let room = machine.fs.free_space();
            assert_eq!(room, Some(RESERVE), "seed {seed}, {polls} polls");
        }
    });
}

#[test]
fn on_a_full_disk_the_reserve_is_for_everything_but_appends() {
    // Deleting and closing need space too.
    block_on(async {
        let mut machine = Machine::new(21).with_segment_bytes(64 << 10);
        machine.fs.set_free_space(Some(700 << 10));
        let reserve = with_reserve(&mut machine, RESERVE).await;
        assert!(!reserve.is_given_back());
        let log = open(&machine).await;
        let mut stored = Vec::new();
        let full = loop {
            let n = stored.len() as u64;
            match append(&log, n).await {
                Ok(_) => stored.push(value(n)),
                Err(error) => break error,
            }
        };
        assert_eq!(full.action(), Action::Retry);
        assert!(reserve.is_given_back());
        let room = machine.fs.free_space().unwrap();
        assert!(room >= RESERVE, "{room}");
        // Retried appends never consume the reserve. It is not reacquired while only its own space is free, or the next
        // append would find the disk full.
        for _ in 0..20 {
            match append(&log, 0).await {
                Err(AppendError::Failed { error, .. }) => {
                    assert!(error.is_out_of_space(), "{error}");
                }
                other => panic!("{other:?}"),
            }
            assert!(reserve.is_given_back());
            assert_eq!(machine.fs.free_space().unwrap(), room);
            machine.clock.advance(Duration::from_millis(200));
        }
        // Sealing and its follow-up work succeed.
        let sealed = log.with_writer(|writer, _| {
            Box::pin(async move { writer.as_mut()?.close_active_segment().await.ok().flatten() })
        });
        assert!(sealed.await.unwrap().is_some());
        log.close().await.unwrap();
        assert_eq!(values(&log.reader()).await, stored);

        // Once space is freed, the reserve is reacquired first and appends resume without a restart.
        let log = open(&machine).await;
        machine.fs.set_free_space(Some(2 << 20));
        machine.clock.advance(Duration::from_secs(1));
        assert_eq!(append(&log, 0).await.unwrap(), stored.len() as u64);
        assert!(!reserve.is_given_back());
        assert_eq!(
            machine.fs.read_file(reserve.path()).unwrap().len() as u64,
            RESERVE
        );
    });
}

/// Acknowledged records must be rewritten after a failed sync, on a full disk. A sync must release the reserve too, or
/// an idle log would keep them only in memory.
#[test]
fn sync_and_close_release_the_reserve_to_persist_acked_records() {
    for closes in [false, true] {
        block_on(async {
            let mut machine = Machine::new(24);
            machine.config.sync = SyncPolicy::Every(Duration::from_mins(1));
            let reserve = with_reserve(&mut machine, RESERVE).await;
            let mut log = machine.open().await;
            for n in 0..3 {
                log.append(None, &value(n), &[], 0).await.unwrap();
            }
            machine.fs.set_free_space(Some(0));
            let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
            machine.fs.inject(fault.path_ends_with(".wal"));
            if closes {
                log.close().await.unwrap();
            } else {
                log.sync().await.unwrap();
                assert_eq!(log.durable_offset(), 3);
                drop(log);
            }
            assert!(reserve.is_given_back());
            machine.fs.power_loss(Keep::None);
            let log = machine.open().await;
            assert_eq!(values(&log.reader()).await, [value(0), value(1), value(2)]);
        });
    }
}

#[test]
fn old_segments_can_be_purged_while_unsynced_records_await_space() {
    // Unsynced records need space for a new segment, so freeing space must not wait for their sync.
    block_on(async {
        let mut machine = Machine::new(25);
        machine.config.sync = SyncPolicy::Every(Duration::from_mins(1));
        let mut log = machine.open().await;
        log.append(None, &value(0), &[], 0).await.unwrap();
        log.close_active_segment().await.unwrap();
        log.append(None, &value(1), &[], 0).await.unwrap();
        log.disable_auto_roll();
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        log.sync().await.unwrap_err();
        log.purge_to(2).await.unwrap_err();
        assert_eq!(log.reader().start_offset(), 0);
        log.purge_to(1).await.unwrap();
        assert_eq!(log.reader().start_offset(), 1);
        let next = log.preparation(None).run().await.unwrap();
        log.arm(next).unwrap();
        log.sync().await.unwrap();
        drop(log);
        machine.fs.power_loss(Keep::None);
        let reader = machine.open().await.reader();
        assert_eq!((reader.start_offset(), reader.end_offset()), (1, 2));
    });
}

#[test]
fn one_failed_preallocation_does_not_release_the_shared_reserve() {
    // Releasing and reacquiring the reserve for that log would reject all appends in between, even to allocated
    // segments.
    block_on(async {
        let mut machine = Machine::new(26).with_segment_bytes(4 * RESERVE);
        let reserve = with_reserve(&mut machine, RESERVE).await;
        machine.fs.set_free_space(Some(2 * RESERVE));
        let log = machine.open().await;
        machine.clock.advance(Duration::from_secs(10));
        log.preparation(None).run().await.unwrap_err();
        reserve.give_back_if_short().await.unwrap_err();
        assert!(!reserve.is_given_back());
        machine.fs.set_free_space(Some(10));
        machine.clock.advance(Duration::from_secs(10));
        reserve.give_back_if_short().await.unwrap_err();
        assert!(reserve.is_given_back());
    });
}

#[test]
fn a_restart_on_a_disk_that_is_nearly_full_keeps_its_reserve() {
    // Appends to allocated segments work before the restart, so they must work after it.
    block_on(async {
        let mut machine = Machine::new(27);
        for (free, is_given_back) in [(None, false), (Some(RESERVE / 64), false), (Some(0), true)] {
            machine.fs.set_free_space(free);
            let reserve = with_reserve(&mut machine, RESERVE).await;
            assert_eq!(reserve.is_given_back(), is_given_back, "{free:?}");
        }
    });
}

#[test]
fn log_opens_on_a_full_disk_and_restores_the_reserve_later() {
    block_on(async {
        let mut machine = Machine::new(22);
        let mut log = machine.open().await;
        log.append(None, &value(0), &[], 0).await.unwrap();
        drop(log);
        machine.fs.power_loss(Keep::None);
        machine.fs.set_free_space(Some(0));
        // The directory exists, so the reserve file is created but gets no space.
        let reserve = with_reserve(&mut machine, RESERVE).await;
        assert!(reserve.is_given_back());
        let log = open(&machine).await;
        assert_eq!(values(&log.reader()).await, [value(0)]);
        assert!(append(&log, 1).await.is_err());
        machine.fs.set_free_space(None);
        machine.clock.advance(Duration::from_secs(1));
        assert_eq!(append(&log, 1).await.unwrap(), 1);
        assert!(!reserve.is_given_back());
    });
}
