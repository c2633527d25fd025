//! Recovery points bound the recovery scan; missing, stale or damaged ones lose no data.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use sq_sim::{Effect, Errno, Fault, Keep, Op, OpKind, PathPattern, poll_n_then_drop};
use sq_storage::wal::manifest::ManifestContent;
use sq_storage::{
    Damage, MaintenanceMode, ReadError, RecoveryPoint, RecoveryReport, Result, SyncPolicy,
};

use crate::layer::Layer;
use crate::oracle::Oracle;
use crate::scrub;
use crate::support::{DIR, Machine, Reader, Stop, Writer, block_on, segment, value};

/// The bytes between recovery points.
pub(crate) const INTERVAL: u64 = 4_000;

pub(crate) fn machine(seed: u64) -> Machine {
    let mut machine = Machine::new(seed);
    machine.config.recovery_point_bytes = INTERVAL;
    machine
}

pub(crate) fn point(base: u64) -> PathBuf {
    segment(base).with_extension("point")
}

fn has_point(machine: &Machine, base: u64) -> bool {
    machine.fs.read_file(point(base)).is_ok()
}

async fn append(log: &mut Writer, oracle: &mut Oracle, numbers: Range<u64>) {
    for n in numbers {
        oracle.append_at(log, value(n), n).await.unwrap();
    }
}

/// Writes `records` records and crashes without closing the log.
async fn crashed(machine: &Machine, records: u64) -> Oracle {
    let mut oracle = Oracle::default();
    let mut log = machine.open().await;
    append(&mut log, &mut oracle, 0..records).await;
    drop(log);
    machine.fs.process_crash();
    oracle
}

/// The bytes read from a file of length `bytes`, and the number of reads.
fn read_of(trace: &[Op], path: &PathBuf, bytes: u64) -> (u64, usize) {
    let of_it = |op: &&Op| op.kind == OpKind::ReadAt && &*op.path == path;
    let reads = trace.iter().filter(of_it);
    let len = |op: &Op| op.len.min(bytes.saturating_sub(op.offset));
    (reads.clone().map(len).sum(), reads.count())
}

/// The recovery point that recovery began at, if any.
fn resumed(report: &RecoveryReport) -> Option<&RecoveryPoint> {
    assert!(report.recovery_points.len() <= 1);
    report.recovery_points.first()
}

/// Checks a reopened log by offset and by timestamp, and that it accepts appends.
async fn is_whole(log: &mut Writer, oracle: &mut Oracle) {
    assert_eq!(log.recovery_report().damage, []);
    oracle.check(log).await;
    for offset in oracle.start()..=oracle.end() {
        let time = offset.cast_signed();
        oracle.look_up(&log.reader(), offset, time).await;
    }
    let next = oracle.end();
    append(log, oracle, next..next + 1).await;
    oracle.verify(&log.reader()).await;
}

#[test]
fn a_recovery_point_verifies_large_frames_without_loading_them() {
    // No memory pool covers these reads, and every replica makes them.
    const LEN: u64 = 5 << 20;
    block_on(async {
        for damaged in [None, Some(LEN / 2), Some(LEN + LEN / 2)] {
            let mut machine = machine(1).with_segment_bytes(1 << 30);
            machine.config.max_frame_bytes = 6 << 20;
            machine.config.maintenance = MaintenanceMode::Handed;
            let (mut log, mut oracle) = (machine.open().await, Oracle::default());
            for n in 0..2 {
                let value = vec![7; usize::try_from(LEN).unwrap()];
                oracle.append_at(&mut log, value, n).await.unwrap();
            }
            if let Some(position) = damaged {
                machine.fs.flip_bit(segment(0), position, 0).unwrap();
            }
            machine.fs.take_trace();
            log.maintenance().run().await.unwrap();
            let trace = machine.fs.take_trace();
            let reads = trace.iter().filter(|op| op.kind == OpKind::ReadAt);
            assert!(reads.map(|op| op.len).max().unwrap() < 2 << 20);
            assert_eq!(has_point(&machine, 0), damaged.is_none());
            if damaged.is_none() {
                drop(log);
                machine.fs.process_crash();
                let log = machine.open().await;
                assert_eq!(resumed(log.recovery_report()).unwrap().offset, 2);
            }
        }
    });
}

