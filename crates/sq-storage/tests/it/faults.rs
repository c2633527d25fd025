//! Writer recovery from failed operations.

use std::path::Path;

use sq_sim::{Effect, Errno, Fault, Keep, OpKind, PathPattern, SyncFailure};
use sq_storage::{Action, Batch, Error, MaintenanceMode};

use crate::oracle::Oracle;
use crate::support::{DIR, Machine, Stop, block_on, segment, value, values};

#[test]
fn failed_sync_fails_the_close_and_deletes_nothing() {
    // A close must not delete anything after a failed sync.
    block_on(async {
        let machine = Machine::new(40);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for n in 0..5 {
            oracle.append(&mut log, value(n)).await.unwrap();
        }
        machine
            .fs
            .inject(Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]));
        assert!(matches!(log.close().await, Err(Error::Sync { .. })));
        let unlinked = |op: &sq_sim::Op| op.kind == OpKind::RemoveFile;
        assert!(!machine.fs.trace().iter().any(unlinked));
        machine.fs.power_loss(Keep::None);
        let log = machine.open().await;
        assert_eq!(log.recovery_report().segments_scanned, 1);
        oracle.check(&log).await;
        assert_eq!(oracle.end(), 5);
    });
}

#[test]
fn a_new_segments_name_is_durable_before_its_first_record_is_acknowledged() {
    // Without a directory sync, a power loss would remove a file with acknowledged records.
    block_on(async {
        let machine = Machine::new(41).with_segment_bytes(900);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for n in 0..9 {
            oracle.append(&mut log, value(n)).await.unwrap();
            let durable = machine.fs.durable_files();
            assert!(machine.segments().iter().all(|s| durable.contains(s)));
        }
        drop(log);
        machine.fs.power_loss(Keep::None);
        oracle.check(&machine.open().await).await;
        assert_eq!(oracle.end(), 9);
    });
}

#[test]
fn no_record_is_appended_after_a_partial_write() {
    // A full disk cuts a write short. A record appended after the fragment would leave an unrepairable tear in
    // mid-file.
    let len = 76 + value(1).len() as u64;
    for bytes in 0..len {
        for cut_fails in [false, true] {
            block_on(async {
                let machine = Machine::new(42);
                let mut log = machine.open().await;
                let mut oracle = Oracle::default();
                oracle.append(&mut log, value(0)).await.unwrap();
                let short = Effect::ShortWrite {
                    bytes,
                    errno: Errno::NoSpace,
                };
                machine.fs.inject(Fault::new(short).on(&[OpKind::WriteAt]));
                if cut_fails {
                    machine.fs.fail_next(OpKind::SetLen, Errno::Io);
                }
                let error = oracle.append(&mut log, value(1)).await.unwrap_err();
                assert!(matches!(error, Error::Write { .. }), "{error}");
                oracle.append(&mut log, b"x".to_vec()).await.unwrap();
                let written = machine.fs.read_file(segment(0)).unwrap();
                if cut_fails {
                    assert_eq!(machine.segments().len(), 2, "the old file is left alone");
                } else {
                    let end = 32 + 76 + value(0).len() + 76 + 1;
                    assert!(written[end..].iter().all(|&b| b == 0));
                    assert_eq!(machine.segments().len(), 1);
                }
                drop(log);
                machine.fs.power_loss(Keep::None);
                oracle.check(&machine.open().await).await;
                assert_eq!(oracle.end(), 2);
            });
        }
    }
}

#[test]
fn write_error_other_than_out_of_space_rolls_the_segment() {
    block_on(async {
        let machine = Machine::new(55);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for (errno, files) in [(Errno::NoSpace, 1), (Errno::Quota, 1), (Errno::Io, 2)] {
            oracle.append(&mut log, value(0)).await.unwrap();
            let short = Effect::ShortWrite { bytes: 90, errno };
            machine.fs.inject(Fault::new(short).on(&[OpKind::WriteAt]));
            oracle.append(&mut log, value(1)).await.unwrap_err();
            oracle.append(&mut log, value(2)).await.unwrap();
            assert_eq!(machine.segments().len(), files, "{errno:?}");
        }
        oracle.check(&machine.open().await).await;
    });
}

