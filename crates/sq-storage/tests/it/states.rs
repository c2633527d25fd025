//! Recovery points that include a state snapshot.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use sq_sim::{Keep, Op, OpKind};
use sq_storage::wal::manifest::ManifestContent;
use sq_storage::{MaintenanceMode, SyncPolicy};

use crate::layer::{Known, Layer};
use crate::oracle::Oracle;
use crate::points::{INTERVAL, machine, point};
use crate::sidecar::{Case, sidecar};
use crate::support::{DIR, Machine, Stop, block_on, is_crash, segment};

async fn append(case: &mut Case, count: u64) {
    for _ in 0..count {
        assert!(case.append().await);
    }
}

/// Writes `records` records and crashes.
async fn crashed(machine: &Machine, records: u64) -> Oracle {
    let (mut case, _) = Case::open(machine, Oracle::default()).await;
    append(&mut case, records).await;
    stopped(machine, case)
}

fn stopped(machine: &Machine, case: Case) -> Oracle {
    let Case { log, oracle, .. } = case;
    drop(log);
    machine.fs.process_crash();
    oracle
}

/// The recovery point and snapshot files.
fn beside(machine: &Machine) -> Vec<PathBuf> {
    let endings = ["point", "sidecar", "point-tmp", "sidecar-tmp"];
    let is_beside = |p: &PathBuf| endings.iter().any(|e| p.extension() == Some(e.as_ref()));
    machine.fs.files().into_iter().filter(is_beside).collect()
}

/// The application state from a full scan, without recovery points or snapshots.
async fn full_scan(machine: &Machine) -> Vec<Known> {
    for path in beside(machine) {
        machine.fs.delete_file(path).unwrap();
    }
    let mut layer = Layer::default();
    let log = machine.open_with(&mut layer).await.unwrap();
    assert_eq!(log.recovery_report().recovery_points, []);
    layer.frames
}

/// The bytes read from a segment of length `bytes`.
fn read_of(trace: &[Op], path: &Path, bytes: u64) -> u64 {
    let of_it = |op: &&Op| op.kind == OpKind::ReadAt && &*op.path == path;
    let reads = trace.iter().filter(of_it);
    let len = |op: &Op| op.len.min(bytes.saturating_sub(op.offset));
    reads.map(len).sum()
}

#[test]
fn state_recovery_scans_only_data_after_the_recovery_point() {
    // Recovering producer state must not read each active segment in full, up to a GiB.
    block_on(async {
        for records in [30, 300, 1_000] {
            let machine = machine(1);
            let oracle = crashed(&machine, records).await;
            let bytes = machine.fs.read_file(segment(0)).unwrap().len() as u64;
            machine.fs.take_trace();
            let mut layer = Layer::default();
            let log = machine.open_with(&mut layer).await.unwrap();
            let read = read_of(&machine.fs.take_trace(), &segment(0), bytes);
            let report = log.recovery_report().clone();
            let [point] = &report.recovery_points[..] else {
                panic!("{report:?}")
            };
            assert!(report.bytes_scanned < INTERVAL + 800);
            assert_eq!(report.frames_scanned, records - point.offset);
            assert!(read < 4 * INTERVAL, "{read} of {bytes} bytes");
            let (began, _) = layer.began.clone().unwrap();
            assert_eq!(began.end_offset, point.offset);
            assert_eq!(layer.shown().len() as u64, records - point.offset);
            drop(log);
            let (case, layer) = Case::open(&machine, oracle).await;
            drop(case);
            assert_eq!(layer.frames, full_scan(&machine).await);
        }
    });
}

