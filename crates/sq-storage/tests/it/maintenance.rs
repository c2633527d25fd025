//! Background work after a roll, including interruptions.

use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use sq_sim::{Effect, Errno, Fault, Keep, Op, OpKind, PathPattern, SyncFailure, poll_n_then_drop};
use sq_storage::wal::manifest::{ManifestContent, ManifestEntry};
use sq_storage::{MaintenanceMode, Retention, TailCache};

use crate::oracle::Oracle;
use crate::rolling::arm;
use crate::support::{DIR, Machine, Stop, Writer, block_on, is_crash, segment, value};

fn handed(seed: u64) -> Machine {
    let mut machine = Machine::new(seed).with_segment_bytes(900);
    machine.config.maintenance = MaintenanceMode::Handed;
    machine
}

async fn append(log: &mut Writer, oracle: &mut Oracle, count: u64) {
    for _ in 0..count {
        let value = value(oracle.end());
        oracle.append(log, value).await.unwrap();
    }
}

fn listed(machine: &Machine) -> Vec<ManifestEntry> {
    let manifest = machine.fs.read_durable(Path::new(DIR).join("manifest"));
    ManifestContent::decode(&manifest.unwrap_or_default()).entries
}

fn is_chore(op: &Op) -> bool {
    op.kind == OpKind::SetLen || op.path.to_string_lossy().contains("manifest")
}

#[test]
fn inline_maintenance_leaves_no_pending_jobs() {
    block_on(async {
        let machine = Machine::new(1).with_segment_bytes(900);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for _ in 0..40 {
            append(&mut log, &mut oracle, 1).await;
            assert!(!log.maintenance().is_pending());
            let segments = log.reader().segments();
            let entries = listed(&machine);
            assert_eq!(entries.len(), segments.len());
            for (entry, segment) in entries.iter().zip(&segments) {
                assert_eq!(
                    (entry.id, entry.name.base_offset),
                    (segment.id, segment.base_offset)
                );
                let is_last = segment.end_offset == log.next_offset();
                assert_eq!(
                    entry.seal.map(|s| s.end_offset),
                    (!is_last).then_some(segment.end_offset)
                );
            }
        }
    });
}

#[test]
fn appends_do_not_run_background_maintenance_jobs() {
    block_on(async {
        let machine = handed(2);
        let mut log = machine.open().await;
        machine.fs.take_trace();
        let mut oracle = Oracle::default();
        append(&mut log, &mut oracle, 20).await;
        let rolls = log.reader().segments().len();
        assert!(rolls > 4);
        assert_eq!(
            machine.fs.trace().iter().filter(|op| is_chore(op)).count(),
            0
        );
        assert!(listed(&machine).is_empty());

        assert!(log.maintenance().wait().await);
        log.maintenance().run().await.unwrap();
        assert!(!log.maintenance().is_pending());
        assert_eq!(listed(&machine).len(), rolls);
        for segment in &log.reader().segments()[..rolls - 1] {
            let file = machine.fs.read_file(&segment.path).unwrap();
            assert_eq!(file.len() as u64, segment.bytes);
        }
        machine.fs.process_crash();
        let log = machine.open().await;
        assert_eq!(
            log.recovery_report().segments_scanned,
            1,
            "the others are listed"
        );
        oracle.check(&log).await;
    });
}

#[test]
fn failed_job_is_retried_in_order() {
    block_on(async {
        let machine = handed(3);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        append(&mut log, &mut oracle, 20).await;
        let manifest = PathPattern::Contains("manifest".into());
        let failing = Fault::new(Effect::Fail(Errno::NoSpace)).path(manifest);
        machine.fs.inject(failing);
        let maintenance = log.maintenance();
        assert!(maintenance.run().await.is_err());
        assert!(maintenance.is_pending());
        // After the failure.
        append(&mut log, &mut oracle, 20).await;
        maintenance.run().await.unwrap();
        assert_eq!(listed(&machine).len(), log.reader().segments().len());
        assert!(listed(&machine).is_sorted_by_key(|e| e.name.base_offset));
    });
}