/// Appends 30 records of `kib`, one every `seconds`. Returns the number before the last recovery point, and the time until an idle log's next.
async fn last_point_by_age(seed: u64, seconds: u64, kib: usize) -> (Option<u64>, Option<Duration>) {
    let mut machine = Machine::new(seed).with_segment_bytes(1 << 30);
    machine.config.max_frame_bytes = 1 << 20;
    let (mut log, mut oracle) = (machine.open().await, Oracle::default());
    for n in 0..30 {
        oracle
            .append_at(&mut log, vec![7; kib << 10], n)
            .await
            .unwrap();
        machine.clock.advance(Duration::from_secs(seconds));
    }
    let idle_wait = (seconds == 0).then(|| log.reach_idle_point()).flatten();
    drop(log);
    machine.fs.process_crash();
    let log = machine.open().await;
    oracle.verify(&log.reader()).await;
    let point = resumed(log.recovery_report()).map(|point| point.offset);
    (point, idle_wait)
}

#[test]
fn a_slow_log_gets_a_recovery_point_for_each_minute_and_mebibyte() {
    block_on(async {
        let point = async |seconds, kib| last_point_by_age(1, seconds, kib).await.0;
        assert_eq!((point(0, 256).await, point(100, 16).await), (None, None));
        assert!(matches!(point(4, 256).await, Some(16..=23)));
        assert!(matches!(point(100, 256).await, Some(26..=29)));
    });
}

#[test]
fn logs_with_equal_load_write_their_recovery_points_at_different_times() {
    block_on(async {
        let (mut points, mut idle_waits) = (BTreeSet::new(), BTreeSet::new());
        for seed in 0..10 {
            points.insert(last_point_by_age(seed, 100, 70).await.0.unwrap());
            idle_waits.insert(last_point_by_age(seed, 0, 70).await.1.unwrap().as_secs());
        }
        assert!(points.len() >= 4, "{points:?}");
        assert!(idle_waits.len() >= 4 && idle_waits.iter().all(|wait| (60..75).contains(wait)));
    });
}

#[test]
fn recovery_scans_only_data_after_the_recovery_point() {
    // Without a recovery point, recovery reads the whole active segment, up to a GiB.
    block_on(async {
        let mut most = Vec::new();
        for records in [30, 300, sq_sim::test_scale(900, 3_000)] {
            let machine = machine(1);
            let mut oracle = crashed(&machine, records).await;
            let bytes = machine.fs.read_file(segment(0)).unwrap().len() as u64;
            machine.fs.take_trace();
            let mut log = machine.open().await;
            let (read, reads) = read_of(&machine.fs.take_trace(), &segment(0), bytes);
            let report = log.recovery_report().clone();
            let point = resumed(&report).unwrap();
            assert_eq!(point.path, segment(0));
            assert!(point.offset < records && point.position < bytes);
            let end = log.active_segment().unwrap().bytes;
            assert_eq!(report.bytes_scanned, end - point.position);
            assert!(report.bytes_scanned < INTERVAL + 400);
            assert_eq!(report.frames_scanned, records - point.offset);
            assert_eq!(report.segments_scanned, 1);
            assert!(read < 3 * INTERVAL, "{read} of {bytes} bytes");
            most.push(reads);
            is_whole(&mut log, &mut oracle).await;
        }
        assert_eq!(most[0], most[2]);

        let machine = Machine::new(1);
        let mut oracle = crashed(&machine, 300).await;
        let mut log = machine.open().await;
        assert_eq!(log.recovery_report().recovery_points, []);
        assert_eq!(log.recovery_report().frames_scanned, 300);
        let end = log.active_segment().unwrap().bytes;
        assert_eq!(log.recovery_report().bytes_scanned, end - 32);
        is_whole(&mut log, &mut oracle).await;
    });
}

#[test]
fn recovery_scan_stays_bounded_across_restarts() {
    block_on(async {
        let machine = machine(2);
        let mut oracle = crashed(&machine, 40).await;
        for life in 1..12 {
            let mut log = machine.open().await;
            assert!(log.recovery_report().bytes_scanned < INTERVAL + 400);
            assert!(resumed(log.recovery_report()).is_some());
            append(&mut log, &mut oracle, 40 * life..40 * life + 7).await;
            is_whole(&mut log, &mut oracle).await;
            let next = oracle.end();
            append(&mut log, &mut oracle, next..40 * (life + 1)).await;
            drop(log);
            machine.fs.process_crash();
        }
        // If there is none, the next append writes one.
        machine.fs.delete_file(point(0)).unwrap();
        let mut log = machine.open().await;
        assert_eq!(resumed(log.recovery_report()), None);
        let next = oracle.end();
        append(&mut log, &mut oracle, next..next + 2).await;
        assert!(has_point(&machine, 0));
    });
}