#[test]
fn snapshot_is_synced_in_the_background_before_the_recovery_point() {
    block_on(async {
        let mut machine = machine(2);
        machine.config.maintenance = MaintenanceMode::Handed;
        let (mut case, _) = Case::open(&machine, Oracle::default()).await;
        append(&mut case, 1).await;
        case.log.maintenance().run().await.unwrap();
        machine.fs.take_trace();
        append(&mut case, 100).await;
        let kinds = |trace: Vec<Op>| -> Vec<_> { trace.iter().map(|op| op.kind).collect() };
        let appends = [OpKind::WriteAt, OpKind::SyncData].repeat(100);
        assert_eq!(kinds(machine.fs.take_trace()), appends);
        case.log.maintenance().run().await.unwrap();
        let mut trace = machine.fs.take_trace();
        trace.retain(|op| op.path.extension().is_none_or(|e| e != "wal"));
        let file = [
            OpKind::CreateNew,
            OpKind::WriteAt,
            OpKind::SyncData,
            OpKind::Rename,
        ];
        assert_eq!(
            kinds(trace),
            [&file[..], &[OpKind::SyncDir], &file].concat()
        );
        let oracle = stopped(&machine, case);
        let (case, _) = Case::open(&machine, oracle).await;
        assert!(case.log.recovery_report().bytes_scanned < INTERVAL + 800);
    });
}

#[test]
fn sync_markers_between_appends_do_not_block_recovery_points() {
    // Sync markers are not synced, and must not block recovery points in a log that idles after each append.
    block_on(async {
        let machine = machine(3);
        let (mut case, _) = Case::open(&machine, Oracle::default()).await;
        for _ in 0..100 {
            append(&mut case, 1).await;
            case.log.mark().await.unwrap();
        }
        let oracle = stopped(&machine, case);
        let (case, _) = Case::open(&machine, oracle).await;
        assert!(case.log.recovery_report().bytes_scanned < INTERVAL + 800);
    });
}

#[test]
fn clean_close_minimizes_the_recovery_scan() {
    block_on(async {
        let is_point = |op: &Op| op.path.to_string_lossy().contains(".point-tmp");
        for (records, has_point) in [(4, false), (12, true)] {
            let machine = Machine::new(4).with_segment_bytes(64 << 20);
            let (mut case, _) = Case::open(&machine, Oracle::default()).await;
            for _ in 0..records {
                let value = vec![7; 200_000];
                case.oracle.append(&mut case.log, value).await.unwrap();
                case.follow();
            }
            case.log.close().await.unwrap();
            assert_eq!(machine.fs.files().contains(&point(0)), has_point);
            let (case, _) = Case::open(&machine, case.oracle).await;
            let scanned = case.log.recovery_report().bytes_scanned;
            assert!(scanned < if has_point { 100 } else { 1 << 20 }, "{scanned}");
            // With no later appends, it is still current.
            machine.fs.take_trace();
            case.log.close().await.unwrap();
            assert!(!machine.fs.take_trace().iter().any(is_point));
        }
    });
}

#[test]
fn snapshot_excludes_acknowledged_unsynced_records() {
    block_on(async {
        let mut machine = machine(5);
        machine.config.sync = SyncPolicy::Every(Duration::from_secs(1));
        let (mut case, _) = Case::open(&machine, Oracle::default()).await;
        append(&mut case, 100).await;
        assert_eq!(beside(&machine), [] as [PathBuf; 0]);
        case.log.sync().await.unwrap();
        append(&mut case, 100).await;
        let oracle = stopped(&machine, case);
        let (_, layer) = Case::open(&machine, oracle).await;
        assert_eq!(layer.began.unwrap().0.end_offset, 100);
    });
}

#[test]
fn oversized_snapshot_is_not_written() {
    block_on(async {
        let machine = machine(6);
        let mut log = machine.open().await;
        log.set_snapshot_source(|_| Some(vec![0; (256 << 20) + 1].into()));
        for n in 0..40 {
            log.append(None, &[1; 200], &[], n).await.unwrap();
        }
        log.close_active_segment().await.unwrap();
        log.close().await.unwrap();
        assert_eq!(beside(&machine), [] as [PathBuf; 0]);
    });
}

