//! Size and time retention.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Clock, Effect, Errno, Fault, Keep, OpKind, SyncFailure, poll_n_then_drop};
use sq_storage::{Action, MaintenanceMode, ReadError, Reserve, Retention, SyncPolicy};

use crate::oracle::Oracle;
use crate::support::{Machine, Writer, as_time_passes, block_on, is_crash, value};

const MINUTE: Duration = Duration::from_mins(1);

fn older_than(max_age: Duration) -> Retention {
    Retention {
        max_age: Some(max_age),
        ..Retention::default()
    }
}

fn more_than(max_bytes: u64) -> Retention {
    Retention {
        max_bytes: Some(max_bytes),
        ..Retention::default()
    }
}

/// Appends a record with the current time.
async fn append(machine: &Machine, log: &mut Writer) -> u64 {
    let now = machine.clock.wall_ms();
    append_from(log, now).await
}

async fn append_from(log: &mut Writer, timestamp_ms: u64) -> u64 {
    let n = log.next_offset();
    log.append(None, &value(n), &[], timestamp_ms)
        .await
        .unwrap()
}

fn offsets(log: &Writer) -> (u64, u64) {
    (log.reader().start_offset(), log.next_offset())
}

async fn remove(machine: &Machine, log: &Writer) {
    as_time_passes(&machine.clock, log.removal().run())
        .await
        .unwrap();
}

#[test]
fn retention_deletes_whole_closed_segments_oldest_first() {
    block_on(async {
        let machine = Machine::new(71).with_segment_bytes(1100);
        let mut log = machine.open().await;
        for _ in 0..20 {
            append(&machine, &mut log).await;
            machine.clock.advance(MINUTE);
        }
        let segments = log.reader().segments();
        assert!(segments.len() >= 4);
        // No limit, or a limit that the log does not exceed.
        let total: u64 = segments.iter().map(|s| s.bytes).sum();
        for retention in [
            Retention::default(),
            more_than(total),
            older_than(MINUTE * 60),
        ] {
            assert!(!log.apply_retention(&retention).await.unwrap());
        }
        assert!(
            log.apply_retention(&more_than(total - segments[0].bytes))
                .await
                .unwrap()
        );
        assert_eq!(offsets(&log), (segments[1].base_offset, 20));
        // The second segment's last record is just too young, and then expires.
        let last = segments[1].end_offset - 1;
        let age = MINUTE * u32::try_from(20 - last).unwrap();
        assert!(!log.apply_retention(&older_than(age)).await.unwrap());
        machine.clock.advance(Duration::from_millis(1));
        assert!(log.apply_retention(&older_than(age)).await.unwrap());
        assert_eq!(offsets(&log), (segments[2].base_offset, 20));
        // The active segment stays, however low the limit.
        assert!(log.apply_retention(&more_than(0)).await.unwrap());
        assert_eq!(offsets(&log), (segments.last().unwrap().base_offset, 20));
        remove(&machine, &log).await;
        assert_eq!(machine.segments().len(), 1);
        drop(log);
        machine.fs.power_loss(Keep::None);
        let log = machine.open().await;
        assert_eq!(offsets(&log), (segments.last().unwrap().base_offset, 20));
    });
}

#[test]
fn idle_log_expires_completely_and_keeps_its_offsets() {
    // An idle topic's last records must expire too, and its offsets must not restart at 0.
    block_on(async {
        let machine = Machine::new(72);
        let mut log = machine.open().await;
        for _ in 0..100 {
            append(&machine, &mut log).await;
        }
        let reader = log.reader();
        machine.clock.advance(MINUTE * 7);
        assert!(!log.apply_retention(&older_than(MINUTE * 7)).await.unwrap());
        machine.clock.advance(MINUTE);
        assert!(log.apply_retention(&older_than(MINUTE * 7)).await.unwrap());
        for _ in 0..2 {
            assert_eq!(offsets(&log), (100, 100));
            assert_eq!((reader.start_offset(), reader.end_offset()), (100, 100));
            assert!(reader.read(100, 1).await.unwrap().is_empty());
            let error = reader.read(99, 1).await.unwrap_err();
            assert!(
                matches!(
                    error,
                    ReadError::OutOfRange {
                        offset: 99,
                        start: 100,
                        end: 100
                    }
                ),
                "{error}"
            );
            assert_eq!(reader.find_by_timestamp(0).await.unwrap(), None);
            assert_eq!(reader.find_max_timestamp().await.unwrap(), None);
            assert!(!log.apply_retention(&older_than(MINUTE)).await.unwrap());
            remove(&machine, &log).await;
            assert!(machine.segments().is_empty());
        }
        drop(log);
        for _ in 0..2 {
            machine.fs.power_loss(Keep::None);
            let log = machine.open().await;
            assert_eq!(offsets(&log), (100, 100));
        }
        let mut log = machine.open().await;
        assert_eq!(append(&machine, &mut log).await, 100);
        assert_eq!(log.reader().read(100, 1).await.unwrap().len(), 1);
    });
}