#[test]
fn frame_observer_without_a_snapshot_gets_a_full_scan() {
    block_on(async {
        let machine = machine(3);
        let mut oracle = crashed(&machine, 200).await;
        let mut layer = Layer::default();
        let mut log = machine.open_with(&mut layer).await.unwrap();
        assert_eq!(layer.frames.len(), 200);
        layer.check(&log.reader()).await;
        assert_eq!(log.recovery_report().frames_scanned, 200);
        assert_eq!(resumed(log.recovery_report()), None);
        is_whole(&mut log, &mut oracle).await;
    });
}

#[test]
fn recovery_points_add_no_io_to_the_append_path() {
    block_on(async {
        let mut machine = machine(4);
        machine.config.maintenance = MaintenanceMode::Handed;
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        append(&mut log, &mut oracle, 0..1).await;
        machine.fs.take_trace();
        append(&mut log, &mut oracle, 1..300).await;
        let trace = machine.fs.take_trace();
        let expected = [OpKind::WriteAt, OpKind::SyncData].repeat(299);
        let kinds: Vec<_> = trace.iter().map(|op| op.kind).collect();
        assert_eq!(kinds, expected);
        // One unsynced write covers all recovery points that were due.
        log.maintenance().run().await.unwrap();
        let trace = machine.fs.take_trace();
        let of_point = |op: &&Op| op.path.to_string_lossy().contains(".point");
        let kinds: Vec<_> = trace.iter().filter(of_point).map(|op| op.kind).collect();
        let expected = [OpKind::CreateNew, OpKind::WriteAt, OpKind::Rename];
        assert_eq!(kinds, expected);
        drop(log);
        machine.fs.process_crash();
        let mut log = machine.open().await;
        assert!(log.recovery_report().bytes_scanned < INTERVAL + 400);
        is_whole(&mut log, &mut oracle).await;
    });
}

#[test]
fn no_recovery_point_is_written_if_disabled_or_the_segment_is_small() {
    block_on(async {
        for (bytes, segment_bytes) in [(0, 1 << 20), (u64::MAX, 1 << 20), (INTERVAL, INTERVAL)] {
            let mut machine = machine(5).with_segment_bytes(segment_bytes);
            machine.config.recovery_point_bytes = bytes;
            let mut oracle = crashed(&machine, 200).await;
            let trace = machine.fs.take_trace();
            let is_point = |op: &Op| op.path.to_string_lossy().contains(".point");
            assert!(!trace.iter().any(is_point));
            let mut log = machine.open().await;
            assert_eq!(resumed(log.recovery_report()), None);
            is_whole(&mut log, &mut oracle).await;
        }
    });
}

/// Invalid replacements for the recovery point `good`.
fn wrong_points(good: &[u8], foreign: &[u8]) -> Vec<(String, Option<Vec<u8>>)> {
    let resealed = |change: &dyn Fn(&mut [u8])| {
        let mut file = good.to_vec();
        let (content, end) = (file.len() - 4, file.len());
        let index = content - 4;
        change(&mut file[..index]);
        let crc = crc32fast::hash(&file[44..index]).to_be_bytes();
        file[index..content].copy_from_slice(&crc);
        let crc = crc32fast::hash(&file[..content]).to_be_bytes();
        file[content..end].copy_from_slice(&crc);
        file
    };
    let mut wrong = vec![
        ("missing".to_owned(), None),
        ("empty".to_owned(), Some(Vec::new())),
        ("zeros".to_owned(), Some(vec![0; good.len()])),
        ("twice".to_owned(), Some(good.repeat(2))),
        ("another segment's".to_owned(), Some(foreign.to_vec())),
    ];
    for len in sq_sim::test_sample(3, (1..good.len()).step_by(7)) {
        wrong.push((format!("its first {len} bytes"), Some(good[..len].to_vec())));
    }
    for bit in sq_sim::test_sample(7, (0..good.len() * 8).step_by(13)) {
        let mut flipped = good.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        wrong.push((format!("bit {bit} flipped"), Some(flipped)));
    }
    // Wrong fields: version, last frame's position, base and checksum, segment, base, offset, position.
    for at in [5, 15, 23, 43, 59, 67, 75, 83] {
        let lying = resealed(&|file| file[at] ^= 1);
        wrong.push((
            format!("a right checksum over another byte {at}"),
            Some(lying),
        ));
    }
    wrong
}