#[test]
fn full_disk_rejects_appends_but_allows_open_and_reads() {
    // A node must be able to start on a full disk.
    block_on(async {
        let machine = Machine::new(43);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for n in 0..10 {
            oracle.append(&mut log, value(n)).await.unwrap();
        }
        drop(log);
        let mut bytes = machine.fs.read_file(segment(0)).unwrap();
        let end = 32 + (0..10).map(|n| 76 + value(n).len()).sum::<usize>();
        bytes[end..end + 50].fill(9);
        machine.fs.write_file(segment(0), bytes).unwrap();
        machine.fs.set_free_space(Some(0));
        let mut log = machine.open().await;
        assert_eq!(log.next_offset(), 10);
        assert_eq!(values(&log.reader()).await.len(), 10);
        for _ in 0..20 {
            let error = log.append(None, b"no room", &[], 0).await.unwrap_err();
            assert_eq!(error.action(), Action::Retry, "{error}");
        }
        machine.fs.set_free_space(None);
        assert_eq!(log.append(None, b"room", &[], 0).await.unwrap(), 10);
        assert_eq!(values(&log.reader()).await.len(), 11);
    });
}

/// The process died just after a roll created the next file. The log must open even without space for that file's
/// header.
#[test]
fn log_with_an_empty_newest_segment_opens_on_a_full_disk() {
    block_on(async {
        let machine = Machine::new(57);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for n in 0..2 {
            oracle.append(&mut log, value(n)).await.unwrap();
        }
        drop(log);
        machine.fs.write_file(segment(2), Vec::new()).unwrap();
        machine.fs.set_free_space(Some(0));
        for _ in 0..2 {
            let mut log = machine.open().await;
            oracle.check(&log).await;
            let error = oracle.append(&mut log, value(2)).await.unwrap_err();
            assert_eq!(error.action(), Action::Retry, "{error}");
        }
        let mut log = machine.open().await;
        machine.fs.set_free_space(None);
        oracle.append(&mut log, value(3)).await.unwrap();
        drop(log);
        machine.fs.power_loss(Keep::None);
        oracle.check(&machine.open().await).await;
        assert_eq!((oracle.end(), machine.segments().len()), (3, 2));
    });
}

#[test]
fn appends_resume_without_a_restart_when_space_is_freed() {
    block_on(async {
        let machine = Machine::new(44).with_segment_bytes(900);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for round in 0..40 {
            machine.fs.set_free_space(Some(round * 301));
            for n in 0..5 {
                let _ = oracle.append(&mut log, value(n)).await;
            }
            machine.fs.set_free_space(None);
            oracle.append(&mut log, value(round)).await.unwrap();
        }
        drop(log);
        machine.fs.power_loss(Keep::None);
        let log = machine.open().await;
        oracle.check(&log).await;
        assert!(oracle.end() > 40);
    });
}

#[test]
fn a_roll_that_fails_is_undone() {
    // Writes must not go to the partial segment of a failed roll.
    for (kind, errno) in [
        (OpKind::CreateNew, Errno::TooManyOpenFiles),
        (OpKind::CreateNew, Errno::NoSpace),
        (OpKind::WriteAt, Errno::NoSpace),
        (OpKind::SyncAll, Errno::Io),
        (OpKind::SyncDir, Errno::Io),
    ] {
        block_on(async {
            let machine = Machine::new(45).with_segment_bytes(900);
            let mut log = machine.open().await;
            let mut oracle = Oracle::default();
            for n in 0..2 {
                oracle.append(&mut log, value(n)).await.unwrap();
            }
            let before = machine.segments();
            machine.fs.fail_next(kind, errno);
            let error = oracle.append(&mut log, vec![0; 700]).await.unwrap_err();
            assert_eq!(error.action(), Action::Retry, "{error}");
            assert_eq!(machine.segments(), before, "{kind:?}: no orphan");
            // What fits the old segment still goes there.
            oracle.append(&mut log, b"small".to_vec()).await.unwrap();
            assert_eq!(machine.segments(), before);
            oracle.append(&mut log, vec![0; 700]).await.unwrap();
            assert_eq!(machine.segments().len(), before.len() + 1);
            drop(log);
            machine.fs.power_loss(Keep::Mixed);
            oracle.check(&machine.open().await).await;
        });
    }
}

