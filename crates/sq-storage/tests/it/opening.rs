//! Faults and unexpected files during recovery.

use std::future::{Future, poll_fn};
use std::path::PathBuf;
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use sq_sim::{
    Effect, EntryFate, Errno, Fault, FileSystem as _, Keep, OpKind, PathPattern, PowerLoss,
    SectorFate, SyncFailure, poll_n_then_drop,
};
use sq_storage::frame::{FrameHeader, FrameKind};
use sq_storage::{Action, Batch, ReadError};

use crate::damage::{file, frame};
use crate::oracle::Oracle;
use crate::support::{DIR, Machine, Writer, block_on, is_crash, segment, value, values};

fn manifest() -> PathBuf {
    format!("{DIR}/manifest").into()
}

fn batch(payload: impl Into<Bytes>) -> Batch {
    Batch {
        payload: vec![payload.into()],
        record_count: 1,
        max_timestamp_ms: 0,
        leader_epoch: 0,
    }
}

/// A frame with a foreign segment id, such as a client could embed in a record.
fn forged() -> Vec<u8> {
    let header = FrameHeader {
        segment_id: 0x1234_5678_9abc_def0,
        base_offset: 1 << 40,
        committed_before: 1 << 40,
        max_timestamp_ms: 0,
        append_time_ms: 0,
        record_count: 1,
        leader_epoch: 0,
        ordinal: 1 << 20,
        kind: FrameKind::Batch,
    };
    let mut out = BytesMut::new();
    header.encode(&[], &mut out).unwrap();
    out.to_vec()
}

/// Runs a future to completion, calling `act` before the `n`th poll.
async fn at_poll<T>(n: usize, future: impl Future<Output = T>, act: impl Fn()) -> (T, usize) {
    let (mut future, mut polls) = (pin!(future), 0);
    let output = poll_fn(|cx| {
        if polls == n {
            act();
        }
        polls += 1;
        future.as_mut().poll(cx)
    });
    let output = output.await;
    (output, polls)
}

/// A log whose first segment was purged, and its file not removed yet.
async fn purged(machine: &Machine, oracle: &mut Oracle) -> Writer {
    two_segments(machine, oracle).await;
    let mut log = machine.open().await;
    let base = log.active_segment().unwrap().base_offset;
    oracle.purge_to(&mut log, base).await.unwrap();
    assert_eq!(machine.segments().len(), 2);
    log
}

/// Two segments, the second active, with no sync marker after the last records.
async fn two_segments(machine: &Machine, oracle: &mut Oracle) {
    let mut log = machine.open().await;
    for n in 0..8 {
        oracle.append(&mut log, value(n)).await.unwrap();
    }
    assert_eq!(machine.segments().len(), 2);
}

#[test]
fn transient_read_bit_flip_during_recovery_loses_nothing() {
    // A transient read error must not make the newest record look torn, or be written back when recovery rewrites
    // bytes.
    for seed in 0..60 {
        for skip in 0.. {
            let hit = block_on(async {
                let machine = Machine::new(seed).with_segment_bytes(1700);
                let mut oracle = Oracle::default();
                two_segments(&machine, &mut oracle).await;
                let before = machine.segments().into_iter();
                let before: Vec<_> = before.map(|s| machine.fs.read_file(s).unwrap()).collect();
                let flip = Fault::new(Effect::FlipBitOfRead).on(&[OpKind::ReadAt]);
                machine.fs.inject(flip.skip(skip));
                let log = machine.open().await;
                let hit = machine.fs.faults_left() == 0;
                machine.fs.clear_faults();
                let report = log.recovery_report();
                assert_eq!(report.damage, [], "seed {seed}, read {skip}");
                assert_eq!(report.segments_scanned, 1, "the manifest was read rightly");
                oracle.check(&log).await;
                assert_eq!(oracle.end(), 8);
                for (path, before) in machine.segments().into_iter().zip(before) {
                    assert_eq!(machine.fs.read_file(path).unwrap(), before);
                }
                hit
            });
            if !hit {
                assert!(skip > 4);
                break;
            }
        }
    }
}