#[test]
fn invalid_recovery_point_falls_back_to_a_full_scan() {
    block_on(async {
        let of_another = machine(7);
        crashed(&of_another, 100).await;
        let foreign = of_another.fs.read_file(point(0)).unwrap();
        let machine = machine(6);
        let oracle = crashed(&machine, 100).await;
        let files = machine.fs.files();
        let files: Vec<_> = files
            .iter()
            .map(|path| (path, machine.fs.read_file(path).unwrap()))
            .collect();
        let good = machine.fs.read_file(point(0)).unwrap();
        for (what, wrong) in wrong_points(&good, &foreign) {
            for (path, content) in &files {
                machine.fs.write_file(path, content.clone()).unwrap();
            }
            match wrong {
                Some(file) => machine.fs.write_file(point(0), file).unwrap(),
                None => machine.fs.delete_file(point(0)).unwrap(),
            }
            let mut log = machine.open().await;
            assert_eq!(resumed(log.recovery_report()), None, "{what}");
            assert_eq!(log.recovery_report().frames_scanned, 100, "{what}");
            is_whole(&mut log, &mut oracle.clone()).await;
        }
    });
}

#[test]
fn wrong_index_in_a_recovery_point_hides_no_record() {
    // Its checksum is valid, and so is the frame that it names.
    block_on(async {
        for (n, by) in
            sq_sim::test_sample(24, (0..8).flat_map(|n| [1_u64, 64, 300].map(|by| (n, by))))
        {
            let mut machine = machine(8);
            machine.config.recovery_point_bytes = 200_000;
            let mut oracle = crashed(&machine, 1_200).await;
            let mut file = machine.fs.read_file(point(0)).unwrap();
            let index = file.len() - 8;
            // Entries are 24 bytes; the first points at the end of the header.
            let entry = 44 + 60 + 24 * (1 + n % ((index - 44 - 60) / 24 - 1));
            let field = entry + 8..entry + 16;
            let right = u64::from_be_bytes(file[field.clone()].try_into().unwrap());
            file[field].copy_from_slice(&(right + by).to_be_bytes());
            for (from, to) in [(44, index), (0, index + 4)] {
                let crc = crc32fast::hash(&file[from..to]).to_be_bytes();
                file[to..to + 4].copy_from_slice(&crc);
            }
            machine.fs.write_file(point(0), file).unwrap();
            let mut log = machine.open().await;
            assert!(resumed(log.recovery_report()).is_some());
            if by == 64 {
                let middle = oracle.end() / 2;
                oracle.truncate_from(&mut log, middle).await.unwrap();
            }
            is_whole(&mut log, &mut oracle).await;
            log.close_active_segment().await.unwrap();
            is_whole(&mut log, &mut oracle).await;
            drop(log);
            machine.fs.process_crash();
            machine.config.segment_cache = sq_storage::SegmentCache::default();
            is_whole(&mut machine.open().await, &mut oracle).await;
        }
    });
}

#[test]
fn recovery_resumes_from_an_older_recovery_point() {
    block_on(async {
        let machine = machine(9);
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        append(&mut log, &mut oracle, 0..60).await;
        let old = machine.fs.read_file(point(0)).unwrap();
        append(&mut log, &mut oracle, 60..200).await;
        drop(log);
        machine.fs.process_crash();
        machine.fs.write_file(point(0), old).unwrap();
        let mut log = machine.open().await;
        let point = resumed(log.recovery_report()).unwrap();
        assert!((30..60).contains(&point.offset));
        is_whole(&mut log, &mut oracle).await;
    });
}

