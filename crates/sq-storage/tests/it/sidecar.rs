//! Application state recovery from snapshots and replay.

use std::path::PathBuf;

use proptest::prelude::*;
use sq_sim::{Effect, Errno, Fault, OpKind, PathPattern, SyncFailure};

use crate::layer::{Known, Layer, SharedLayer, attach};
use crate::oracle::Oracle;
use crate::support::{DIR, Machine, Stop, Writer, block_on, is_crash, segment, value};

fn machine() -> Machine {
    Machine::new(1).with_segment_bytes(1100)
}

/// A log, its oracle and its application state.
pub(crate) struct Case {
    pub(crate) log: Writer,
    pub(crate) oracle: Oracle,
    pub(crate) layer: SharedLayer,
}

impl Case {
    /// Opens the log and checks the recovered application state.
    pub(crate) async fn open(machine: &Machine, mut oracle: Oracle) -> (Self, Layer) {
        let mut layer = Layer::default();
        let mut log = machine.open_with(&mut layer).await.unwrap();
        oracle.check(&log).await;
        layer.check(&log.reader()).await;
        let found = layer.clone();
        let layer = attach(layer, &mut log);
        let case = Self { log, oracle, layer };
        (case, found)
    }

    pub(crate) fn follow(&self) {
        self.layer.lock().unwrap().follow(&self.oracle);
    }

    pub(crate) async fn append(&mut self) -> bool {
        let n = self.log.next_offset();
        let appended = self.oracle.append(&mut self.log, value(n)).await;
        self.follow();
        appended.is_ok()
    }

    /// Rolls, closes, truncates and purges, as far as disk faults allow.
    async fn live(&mut self) {
        for _ in 0..9 {
            self.append().await;
        }
        let _ = self.log.close_active_segment().await;
        self.append().await;
        let _ = self.oracle.truncate_from(&mut self.log, 7).await;
        self.follow();
        for _ in 0..4 {
            self.append().await;
        }
        let _ = self.oracle.purge_to(&mut self.log, 6).await;
        self.follow();
        let _ = self.log.removal().run().await;
        for _ in 0..5 {
            self.append().await;
        }
    }
}

/// A log of several segments with their sidecars, the last one open.
async fn rolled(machine: &Machine) -> Case {
    let (mut case, _) = Case::open(machine, Oracle::default()).await;
    while machine.segments().len() < 4 {
        assert!(case.append().await);
    }
    case
}

pub(crate) fn sidecar(base: u64) -> PathBuf {
    segment(base).with_extension("sidecar")
}

/// The snapshot of the last purged segment.
fn kept() -> PathBuf {
    format!("{DIR}/start.sidecar").into()
}

/// The existing snapshot files.
fn sidecars(machine: &Machine) -> Vec<PathBuf> {
    let files = machine.fs.files().into_iter();
    files
        .filter(|f| f.starts_with(DIR) && f.extension().is_some_and(|e| e == "sidecar"))
        .collect()
}

/// The bases of the log's segments.
fn bases(case: &Case) -> Vec<u64> {
    let segments = case.log.reader().segments();
    segments.iter().map(|s| s.base_offset).collect()
}

#[test]
fn state_recovery_needs_no_extra_segment_reads() {
    // Recovering producer state must not need a second pass over the log.
    block_on(async {
        let machine = machine();
        let case = rolled(&machine).await;
        let newest = *bases(&case).last().unwrap();
        let Case { log, oracle, .. } = case;
        drop(log);
        let reads = |machine: &Machine| -> Vec<PathBuf> {
            let trace = machine.fs.take_trace().into_iter();
            let reads = trace
                .filter(|op| op.kind == OpKind::ReadAt)
                .map(|op| op.path.to_path_buf());
            reads
                .filter(|p| p.extension().is_some_and(|e| e == "wal"))
                .collect()
        };
        machine.fs.take_trace();
        drop(machine.open().await);
        let plain = reads(&machine);
        assert!(plain.iter().all(|p| *p == segment(newest)), "{plain:?}");

        let mut layer = Layer::default();
        let log = machine.open_with(&mut layer).await.unwrap();
        assert_eq!(
            reads(&machine),
            plain,
            "it reads nothing for the layer above"
        );
        assert_eq!(
            layer.began.as_ref().map(|(s, _)| s.end_offset),
            Some(newest)
        );
        let first = layer.shown().first().map(|(base, ..)| *base);
        assert_eq!(first, Some(newest));
        layer.check(&log.reader()).await;
        assert_eq!(layer.frames.len() as u64, oracle.end());
    });
}