#[test]
fn unwritable_manifest_does_not_block_appends() {
    block_on(async {
        let machine = Machine::new(46).with_segment_bytes(900);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        let manifest = PathPattern::Contains("manifest".into());
        machine
            .fs
            .inject(Fault::new(Effect::Fail(Errno::Io)).path(manifest).always());
        for n in 0..9 {
            oracle.append(&mut log, value(n)).await.unwrap();
        }
        machine.fs.clear_faults();
        drop(log);
        machine.fs.power_loss(Keep::Mixed);
        let mut log = machine.open().await;
        assert_eq!(
            log.recovery_report().segments_scanned,
            machine.segments().len()
        );
        oracle.check(&log).await;
        oracle.append(&mut log, vec![0; 800]).await.unwrap();
        drop(log);
        assert_eq!(machine.open().await.recovery_report().segments_scanned, 1);
    });
}

#[test]
fn consecutive_sync_failures_make_the_log_read_only_until_reset() {
    block_on(async {
        let machine = Machine::new(47);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        oracle.append(&mut log, value(0)).await.unwrap();
        let failing = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
        machine
            .fs
            .inject(failing.path(PathPattern::EndsWith(".wal".into())).always());
        for _ in 0..3 {
            let error = oracle.append(&mut log, value(1)).await.unwrap_err();
            assert!(matches!(error, Error::Sync { .. }), "{error}");
        }
        let files = machine.segments().len();
        machine.fs.clear_faults();
        for _ in 0..5 {
            let error = oracle.append(&mut log, value(1)).await.unwrap_err();
            assert!(
                matches!(
                    error,
                    Error::ReadOnly {
                        poisoned_in_a_row: 3,
                        ..
                    }
                ),
                "{error}"
            );
        }
        assert_eq!(machine.segments().len(), files, "no further file is made");
        assert_eq!(
            values(&log.reader()).await.len(),
            1,
            "what is there stays readable"
        );
        log.allow_writes();
        oracle.append(&mut log, value(2)).await.unwrap();
        drop(log);
        for stop in Stop::ALL {
            stop.strike(&machine.fs);
            oracle.check(&machine.open().await).await;
        }
        assert_eq!(oracle.end(), 2);
        // Only files without acknowledged records are removed.
        assert_eq!(machine.segments().len(), 2, "{:?}", machine.segments());
    });
}

#[test]
fn successful_append_resets_the_consecutive_failure_count() {
    block_on(async {
        let machine = Machine::new(48);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        for _ in 0..4 {
            let failing = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
            let segments = PathPattern::EndsWith(".wal".into());
            machine.fs.inject(failing.path(segments).times(2));
            for _ in 0..2 {
                let error = oracle.append(&mut log, value(1)).await.unwrap_err();
                assert!(matches!(error, Error::Sync { .. }), "{error}");
            }
            oracle.append(&mut log, value(1)).await.unwrap();
        }
        oracle.verify(&log.reader()).await;
    });
}