#[test]
fn no_op_retention_check_does_not_wait_for_maintenance() {
    // Roll maintenance holds the manifest, so a retention check that waited for it would stall appends.
    block_on(async {
        let machine = handed(11);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        append(&mut log, &mut oracle, 9).await;
        let slow = Fault::delay(Duration::from_hours(1)).on(&[OpKind::SetLen]);
        machine.fs.inject(slow);
        let (maintenance, nothing) = (log.maintenance(), Retention::default());
        let patience = async {
            for _ in 0..1_000 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            done = maintenance.run() => panic!("nothing is slow: {done:?}"),
            done = log.apply_retention(&nothing) => assert!(!done.unwrap()),
            () = patience => panic!("it waits"),
        }
    });
}

#[test]
fn failing_file_trim_is_abandoned_after_bounded_retries() {
    block_on(async {
        let machine = handed(4);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        append(&mut log, &mut oracle, 9).await;
        let rolls = log.reader().segments().len();
        let failing = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SetLen]);
        machine.fs.inject(failing.always());
        let maintenance = log.maintenance();
        let mut runs = 0;
        while maintenance.is_pending() {
            let _ = maintenance.run().await;
            runs += 1;
        }
        assert!(runs <= 2 * rolls + 1, "{runs} runs for {rolls} segments");
        assert_eq!(listed(&machine).len(), rolls);
    });
}

#[test]
fn failed_space_reclamation_is_retried_at_the_next_roll() {
    // Unused successor files, a gigabyte each, must not stay until a restart after three failed deletions.
    block_on(async {
        let machine = handed(10).with_segment_bytes(1 << 20);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for _ in 0..2 {
            arm(&mut log).await.unwrap();
            assert!(log.switch());
            append(&mut log, &mut oracle, 2).await;
        }
        let failing = Fault::new(Effect::Fail(Errno::Io));
        let failing = failing.on(&[OpKind::SetLen, OpKind::RemoveFile]);
        machine.fs.inject(failing.always());
        for discards in [false, true] {
            let unwanted = log.preparation(None).run().await.unwrap();
            if discards {
                unwanted.discard().await.unwrap_err();
            }
        }
        let maintenance = log.maintenance();
        while maintenance.is_pending() {
            let _ = maintenance.run().await;
        }
        machine.fs.clear_faults();
        let is_prepared = |path: &PathBuf| path.extension().is_some_and(|e| e == "prepared");
        let prepared = || machine.fs.files().iter().filter(|p| is_prepared(p)).count();
        let len = || machine.fs.read_file(segment(0)).unwrap().len() as u64;
        assert_eq!((prepared(), len()), (2, 1 << 20));

        arm(&mut log).await.unwrap();
        assert!(log.switch());
        maintenance.run().await.unwrap();
        assert_eq!((prepared(), len()), (0, log.reader().segments()[0].bytes));
        oracle.verify(&log.reader()).await;
    });
}

#[test]
fn failed_file_trim_is_retried_after_a_restart() {
    // If all three attempts fail, the next open must release the segment's unused preallocation.
    for is_marked in [false, true] {
        block_on(async {
            let machine = handed(9).with_segment_bytes(1 << 20);
            let mut log = machine.open().await;
            let mut oracle = Oracle::default();
            for _ in 0..2 {
                arm(&mut log).await.unwrap();
                assert!(log.switch());
                append(&mut log, &mut oracle, 2).await;
                if is_marked {
                    log.mark().await.unwrap();
                }
            }
            let failing = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SetLen]);
            machine.fs.inject(failing.always());
            let maintenance = log.maintenance();
            while maintenance.is_pending() {
                let _ = maintenance.run().await;
            }
            log.close().await.unwrap();
            machine.fs.clear_faults();
            let len = || machine.fs.read_file(segment(0)).unwrap().len() as u64;
            assert_eq!(len(), 1 << 20);

            let log = machine.open().await;
            assert_eq!(log.recovery_report().segments_scanned, 1);
            log.maintenance().run().await.unwrap();
            let mark = if is_marked { 64 } else { 0 };
            assert_eq!(len(), log.reader().segments()[0].bytes + mark);
            oracle.check(&log).await;
        });
    }
}