#[test]
fn corrupt_snapshot_is_ignored_and_rebuilt() {
    block_on(async {
        let machine = machine();
        let case = rolled(&machine).await;
        let bases = bases(&case);
        let [.., before, last, newest] = bases[..] else {
            panic!("{bases:?}")
        };
        let Case { log, oracle, .. } = case;
        drop(log);
        let path = sidecar(last);
        let whole = machine.fs.read_file(&path).unwrap();
        let mut wrong: Vec<Vec<u8>> = (0..whole.len() * 8)
            .map(|bit| {
                let mut flipped = whole.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                flipped
            })
            .collect();
        wrong.extend([0, 1, 20, whole.len() - 1].map(|len| whole[..len].to_vec()));
        // The previous segment's snapshot, and this segment's at another end.
        wrong.push(machine.fs.read_file(sidecar(before)).unwrap());
        for content in sq_sim::test_sample(31, wrong) {
            machine.fs.write_file(&path, content).unwrap();
            let (_, layer) = Case::open(&machine, oracle.clone()).await;
            let (began, _) = layer.began.unwrap();
            assert_eq!(began.end_offset, last, "the one before");
            // The lost snapshot is rebuilt.
            assert_eq!(machine.fs.read_file(&path).unwrap(), whole);
            machine.fs.take_trace();
        }
        let (_, layer) = Case::open(&machine, oracle.clone()).await;
        assert_eq!(layer.began.unwrap().0.end_offset, newest);
    });
}

#[test]
fn rejecting_snapshots_still_recovers_the_full_state() {
    block_on(async {
        let machine = machine();
        let Case { log, oracle, .. } = rolled(&machine).await;
        drop(log);
        for refuses in 1..5 {
            let mut layer = Layer {
                refuses,
                ..Layer::default()
            };
            let log = machine.open_with(&mut layer).await.unwrap();
            layer.check(&log.reader()).await;
            assert_eq!(layer.frames.len() as u64, oracle.end());
            drop(log);
        }
    });
}

#[test]
fn failed_and_truncated_records_are_not_replayed() {
    // A batch whose sync failed is rewritten to a new file. Replay must not show it twice, nor show truncated records.
    for failure in SyncFailure::ALL {
        for stop in Stop::ALL {
            block_on(async {
                let machine = machine();
                let (mut case, _) = Case::open(&machine, Oracle::default()).await;
                for _ in 0..3 {
                    assert!(case.append().await);
                }
                let failing = Fault::new(Effect::FailSync(failure)).on(&[OpKind::SyncData]);
                machine.fs.inject(failing.times(1));
                let lost = case.log.next_offset();
                let failed = case.oracle.append(&mut case.log, value(900)).await;
                assert!(failed.is_err());
                assert!(case.append().await);
                assert_eq!(case.log.next_offset(), lost + 1);
                let done = case.oracle.truncate_from(&mut case.log, lost).await;
                done.unwrap();
                case.follow();
                assert!(case.append().await);
                let Case { log, oracle, .. } = case;
                drop(log);
                stop.strike(&machine.fs);
                let (_, layer) = Case::open(&machine, oracle).await;
                assert_eq!(layer.frames.len() as u64, lost + 1);
            });
        }
    }
}