#[test]
fn failed_directory_sync_fails_the_append() {
    block_on(async {
        for skip in 0..3 {
            let machine = Machine::new(48);
            let mut log = machine.open().await;
            let mut oracle = Oracle::default();
            machine.fs.inject(
                Fault::new(Effect::Fail(Errno::Io))
                    .on(&[OpKind::SyncDir])
                    .skip(skip),
            );
            oracle.append(&mut log, value(0)).await.unwrap_err();
            oracle.append(&mut log, value(1)).await.unwrap();
            drop(log);
            machine.fs.power_loss(Keep::None);
            oracle.check(&machine.open().await).await;
            assert_eq!(oracle.end(), 1);
        }
    });
}

#[test]
fn invalid_appends_fail_with_non_retriable_errors() {
    block_on(async {
        let machine = Machine::new(49);
        let mut log = machine.open().await;
        let batch = |len: usize, record_count| Batch {
            payload: vec![vec![0; len].into()],
            record_count,
            max_timestamp_ms: 0,
            leader_epoch: 0,
        };
        for (batch, name) in [(batch(1 << 18, 1), "too large"), (batch(10, 0), "empty")] {
            let error = log.append_batches(&[batch]).await.unwrap_err();
            assert_eq!(error.action(), Action::GiveUp, "{name}: {error}");
        }
        assert!(matches!(
            log.append(None, b"", &[], u64::MAX).await,
            Err(Error::Timestamp(_))
        ));
        assert!(
            machine.fs.files().is_empty(),
            "nothing was created for them"
        );
        assert_eq!(log.append_batches(&[]).await.unwrap(), 0);
        assert_eq!(log.append_batches(&[batch(10, 1)]).await.unwrap(), 1);
    });
}

#[test]
fn maximum_record_counts_do_not_wrap_32_bit_offsets() {
    // An offset relative to its segment's base may exceed 31 bits; index entries must not wrap.
    block_on(async {
        let machine = Machine::new(50);
        let mut log = machine.open().await;
        let mut expected = Vec::new();
        for n in 0..6u8 {
            let batch = Batch {
                payload: vec![vec![n; 20_000].into()],
                record_count: i32::MAX as u32,
                max_timestamp_ms: i64::from(n),
                leader_epoch: 0,
            };
            expected.push(log.next_offset());
            assert_eq!(log.append_batches(&[batch]).await.unwrap(), 1);
        }
        assert!(log.next_offset() > 4_294_967_296 * 2);
        drop(log);
        let log = machine.open().await;
        for (n, base) in expected.iter().enumerate() {
            for offset in [*base, base + 1, base + i32::MAX as u64 - 1] {
                let frames = log.reader().read(offset, 1).await.unwrap();
                assert_eq!(frames[0].base_offset, *base);
                assert_eq!(usize::from(frames[0].payload.to_bytes()[0]), n);
            }
        }
        assert_eq!(Path::new(DIR), log.dir());
    });
}

/// A partition whose newest segment `base.wal` holds nothing but a record whose sync failed.
async fn poisoned_at_its_first_record(
    machine: &Machine,
    oracle: &mut Oracle,
    failure: SyncFailure,
) {
    let mut log = machine.open().await;
    oracle.append(&mut log, value(0)).await.unwrap();
    log.close_active_segment().await.unwrap();
    machine.fs.inject(
        Fault::new(Effect::FailSync(failure))
            .on(&[OpKind::SyncData])
            .path(PathPattern::Exactly(segment(1))),
    );
    oracle.append(&mut log, value(1)).await.unwrap_err();
    // Close reports a failed manifest sync.
    let _ = log.close().await;
}

#[test]
fn removed_segment_restored_by_power_loss_adds_no_records() {
    // Recovery removes a segment with no acknowledged records and drops it from the manifest. If the removal is not
    // durable, a power loss restores the file and its failed record.
    for keep in Keep::ALL {
        block_on(async {
            let machine = Machine::new(51);
            let mut oracle = Oracle::default();
            poisoned_at_its_first_record(&machine, &mut oracle, SyncFailure::Kept).await;
            machine.fs.inject(
                Fault::new(Effect::Fail(Errno::Io))
                    .on(&[OpKind::SyncDir])
                    .skip(2),
            );
            let log = machine.open().await;
            assert_eq!(log.recovery_report().removed_empty, [segment(1)]);
            assert_eq!(log.next_offset(), 1);
            drop(log);
            machine.fs.power_loss(keep);
            assert_eq!(machine.open().await.next_offset(), 1);
        });
    }
}

