//! Torn, stale, flipped and missing bytes: acknowledged records are served or reported lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use sq_sim::{
    ContentFate, Effect, Errno, Fault, FileFate, FileSystem as _, Keep, LengthFate, OpKind,
    PathPattern, PowerLoss, SectorFate,
};
use sq_storage::frame::{FrameHeader, FrameKind};
use sq_storage::record::encode_record;
use sq_storage::wal::manifest::ManifestContent;
use sq_storage::wal::segment::{SEGMENT_HEADER_LEN, SegmentHeader};
use sq_storage::{
    Batch, DamageReason, Error, Evidence, MaintenanceMode, ReadError, Record, Retention, TopicName,
};

use crate::conditions::with_reserve;
use crate::oracle::Oracle;
use crate::support::{
    DIR, Machine, Reader, Writer, block_on, is_crash, path_of, segment, value, values,
};

fn frame_len(n: u64) -> usize {
    76 + value(n).len()
}

/// Encodes a frame directly.
pub(crate) fn frame(
    id: u64,
    ordinal: u32,
    offset: u64,
    committed_before: u64,
    value: &[u8],
) -> Vec<u8> {
    let body = encode_record(None, Some(value), &[]).unwrap();
    let header = FrameHeader {
        segment_id: id,
        base_offset: offset,
        committed_before,
        max_timestamp_ms: 0,
        append_time_ms: 0,
        record_count: 1,
        leader_epoch: 0,
        ordinal,
        kind: FrameKind::Record,
    };
    let mut out = BytesMut::new();
    header
        .encode(std::slice::from_ref(&body), &mut out)
        .unwrap();
    out.put_slice(&body);
    out.to_vec()
}

pub(crate) fn file(frames: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let header = SegmentHeader::new(&TopicName::new("orders").unwrap(), 7).encode();
    let mut bytes = header.to_vec();
    frames.into_iter().for_each(|f| bytes.extend(f));
    bytes
}

#[test]
fn stale_frame_after_a_torn_one_is_not_recovered() {
    // Scanning past a torn record and adopting an older one would reassign offsets that were already read.
    block_on(async {
        let machine = Machine::new(20);
        let frames = (0..50).map(|n| frame(77, 0, n, n, &value(n)));
        let torn = frame(77, 0, 50, 50, b"torn")[..40].to_vec();
        let stale = frame(77, 0, 42, 42, b"stale");
        let bytes = file(frames.chain([torn, vec![0; 20], stale]));
        machine.fs.write_file(segment(0), bytes).unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.next_offset(), 50);
        let tail = log.recovery_report().unacknowledged_tail.clone().unwrap();
        assert_eq!((tail.offset, tail.frames), (50, 0));
        assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 50);
        let found = values(&log.reader()).await;
        drop(log);
        let log = machine.open().await;
        assert_eq!(values(&log.reader()).await, found);
        assert_eq!((found.len(), &found[50][..]), (51, &b"next"[..]));
    });
}

#[test]
fn a_frame_that_skips_offsets_does_not_continue_the_log() {
    block_on(async {
        let machine = Machine::new(38);
        let frames = (0..3).map(|n| frame(77, 0, n, n, &value(n)));
        let bytes = file(frames.chain([frame(77, 0, 5, 3, b"skips")]));
        machine.fs.write_file(segment(0), bytes).unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.next_offset(), 3);
        assert_eq!(log.recovery_report().damage, []);
        assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 3);
        drop(log);
        let found = values(&machine.open().await.reader()).await;
        assert_eq!((found.len(), &found[3][..]), (4, &b"next"[..]));
    });
}

#[test]
fn frames_of_another_segment_in_a_reused_file_are_not_records() {
    // Replay must not mistake a reused file's old records for new ones.
    block_on(async {
        let machine = Machine::new(21);
        let old = file((0..100).map(|n| frame(1, 0, n, n, &value(n))));
        let mut reused = file((500..503).map(|n| frame(2, 9, n, n, &value(n))));
        reused.extend_from_slice(&old[reused.len()..]);
        machine.fs.write_file(segment(500), reused).unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.next_offset(), 503);
        assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 503);

        // Even if the old frames continue the offsets exactly.
        let machine = Machine::new(21);
        let mixed = (0..3).map(|n| frame(2, 1, n, n, &value(n)));
        let mixed = file(mixed.chain((3..6).map(|n| frame(1, 0, n, n, &value(n)))));
        machine.fs.write_file(segment(0), mixed).unwrap();
        assert_eq!(machine.open().await.next_offset(), 3);
    });
}

#[test]
fn frame_forged_inside_a_value_is_ignored_by_recovery() {
    block_on(async {
        let machine = Machine::new(22);
        let mut log = machine.open().await;
        let forged = frame(0x1234_5678_9abc_def0, 0, 9, 9, b"forged");
        log.append(None, &value(0), &[], 0).await.unwrap();
        log.append(None, &forged, &[], 0).await.unwrap();
        drop(log);
        let bytes = machine.fs.read_file(segment(0)).unwrap();
        // The record that carries it is torn in its header.
        let at = (SEGMENT_HEADER_LEN + frame_len(0) + 20) as u64;
        machine.fs.flip_bit(segment(0), at, 0).unwrap();
        let log = machine.open().await;
        assert_eq!(log.next_offset(), 1);
        assert_eq!(
            machine.fs.read_file(segment(0)).unwrap().len(),
            bytes.len(),
            "nothing is cut"
        );
    });
}