#[test]
fn record_evicted_from_the_page_cache_during_open_is_not_counted() {
    // Recovery finds a record whose sync failed, and the kernel then evicts its page. The log must not end after a
    // record that it no longer has.
    for n in 0.. {
        let polls = block_on(async {
            let machine = Machine::new(1);
            let mut oracle = Oracle::default();
            let mut log = machine.open().await;
            oracle.append(&mut log, value(0)).await.unwrap();
            let fault = Fault::new(Effect::FailSync(SyncFailure::Lost)).path_ends_with(".wal");
            machine.fs.inject(fault);
            oracle.append(&mut log, value(1)).await.unwrap_err();
            drop(log);
            machine.fs.process_crash();
            let evict = || machine.fs.evict_clean_pages();
            let (opened, polls) = at_poll(n, machine.try_open(), evict).await;
            match opened {
                Ok(log) => oracle.check(&log).await,
                Err(e) => assert_eq!(e.action(), Action::Retry, "{e}"),
            }
            for keep in [Keep::None, Keep::All] {
                let log = machine.open().await;
                assert_eq!(log.recovery_report().damage, []);
                oracle.check(&log).await;
                drop(log);
                machine.fs.power_loss(keep);
            }
            polls
        });
        if n > polls {
            break;
        }
    }
}

#[test]
fn open_tolerates_concurrent_deletion_of_a_purged_file() {
    // An earlier writer's deletion is still running, so a listed file can vanish before it is opened.
    for n in 0.. {
        let polls = block_on(async {
            let machine = Machine::new(11).with_segment_bytes(1700);
            let mut oracle = Oracle::default();
            drop(purged(&machine, &mut oracle).await);
            let remove = || machine.fs.delete_file(segment(0)).unwrap();
            let (opened, polls) = at_poll(n, machine.try_open(), remove).await;
            oracle.check(&opened.unwrap()).await;
            polls
        });
        if n > polls {
            break;
        }
    }
}

#[test]
fn no_deletion_runs_after_close() {
    for lag in 0..60 {
        block_on(async {
            let machine = Machine::new(12).with_segment_bytes(1700);
            let log = purged(&machine, &mut Oracle::default()).await;
            let removal = log.removal();
            let removing = async {
                for _ in 0..lag {
                    tokio::task::yield_now().await;
                }
                removal.run().await.unwrap();
            };
            let closing = async {
                log.close().await.unwrap();
                machine.fs.take_trace();
            };
            tokio::join!(removing, closing);
            assert_eq!(machine.fs.take_trace(), [], "{lag}");
        });
    }
}

#[test]
fn recovery_syncs_the_trailing_sync_marker_of_an_older_segment() {
    // Without a manifest, an older segment's length includes its unsynced final marker. Later segments prove its
    // records, but it must still be synced, or a power loss leaves the segment too short.
    for keep in Keep::ALL {
        block_on(async {
            let machine = Machine::new(2).with_segment_bytes(5000);
            let mut oracle = Oracle::default();
            let mut log = machine.open().await;
            // The sync marker lies beyond the page that the record's write padded.
            oracle
                .append(&mut log, vec![7; 4096 - 32 - 76])
                .await
                .unwrap();
            log.mark().await.unwrap();
            let lines = Fault::new(Effect::Fail(Errno::Io));
            let lines = lines.path(PathPattern::Contains("manifest".into()));
            machine.fs.inject(lines.always());
            // Truncating the old segment fails too.
            machine.fs.fail_next(OpKind::SetLen, Errno::Io);
            oracle.append(&mut log, vec![8; 900]).await.unwrap();
            oracle.append(&mut log, value(2)).await.unwrap();
            assert_eq!(machine.segments().len(), 2);
            machine.fs.clear_faults();
            drop(log);
            machine.fs.process_crash();
            let mut log = machine.open().await;
            oracle.check(&log).await;
            log.close_active_segment().await.unwrap();
            drop(log);
            machine.fs.power_loss(keep);
            let log = machine.open().await;
            assert_eq!(log.recovery_report().damage, []);
            oracle.check(&log).await;
        });
    }
}