#[test]
fn reader_sees_a_consistent_log_during_retention() {
    // While retention rolls and deletes everything, a reader must see consistent segments and offsets.
    for polls in 0.. {
        let done = block_on(async {
            let machine = Machine::new(73).with_segment_bytes(1100);
            let mut log = machine.open().await;
            for _ in 0..12 {
                append(&machine, &mut log).await;
            }
            machine.clock.advance(MINUTE * 8);
            let reader = log.reader();
            let done = poll_n_then_drop(log.apply_retention(&older_than(MINUTE)), polls).await;
            let (start, end) = (reader.start_offset(), reader.end_offset());
            assert_eq!((end, log.next_offset()), (12, 12));
            assert!(start == 0 || start == 12);
            let segments = reader.segments();
            let first = segments.first().map_or(end, |s| s.base_offset);
            assert_eq!(first, start);
            assert!(reader.read(12, 1).await.unwrap().is_empty());
            match reader.read(11, 1).await {
                Ok(frames) => assert_eq!((frames.len(), start), (1, 0)),
                Err(e) => assert!(matches!(e, ReadError::OutOfRange { start: 12, .. }), "{e}"),
            }
            // The next append succeeds wherever the call was cancelled.
            assert_eq!(append(&machine, &mut log).await, 12);
            done.is_some()
        });
        if done {
            assert!(polls > 5);
            break;
        }
    }
}

#[test]
fn read_racing_with_deletion_returns_its_data_or_out_of_range() {
    // Freeing a file under a reader would give it zeros or half a record.
    for polls in sq_sim::test_sample(13, 0..80) {
        block_on(async {
            let machine = Machine::new(74).with_segment_bytes(16 << 20);
            let mut log = machine.open().await;
            for n in 0..20u8 {
                log.append(None, &vec![n + 1; 200_000], &[], 1000)
                    .await
                    .unwrap();
            }
            log.close_active_segment().await.unwrap();
            drop(log);
            let mut log = machine.open().await;
            let held = log.reader();
            // Data already returned is unaffected.
            let slice = held.read(7, 1).await.unwrap();
            let reader = held.clone();
            let mut reading = Box::pin(async move { reader.read(3, 8 << 20).await });
            let early = poll_n_then_drop(&mut reading, polls).await;
            assert!(
                log.apply_retention(&older_than(Duration::ZERO))
                    .await
                    .unwrap()
            );
            remove(&machine, &log).await;
            assert!(machine.segments().is_empty());
            let read = match early {
                Some(read) => read,
                None => reading.await,
            };
            match read {
                Ok(frames) => {
                    for (frame, n) in frames.iter().zip(3u8..) {
                        let body = frame.payload.to_bytes();
                        assert!(
                            body[body.len() - 200_000 - 4..][..200_000]
                                .iter()
                                .all(|&b| b == n + 1)
                        );
                    }
                    assert_eq!(frames.len(), 17);
                }
                Err(e) => assert!(matches!(e, ReadError::OutOfRange { .. }), "{e}"),
            }
            let body = slice[0].payload.to_bytes();
            assert!(
                body[body.len() - 200_000 - 4..][..200_000]
                    .iter()
                    .all(|&b| b == 8)
            );
            let error = held.read(7, 1).await.unwrap_err();
            assert!(matches!(error, ReadError::OutOfRange { .. }), "{error}");
        });
    }
}