#[test]
fn pages_that_reached_the_disk_out_of_order_are_an_unacknowledged_tail() {
    // The second of two appended pages reached the disk without the first, or half of a record that spans pages did.
    let batch = |n: u8, len: usize| Batch {
        payload: vec![vec![n; len].into()],
        record_count: 1,
        max_timestamp_ms: 0,
        leader_epoch: 0,
    };
    let writes = [vec![batch(1, 4096), batch(2, 4242)], vec![batch(1, 5000)]];
    for (seed, fate) in (0..).zip(SectorFate::ALL.repeat(8)) {
        for length in [LengthFate::Old, LengthFate::New, LengthFate::Between] {
            for write in &writes {
                block_on(async {
                    let mut machine = Machine::new(seed);
                    machine.config.zero_ahead_bytes = seed % 2 * 65_536;
                    let mut log = machine.open().await;
                    let mut oracle = Oracle::default();
                    oracle.append(&mut log, value(0)).await.unwrap();
                    let fault = Fault::new(Effect::Crash { bytes: 0 });
                    machine.fs.inject(fault.on(&[OpKind::SyncData]));
                    oracle.append_batches(&mut log, write).await.unwrap_err();
                    drop(log);
                    let fate = FileFate::new(ContentFate::Sectors(vec![fate])).with_length(length);
                    let segments = PathPattern::EndsWith(".wal".into());
                    let loss = PowerLoss::from(Keep::Mixed).with_file(segments, fate);
                    machine.fs.power_loss(loss);
                    let mut log = machine.open().await;
                    assert_eq!(log.recovery_report().damage, []);
                    oracle.check(&log).await;
                    oracle.append(&mut log, value(9)).await.unwrap();
                    drop(log);
                    machine.fs.power_loss(Keep::None);
                    oracle.check(&machine.open().await).await;
                });
            }
        }
    }
}

#[test]
fn partially_written_record_is_a_torn_write() {
    // A half-written record across a page boundary of a preallocated file must not fail recovery.
    block_on(async {
        for sectors in 0..8 {
            let machine = Machine::new(24);
            let whole = file([
                frame(5, 0, 0, 0, &vec![7; 3000]),
                frame(5, 0, 1, 1, &vec![8; 3000]),
            ]);
            let mut bytes = whole.clone();
            let first = SEGMENT_HEADER_LEN + 76 + 3000;
            bytes[(first + 64 + sectors * 512).min(whole.len())..].fill(0);
            bytes.resize(65536, 0);
            // After a zeroed sector, a valid frame from the file's previous use.
            bytes.splice(20_000..20_000, frame(4, 0, 1, 0, b"old"));
            machine.fs.write_file(segment(0), bytes).unwrap();
            let mut log = machine.open().await;
            let expected = if sectors >= 6 { 2 } else { 1 };
            assert_eq!(log.next_offset(), expected, "{sectors} sectors");
            assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), expected);
        }
    });
}

#[test]
fn a_successor_that_survived_its_predecessors_tail_is_set_aside() {
    // The new segment's first bytes were durable before the old one's tail, so a crash left a gap. The files are built
    // directly, because the writer syncs the old segment first.
    block_on(async {
        let machine = Machine::new(25);
        machine
            .fs
            .write_file(
                segment(0),
                file((0..90).map(|n| frame(1, 0, n, n.min(90), &value(n)))),
            )
            .unwrap();
        machine
            .fs
            .write_file(
                segment(100),
                file((100..105).map(|n| frame(2, 1, n, 90, &value(n)))),
            )
            .unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.next_offset(), 90);
        let aside = log.recovery_report().set_aside.clone();
        assert_eq!(
            aside,
            [PathBuf::from(format!("{DIR}/{:020}.wal.aside", 100))]
        );
        assert!(machine.fs.read_file(&aside[0]).is_ok());
        assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 90);
        drop(log);
        assert_eq!(machine.open().await.next_offset(), 91);
    });
}

#[test]
fn a_segment_that_was_set_aside_does_not_come_back() {
    // The rename must be durable. Otherwise a power loss restores the segment after the old one has grown past its
    // base, and hides acknowledged records.
    block_on(async {
        let mut machine = Machine::new(36);
        // These frames have old timestamps.
        machine.config.max_segment_age = Duration::MAX;
        let old = file((0..9).map(|n| frame(1, 0, n, n, &value(n))));
        let later = file((10..12).map(|n| frame(2, 1, n, 9, b"later")));
        machine.fs.write_file(segment(0), old).unwrap();
        machine.fs.write_file(segment(10), later).unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.next_offset(), 9);
        assert_eq!(log.recovery_report().set_aside.len(), 1);
        for n in 9..15 {
            log.append(None, &value(n), &[], 0).await.unwrap();
        }
        drop(log);
        machine.fs.power_loss(Keep::None);
        let found = values(&machine.open().await.reader()).await;
        assert_eq!(found, (0..15).map(value).collect::<Vec<_>>());
    });
}