#[test]
fn offsets_that_a_companion_file_proves_are_reported_and_not_reused() {
    for kind in ["point", "sidecar", "index"] {
        for len in [Some(0), Some(32), Some(at(10)), Some(at(10) + 9), None] {
            block_on(async {
                let machine = machine(10);
                let fs = &machine.fs;
                let mut log = machine.open().await;
                log.set_snapshot_source(|_| Some("state".into()));
                append(&mut log, &mut Oracle::default(), 0..100).await;
                let manifest = PathBuf::from(DIR).join("manifest");
                let (unsealed, saved) = (fs.read_file(&manifest), fs.read_file(point(0)).unwrap());
                let mut end = u64::from_be_bytes(saved[68..76].try_into().unwrap());
                if kind != "point" {
                    log.close_active_segment().await.unwrap();
                    end = 100;
                }
                drop(log);
                fs.process_crash();
                fs.write_file(&manifest, unsealed.unwrap()).unwrap();
                for other in ["sidecar", "index"]
                    .into_iter()
                    .filter(|other| *other != kind)
                {
                    let _ = fs.delete_file(segment(0).with_extension(other));
                }
                let mut file = fs.read_file(segment(0)).unwrap();
                if len.is_none() {
                    fs.delete_file(segment(0)).unwrap();
                    fs.delete_file(&manifest).unwrap();
                    let error = machine.try_open().await.unwrap_err();
                    assert!(
                        matches!(error, sq_storage::Error::MissingSegment { .. }),
                        "{error}"
                    );
                }
                file.truncate(len.unwrap_or(0) as usize);
                fs.write_file(segment(0), file).unwrap();
                let kept = if len >= Some(at(10)) { 10 } else { 0 };
                let mut log = machine.open().await;
                let damage = &log.recovery_report().damage;
                assert_eq!(damage.last().unwrap().offsets, kept..end, "{kind} {len:?}");
                assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), end);
                drop(log);
                fs.power_loss(Keep::None);
                let log = machine.open().await;
                assert_eq!(log.next_offset(), end + 1);
                let lost = log.reader().read(kept, 1).await;
                assert!(matches!(lost, Err(ReadError::Damaged(_))), "{lost:?}");
            });
        }
    }
}

/// A log of 1200 records whose recovery point has a valid checksum but misplaces a middle frame by one byte.
async fn with_a_lying_point(machine: &Machine) -> Oracle {
    let oracle = crashed(machine, 1_200).await;
    let mut file = machine.fs.read_file(point(0)).unwrap();
    let index = file.len() - 8;
    let entry = 44 + 60 + 24 * ((index - 44 - 60) / 24 / 2);
    let field = entry + 8..entry + 16;
    let right = u64::from_be_bytes(file[field.clone()].try_into().unwrap());
    file[field].copy_from_slice(&(right + 1).to_be_bytes());
    for (from, to) in [(44, index), (0, index + 4)] {
        let crc = crc32fast::hash(&file[from..to]).to_be_bytes();
        file[to..to + 4].copy_from_slice(&crc);
    }
    machine.fs.write_file(point(0), file).unwrap();
    oracle
}

/// Reads each record separately through the index.
async fn each_is_there(oracle: &Oracle, log: &Writer) {
    let reader = log.reader();
    for offset in (0..oracle.end()).rev() {
        let frames = reader.read(offset, 1).await.unwrap();
        assert_eq!(frames[0].base_offset, offset);
    }
}

#[test]
fn index_rebuilt_during_a_seal_is_not_trusted_after_a_restart() {
    // A reader rebuilds a wrong recovery point's index while that is being written to the index file. If the manifest
    // vouched for the file, an intact record would be unreadable.
    for polls in sq_sim::test_sample(13, 0..24) {
        block_on(async {
            let mut machine = machine(22);
            machine.config.recovery_point_bytes = 200_000;
            let oracle = with_a_lying_point(&machine).await;
            machine.config.maintenance = MaintenanceMode::Handed;
            let mut log = machine.open().await;
            assert!(resumed(log.recovery_report()).is_some());
            log.close_active_segment().await.unwrap();
            let maintenance = log.maintenance();
            let mut sealing = pin!(maintenance.run());
            let sealed = poll_n_then_drop(sealing.as_mut(), polls).await;
            each_is_there(&oracle, &log).await;
            match sealed {
                Some(sealed) => sealed.unwrap(),
                None => sealing.await.unwrap(),
            }
            drop(log);
            machine.fs.process_crash();
            machine.config.segment_cache = sq_storage::SegmentCache::default();
            let log = machine.open().await;
            assert_eq!(log.recovery_report().segments_scanned, 0);
            each_is_there(&oracle, &log).await;
        });
    }
}

/// Where a record's frame begins in the segment.
fn at(n: u64) -> u64 {
    32 + (0..n).map(scrub::frame_len).sum::<u64>()
}