/// Opens a log with one bad file, and checks that a full scan recovers the application state.
async fn costs_a_scan(machine: &Machine, oracle: &Oracle, refuses: usize, what: &str) {
    let mut layer = Layer {
        refuses,
        ..Layer::default()
    };
    let log = machine.open_with(&mut layer).await.unwrap();
    assert_eq!(log.recovery_report().recovery_points, [], "{what}");
    assert_eq!(log.recovery_report().frames_scanned, oracle.end(), "{what}");
    assert_eq!(
        (layer.began.as_ref(), layer.frames.len() as u64),
        (None, oracle.end()),
        "{what}"
    );
    layer.check(&log.reader()).await;
}

#[test]
fn unusable_snapshot_falls_back_to_a_full_scan() {
    block_on(async {
        let of_another = machine(8);
        crashed(&of_another, 100).await;
        let foreign = of_another.fs.read_file(sidecar(0)).unwrap();
        let machine = machine(7);
        let (mut case, _) = Case::open(&machine, Oracle::default()).await;
        append(&mut case, 50).await;
        let behind_its_point = machine.fs.read_file(sidecar(0)).unwrap();
        append(&mut case, 50).await;
        let oracle = stopped(&machine, case);
        let good = machine.fs.read_file(sidecar(0)).unwrap();
        assert_ne!(good, behind_its_point);
        costs_a_scan(&machine, &oracle, 1, "refused").await;
        machine.fs.delete_file(sidecar(0)).unwrap();
        costs_a_scan(&machine, &oracle, 0, "missing").await;
        let mut wrong = vec![foreign, behind_its_point, Vec::new(), vec![0; good.len()]];
        wrong.extend((1..good.len()).step_by(97).map(|len| good[..len].to_vec()));
        wrong.extend((0..good.len() * 8).step_by(61).map(|bit| {
            let mut flipped = good.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            flipped
        }));
        for (n, file) in wrong.into_iter().enumerate() {
            machine.fs.write_file(sidecar(0), file).unwrap();
            costs_a_scan(&machine, &oracle, 0, &format!("wrong in way {n}")).await;
        }
        machine.fs.write_file(sidecar(0), good).unwrap();
        let (_, layer) = Case::open(&machine, oracle).await;
        assert!(layer.began.is_some());
    });
}

/// A log of 100 records that lost its newest recovery point but not the snapshot. Returns the range from the older
/// recovery point to the snapshot.
async fn with_a_sidecar_ahead(machine: &Machine) -> (Oracle, Range<u64>) {
    let (mut case, _) = Case::open(machine, Oracle::default()).await;
    append(&mut case, 50).await;
    let old = machine.fs.read_file(point(0)).unwrap();
    append(&mut case, 50).await;
    let oracle = stopped(machine, case);
    machine.fs.write_file(point(0), old).unwrap();
    let mut layer = Layer::default();
    let log = machine.open_with(&mut layer).await.unwrap();
    let point = log.recovery_report().recovery_points[0].offset;
    (oracle, point..layer.began.unwrap().0.end_offset)
}

#[test]
fn replay_resumes_from_a_snapshot_ahead_of_its_recovery_point() {
    block_on(async {
        let machine = machine(9);
        let (oracle, between) = with_a_sidecar_ahead(&machine).await;
        assert!(between.start < 50 && between.end > 50);
        let (case, layer) = Case::open(&machine, oracle).await;
        let first = layer.shown().first().map(|(base, ..)| *base);
        assert_eq!(first, Some(between.end));
        drop(case);
        assert_eq!(layer.frames, full_scan(&machine).await);
    });
}