#[test]
fn lost_tail_is_damage_if_the_successor_proves_it_was_committed() {
    block_on(async {
        let machine = Machine::new(26);
        machine
            .fs
            .write_file(
                segment(0),
                file((0..90).map(|n| frame(1, 0, n, n, &value(n)))),
            )
            .unwrap();
        machine
            .fs
            .write_file(
                segment(100),
                file((100..105).map(|n| frame(2, 1, n, 95, &value(n)))),
            )
            .unwrap();
        let mut log = machine.open().await;
        let damage = log.recovery_report().damage.clone();
        assert_eq!(
            (&damage[0].path, damage[0].offsets.clone()),
            (&segment(0), 90..95)
        );
        assert_eq!(
            (damage.len(), damage[0].evidence),
            (1, Evidence::LaterFrame(95))
        );
        assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 95);
        assert_eq!(
            readable(&log.reader()).await,
            (0..90).chain(95..96).collect::<Vec<_>>()
        );
        drop(log);
        let log = machine.open().await;
        assert_eq!(
            readable(&log.reader()).await,
            (0..90).chain(95..96).collect::<Vec<_>>()
        );
    });
}

/// The readable offsets. All others must report damage.
async fn readable(reader: &Reader) -> Vec<u64> {
    let mut offsets = Vec::new();
    for offset in reader.start_offset()..reader.end_offset() {
        match reader.read(offset, 1).await {
            Ok(frames) if frames.is_empty() => panic!("{offset} is silently missing"),
            Ok(frames) => {
                assert_eq!(frames[0].base_offset, offset);
                let found = Record::decode(frames[0].payload.clone())
                    .unwrap()
                    .value
                    .unwrap();
                assert!(
                    found == "next" || found == value(offset),
                    "{offset} is another's"
                );
                offsets.push(offset);
            }
            Err(ReadError::Damaged(_)) => {}
            Err(e) => panic!("{offset}: {e}"),
        }
    }
    offsets
}

/// A log of three segments, the last one open.
async fn of_three_segments(machine: &Machine) -> (Writer, Vec<PathBuf>) {
    let mut log = machine.open().await;
    append_up_to(&mut log, 9).await;
    let segments = machine.segments();
    assert_eq!(segments.len(), 3);
    (log, segments)
}

/// The same log, closed.
async fn three_segments(machine: &Machine) -> Vec<PathBuf> {
    let (log, segments) = of_three_segments(machine).await;
    log.close().await.unwrap();
    segments
}

#[test]
fn missing_segment_is_reported() {
    // Recovery must not silently skip a segment and replay later ones.
    block_on(async {
        for gone in 0..3 {
            let machine = Machine::new(27).with_segment_bytes(1100);
            let segments = three_segments(&machine).await;
            machine.fs.remove_file(&segments[gone]).await.unwrap();
            let error = machine.try_open().await.unwrap_err();
            assert!(matches!(error, Error::MissingSegment { .. }), "{error}");
            assert_eq!(path_of(&error), Some(&*segments[gone]));
            assert_eq!(error.action(), sq_storage::Action::Repair);
            assert_eq!(machine.segments().len(), 2);

            // If configured to, it serves the other segments.
            let bases = [0, 5, 8, 9];
            let mut machine = machine;
            machine.config.serve_around_missing = true;
            let mut log = machine.open().await;
            let lost = bases[gone]..bases[gone + 1];
            let damage = &log.recovery_report().damage;
            assert_eq!(
                (damage[0].offsets.clone(), &damage[0].path),
                (lost.clone(), &segments[gone])
            );
            assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 9);
            let newest = log.reader().find_max_timestamp().await.unwrap().unwrap();
            assert_eq!(newest.base_offset, if gone == 0 { 5 } else { 0 });
            let found = log.reader().find_by_timestamp(0).await.unwrap().unwrap();
            assert_eq!(found.base_offset, newest.base_offset);
            for offset in lost.clone() {
                assert_eq!(log.reader().skip_damage(offset).await.unwrap(), lost.end);
            }
            let left: Vec<_> = (0..=9).filter(|o| !lost.contains(o)).collect();
            assert_eq!(readable(&log.reader()).await, left);
            drop(log);
            assert_eq!(readable(&machine.open().await.reader()).await, left);
        }
    });
}

/// Opens a log whose newest segment is missing after a crash. Its length is unknown, so the log resumes at offset 8.
async fn around_the_newest(seed: u64) -> (Machine, Writer) {
    let mut machine = Machine::new(seed).with_segment_bytes(1100);
    let (log, segments) = of_three_segments(&machine).await;
    drop(log);
    machine.fs.remove_file(&segments[2]).await.unwrap();
    machine.config.serve_around_missing = true;
    machine.config.maintenance = MaintenanceMode::Handed;
    let log = machine.open().await;
    assert_eq!(log.next_offset(), 8);
    (machine, log)
}