#[test]
fn state_matches_the_log_after_a_crash_at_any_operation() {
    for stop in Stop::ALL {
        let mut began_with_one = 0;
        for operations in sq_sim::test_sample(16, 0..) {
            let machine = machine();
            let hit = block_on(async {
                let (mut case, _) = Case::open(&machine, Oracle::default()).await;
                machine.fs.crash_after(operations);
                case.live().await;
                let hit = is_crash(&machine.fs);
                machine.fs.crash_after(u64::MAX);
                let Case { log, oracle, .. } = case;
                drop(log);
                stop.strike(&machine.fs);
                let (mut case, layer) = Case::open(&machine, oracle).await;
                began_with_one += usize::from(layer.began.is_some());
                for _ in 0..5 {
                    assert!(case.append().await);
                }
                let Case { log, oracle, .. } = case;
                drop(log);
                stop.strike(&machine.fs);
                Case::open(&machine, oracle).await;
                hit
            });
            if !hit {
                break;
            }
        }
        assert!(
            began_with_one > sq_sim::test_scale(0, 20),
            "{stop:?}: {began_with_one}"
        );
    }
}

#[test]
fn snapshot_is_deleted_with_its_segment() {
    block_on(async {
        let machine = machine();
        let mut case = rolled(&machine).await;
        let bases = bases(&case);
        assert!(machine.fs.files().contains(&sidecar(bases[0])));
        case.oracle.purge_to(&mut case.log, bases[2]).await.unwrap();
        case.log.removal().run().await.unwrap();
        assert_eq!(sidecars(&machine), [sidecar(bases[2]), kept()]);
        // A snapshot whose deletion was lost.
        let stray = sidecar(bases[0]);
        let content = machine.fs.read_file(sidecar(bases[2])).unwrap();
        machine.fs.write_file(&stray, content).unwrap();
        let Case { log, oracle, .. } = case;
        drop(log);
        let (case, _) = Case::open(&machine, oracle).await;
        assert_eq!(sidecars(&machine), [sidecar(bases[2]), kept()]);
        drop(case);
    });
}

/// Stops and reopens a log three times, checking the application state each time.
async fn comes_back(machine: &Machine, case: Case, stop: Stop, known: &[Known], what: &str) {
    let Case {
        log, mut oracle, ..
    } = case;
    drop(log);
    for _ in 0..3 {
        stop.strike(&machine.fs);
        let (case, layer) = Case::open(machine, oracle).await;
        assert_eq!(layer.frames, known, "{stop:?}, {what}");
        case.log.removal().run().await.unwrap();
        // Rewriting the manifest drops deleted segments.
        case.log.close().await.unwrap();
        oracle = case.oracle;
    }
}

#[test]
fn state_from_purged_segments_survives_a_restart() {
    // Producers that wrote only to purged segments must survive a restart.
    for all in [false, true] {
        for stop in Stop::ALL {
            for operations in sq_sim::test_sample(8, 0..) {
                let machine = machine();
                let hit = block_on(async {
                    let mut case = rolled(&machine).await;
                    let newest = *bases(&case).last().unwrap();
                    let to = if all { case.oracle.end() } else { newest };
                    let known = case.layer.lock().unwrap().frames.clone();
                    machine.fs.crash_after(operations);
                    let purged = case.oracle.purge_to(&mut case.log, to).await;
                    let removed = case.log.removal().run().await;
                    let hit = is_crash(&machine.fs);
                    assert!(hit || (purged.is_ok() && removed.is_ok()));
                    machine.fs.crash_after(u64::MAX);
                    comes_back(&machine, case, stop, &known, &format!("after {operations}")).await;
                    hit
                });
                if !hit {
                    break;
                }
            }
        }
    }
}

#[test]
fn state_from_a_segment_purged_while_active_survives_a_restart() {
    // It stays listed until the next purge, and its snapshot must still be used.
    for (removed, stop) in [false, true].into_iter().zip(Stop::ALL) {
        let machine = machine();
        block_on(async {
            let mut case = rolled(&machine).await;
            let end = case.oracle.end();
            case.oracle.advance_start(&mut case.log, end).await.unwrap();
            case.log.close_active_segment().await.unwrap().unwrap();
            let known = case.layer.lock().unwrap().frames.clone();
            if removed {
                case.oracle.advance_start(&mut case.log, end).await.unwrap();
                case.log.removal().run().await.unwrap();
            }
            comes_back(&machine, case, stop, &known, &format!("removed: {removed}")).await;
        });
    }
}