#[test]
fn file_is_not_trimmed_after_a_failed_write() {
    // It may be needed for diagnosis.
    block_on(async {
        let machine = handed(10).with_segment_bytes(1 << 20);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        arm(&mut log).await.unwrap();
        append(&mut log, &mut oracle, 2).await;
        let failing = Fault::new(Effect::FailSync(SyncFailure::Kept)).on(&[OpKind::SyncData]);
        machine.fs.inject(failing);
        oracle.append(&mut log, value(2)).await.unwrap_err();
        append(&mut log, &mut oracle, 2).await;
        log.close().await.unwrap();
        let before = machine.fs.read_file(segment(0)).unwrap();
        let log = machine.open().await;
        log.maintenance().run().await.unwrap();
        assert_eq!(machine.fs.read_file(segment(0)).unwrap(), before);
        oracle.check(&log).await;
    });
}

#[test]
fn truncated_tail_is_not_fully_read_on_restart() {
    // The file extends past the segment's end, but each start need not read that part to decide to keep it.
    block_on(async {
        let machine = handed(11).with_segment_bytes(8 << 20);
        let mut log = machine.open().await;
        for _ in 0..40 {
            log.append(None, &vec![7; 100_000], &[], 0).await.unwrap();
        }
        log.truncate_from(1).await.unwrap();
        log.append(None, b"next", &[], 0).await.unwrap();
        log.close().await.unwrap();
        let log = machine.open().await;
        machine.fs.take_trace();
        log.maintenance().run().await.unwrap();
        let trace = machine.fs.take_trace();
        let read = trace.iter().filter(|op| op.kind == OpKind::ReadAt);
        let read: u64 = read.map(|op| op.len).sum();
        assert!((1..1 << 20).contains(&read), "{read}");
    });
}

#[test]
fn writer_runs_jobs_itself_when_the_backlog_grows() {
    block_on(async {
        let machine = handed(5);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        append(&mut log, &mut oracle, 300).await;
        let (rolls, known) = (log.reader().segments().len(), listed(&machine).len());
        assert!(rolls > 60);
        assert!(rolls - known < 30, "{known} of {rolls} are listed");
    });
}

#[test]
fn close_finishes_pending_jobs_and_ends_maintenance() {
    block_on(async {
        let machine = handed(6);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        append(&mut log, &mut oracle, 20).await;
        let (maintenance, rolls) = (log.maintenance(), log.reader().segments().len());
        log.close().await.unwrap();
        assert_eq!(listed(&machine).len(), rolls);
        assert!(!maintenance.wait().await);

        // The maintenance of a dropped writer does not touch the next writer's files.
        let mut log = machine.open().await;
        append(&mut log, &mut oracle, 20).await;
        let maintenance = log.maintenance();
        assert!(maintenance.is_pending());
        drop(log);
        machine.fs.take_trace();
        maintenance.run().await.unwrap();
        assert!(machine.fs.trace().is_empty());
        assert!(!maintenance.wait().await);
        oracle.check(&machine.open().await).await;
    });
}

/// Rolls and crashes after `at` maintenance operations. Returns whether maintenance was unfinished.
fn stopped_at(stop: Stop, at: u64) -> bool {
    block_on(async {
        let machine = handed(7);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        append(&mut log, &mut oracle, 12).await;
        machine.fs.crash_after(at);
        let done = log.maintenance().run().await;
        let hit = is_crash(&machine.fs);
        assert!(hit || done.is_ok());
        drop(log);
        stop.strike(&machine.fs);
        let mut log = machine.open().await;
        assert_eq!(log.recovery_report().damage, []);
        oracle.check(&log).await;
        append(&mut log, &mut oracle, 12).await;
        log.maintenance().run().await.unwrap();
        assert_eq!(listed(&machine).len(), log.reader().segments().len());
        hit
    })
}