#[test]
fn max_timestamp_ignores_a_record_whose_sync_failed() {
    // A record whose sync failed had the highest timestamp, and the log moved to a new file. It must not count after a
    // restart.
    block_on(async {
        let machine = Machine::new(3);
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        oracle.append_at(&mut log, value(0), 100).await.unwrap();
        let fault = Fault::new(Effect::FailSync(SyncFailure::Kept)).path_ends_with(".wal");
        machine.fs.inject(fault);
        oracle.append_at(&mut log, value(1), 900).await.unwrap_err();
        oracle.append_at(&mut log, value(2), 200).await.unwrap();
        drop(log);
        machine.fs.delete_file(manifest()).unwrap();
        let log = machine.open().await;
        oracle.check(&log).await;
        let found = log.reader().find_max_timestamp().await.unwrap().unwrap();
        assert_eq!((found.base_offset, found.max_timestamp_ms), (1, 200));
        oracle.look_up(&log.reader(), 0, 150).await;
    });
}

#[test]
fn recovery_finds_remnants_of_a_large_torn_write() {
    // A power loss keeps only the last frames of a write larger than the frame limit, after a long run of zeros.
    // Recovery must find them, or they become records once frames of the same lengths fill the gap.
    block_on(async {
        let machine = Machine::new(4).with_segment_bytes(64 << 20);
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        // Whole pages, so that no padding overwrites the remnant.
        let end = 4096;
        let first = [batch(vec![0; 4096 - 32 - 64])];
        oracle.append_batches(&mut log, &first).await.unwrap();
        let len = (1 << 18) - 64;
        let many: Vec<_> = (0..12u8).map(|n| batch(vec![n + 1; len])).collect();
        machine
            .fs
            .inject(Fault::new(Effect::Crash { bytes: 0 }).on(&[OpKind::SyncData]));
        oracle.append_batches(&mut log, &many).await.unwrap_err();
        drop(log);
        // The last one that was written is on the disk.
        let written = machine.fs.read_file(segment(0)).unwrap().len() as u64;
        assert_eq!((written - end) % (1 << 18), 0);
        let kept = written - (1 << 18)..written;
        let fate = sq_sim::FileFate::new(sq_sim::ContentFate::NewIn(vec![kept]));
        machine.fs.power_loss(PowerLoss::new(fate, EntryFate::Kept));
        let mut log = machine.open().await;
        oracle.check(&log).await;
        for n in 0..11u8 {
            let one = [batch(vec![n + 101; len])];
            oracle.append_batches(&mut log, &one).await.unwrap();
        }
        drop(log);
        machine.fs.power_loss(Keep::None);
        oracle.check(&machine.open().await).await;
        assert!(oracle.end() >= 12);
    });
}

#[test]
fn forged_frame_in_a_torn_first_record_is_ignored() {
    // A segment's torn first record embeds a frame that claims all offsets below 2^40 are committed. Recovery must not
    // trust it, whether the manifest omits the segment (false damage up to 2^40) or lists it as empty (a failed open).
    for lines_fail in [false, true] {
        for fate in [SectorFate::Zero, SectorFate::Garbage, SectorFate::Old] {
            block_on(async {
                let machine = Machine::new(5);
                let mut oracle = Oracle::default();
                let mut log = machine.open().await;
                oracle.append(&mut log, value(0)).await.unwrap();
                log.close_active_segment().await.unwrap();
                if lines_fail {
                    let lines = Fault::new(Effect::Fail(Errno::Io));
                    let lines = lines.path(PathPattern::Contains("manifest".into()));
                    machine.fs.inject(lines.always());
                }
                let value = [vec![1; 600], forged(), vec![2; 600]].concat();
                let crash = Fault::new(Effect::Crash { bytes: 0 }).on(&[OpKind::SyncData]);
                machine
                    .fs
                    .inject(crash.path(PathPattern::Exactly(segment(1))));
                oracle
                    .append_batches(&mut log, &[batch(value)])
                    .await
                    .unwrap_err();
                drop(log);
                machine.fs.clear_faults();
                machine.fs.power_loss(Keep::All);
                // The power loss decides the first sector's bytes after the segment header.
                let bytes = match fate {
                    SectorFate::Garbage => vec![0xa7; 480],
                    _ => vec![0; 480],
                };
                machine.fs.overwrite(segment(1), 32, &bytes).unwrap();
                for round in 1..4 {
                    let mut log = machine.open().await;
                    assert_eq!(log.recovery_report().damage, []);
                    assert_eq!(log.next_offset(), round);
                    oracle.append(&mut log, b"next".to_vec()).await.unwrap();
                    oracle.check(&log).await;
                }
            });
        }
    }
}