async fn append_up_to(log: &mut Writer, end: u64) {
    for n in log.next_offset()..end {
        assert_eq!(log.append(None, &value(n), &[], 0).await.unwrap(), n);
    }
}

/// If the next file reused the missing segment's name, a crash before the manifest update would misattribute its
/// frames, and purging the lost segment would delete it.
#[test]
fn segment_after_a_missing_one_gets_a_distinct_name() {
    for purges in [false, true] {
        block_on(async {
            let (machine, mut log) = around_the_newest(39).await;
            append_up_to(&mut log, 11).await;
            if purges {
                log.purge_to(8).await.unwrap();
                log.removal().run().await.unwrap();
            }
            drop(log);
            machine.fs.process_crash();
            let kept = readable(&machine.open().await.reader()).await;
            assert_eq!(kept, (if purges { 8 } else { 0 }..11).collect::<Vec<_>>());
        });
    }
}

/// The same for a successor that was not renamed before a crash.
#[test]
fn successor_never_reuses_the_name_of_a_missing_segment() {
    block_on(async {
        let (machine, mut log) = around_the_newest(40).await;
        let successor = log.preparation(None).run().await.unwrap();
        log.arm(successor).unwrap();
        assert!(log.switch());
        append_up_to(&mut log, 10).await;
        for _ in 0..3 {
            drop(log);
            machine.fs.process_crash();
            log = machine.open().await;
            assert_eq!(readable(&log.reader()).await, (0..10).collect::<Vec<_>>());
        }
    });
}

/// A manifest entry claiming 2^64 - 1 bytes must not overflow the total size or make retention delete everything.
#[test]
fn huge_manifest_length_does_not_overflow_the_total_size() {
    block_on(async {
        let machine = Machine::new(41).with_segment_bytes(1100);
        three_segments(&machine).await;
        let path = format!("{DIR}/manifest");
        let mut manifest = ManifestContent::decode(&machine.fs.read_file(&path).unwrap());
        for seal in manifest.entries.iter_mut().filter_map(|e| e.seal.as_mut()) {
            seal.length = u64::MAX;
        }
        let manifest = manifest.encode().to_vec();
        machine.fs.write_file(&path, manifest).unwrap();
        let mut log = machine.open().await;
        assert_eq!(log.recovery_report().damage.len(), 2);
        let (totals, _) = crate::scrub::check(&machine, &log.reader()).await;
        assert_eq!((totals.segments, totals.bytes), (3, u64::MAX));
        let retention = Retention {
            max_bytes: Some(1 << 40),
            max_age: None,
        };
        log.apply_retention(&retention).await.unwrap();
        assert_eq!(readable(&log.reader()).await, (0..9).collect::<Vec<_>>());
    });
}

/// Flips a bit at byte `place` of every fourth of 1,000 records of 1 KB, then checks how much recovery reads.
async fn open_with_rot_all_over(place: u64, bit: u8) {
    let mut machine = Machine::new(42).with_segment_bytes(2 << 20);
    machine.config.recovery_point_bytes = 0;
    let mut log = machine.open().await;
    let mut damaged = Vec::new();
    for n in 0..1000 {
        let position = log.active_segment().map_or(32, |active| active.bytes);
        if n % 4 == 1 {
            damaged.push(position + place);
        }
        log.append(None, &[7; 1000], &[], 0).await.unwrap();
    }
    log.close().await.unwrap();
    for position in &damaged {
        machine.fs.flip_bit(segment(0), *position, bit).unwrap();
    }
    machine.fs.take_trace();
    let log = machine.open().await;
    assert_eq!(log.recovery_report().damage.len(), damaged.len());
    let trace = machine.fs.take_trace();
    let reads = trace.iter().filter(|op| op.kind == OpKind::ReadAt);
    let read: u64 = reads.map(|op| op.len).sum();
    assert!(read < 20 << 20, "{read} bytes were read of 1 MB");
}

#[test]
fn recovery_reads_do_not_grow_with_the_number_of_damaged_frames() {
    // Reading 2 MB after each damaged frame would make a widely corrupted segment take minutes to open.
    block_on(open_with_rot_all_over(80, 0));
}

#[test]
fn corrupt_frame_length_causes_no_large_read() {
    // One flipped bit makes a 1 KB frame claim 1 GB. That must not load the rest of the segment into memory.
    block_on(async {
        for bit in [4, 6] {
            open_with_rot_all_over(0, bit).await;
        }
    });
}

#[test]
fn max_timestamp_lookup_skips_damaged_records() {
    // The log must not appear empty when the record with the highest timestamp is corrupt.
    block_on(async {
        let machine = Machine::new(36);
        let mut log = machine.open().await;
        for n in 0..9 {
            log.append(None, &value(n), &[], 100 * n).await.unwrap();
        }
        let last = SEGMENT_HEADER_LEN + (0..8).map(frame_len).sum::<usize>();
        machine
            .fs
            .flip_bit(segment(0), last as u64 + 70, 3)
            .unwrap();
        let greatest = async |log: &Writer| {
            let found = log.reader().find_max_timestamp().await.unwrap();
            found.map(|frame| frame.base_offset)
        };
        assert_eq!(greatest(&log).await, Some(7));
        log.close_active_segment().await.unwrap();
        assert_eq!(greatest(&log).await, Some(7));
        drop(log);
        assert_eq!(greatest(&machine.open().await).await, Some(7));
    });
}