async fn is_lost(reader: &Reader, offset: u64) {
    let read = reader.read(offset, 1).await;
    let found = matches!(&read, Err(ReadError::Damaged(_)));
    assert!(found, "{offset}: {read:?}");
    for neighbour in [offset - 1, offset + 1] {
        let frames = reader.read(neighbour, 1).await.unwrap();
        assert_eq!(frames[0].base_offset, neighbour);
    }
    let next = reader.skip_damage(offset).await.unwrap();
    assert_eq!(next, offset + 1);
    let found = reader.find_by_timestamp(offset.cast_signed()).await;
    assert_eq!(found.unwrap().unwrap().base_offset, offset + 1);
}

#[test]
fn damage_before_a_recovery_point_is_found_on_read_and_isolated() {
    block_on(async {
        // The first indexed record, and others.
        for offset in [1, 5, 33, 150, 151, 152, 153, 154, 155, 156, 157, 158, 290] {
            let mut machine = machine(11);
            crashed(&machine, 400).await;
            let flip = |at| machine.fs.flip_bit(segment(0), at, 3).unwrap();
            flip(at(offset) + 70);
            let mut log = machine.open().await;
            let report = log.recovery_report().clone();
            assert!(resumed(&report).unwrap().offset > 300);
            assert_eq!(report.damage, []);
            let reader = log.reader();
            is_lost(&reader, offset).await;
            let (_, found) = scrub::check(&machine, &reader).await;
            assert_eq!(found, [(segment(0), at(offset), offset..offset + 1)]);

            // The log continues, in this segment and the next.
            assert_eq!(log.append(None, &value(400), &[], 400).await.unwrap(), 400);
            is_lost(&reader, offset).await;
            log.close_active_segment().await.unwrap();
            is_lost(&reader, offset).await;
            assert_eq!(log.append(None, &value(401), &[], 401).await.unwrap(), 401);
            drop(log);
            machine.fs.process_crash();
            machine.config.segment_cache = sq_storage::SegmentCache::default();
            let mut log = machine.open().await;
            is_lost(&log.reader(), offset).await;
            log.truncate_from(offset + 1).await.unwrap();
            assert_eq!(log.next_offset(), offset + 1);
            let end = log.append(None, b"next", &[], 0).await.unwrap();
            assert_eq!(end, offset + 1);
        }
    });
}

#[test]
fn recovery_handles_damage_to_the_first_or_last_frame_of_a_recovery_point() {
    block_on(async {
        let machine = machine(12);
        crashed(&machine, 100).await;
        // Damage to the frame that the recovery point names invalidates it, so recovery finds the damage.
        let log = machine.open().await;
        let last = resumed(log.recovery_report()).unwrap().offset - 1;
        drop(log);
        for offset in [0, last] {
            machine.fs.flip_bit(segment(0), at(offset) + 70, 1).unwrap();
            let mut log = machine.open().await;
            let offsets = |damage: &Damage| damage.offsets.clone();
            let found: Vec<_> = log.recovery_report().damage.iter().map(offsets).collect();
            if offset == 0 {
                assert_eq!(found, []);
                assert_eq!(log.reader().skip_damage(0).await.unwrap(), 1);
            } else {
                assert_eq!(found, [0..1, last..last + 1]);
            }
            let next = log.next_offset();
            assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), next);
            log.close().await.unwrap();
        }
    });
}

#[test]
fn close_writes_a_sync_marker_even_if_the_recovery_point_is_current() {
    // Close must write a sync marker even if a recovery point covers everything. If that is lost, a corrupt last
    // record would otherwise look like a torn write.
    block_on(async {
        let machine = machine(13);
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        let mut count = 0;
        while !has_point(&machine, 0) {
            append(&mut log, &mut oracle, count..count + 1).await;
            count += 1;
            let _ = log.maintenance().run().await;
        }
        drop(log);
        machine.fs.process_crash();
        let log = machine.open().await;
        assert_eq!(log.recovery_report().frames_scanned, 0);
        assert_eq!(log.next_offset(), count);
        log.close().await.unwrap();
        machine.fs.delete_file(point(0)).unwrap();
        machine
            .fs
            .flip_bit(segment(0), at(count - 1) + 70, 1)
            .unwrap();
        let log = machine.open().await;
        let damage = &log.recovery_report().damage;
        assert_eq!(
            (damage.len(), damage[0].offsets.clone()),
            (1, count - 1..count)
        );
    });
}