#[test]
fn log_start_snapshot_is_replaced_by_a_newer_one() {
    block_on(async {
        let machine = machine();
        let mut case = rolled(&machine).await;
        for _ in 0..3 {
            let known = case.layer.lock().unwrap().frames.clone();
            let end = case.oracle.end();
            case.oracle.purge_to(&mut case.log, end).await.unwrap();
            case.log.removal().run().await.unwrap();
            assert_eq!(sidecars(&machine), [kept()]);
            let Case { log, oracle, .. } = case;
            drop(log);
            let layer;
            (case, layer) = Case::open(&machine, oracle).await;
            assert_eq!(layer.frames, known);
            let segments = machine.segments().len();
            while machine.segments().len() < segments + 2 {
                assert!(case.append().await);
            }
        }
    });
}

#[test]
fn snapshot_of_truncated_records_is_not_used_after_a_purge() {
    // A segment is truncated and purged, and later records end at the same offset. Its snapshot does not describe them.
    block_on(async {
        let machine = machine();
        let mut case = rolled(&machine).await;
        let end = bases(&case)[1];
        let cut = case.oracle.truncate_from(&mut case.log, end - 1).await;
        cut.unwrap();
        let first = case.oracle.purge_to(&mut case.log, end - 1).await;
        first.unwrap();
        assert!(sidecars(&machine).contains(&sidecar(0)), "of its old end");
        case.log.removal().run().await.unwrap();
        case.follow();
        assert!(case.append().await);
        case.log.close_active_segment().await.unwrap().unwrap();
        machine.fs.delete_file(sidecar(end - 1)).unwrap();
        case.oracle.purge_to(&mut case.log, end).await.unwrap();
        case.log.removal().run().await.unwrap();
        let Case { log, oracle, .. } = case;
        drop(log);
        let (_, layer) = Case::open(&machine, oracle).await;
        assert_eq!((layer.began, layer.frames), (None, Vec::new()));
    });
}

#[test]
fn undeletable_truncated_segment_does_not_supply_the_start_snapshot() {
    // Its replacement ends at the same offset, and is purged and deleted.
    block_on(async {
        let machine = machine();
        let mut case = rolled(&machine).await;
        let [.., base, end] = bases(&case)[..] else {
            panic!("too few")
        };
        let name = format!("{base:020}.wal");
        let stays = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::RemoveFile]);
        let stays = stays.path_ends_with(&name).times(u64::MAX);
        machine.fs.inject(stays);
        let cut = case.oracle.truncate_from(&mut case.log, base).await;
        cut.unwrap();
        assert!(case.log.removal().run().await.is_err());
        case.follow();
        while case.log.next_offset() < end {
            let other = value(case.log.next_offset() + 900);
            let appended = case.oracle.append(&mut case.log, other).await;
            appended.unwrap();
            case.follow();
        }
        case.log.close_active_segment().await.unwrap().unwrap();
        let known = case.layer.lock().unwrap().frames.clone();
        case.oracle.purge_to(&mut case.log, end).await.unwrap();
        assert!(case.log.removal().run().await.is_err());
        // Rewriting the manifest drops deleted segments.
        assert!(case.append().await);
        let cut = case.oracle.truncate_from(&mut case.log, end).await;
        cut.unwrap();
        let Case {
            log, mut oracle, ..
        } = case;
        log.close().await.unwrap();
        for _ in 0..3 {
            let (case, layer) = Case::open(&machine, oracle).await;
            assert_eq!(layer.frames, known);
            case.log.close().await.unwrap();
            oracle = case.oracle;
        }
    });
}

#[test]
fn snapshot_followed_by_a_gap_is_not_used() {
    // A broker with no state for a producer accepts its next batch; one that missed batches rejects it.
    block_on(async {
        let machine = machine();
        let mut case = rolled(&machine).await;
        assert!(case.append().await);
        let newest = *bases(&case).last().unwrap();
        let to = newest + 1;
        assert!(to < case.oracle.end());
        case.oracle.purge_to(&mut case.log, to).await.unwrap();
        case.log.removal().run().await.unwrap();
        let Case { log, oracle, .. } = case;
        drop(log);
        let (_, layer) = Case::open(&machine, oracle).await;
        assert_eq!(layer.began, None);
        assert_eq!(layer.frames.first().map(|(base, ..)| *base), Some(to));
    });
}