#[test]
fn short_sealed_segment_is_reported_as_damage() {
    block_on(async {
        let machine = Machine::new(28).with_segment_bytes(1100);
        let segments = three_segments(&machine).await;
        let mut bytes = machine.fs.read_file(&segments[1]).unwrap();
        bytes.pop();
        machine.fs.write_file(&segments[1], bytes).unwrap();
        let log = machine.open().await;
        let damage = &log.recovery_report().damage;
        assert_eq!((damage.len(), &damage[0].path), (1, &segments[1]));
        assert_eq!(damage[0].offsets, 7..8);
        assert!(matches!(damage[0].reason, DamageReason::Length { .. }));
        assert_eq!(readable(&log.reader()).await, [0, 1, 2, 3, 4, 5, 6, 8]);
    });
}

#[test]
fn empty_or_garbage_manifest_falls_back_to_a_full_scan() {
    // An empty manifest beside a valid log must not make recovery wipe the log.
    block_on(async {
        for bytes in [Vec::new(), b"SQMF".to_vec(), vec![0; 500], vec![0xff; 500]] {
            let machine = Machine::new(29).with_segment_bytes(1100);
            let segments = three_segments(&machine).await;
            machine
                .fs
                .write_file(format!("{DIR}/manifest"), bytes)
                .unwrap();
            let mut log = machine.open().await;
            assert_eq!(log.recovery_report().segments_scanned, 3);
            assert_eq!(
                values(&log.reader()).await,
                (0..9).map(value).collect::<Vec<_>>()
            );
            assert_eq!(machine.segments(), segments);
            // The next roll repairs the manifest.
            log.append(None, &vec![0; 800], &[], 0).await.unwrap();
            drop(log);
            assert_eq!(machine.open().await.recovery_report().segments_scanned, 1);
        }
    });
}

#[test]
fn every_flipped_bit_is_noticed_or_harmless() {
    // Covers every byte of every file, including headers and padding. Each acknowledged record is read back intact or
    // reported as damaged.
    let files = block_on(async {
        let machine = Machine::new(30).with_segment_bytes(1100);
        three_segments(&machine).await;
        machine
            .fs
            .files()
            .into_iter()
            .map(|p| (p.clone(), machine.fs.read_file(p).unwrap()))
            .collect::<Vec<_>>()
    });
    for (hit, (path, bytes)) in files.iter().enumerate() {
        for bit in sq_sim::test_sample(131, 0..bytes.len() * 8) {
            if bit / 8 > 1000 && bit % 97 != 0 {
                continue; // Within the padding a sample will do.
            }
            block_on(async {
                let machine = Machine::new(30).with_segment_bytes(1100);
                for (i, (path, bytes)) in files.iter().enumerate() {
                    let mut bytes = bytes.clone();
                    if i == hit {
                        bytes[bit / 8] ^= 1 << (bit % 8);
                    }
                    machine.fs.write_file(path, bytes).unwrap();
                }
                let log = machine.open().await;
                let found = readable(&log.reader()).await;
                assert_eq!(log.next_offset(), 9, "{} bit {bit}", path.display());
                assert!(found.len() >= 8, "{} bit {bit}: {found:?}", path.display());
            });
        }
    }
}

#[test]
fn corruption_before_a_later_frame_is_damage_not_a_torn_write() {
    block_on(async {
        let machine = Machine::new(31);
        let mut log = machine.open().await;
        for n in 0..5 {
            log.append(None, &value(n), &[], 0).await.unwrap();
        }
        log.mark().await.unwrap();
        drop(log);
        let before = machine.fs.read_file(segment(0)).unwrap();
        let manifest = PathBuf::from(DIR).join("manifest");
        let listed = machine.fs.read_file(&manifest).unwrap();
        for hit in 0..5 {
            let at = SEGMENT_HEADER_LEN + (0..hit).map(frame_len).sum::<usize>() + 70;
            machine.fs.write_file(segment(0), before.clone()).unwrap();
            machine.fs.flip_bit(segment(0), at as u64, 3).unwrap();
            let mut log = machine.open().await;
            let damage = log.recovery_report().damage.clone();
            assert_eq!((damage.len(), damage[0].offsets.clone()), (1, hit..hit + 1));
            assert_eq!(
                (&damage[0].path, damage[0].position),
                (&segment(0), (at - 70) as u64)
            );
            let left: Vec<_> = (0..5).filter(|o| *o != hit).collect();
            assert_eq!(readable(&log.reader()).await, left);
            assert_eq!(
                machine.fs.read_file(segment(0)).unwrap()[at],
                before[at] ^ 8
            );
            // The log continues in a new file and reopens unchanged.
            assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 5);
            drop(log);
            let log = machine.open().await;
            assert_eq!(readable(&log.reader()).await.len(), 5);
            assert_eq!(log.next_offset(), 6);
            drop(log);
            machine.fs.remove_file(&segment(5)).await.unwrap();
            machine.fs.write_file(&manifest, listed.clone()).unwrap();

            // Whole sectors of zeros hide nothing either.
            let mut zeroed = before.clone();
            zeroed[at - 70..SEGMENT_HEADER_LEN + (0..5).map(frame_len).sum::<usize>()].fill(0);
            machine.fs.write_file(segment(0), zeroed).unwrap();
            let log = machine.open().await;
            assert_eq!(log.recovery_report().damage[0].offsets, hit..5);
            assert_eq!(readable(&log.reader()).await, (0..hit).collect::<Vec<_>>());
            assert_eq!(log.next_offset(), 5);
        }
    });
}