#[test]
fn a_segment_with_an_unreadable_first_record_keeps_the_others() {
    // Without a manifest entry, the segment id comes from the first frame or, if that is damaged, from the next.
    for bit in 32 * 8..(32 + 64) * 8 {
        block_on(async {
            let machine = Machine::new(6);
            let mut oracle = Oracle::default();
            let mut log = machine.open().await;
            for n in 0..4 {
                oracle.append(&mut log, value(n)).await.unwrap();
            }
            drop(log);
            machine.fs.delete_file(manifest()).unwrap();
            machine
                .fs
                .flip_bit(segment(0), bit / 8, (bit % 8) as u8)
                .unwrap();
            let log = machine.open().await;
            let damage = &log.recovery_report().damage;
            assert_eq!(damage.len(), 1, "bit {bit}");
            assert_eq!((damage[0].offsets.clone(), damage[0].position), (0..1, 32));
            assert_eq!(log.next_offset(), 4);
            assert_eq!(log.reader().read(1, 1).await.unwrap()[0].base_offset, 1);
        });
    }
}

#[test]
fn zeroed_segment_is_reported_as_damage_and_kept() {
    // The manifest is lost and a middle segment is all zeros, like the file of an aborted roll. It must not be deleted,
    // nor its neighbor blamed.
    for left in [0, 32] {
        block_on(async {
            let machine = Machine::new(7).with_segment_bytes(1100);
            let mut oracle = Oracle::default();
            let mut log = machine.open().await;
            for n in 0..9 {
                oracle.append(&mut log, value(n)).await.unwrap();
            }
            drop(log);
            let segments = machine.segments();
            assert_eq!(segments, [segment(0), segment(5), segment(8)]);
            machine.fs.delete_file(manifest()).unwrap();
            let mut bytes = machine.fs.read_file(segment(5)).unwrap();
            bytes[left..].fill(0);
            machine.fs.write_file(segment(5), bytes).unwrap();
            for closes in [false, true, true] {
                let log = machine.open().await;
                let damage = &log.recovery_report().damage;
                // Once the manifest lists it, it is not checked until it is read.
                if machine.fs.read_file(manifest()).is_err() {
                    assert_eq!((damage.len(), damage[0].offsets.clone()), (1, 5..8));
                    assert_eq!(damage[0].path, segment(5));
                }
                let read = log.reader().read(5, 1).await;
                assert!(matches!(read, Err(ReadError::Damaged(_))), "{read:?}");
                assert_eq!(log.next_offset(), 9);
                assert_eq!(machine.segments(), segments);
                if closes {
                    log.close().await.unwrap();
                }
            }
        });
    }
}

#[test]
fn a_removal_is_durable_before_the_manifest_forgets_the_segment() {
    // Both files hold only a record whose sync failed. The first is deleted, not durably, and deleting the second
    // fails. If the manifest then forgot the first, a power loss would restore its record.
    for (kept, failing, crash_at) in
        sq_sim::test_sample(11, (0..1024).map(|n| (n % 16, n / 16 % 4, n / 64)))
    {
        block_on(async {
            let machine = Machine::new(8);
            let mut oracle = Oracle::default();
            let mut log = machine.open().await;
            let poison = Fault::new(Effect::FailSync(SyncFailure::Kept));
            let poison = poison.on(&[OpKind::SyncData]).path_ends_with(".wal");
            machine.fs.inject(poison.times(2));
            oracle.append(&mut log, value(0)).await.unwrap_err();
            oracle.append(&mut log, value(1)).await.unwrap_err();
            log.close().await.unwrap();
            let stays = PathPattern::Exactly(machine.segments()[1].clone());
            let stays = Fault::new(Effect::Fail(Errno::Io)).path(stays);
            machine.fs.inject(stays.on(&[OpKind::RemoveFile]));
            let unsynced = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::SyncDir]);
            machine.fs.inject(unsynced.skip(failing));
            if let Ok(log) = machine.try_open().await {
                oracle.check(&log).await;
            }
            machine.fs.clear_faults();
            machine.fs.crash_after(crash_at);
            let _ = machine.try_open().await;
            machine
                .fs
                .power_loss(PowerLoss::from(Keep::All).with_entries(EntryFate::These(kept)));
            oracle.check(&machine.open().await).await;
        });
    }
}