#[test]
fn truncation_recorded_only_in_the_manifest_invalidates_the_snapshot() {
    // The manifest lost the segment's end, and its recovery point and snapshot were restored.
    for behind_the_point in [false, true] {
        block_on(async {
            let machine = machine(10);
            let (mut oracle, between) = with_a_sidecar_ahead(&machine).await;
            let files = [point(0), sidecar(0)].map(|p| (machine.fs.read_file(&p).unwrap(), p));
            let to = between.start + 3 - if behind_the_point { 0 } else { 6 };
            let (mut case, _) = Case::open(&machine, oracle).await;
            case.oracle.truncate_from(&mut case.log, to).await.unwrap();
            oracle = stopped(&machine, case);
            let path = format!("{DIR}/manifest");
            let mut manifest = ManifestContent::decode(&machine.fs.read_file(&path).unwrap());
            manifest.entries[0].seal = None;
            machine.fs.write_file(&path, manifest.encode()).unwrap();
            for (content, path) in files {
                machine.fs.write_file(path, content).unwrap();
            }
            let (mut case, layer) = Case::open(&machine, oracle).await;
            assert_eq!((layer.began, layer.frames.len() as u64), (None, to));
            append(&mut case, 60).await;
            let oracle = stopped(&machine, case);
            Case::open(&machine, oracle).await;
        });
    }
}

#[test]
fn snapshot_is_ignored_once_the_log_start_passes_it() {
    block_on(async {
        let machine = machine(11);
        let (mut case, _) = Case::open(&machine, Oracle::default()).await;
        append(&mut case, 100).await;
        let log = &mut case.log;
        case.oracle.advance_start(log, 99).await.unwrap();
        let oracle = stopped(&machine, case);
        let (_, layer) = Case::open(&machine, oracle).await;
        assert_eq!((layer.began, layer.frames.len()), (None, 1));
    });
}

/// Appends across several recovery points, seals, truncates and purges, as far as disk faults allow.
async fn live(case: &mut Case) {
    for _ in 0..25 {
        case.append().await;
    }
    let _ = case.log.close_active_segment().await;
    for _ in 0..12 {
        case.append().await;
    }
    let cut = case.oracle.end().saturating_sub(3);
    let _ = case.oracle.truncate_from(&mut case.log, cut).await;
    case.follow();
    for _ in 0..12 {
        case.append().await;
    }
    let _ = case.oracle.purge_to(&mut case.log, 30).await;
    case.follow();
    let _ = case.log.removal().run().await;
    for _ in 0..8 {
        case.append().await;
    }
}

#[test]
fn state_after_a_crash_at_any_operation_matches_a_full_scan() {
    for stop in Stop::ALL {
        let mut resumed = 0;
        for operations in sq_sim::test_sample(48, 0..) {
            let mut machine = machine(12).with_segment_bytes(9_000);
            machine.config.recovery_point_bytes = 700;
            let hit = block_on(async {
                let (mut case, _) = Case::open(&machine, Oracle::default()).await;
                append(&mut case, 4).await;
                machine.fs.crash_after(operations);
                live(&mut case).await;
                let hit = is_crash(&machine.fs);
                machine.fs.crash_after(u64::MAX);
                let Case { log, oracle, .. } = case;
                drop(log);
                stop.strike(&machine.fs);
                let (mut case, _) = Case::open(&machine, oracle).await;
                resumed += case.log.recovery_report().recovery_points.len();
                append(&mut case, 5).await;
                let Case { log, oracle, .. } = case;
                drop(log);
                stop.strike(&machine.fs);
                let (case, layer) = Case::open(&machine, oracle).await;
                let segments = machine.segments();
                for path in beside(&machine) {
                    let is_kept = path.ends_with("start.sidecar");
                    assert!(
                        is_kept || segments.contains(&path.with_extension("wal")),
                        "{path:?}"
                    );
                }
                let start = case.log.reader().start_offset();
                drop(case);
                machine.fs.power_loss(Keep::None);
                let counts = |(_, end, _): &Known| *end > start;
                let known: Vec<_> = layer.frames.into_iter().filter(counts).collect();
                let mut found = full_scan(&machine).await;
                found.retain(counts);
                assert_eq!(known, found, "{stop:?} after {operations}");
                hit
            });
            if !hit {
                break;
            }
        }
        assert!(resumed > sq_sim::test_scale(0, 50), "{stop:?}: {resumed}");
    }
}