/// A record holds 10 MiB of zeros, its header is corrupted, and the frame size limit is then lowered. The zeros must
/// not pass for the log end, or later offsets would be reassigned.
#[test]
fn corrupt_frame_above_the_current_size_limit_is_not_a_torn_write() {
    block_on(async {
        // Corrupt its offset, then its length, which shrinks to a fifth.
        for (byte, bit) in [(20, 0), (1, 7)] {
            let mut machine = Machine::new(45).with_segment_bytes(64 << 20);
            machine.config.max_frame_bytes = 64 << 20;
            let mut log = machine.open().await;
            log.append(None, &value(0), &[], 0).await.unwrap();
            log.append(None, &vec![0; 10 << 20], &[], 0).await.unwrap();
            log.append(None, &value(2), &[], 0).await.unwrap();
            drop(log);
            let at = (SEGMENT_HEADER_LEN + frame_len(0) + byte) as u64;
            machine.fs.flip_bit(segment(0), at, bit).unwrap();
            machine.config.max_frame_bytes = 1 << 20;
            let log = machine.open().await;
            let damage = &log.recovery_report().damage;
            assert_eq!((damage.len(), damage[0].offsets.clone()), (1, 1..2));
            assert_eq!(log.next_offset(), 3);
        }
    });
}

#[test]
fn corruption_after_open_leaves_adjacent_records_readable() {
    // The index, one entry per 32 KiB, predates the damage. A reader that scans from an entry into the damage must
    // still reach the frames after it.
    for sealed in [false, true] {
        block_on(async {
            let machine = Machine::new(35);
            let mut log = machine.open().await;
            for n in 0..9 {
                log.append(None, &value(n), &[], 100 * n).await.unwrap();
            }
            let reader = log.reader();
            if sealed {
                log.close_active_segment().await.unwrap();
            }
            assert_eq!(readable(&reader).await.len(), 9);
            for hit in [4, 5, 0, 8] {
                let at = SEGMENT_HEADER_LEN + (0..hit).map(frame_len).sum::<usize>() + 70;
                machine.fs.flip_bit(segment(0), at as u64, 3).unwrap();
            }
            assert_eq!(readable(&reader).await, [1, 2, 3, 6, 7]);
            for (from, next) in [(0, 1), (1, 1), (4, 6), (5, 6), (8, 9)] {
                assert_eq!(reader.skip_damage(from).await.unwrap(), next);
            }
            for (wanted, expected) in [(0, 1), (250, 3), (301, 6), (700, 7)] {
                let found = reader.find_by_timestamp(wanted).await.unwrap();
                assert_eq!(found.unwrap().base_offset, expected, "{wanted}");
            }
            assert_eq!(reader.find_by_timestamp(701).await.unwrap(), None);
        });
    }
}

#[test]
fn manifest_entry_of_a_segment_proves_the_previous_segments_end() {
    // The older segment's last record and the manifest entry with its end are both corrupt. The newer one is empty, so
    // only its entry proves that everything before it was acknowledged.
    block_on(async {
        let machine = Machine::new(37).with_segment_bytes(1100);
        let mut log = machine.open().await;
        for n in 0..5 {
            log.append(None, &value(n), &[], 0).await.unwrap();
        }
        let crash = Fault::new(Effect::Crash { bytes: 0 }).on(&[OpKind::WriteAt]);
        machine
            .fs
            .inject(crash.path(PathPattern::Exactly(segment(5))).skip(1));
        log.append(None, &value(5), &[], 0).await.unwrap_err();
        drop(log);
        machine.fs.power_loss(Keep::None);
        let at = SEGMENT_HEADER_LEN + (0..4).map(frame_len).sum::<usize>() + 70;
        machine.fs.flip_bit(segment(0), at as u64, 3).unwrap();
        // The older segment's first entry follows the header.
        let manifest = PathBuf::from(DIR).join("manifest");
        machine
            .fs
            .overwrite(&manifest, 8 + 64 + 29, &[8, 8])
            .unwrap();
        for _ in 0..2 {
            let log = machine.open().await;
            let damage = &log.recovery_report().damage;
            assert_eq!((damage.len(), damage[0].offsets.clone()), (1, 4..5));
            assert_eq!(damage[0].evidence, Evidence::Manifest(5));
            assert_eq!(log.next_offset(), 5);
        }
    });
}