#[test]
fn snapshot_ending_before_the_log_start_is_not_used() {
    // The log start skips offsets that the log never held, while earlier files still exist.
    block_on(async {
        let machine = machine();
        let mut case = rolled(&machine).await;
        let to = case.oracle.end() + 3;
        case.oracle.purge_to(&mut case.log, to).await.unwrap();
        assert!(sidecars(&machine).len() > 3);
        let Case { log, oracle, .. } = case;
        drop(log);
        let (_, layer) = Case::open(&machine, oracle).await;
        assert_eq!((layer.began, layer.frames), (None, Vec::new()));
    });
}

#[test]
fn empty_segment_does_not_supply_the_start_snapshot() {
    // It was abandoned at its first write, so it ends at the same offset as the last non-empty segment.
    for stop in Stop::ALL {
        let machine = machine();
        block_on(async {
            let mut case = rolled(&machine).await;
            case.log.close_active_segment().await.unwrap().unwrap();
            let fault = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::WriteAt]);
            machine.fs.inject(fault.path_ends_with(".wal").skip(1));
            assert!(!case.append().await);
            let end = case.oracle.end();
            let newest = case.log.reader().segments().pop().unwrap();
            assert_eq!((newest.base_offset, newest.end_offset), (end, end));
            let known = case.layer.lock().unwrap().frames.clone();
            case.oracle.purge_to(&mut case.log, end).await.unwrap();
            case.log.removal().run().await.unwrap();
            comes_back(&machine, case, stop, &known, "one was given up").await;
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sq_sim::test_scale(24, 96)))]

    #[test]
    fn state_is_recovered_after_any_sequence_of_operations(
        seed: u64,
        steps in prop::collection::vec((0..8_u8, any::<u8>()), 1..40),
    ) {
        block_on(async {
            let mut machine = machine();
            machine.config.segment_ids = sq_storage::SegmentIds::seeded(seed);
            let (mut case, _) = Case::open(&machine, Oracle::default()).await;
            for (step, by) in steps {
                let (start, end) = (case.oracle.start(), case.oracle.end());
                match step {
                    0..4 => for _ in 0..=by % 4 {
                        assert!(case.append().await);
                    },
                    4 => {
                        let _ = case.log.close_active_segment().await.unwrap();
                    }
                    5 => {
                        let offset = start + u64::from(by) % (end - start + 1);
                        case.oracle.truncate_from(&mut case.log, offset).await.unwrap();
                        case.follow();
                    }
                    6 => {
                        let offset = start + u64::from(by) % 6;
                        let Case { log, oracle, .. } = &mut case;
                        if by < 128 {
                            oracle.purge_to(log, offset).await.unwrap();
                        } else {
                            oracle.advance_start(log, offset).await.unwrap();
                        }
                        case.follow();
                        case.log.removal().run().await.unwrap();
                    }
                    _ => {
                        let Case { log, oracle, layer } = case;
                        drop(log);
                        Stop::ALL[usize::from(by) % Stop::ALL.len()].strike(&machine.fs);
                        let found;
                        (case, found) = Case::open(&machine, oracle).await;
                        let known = &layer.lock().unwrap().frames;
                        assert!(known.ends_with(&found.frames), "what it knows is so");
                    }
                }
            }
        });
    }
}

#[test]
fn late_deletion_does_not_replace_a_newer_start_snapshot() {
    // An earlier segment is deleted only on the second attempt. Its snapshot must not replace the newer one.
    block_on(async {
        let machine = machine();
        let mut case = rolled(&machine).await;
        let bases = bases(&case);
        let known = case.layer.lock().unwrap().frames.clone();
        for base in [bases[1], bases[3]] {
            case.oracle.purge_to(&mut case.log, base).await.unwrap();
        }
        let fails = Fault::new(Effect::Fail(Errno::Io)).on(&[OpKind::RemoveFile]);
        machine
            .fs
            .inject(fails.path(PathPattern::Exactly(segment(0))));
        case.log.removal().run().await.unwrap_err();
        case.log.removal().run().await.unwrap();
        let Case { log, oracle, .. } = case;
        drop(log);
        let (_, layer) = Case::open(&machine, oracle).await;
        assert_eq!(layer.frames, known);
    });
}