#[test]
fn recovery_point_excludes_acknowledged_unsynced_records() {
    block_on(async {
        let mut machine = machine(14);
        machine.config.sync = SyncPolicy::Every(Duration::from_secs(1));
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        append(&mut log, &mut oracle, 0..100).await;
        log.maintenance().run().await.unwrap();
        assert!(!has_point(&machine, 0));
        log.sync().await.unwrap();
        append(&mut log, &mut oracle, 100..200).await;
        log.maintenance().run().await.unwrap();
        drop(log);
        machine.fs.process_crash();
        let mut log = machine.open().await;
        assert_eq!(resumed(log.recovery_report()).unwrap().offset, 100);
        assert_eq!(log.next_offset(), 200);
        is_whole(&mut log, &mut oracle).await;
        drop(log);
        machine.fs.power_loss(Keep::None);
        let log = machine.open().await;
        assert!(log.next_offset() >= 200, "what opening showed stays");
    });
}

#[test]
fn recovery_point_is_deleted_when_its_segment_is_sealed_or_purged() {
    block_on(async {
        let mut machine = machine(15);
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        append(&mut log, &mut oracle, 0..100).await;
        let left = machine.fs.read_file(point(0)).unwrap();
        log.close_active_segment().await.unwrap();
        assert!(!has_point(&machine, 0), "sealed, and listed as that");
        append(&mut log, &mut oracle, 100..200).await;
        assert!(has_point(&machine, 100));
        // A recovery point that a crash restored, or whose deletion failed.
        machine.fs.write_file(point(0), left.clone()).unwrap();
        drop(log);
        machine.fs.process_crash();
        let mut log = machine.open().await;
        assert!(!has_point(&machine, 0));
        assert_eq!(log.recovery_report().segments_scanned, 1);
        is_whole(&mut log, &mut oracle).await;
        // It is deleted with its segment.
        machine.fs.write_file(point(0), left).unwrap();
        oracle.purge_to(&mut log, 150).await.unwrap();
        log.removal().run().await.unwrap();
        assert!(!has_point(&machine, 0) && has_point(&machine, 100));
        oracle.purge_to(&mut log, 201).await.unwrap();
        log.removal().run().await.unwrap();
        assert!(!has_point(&machine, 100));
        log.close().await.unwrap();
        machine.config.serve_around_missing = false;
        oracle.check(&machine.open().await).await;
    });
}

#[test]
fn unsealed_previous_segment_is_recovered_from_its_recovery_point() {
    block_on(async {
        let mut machine = machine(16);
        machine.config.maintenance = MaintenanceMode::Handed;
        let mut oracle = Oracle::default();
        let mut log = machine.open().await;
        append(&mut log, &mut oracle, 0..200).await;
        log.maintenance().run().await.unwrap();
        append(&mut log, &mut oracle, 200..205).await;
        let prepared = log.preparation(None).run().await.unwrap();
        log.arm(prepared).unwrap();
        assert!(log.switch());
        append(&mut log, &mut oracle, 205..210).await;
        drop(log);
        machine.fs.process_crash();
        let mut log = machine.open().await;
        let report = log.recovery_report().clone();
        assert_eq!(report.segments_scanned, 2);
        assert_eq!(resumed(&report).unwrap().path, segment(0));
        assert!(report.frames_scanned < 40);
        is_whole(&mut log, &mut oracle).await;
        drop(log);
        machine.fs.power_loss(Keep::None);
        is_whole(&mut machine.open().await, &mut oracle).await;
        // A segment has none once the manifest lists it as sealed.
        for _ in 0..2 {
            let mut log = machine.open().await;
            log.close_active_segment().await.unwrap();
            let next = oracle.end();
            append(&mut log, &mut oracle, next..next + 1).await;
            log.close().await.unwrap();
        }
        assert!(!has_point(&machine, 0));
    });
}

#[test]
fn failed_recovery_point_write_does_not_affect_appends() {
    block_on(async {
        for kind in [
            OpKind::CreateNew,
            OpKind::WriteAt,
            OpKind::Rename,
            OpKind::OpenReadOnly,
        ] {
            for errno in [Errno::NoSpace, Errno::Io] {
                let machine = machine(17);
                let mut oracle = Oracle::default();
                let mut log = machine.open().await;
                append(&mut log, &mut oracle, 0..1).await;
                let path = match kind {
                    OpKind::OpenReadOnly => PathPattern::Exactly(segment(0)),
                    _ => PathPattern::Contains(".point".into()),
                };
                let fault = Fault::new(Effect::Fail(errno)).on(&[kind]).path(path);
                machine.fs.inject(fault.always());
                append(&mut log, &mut oracle, 1..100).await;
                assert!(!has_point(&machine, 0), "{kind:?}");
                machine.fs.clear_faults();
                append(&mut log, &mut oracle, 100..150).await;
                assert!(has_point(&machine, 0), "{kind:?}");
                is_whole(&mut log, &mut oracle).await;
                log.close_active_segment().await.unwrap();
            }
        }
    });
}