#[test]
fn timestamps_are_found_past_damage() {
    block_on(async {
        let machine = Machine::new(33);
        let mut log = machine.open().await;
        for n in 0..9 {
            log.append(None, &value(n), &[], 100 * n).await.unwrap();
        }
        log.mark().await.unwrap();
        drop(log);
        let at = SEGMENT_HEADER_LEN + (0..4).map(frame_len).sum::<usize>() + 70;
        machine.fs.flip_bit(segment(0), at as u64, 3).unwrap();
        for _ in 0..2 {
            let mut log = machine.open().await;
            for (wanted, expected) in [(0, 0), (250, 3), (301, 5), (400, 5), (800, 8)] {
                let found = log.reader().find_by_timestamp(wanted).await.unwrap();
                assert_eq!(found.unwrap().base_offset, expected, "{wanted}");
            }
            log.close_active_segment().await.unwrap();
        }
    });
}

#[test]
fn bad_segment_header_fails_open_unless_the_manifest_lists_it() {
    block_on(async {
        let machine = Machine::new(34);
        let mut log = machine.open().await;
        log.append(None, &value(0), &[], 0).await.unwrap();
        drop(log);
        machine.fs.flip_bit(segment(0), 5, 1).unwrap();
        let log = machine.open().await;
        assert!(matches!(
            log.recovery_report().damage[0].reason,
            DamageReason::Header(_)
        ));
        assert_eq!(readable(&log.reader()).await, [0]);
        drop(log);
        machine
            .fs
            .remove_file(Path::new(DIR).join("manifest").as_path())
            .await
            .unwrap();
        let error = machine.try_open().await.unwrap_err();
        assert!(matches!(error, Error::SegmentHeader { .. }), "{error}");
    });
}

#[test]
fn another_topics_directory_fails_open_despite_its_manifest() {
    block_on(async {
        let machine = Machine::new(34);
        let mut log = machine.open_as("orders", 0).await.unwrap();
        log.append(None, &value(0), &[], 0).await.unwrap();
        log.close().await.unwrap();
        let (from, to) = (Path::new("/data/orders"), Path::new("/data/payments"));
        machine.fs.rename(from, to).await.unwrap();
        let error = machine.open_as("payments", 0).await.unwrap_err();
        assert!(matches!(error, Error::SegmentHeader { .. }), "{error}");
    });
}

#[test]
fn a_header_only_segment_is_no_damage() {
    // A clean restart must not report an empty active segment as corrupt.
    block_on(async {
        for bytes in [file([]), file([])[..10].to_vec(), Vec::new(), vec![0; 8192]] {
            let machine = Machine::new(32);
            machine.fs.write_file(segment(0), bytes).unwrap();
            let mut log = machine.open().await;
            assert_eq!(log.next_offset(), 0);
            assert_eq!(log.recovery_report().unacknowledged_tail, None);
            let mut oracle = Oracle::default();
            oracle.append(&mut log, value(0)).await.unwrap();
            assert_eq!(machine.segments(), [segment(0)], "it was continued");
            drop(log);
            machine.fs.power_loss(Keep::None);
            oracle.check(&machine.open().await).await;
        }
    });
}

#[test]
fn write_persisted_out_of_order_is_discarded_and_the_log_opens() {
    // Two appends reached the disk out of order before a power loss, leaving zeros in place of the first.
    block_on(async {
        let machine = Machine::new(61);
        let frames: Vec<_> = [20, 4_000, 4_242]
            .iter()
            .zip(0..)
            .map(|(len, n)| frame(1, 0, n, n.min(1), &vec![b'x'; *len]))
            .collect();
        let mut bytes = file(frames.iter().cloned());
        let lost = bytes.len() - frames[1].len() - frames[2].len();
        bytes[lost..lost + frames[1].len()].fill(0);
        machine.fs.write_file(segment(0), bytes).unwrap();
        for _ in 0..2 {
            let log = machine.open().await;
            assert_eq!(log.recovery_report().damage, []);
            assert_eq!(log.next_offset(), 1);
        }
        let mut log = machine.open().await;
        assert_eq!(log.append(None, b"next", &[], 0).await.unwrap(), 1);
        drop(log);
        let log = machine.open().await;
        assert_eq!(log.next_offset(), 2);
        assert_eq!(values(&log.reader()).await[1], b"next");
    });
}

/// Damage to a closed log's last file.
#[derive(Clone, Copy, Debug)]
enum Lost {
    /// The file ends in the middle of a frame.
    Half,
    /// Zeros from a frame onward.
    Zeroed,
    /// The file is empty.
    All,
}

impl Lost {
    /// Damages a file in which a record begins at `position`.
    fn strike(self, machine: &Machine, path: &Path, position: usize) {
        let mut bytes = machine.fs.read_file(path).unwrap();
        match self {
            Self::Half => bytes.truncate(position + 10),
            Self::Zeroed => bytes[position..].fill(0),
            Self::All => bytes.clear(),
        }
        machine.fs.write_file(path, bytes).unwrap();
    }
}