#[test]
fn new_segment_reusing_a_removed_name_survives_recovery() {
    // The manifest still lists that name as empty, and the new entry cannot be written. Recovery must not delete the
    // new file's acknowledged records.
    block_on(async {
        let machine = Machine::new(52);
        let mut oracle = Oracle::default();
        poisoned_at_its_first_record(&machine, &mut oracle, SyncFailure::Kept).await;
        let mut log = machine.open().await;
        assert_eq!(log.recovery_report().removed_empty, [segment(1)]);
        let manifest = PathPattern::Contains("manifest".into());
        machine.fs.inject(
            Fault::new(Effect::Fail(Errno::NoSpace))
                .path(manifest)
                .always(),
        );
        for n in 2..5 {
            oracle.append(&mut log, value(n)).await.unwrap();
        }
        assert!(machine.segments().contains(&segment(1)));
        machine.fs.clear_faults();
        drop(log);
        for stop in Stop::ALL {
            stop.strike(&machine.fs);
            oracle.check(&machine.open().await).await;
        }
        assert_eq!(oracle.end(), 4);
    });
}

#[test]
fn no_file_is_deleted_based_on_an_unsynced_manifest_entry() {
    // The entry that marks the segment empty is only in the page cache, since its sync failed. Deleting the file would
    // leave the manifest missing a segment after a power loss.
    for failure in SyncFailure::ALL {
        for keep in Keep::ALL {
            block_on(async {
                let machine = Machine::new(53);
                let mut oracle = Oracle::default();
                let lines = Fault::new(Effect::FailSync(failure)).on(&[OpKind::SyncData]);
                let lines = lines
                    .path(PathPattern::Contains("manifest".into()))
                    .always();
                machine.fs.inject(lines.skip(1));
                poisoned_at_its_first_record(&machine, &mut oracle, SyncFailure::Lost).await;
                machine.fs.clear_faults();
                machine.fs.process_crash();
                oracle.check(&machine.open().await).await;
                machine.fs.power_loss(keep);
                oracle.check(&machine.open().await).await;
            });
        }
    }
}

#[test]
fn sealed_length_excludes_an_unsynced_sync_marker() {
    // If the sealed length included an unsynced idle marker, a power loss would leave the segment too short.
    for keep in Keep::ALL {
        block_on(async {
            let machine = Machine::new(54);
            let mut log = machine.open().await;
            let mut oracle = Oracle::default();
            // The sync marker lies beyond the page that the record's write padded.
            oracle
                .append(&mut log, vec![7; 4096 - 32 - 76])
                .await
                .unwrap();
            log.mark().await.unwrap();
            log.close_active_segment().await.unwrap();
            oracle.append(&mut log, value(1)).await.unwrap();
            drop(log);
            machine.fs.power_loss(keep);
            let log = machine.open().await;
            assert_eq!(log.recovery_report().damage, []);
            oracle.check(&log).await;
        });
    }
}