#[test]
fn crash_at_any_maintenance_step_loses_nothing() {
    for stop in Stop::ALL {
        let at = sq_sim::test_sample(8, 0..)
            .find(|&at| !stopped_at(stop, at))
            .unwrap();
        assert!(at > 10, "{at} operations");
    }
}

#[test]
fn cancelled_run_leaves_remaining_jobs_for_the_next() {
    for detached in [false, true] {
        let mut polls = 0;
        loop {
            let finished = block_on(async {
                let mut machine = handed(8);
                machine.habits.detached = detached;
                let mut log = machine.open().await;
                let mut oracle = Oracle::default();
                append(&mut log, &mut oracle, 12).await;
                let maintenance = log.maintenance();
                let run = poll_n_then_drop(maintenance.run(), polls).await;
                append(&mut log, &mut oracle, 6).await;
                maintenance.run().await.unwrap();
                assert_eq!(listed(&machine).len(), log.reader().segments().len());
                oracle.verify(&log.reader()).await;
                machine.fs.power_loss(sq_sim::Keep::None);
                let log = machine.open().await;
                assert_eq!(log.recovery_report().segments_scanned, 1);
                oracle.check(&log).await;
                run.is_some()
            });
            if finished {
                break;
            }
            polls += 1;
        }
        assert!(polls > 10, "{polls} polls");
    }
}

/// Polls a future `polls` times, woken or not.
async fn is_over_after(polls: usize, mut future: Pin<&mut impl Future>) -> bool {
    for _ in 0..polls {
        let polled = poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_ready()));
        if polled.await {
            return true;
        }
    }
    false
}

/// Maintenance is in progress when its writer is dropped or fails to close. After a reopen it must not record a stale
/// segment end, or truncate or zero the file, which would lose new appends.
#[test]
fn in_flight_maintenance_does_not_affect_a_reopened_log() {
    let mut under_way = 0;
    for (zeros, closes) in [(false, false), (false, true), (true, false), (true, true)] {
        for polls in 1..60 {
            block_on(async {
                let mut machine =
                    Machine::new(3).with_segment_bytes(if zeros { 400_000 } else { 20_000 });
                machine.config.maintenance = MaintenanceMode::Handed;
                machine.config.tail_cache = TailCache::off();
                machine.config.zero_ahead_bytes = if zeros { 100_000 } else { 0 };
                let mut log = machine.open().await;
                for _ in 0..6 {
                    log.append(None, &[7; 1000], &[], 0).await.unwrap();
                }
                if !zeros {
                    log.close_active_segment().await.unwrap();
                }
                let maintenance = log.maintenance();
                let mut task = Box::pin(maintenance.run());
                if is_over_after(polls, task.as_mut()).await {
                    return;
                }
                under_way += 1;
                if closes {
                    assert!(!is_over_after(200, pin!(log.close())).await);
                } else {
                    drop(log);
                }
                let mut log = machine.open().await;
                let offset = log.append(None, b"acknowledged", &[], 0).await.unwrap();
                task.await.unwrap();
                let read = async |log: &Writer| log.reader().read(offset, 1).await.unwrap().len();
                let context = format!("zeros {zeros}, closes {closes}, {polls} polls");
                assert_eq!(read(&log).await, 1, "{context}");
                drop(log);
                machine.fs.power_loss(Keep::None);
                let log = machine.open().await;
                assert_eq!(
                    (log.next_offset(), read(&log).await),
                    (offset + 1, 1),
                    "{context}"
                );
            });
        }
    }
    assert!(under_way > 20, "{under_way}");
}