#[test]
fn recovery_persists_an_end_offset_known_only_from_the_manifest() {
    // After a cancelled or failed append, only an unsynced manifest entry records the segment's end. Recovery must sync
    // it, or a power loss restores a record past the reported end.
    for first_of_segment in [false, true] {
        for at in 0.. {
            let whole = block_on(async {
                let machine = Machine::new(9);
                let mut oracle = Oracle::default();
                let mut log = machine.open().await;
                oracle.append(&mut log, value(0)).await.unwrap();
                if first_of_segment {
                    log.close_active_segment().await.unwrap();
                }
                let fault = Fault::new(Effect::FailSync(SyncFailure::Kept));
                let fault = fault.on(&[OpKind::SyncData]).path_ends_with(".wal");
                machine.fs.inject(fault);
                oracle.append(&mut log, value(1)).await.unwrap_err();
                machine.fs.crash_after(at);
                let whole = log.close().await.is_ok() && !machine.fs.is_crashed();
                machine.fs.process_crash();
                // Rewriting the manifest may fail too.
                let anew = Fault::new(Effect::Fail(Errno::NoSpace)).on(&[OpKind::CreateNew]);
                machine.fs.inject(anew);
                oracle.check(&machine.open().await).await;
                machine.fs.power_loss(Keep::None);
                oracle.check(&machine.open().await).await;
                whole
            });
            if whole {
                assert!(at > 1);
                break;
            }
        }
    }
}

#[test]
fn recovery_persists_an_end_offset_known_only_from_a_torn_file() {
    // After a failed sync, only an unsynced torn frame in the next file marks the log end. Recovery must make that end
    // durable, or a power loss empties the file and restores the failed record.
    for torn in [4, 20, 70] {
        block_on(async {
            let mut machine = Machine::new(10);
            // The frames are from 1970.
            machine.config.max_segment_age = std::time::Duration::MAX;
            let frames = (0..3).map(|n| frame(1, 0, n, n, &value(n)));
            machine.fs.write_file(segment(0), file(frames)).unwrap();
            let next = file([]);
            machine.fs.write_file(segment(2), next.clone()).unwrap();
            let piece = frame(2, 1, 2, 2, &value(9));
            let fs = machine.fs.for_this_process();
            let torn_file = fs.open(&segment(2)).await.unwrap();
            let piece = Bytes::copy_from_slice(&piece[..torn]);
            torn_file
                .write_at(next.len() as u64, &[piece])
                .await
                .unwrap();
            machine.fs.process_crash();
            for _ in 0..2 {
                let log = machine.open().await;
                assert_eq!(log.next_offset(), 2, "{torn}");
                assert_eq!(values(&log.reader()).await, [value(0), value(1)]);
                assert_eq!(log.recovery_report().damage, []);
                drop(log);
                machine.fs.power_loss(Keep::None);
            }
            let mut log = machine.open().await;
            assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 2);
        });
    }
}

#[test]
fn recovery_persists_the_end_offset_before_an_empty_segment() {
    // Only an unsynced manifest entry ends the segment before a rejected record. A power loss after recovery must not
    // restore that record.
    let mut opened = 0;
    for closes in [false, true] {
        for polls in 0..8 {
            for operations in 0..30 {
                block_on(async {
                    let machine = Machine::new(8);
                    let mut log = machine.open().await;
                    log.append(None, b"first", &[], 1).await.unwrap();
                    let refused = log.append(None, b"refused", &[], 1);
                    if poll_n_then_drop(refused, polls).await.is_some() {
                        return;
                    }
                    machine.fs.crash_after(operations);
                    let _ = log.append(None, b"second", &[], 1).await;
                    drop(log);
                    if !is_crash(&machine.fs) {
                        return;
                    }
                    machine.fs.process_crash();
                    machine.fs.crash_after(u64::MAX);
                    let log = machine.open().await;
                    let told = values(&log.reader()).await;
                    if closes {
                        log.close().await.unwrap();
                    } else {
                        drop(log);
                    }
                    machine.fs.power_loss(Keep::None);
                    assert_eq!(values(&machine.open().await.reader()).await, told);
                    opened += 1;
                });
            }
        }
    }
    assert!(opened > 50, "{opened}");
}