#[test]
fn loss_after_a_clean_close_is_reported_and_offsets_are_not_reused() {
    // The last segment loses its tail after a clean shutdown, as in a restore from an older copy. Treating that as a
    // torn write would reassign offsets that consumers have read.
    for lost in [Lost::Half, Lost::Zeroed, Lost::All] {
        for purged in [0, 3] {
            block_on(async {
                let machine = Machine::new(90);
                let mut log = machine.open().await;
                append_up_to(&mut log, 10).await;
                log.purge_to(purged).await.unwrap();
                log.close().await.unwrap();
                let lengths = (0..6).map(frame_len).sum::<usize>();
                lost.strike(&machine, &segment(0), SEGMENT_HEADER_LEN + lengths);

                let readable = if matches!(lost, Lost::All) { purged } else { 6 };
                let mut log = machine.open().await;
                let damage = log.recovery_report().damage.clone();
                let said: Vec<_> = damage
                    .iter()
                    .map(|d| (d.offsets.clone(), d.evidence))
                    .collect();
                assert_eq!(said, [(readable..10, Evidence::Manifest(10))], "{lost:?}");
                assert_eq!(damage[0].path, segment(0));
                assert_eq!(log.append(None, &value(10), &[], 0).await.unwrap(), 10);
                log.close().await.unwrap();

                let log = machine.open().await;
                let reader = log.reader();
                assert_eq!((log.next_offset(), reader.start_offset()), (11, purged));
                for offset in purged..11 {
                    let read = reader.read(offset, 1).await;
                    match offset {
                        10 => assert_eq!(read.unwrap()[0].base_offset, 10),
                        _ if offset < readable => assert_eq!(read.unwrap()[0].base_offset, offset),
                        _ => assert!(matches!(read, Err(ReadError::Damaged { .. })), "{read:?}"),
                    }
                }
            });
        }
    }
}

#[test]
fn truncation_after_a_clean_close_is_not_reported_as_damage() {
    block_on(async {
        let machine = Machine::new(91);
        let mut log = machine.open().await;
        append_up_to(&mut log, 10).await;
        log.close().await.unwrap();
        let mut log = machine.open().await;
        log.truncate_from(4).await.unwrap();
        drop(log);
        let log = machine.open().await;
        assert_eq!(
            (log.next_offset(), &log.recovery_report().damage[..]),
            (4, &[][..])
        );
        log.close().await.unwrap();
        let log = machine.open().await;
        assert_eq!(
            (log.next_offset(), &log.recovery_report().damage[..]),
            (4, &[][..])
        );
    });
}

/// Zeroes a ten-record log from the seventh record on, and returns the next offset after reopening.
async fn after_a_loss(machine: &Machine) -> u64 {
    machine.fs.clear_faults();
    machine.fs.set_free_space(None);
    let lengths = (0..6).map(frame_len).sum::<usize>();
    Lost::Zeroed.strike(machine, &segment(0), SEGMENT_HEADER_LEN + lengths);
    machine.open().await.next_offset()
}

#[test]
fn close_fails_if_the_end_offset_cannot_be_recorded() {
    // Close must report a failed manifest write, because a later loss would then look like a crash.
    for errno in [Errno::Io, Errno::NoSpace] {
        block_on(async {
            let machine = Machine::new(93);
            let mut log = machine.open().await;
            append_up_to(&mut log, 10).await;
            let failing = Fault::new(Effect::Fail(errno)).on(&[OpKind::WriteAt, OpKind::CreateNew]);
            machine.fs.inject(
                failing
                    .path(PathPattern::Under(DIR.into()))
                    .skip(1)
                    .always(),
            );
            log.close().await.unwrap_err();
            assert_eq!(after_a_loss(&machine).await, 6);
        });
    }
    // Failed cleanup does not fail the close, and a full disk leaves room for it.
    for is_full in [false, true] {
        block_on(async {
            let mut machine = Machine::new(94);
            machine.config.maintenance = MaintenanceMode::Handed;
            let _reserve = with_reserve(&mut machine, 100_000).await;
            let mut log = machine.open().await;
            append_up_to(&mut log, 10).await;
            if is_full {
                machine.fs.set_free_space(Some(0));
            } else {
                let unwanted = log.preparation(None).run().await.unwrap();
                drop(unwanted);
                let failing = Fault::new(Effect::Fail(Errno::Io));
                let failing = failing.on(&[OpKind::SetLen, OpKind::RemoveFile]);
                machine.fs.inject(failing.always());
            }
            log.close().await.unwrap();
            assert_eq!(after_a_loss(&machine).await, 10);
        });
    }
}

#[test]
fn close_persists_the_end_offset_after_an_interrupted_close() {
    let mut crashes = 0;
    for operations in 0..20 {
        block_on(async {
            let machine = Machine::new(95);
            let mut log = machine.open().await;
            append_up_to(&mut log, 10).await;
            machine.fs.crash_after(operations);
            let _ = log.close().await;
            if !is_crash(&machine.fs) {
                return;
            }
            crashes += 1;
            machine.fs.process_crash();
            machine.fs.crash_after(u64::MAX);
            machine.open().await.close().await.unwrap();
            machine.fs.power_loss(Keep::None);
            let next = after_a_loss(&machine).await;
            assert_eq!(next, 10, "crashed after {operations}");
        });
    }
    assert!(crashes > 3);
}