#[test]
fn record_timestamps_drive_expiry_but_not_rolls() {
    // Age-based rolls must ignore record timestamps. Otherwise old data rolls on every batch, and one future record
    // stops rolls.
    block_on(async {
        let mut machine = Machine::new(75);
        machine.config.max_segment_age = Duration::from_secs(10);
        let now = 1_000_000_000;
        machine.clock.set_wall_ms(now);
        let hour = 3_600_000;
        let mut log = machine.open().await;
        for _ in 0..1000 {
            append_from(&mut log, now - hour).await;
            machine.clock.advance(Duration::from_millis(5));
        }
        assert_eq!(machine.segments().len(), 1);
        // They are an hour old on arrival.
        assert!(!log.apply_retention(&older_than(MINUTE * 61)).await.unwrap());
        assert!(log.apply_retention(&older_than(MINUTE * 59)).await.unwrap());
        assert_eq!(offsets(&log), (1000, 1000));

        append_from(&mut log, now + hour).await;
        for _ in 0..5 {
            append(&machine, &mut log).await;
            machine.clock.advance(Duration::from_secs(4));
        }
        assert_eq!(
            log.reader().segments().len(),
            2,
            "it rolled after ten seconds"
        );
        // A future record is kept until it expires, and so is everything after it.
        machine.clock.advance(Duration::from_mins(59));
        assert!(!log.apply_retention(&older_than(MINUTE)).await.unwrap());
        machine.clock.advance(Duration::from_mins(3));
        assert!(log.apply_retention(&older_than(MINUTE)).await.unwrap());
        assert_eq!(offsets(&log), (1006, 1006));
    });
}

#[test]
fn a_wall_clock_that_jumps_deletes_nothing_that_was_just_written() {
    // NTP sets the clock back and then corrects it. Fresh records must not appear old and be deleted.
    block_on(async {
        let mut machine = Machine::new(76);
        machine.config.max_segment_age = Duration::from_secs(10);
        let retention = older_than(MINUTE);
        machine.clock.set_wall_ms(1_000_000);
        let mut log = machine.open().await;
        append(&machine, &mut log).await;
        for wall_ms in [400_000, 1_000_100, 0, u64::MAX, 1_000_200] {
            machine.clock.set_wall_ms(wall_ms);
            assert!(!log.apply_retention(&retention).await.unwrap(), "{wall_ms}");
            append_from(&mut log, wall_ms.min(1_000_300)).await;
            log.close_active_segment().await.unwrap();
            assert!(!log.apply_retention(&retention).await.unwrap(), "{wall_ms}");
        }
        assert_eq!(offsets(&log), (0, 6));
        // No extra rolls either: each segment was closed once, above.
        assert_eq!(log.reader().segments().len(), 5);
        let (rolled, began) = (log.reader().segments().len(), machine.clock.now());
        append(&machine, &mut log).await;
        machine.clock.set_wall_ms(400_000);
        machine.clock.advance(Duration::from_secs(9));
        append(&machine, &mut log).await;
        assert_eq!(log.reader().segments().len(), rolled + 1);
        machine.clock.set_wall_ms(1_000_100);
        machine.clock.advance(Duration::from_secs(1));
        append(&machine, &mut log).await;
        assert_eq!(
            log.reader().segments().len(),
            rolled + 2,
            "after ten seconds it rolls"
        );
        assert_eq!(machine.clock.now() - began, Duration::from_secs(10));
        // Segments expire by the monotonic clock, even one with records from both sides of a jump.
        machine.clock.set_wall_ms(5);
        machine.clock.advance(Duration::from_secs(62));
        assert!(log.apply_retention(&retention).await.unwrap());
        assert_eq!(offsets(&log), (9, 9));
        drop(log);
        // The log's time never runs backwards across a restart.
        machine.clock.set_wall_ms(0);
        let mut log = machine.open().await;
        append_from(&mut log, 999_999).await;
        assert!(!log.apply_retention(&retention).await.unwrap());
    });
}

/// The process starts with its clock at 1970. Records written after the clock is set must not look like future records
/// that never expire.
#[test]
fn wall_clock_corrected_after_open_does_not_extend_retention() {
    block_on(async {
        let machine = Machine::new(85);
        machine.clock.set_wall_ms(1_000);
        let mut log = machine.open().await;
        machine.clock.set_wall_ms(1_800_000_000_000);
        append(&machine, &mut log).await;
        log.close_active_segment().await.unwrap();
        let retention = older_than(MINUTE);
        machine.clock.advance(MINUTE);
        assert!(!log.apply_retention(&retention).await.unwrap());
        machine.clock.advance(Duration::from_millis(1));
        assert!(log.apply_retention(&retention).await.unwrap());
        assert_eq!(offsets(&log), (1, 1));
    });
}