/// Crashes `run` after each of its operations on a log of 60 records, and reopens the log repeatedly.
fn crash_at_each_operation(seed: u64, run: &impl AsyncFn(&mut Writer, &mut Oracle) -> Result<()>) {
    for stop in Stop::ALL {
        for crash_at in sq_sim::test_sample(29, 0..) {
            let is_whole_run = block_on(async {
                let machine = machine(seed);
                let mut oracle = Oracle::default();
                let mut log = machine.open().await;
                append(&mut log, &mut oracle, 0..60).await;
                machine.fs.crash_after(crash_at);
                let _ = run(&mut log, &mut oracle).await;
                let is_whole_run = !machine.fs.is_crashed();
                drop(log);
                stop.strike(&machine.fs);
                for _ in 0..2 {
                    let log = machine.open().await;
                    assert_eq!(log.recovery_report().damage, [], "{crash_at}");
                    oracle.check(&log).await;
                    drop(log);
                    // The recovered records must survive.
                    machine.fs.power_loss(Keep::None);
                }
                is_whole(&mut machine.open().await, &mut oracle).await;
                is_whole_run
            });
            if is_whole_run {
                assert!(crash_at > 2);
                break;
            }
        }
    }
}

#[test]
fn crash_at_any_step_of_a_recovery_point_write_loses_nothing() {
    crash_at_each_operation(18, &async |log, oracle| {
        for n in 60..120 {
            oracle.append_at(log, value(n), n).await?;
        }
        log.maintenance().run().await
    });
}

#[test]
fn truncation_below_the_recovery_point_is_crash_safe() {
    for offset in [0, 7, 40, 58] {
        crash_at_each_operation(19, &async |log, oracle| {
            oracle.truncate_from(log, offset).await?;
            oracle.append_at(log, value(100), 100).await?;
            oracle.append_at(log, value(101), 101).await?;
            Ok(())
        });
    }
}

#[test]
fn seal_and_purge_of_a_segment_with_a_recovery_point_are_crash_safe() {
    crash_at_each_operation(20, &async |log, oracle| {
        log.close_active_segment().await?;
        oracle.append_at(log, value(100), 100).await?;
        oracle.purge_to(log, 60).await?;
        log.removal().run().await?;
        oracle.append_at(log, value(101), 101).await?;
        Ok(())
    });
}

#[test]
fn truncation_recorded_only_in_the_manifest_invalidates_the_recovery_point() {
    // The manifest lost the segment's end but kept the truncation, so the recovery point refers to truncated offsets.
    block_on(async {
        let machine = machine(21);
        let mut oracle = crashed(&machine, 100).await;
        let stale = machine.fs.read_file(point(0)).unwrap();
        let mut log = machine.open().await;
        oracle.truncate_from(&mut log, 50).await.unwrap();
        drop(log);
        machine.fs.process_crash();
        let path = format!("{DIR}/manifest");
        let mut manifest = ManifestContent::decode(&machine.fs.read_file(&path).unwrap());
        assert_eq!(manifest.truncations.len(), 1);
        manifest.entries[0].seal = None;
        machine.fs.write_file(&path, manifest.encode()).unwrap();
        machine.fs.write_file(point(0), stale).unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.recovery_report().segments_scanned, 1);
        assert_eq!(resumed(log.recovery_report()), None);
        assert_eq!(log.next_offset(), 50);
        is_whole(&mut log, &mut oracle).await;
    });
}

#[test]
fn power_loss_with_an_unsynced_recovery_point_loses_nothing() {
    for seed in 0..sq_sim::test_scale(4, 60) {
        block_on(async {
            let machine = machine(seed);
            let mut oracle = Oracle::default();
            for life in 0..6 {
                let mut log = machine.open().await;
                let next = oracle.end();
                append(&mut log, &mut oracle, next..next + 13 + seed % 17).await;
                let _ = log.maintenance().run().await;
                drop(log);
                let keeps = [Keep::Sectors, Keep::Mixed, Keep::None, Keep::All];
                machine.fs.power_loss(keeps[(seed as usize + life) % 4]);
                let mut log = machine.open().await;
                is_whole(&mut log, &mut oracle).await;
            }
        });
    }
}