#[test]
fn no_manifest_line_is_appended_after_a_torn_one() {
    // A valid entry after a torn one would make every open scan that segment and report a damaged manifest.
    block_on(async {
        let machine = Machine::new(55).with_segment_bytes(900);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        oracle.append(&mut log, vec![0; 700]).await.unwrap();
        let torn = Effect::ShortWrite {
            bytes: 20,
            errno: Errno::NoSpace,
        };
        let torn = Fault::new(torn).on(&[OpKind::WriteAt]);
        let manifest = PathPattern::Contains("manifest".into());
        machine.fs.inject(torn.path(manifest));
        for _ in 0..3 {
            oracle.append(&mut log, vec![0; 700]).await.unwrap();
        }
        assert_eq!(machine.fs.faults_left(), 0);
        drop(log);
        machine.fs.power_loss(Keep::None);
        let log = machine.open().await;
        assert_eq!(log.recovery_report().damaged_manifest_lines, 0);
        assert_eq!(log.recovery_report().segments_scanned, 1);
        oracle.check(&log).await;
    });
}

#[test]
fn manifest_missing_a_segment_is_rewritten_on_the_next_update() {
    // The process died after its manifest writes failed. Only appending to that manifest would omit the segment
    // forever.
    block_on(async {
        let machine = Machine::new(56).with_segment_bytes(900);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        oracle.append(&mut log, vec![0; 700]).await.unwrap();
        let manifest = PathPattern::Contains("manifest".into());
        let failing = Fault::new(Effect::Fail(Errno::NoSpace)).path(manifest);
        machine.fs.inject(failing.always());
        for _ in 0..3 {
            oracle.append(&mut log, vec![0; 700]).await.unwrap();
        }
        machine.fs.clear_faults();
        drop(log);
        let mut log = machine.open().await;
        assert_eq!(log.recovery_report().segments_scanned, 4);
        oracle.append(&mut log, vec![0; 700]).await.unwrap();
        drop(log);
        let log = machine.open().await;
        assert_eq!(log.recovery_report().segments_scanned, 1);
        oracle.check(&log).await;
    });
}

#[test]
fn stale_empty_entry_does_not_delete_a_segment_with_a_reused_id() {
    // A caller with its own ids may begin a segment again that a restart left empty. The stale manifest entry must not
    // make recovery delete the new file.
    for stop in Stop::ALL {
        block_on(async {
            let mut machine = Machine::new(60);
            machine.config.maintenance = MaintenanceMode::Handed;
            let (mut oracle, mut log) = (Oracle::default(), machine.open().await);
            oracle.append(&mut log, value(0)).await.unwrap();
            log.close_active_segment().await.unwrap();
            log.begin(7).await.unwrap();
            let lost = Fault::new(Effect::FailSync(SyncFailure::Lost)).on(&[OpKind::SyncData]);
            machine
                .fs
                .inject(lost.path(PathPattern::Exactly(segment(1))));
            oracle.append(&mut log, value(1)).await.unwrap_err();
            log.close().await.unwrap();
            let mut log = machine.open().await;
            assert_eq!(log.recovery_report().removed_empty, [segment(1)]);
            log.begin(7).await.unwrap();
            oracle.append(&mut log, value(2)).await.unwrap();
            drop(log);
            stop.strike(&machine.fs);
            let log = machine.open().await;
            assert_eq!(log.next_offset(), 2, "{stop:?}");
            oracle.check(&log).await;
        });
    }
}

#[test]
fn no_write_exceeds_the_recovery_scan_window() {
    // Recovery looks for remnants of a torn write only up to the maximum write size past the last valid frame.
    block_on(async {
        let machine = Machine::new(54);
        let mut log = machine.open().await;
        let most = machine.config.max_frame_bytes as u64;
        let batch = Batch {
            payload: vec![vec![1; 100_000].into()],
            record_count: 1,
            max_timestamp_ms: 0,
            leader_epoch: 0,
        };
        let batches = vec![batch; 9];
        let mut rest = &batches[..];
        while !rest.is_empty() {
            rest = &rest[log.append_batches(rest).await.unwrap()..];
        }
        let trace = machine.fs.take_trace();
        let writes = trace.iter().filter(|op| op.path.ends_with(segment(0)));
        let longest = writes.map(|op| op.len).max().unwrap();
        assert!((200_000..=most + 4096).contains(&longest), "{longest}");
    });
}