/// A machine without a real-time clock starts each day at 1970. Record ages must still accumulate across restarts.
#[test]
fn record_age_accumulates_across_restarts_with_an_unset_clock() {
    block_on(async {
        const DAY: Duration = Duration::from_hours(24);
        let machine = Machine::new(87);
        machine.clock.set_wall_ms(1_800_000_000_000);
        let mut log = machine.open().await;
        append(&machine, &mut log).await;
        log.close_active_segment().await.unwrap();
        machine.clock.advance(6 * DAY);
        append(&machine, &mut log).await;
        let right = machine.clock.wall_ms();
        log.close().await.unwrap();
        machine.clock.set_wall_ms(0);
        let mut log = machine.open().await;
        machine.clock.set_wall_ms(right);
        let retention = older_than(7 * DAY);
        machine.clock.advance(DAY);
        assert!(!log.apply_retention(&retention).await.unwrap());
        machine.clock.advance(MINUTE);
        assert!(log.apply_retention(&retention).await.unwrap());
        assert_eq!(offsets(&log), (1, 2));
    });
}

/// Records rewritten after a failed sync must keep their monotonic time. Otherwise a wall clock jump would delete them.
#[test]
fn records_rewritten_after_a_failed_sync_keep_their_age() {
    block_on(async {
        let mut machine = Machine::new(84);
        machine.config.sync = SyncPolicy::Every(MINUTE);
        let mut log = machine.open().await;
        append(&machine, &mut log).await;
        let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine.fs.inject(fault.path_ends_with(".wal"));
        log.sync().await.unwrap();
        assert_eq!(machine.fs.faults_left(), 0);
        machine.clock.set_wall_ms(u64::MAX / 2);
        assert!(!log.apply_retention(&older_than(MINUTE)).await.unwrap());
        assert_eq!(offsets(&log), (0, 1));
    });
}

#[test]
fn fully_purged_active_segment_is_deleted_when_it_expires() {
    block_on(async {
        let machine = Machine::new(82);
        let mut log = machine.open().await;
        append(&machine, &mut log).await;
        log.advance_start(1).await.unwrap();
        let retention = older_than(MINUTE);
        assert!(!log.apply_retention(&retention).await.unwrap());
        machine.clock.advance(MINUTE * 2);
        assert!(log.apply_retention(&retention).await.unwrap());
        assert!(!log.apply_retention(&retention).await.unwrap());
        remove(&machine, &log).await;
        assert!(machine.segments().is_empty());
        assert_eq!(offsets(&log), (1, 1));
        drop(log);
        machine.fs.power_loss(Keep::None);
        assert_eq!(offsets(&machine.open().await), (1, 1));
    });
}

#[test]
fn segment_without_manifest_timestamps_still_expires() {
    // Version 1 manifests have no record timestamps.
    block_on(async {
        let machine = Machine::new(77);
        let mut log = machine.open().await;
        for _ in 0..3 {
            append(&machine, &mut log).await;
            log.close_active_segment().await.unwrap();
            machine.clock.advance(MINUTE);
        }
        drop(log);
        let path = "/data/orders/7/manifest";
        let mut manifest = machine.fs.read_file(path).unwrap();
        for line in manifest[8..].chunks_mut(64) {
            line[1] &= !2;
            line[40..56].fill(0);
            let crc = crc32fast::hash(&line[..60]).to_be_bytes();
            line[60..].copy_from_slice(&crc);
        }
        machine.fs.write_file(path, manifest).unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.recovery_report().segments_scanned, 0);
        assert!(
            log.apply_retention(&older_than(Duration::from_secs(90)))
                .await
                .unwrap()
        );
        assert_eq!(offsets(&log), (2, 3));
    });
}

#[test]
fn failed_retention_is_completed_by_the_next_run() {
    for kind in [
        OpKind::SyncDir,
        OpKind::Rename,
        OpKind::CreateNew,
        OpKind::SyncAll,
        OpKind::RemoveFile,
    ] {
        block_on(async {
            let machine = Machine::new(78).with_segment_bytes(1100);
            let mut oracle = Oracle::default();
            let mut log = machine.open().await;
            for n in 0..12 {
                oracle.append(&mut log, value(n)).await.unwrap();
            }
            machine.fs.fail_next(kind, Errno::Io);
            let applied = log.apply_retention(&more_than(1000)).await;
            assert_eq!(applied.is_err(), kind != OpKind::RemoveFile, "{kind:?}");
            if let Err(e) = applied {
                assert_eq!(e.action(), Action::Retry);
            }
            let removed = log.removal().run().await;
            assert_eq!(removed.is_err(), kind == OpKind::RemoveFile);
            // No retained acknowledged record depends on it.
            let start = log.reader().start_offset();
            oracle.purged(&log, start, false);
            oracle.append(&mut log, value(99)).await.unwrap();
            log.apply_retention(&more_than(1000)).await.unwrap();
            let start = log.reader().start_offset();
            oracle.purged(&log, start, true);
            log.removal().run().await.unwrap();
            oracle.verify(&log.reader()).await;
            drop(log);
            machine.fs.power_loss(Keep::None);
            assert!(!is_crash(&machine.fs));
            let log = machine.open().await;
            oracle.check(&log).await;
            assert_eq!(machine.segments().len(), log.reader().segments().len());
        });
    }
}

#[test]
fn failed_purge_is_retried_even_with_no_segments_left() {
    // Even with no segment left, the next call must retry. Otherwise the files stay and a restart restores their
    // records.
    block_on(async {
        let machine = Machine::new(79);
        let mut log = machine.open().await;
        log.append(None, &value(0), &[], 0).await.unwrap();
        let failure = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::Rename]);
        machine.fs.inject(failure.always());
        log.purge_to(1).await.unwrap_err();
        machine.fs.clear_faults();
        assert!(log.reader().segments().is_empty());
        log.apply_retention(&Retention::default()).await.unwrap();
        drop(log);
        machine.fs.power_loss(Keep::None);
        assert_eq!(machine.open().await.reader().start_offset(), 1);
    });
}

#[test]
fn retention_frees_space_on_a_completely_full_disk() {
    // Purging writes a small file, which needs space too.
    block_on(async {
        let mut machine = Machine::new(79).with_segment_bytes(1100);
        let made = sq_sim::FileSystem::create_dir_all(&machine.fs, "/data".as_ref());
        made.await.unwrap();
        let (fs, clock) = (
            Arc::new(machine.fs.clone()),
            Arc::new(machine.clock.clone()),
        );
        let reserve = Reserve::take(fs, clock, "/data/reserve", 100_000)
            .await
            .unwrap();
        machine.config.reserve = Some(reserve);
        // Maintenance after a roll needs space too.
        machine.config.maintenance = MaintenanceMode::Handed;
        let mut log = machine.open().await;
        for _ in 0..12 {
            append(&machine, &mut log).await;
        }
        machine.fs.set_free_space(Some(0));
        assert!(log.apply_retention(&more_than(1000)).await.unwrap());
        log.removal().run().await.unwrap();
        let left = log.reader().segments();
        assert_eq!(machine.segments().len(), left.len());
        let start = log.reader().start_offset();
        assert!(start > 0 && left.len() < 4);
        drop(log);
        machine.fs.power_loss(Keep::None);
        let log = machine.open().await;
        assert_eq!(offsets(&log), (start, 12));
    });
}

#[test]
fn unsynced_records_are_synced_before_a_purge_or_truncation() {
    // With a sync interval, the last records are not durable yet. If a segment before them were purged or truncated, a
    // failed sync would rewrite them after a gap.
    for purges in [false, true] {
        block_on(async {
            let mut machine = Machine::new(80);
            machine.config.sync = SyncPolicy::Every(MINUTE);
            let mut oracle = Oracle::default();
            let mut log = machine.open().await;
            for n in 0..6 {
                oracle.append(&mut log, value(n)).await.unwrap();
            }
            let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).path_ends_with(".wal");
            machine.fs.inject(fault);
            if purges {
                oracle.purge_to(&mut log, 3).await.unwrap();
            } else {
                oracle.truncate_from(&mut log, 3).await.unwrap();
            }
            oracle.verify(&log.reader()).await;
            drop(log);
            machine.fs.power_loss(Keep::None);
            let log = machine.open().await;
            assert_eq!(log.recovery_report().damage, []);
            oracle.check(&log).await;
        });
    }
}

#[test]
fn forward_clock_jump_does_not_expire_segments_from_before_a_restart() {
    // A brief wall clock jump must not expire segments from before the restart, even if the clock was behind the last
    // append at start-up.
    for behind_ms in [0, 1] {
        block_on(async {
            let machine = Machine::new(86);
            let mut log = machine.open().await;
            append(&machine, &mut log).await;
            drop(log);
            let right = machine.clock.wall_ms();
            machine.clock.set_wall_ms(right - behind_ms);
            let mut log = machine.open().await;
            machine.clock.set_wall_ms(u64::MAX / 2);
            assert!(!log.apply_retention(&older_than(MINUTE)).await.unwrap());
            assert_eq!(offsets(&log), (0, 1), "{behind_ms}");
            machine.clock.set_wall_ms(right);
            machine.clock.advance(2 * MINUTE);
            assert!(log.apply_retention(&older_than(MINUTE)).await.unwrap());
            assert_eq!(offsets(&log), (1, 1), "{behind_ms}");
        });
    }
}
