//! The manifest across versions of its format.

use std::path::Path;

use sq_sim::{Effect, Fault, OpKind};
use sq_storage::wal::manifest::ManifestContent;
use sq_storage::{Action, Error};

use crate::oracle::Oracle;
use crate::support::{DIR, Machine, Writer, block_on, segment, value};

/// The same manifest as version 1 wrote it.
fn as_version_1(manifest: &[u8]) -> Vec<u8> {
    let mut old = b"SQMF\x00\x01\x00\x00".to_vec();
    for line in manifest[8..].as_chunks::<64>().0 {
        let sealed = line[0] == 2;
        let flags = line[1] & 1;
        let mut fields = [&[line[0], flags], &line[2..24], &[0; 20]].concat();
        if sealed {
            fields[24..40].copy_from_slice(&line[24..40]);
        }
        let crc = crc32fast::hash(&fields);
        old.extend(fields);
        old.extend(crc.to_be_bytes());
    }
    old
}

/// A log of several segments, and its oracle.
async fn rolled() -> (Machine, Writer, Oracle) {
    let machine = Machine::new(51).with_segment_bytes(900);
    let mut oracle = Oracle::default();
    let mut log = machine.open().await;
    for n in 0..12 {
        oracle.append(&mut log, value(n)).await.unwrap();
    }
    (machine, log, oracle)
}

#[test]
fn version_1_manifest_is_trusted_and_upgraded() {
    block_on(async {
        let (machine, log, mut oracle) = rolled().await;
        drop(log);
        let path = format!("{DIR}/manifest");
        let new = machine.fs.read_file(&path).unwrap();
        let old = as_version_1(&new);
        assert!(ManifestContent::decode(&old).is_intact());
        machine.fs.write_file(&path, old).unwrap();

        let mut log = machine.open().await;
        let report = log.recovery_report();
        assert_eq!(
            report.segments_scanned, 1,
            "sealed ones are taken by its word"
        );
        assert_eq!(
            (report.damaged_manifest_lines, &report.damage[..]),
            (0, &[][..])
        );
        oracle.check(&log).await;
        log.close_active_segment().await.unwrap();
        drop(log);
        let written = machine.fs.read_file(&path).unwrap();
        assert_eq!(written[..8], *b"SQMF\x00\x02\x00\x00");
        let content = ManifestContent::decode(&written);
        assert!(content.is_intact() && !content.is_older);
        assert_eq!(content.entries.len(), machine.segments().len());
        let last = content.entries.last().and_then(|e| e.seal).unwrap();
        assert_eq!(last.end_offset, oracle.end());
        assert!(last.times.is_some(), "what was written here has its times");
        oracle.check(&machine.open().await).await;
    });
}

#[test]
fn seal_records_max_timestamp_and_last_append_time() {
    block_on(async {
        let machine = Machine::new(52);
        let mut log = machine.open().await;
        let wall = sq_sim::Clock::wall_ms(&machine.clock);
        log.append(None, b"a", &[], 700).await.unwrap();
        machine.clock.advance(std::time::Duration::from_secs(5));
        log.append(None, b"b", &[], 300).await.unwrap();
        machine.clock.advance(std::time::Duration::from_secs(5));
        log.close_active_segment().await.unwrap();
        drop(log);
        let sealed_as = || {
            let manifest = machine.fs.read_file(format!("{DIR}/manifest")).unwrap();
            let seal = ManifestContent::decode(&manifest).entries[0].seal.unwrap();
            seal.times.map(|t| (t.max_timestamp_ms, t.last_append_ms))
        };
        assert_eq!(sealed_as(), Some((700, wall + 5_000)));
        // Without the manifest, it is recovered from the frames.
        machine.fs.delete_file(format!("{DIR}/manifest")).unwrap();
        let mut log = machine.open().await;
        log.close_active_segment().await.unwrap();
        log.append(None, b"c", &[], 0).await.unwrap();
        drop(log);
        assert_eq!(machine.segments().first(), Some(&segment(0)));
        assert_eq!(sealed_as(), Some((700, wall + 5_000)));
    });
}

#[test]
fn bit_flip_rereading_a_torn_manifest_restores_no_purged_records() {
    // A torn manifest is read twice at open. A bit flipped in the log start entry on the second read must not restore
    // purged records.
    block_on(async {
        let (machine, mut log, mut oracle) = rolled().await;
        oracle.purge_to(&mut log, 1).await.unwrap();
        drop(log);
        let path = format!("{DIR}/manifest");
        let mut torn = machine.fs.read_file(&path).unwrap();
        torn.extend([1; 30]);
        machine.fs.write_file(&path, torn).unwrap();
        for reading in 0..2 {
            for _ in 0..40 {
                let flip = Fault::new(Effect::FlipBitOfRead).on(&[OpKind::ReadAt]);
                let flip = flip.path_ends_with("manifest").skip(reading);
                machine.fs.inject(flip);
                let log = machine.open().await;
                oracle.check(&log).await;
            }
        }
    });
}

/// A flipped header bit must not discard the entries after it. That would silently restore truncated and purged
/// records, and the next rewrite would make it permanent.
#[test]
fn damaged_header_restores_no_truncated_or_purged_records() {
    for bit in 0..64 {
        block_on(async {
            let (machine, mut log, mut oracle) = rolled().await;
            oracle.truncate_from(&mut log, 10).await.unwrap();
            oracle.purge_to(&mut log, 5).await.unwrap();
            drop(log);
            let path = format!("{DIR}/manifest");
            machine
                .fs
                .flip_bit(&path, bit / 8, (bit % 8) as u8)
                .unwrap();
            for damaged in [1, 0] {
                let mut log = machine.open().await;
                oracle.check(&log).await;
                let report = log.recovery_report();
                assert_eq!(report.damaged_manifest_lines, damaged, "bit {bit}");
                // The log continues in a new segment, whose entry repairs the manifest.
                oracle.append(&mut log, value(12)).await.unwrap();
            }
        });
    }
}

/// Treating a newer manifest as missing would lose what only it records.
#[test]
fn a_manifest_of_a_later_version_is_refused_and_left_as_it_is() {
    block_on(async {
        let (machine, log, _) = rolled().await;
        drop(log);
        let path = format!("{DIR}/manifest");
        let mut later = machine.fs.read_file(&path).unwrap();
        later[5] = 3;
        later.extend([6; 64]);
        machine.fs.write_file(&path, later.clone()).unwrap();
        let error = machine.try_open().await.unwrap_err();
        assert!(
            matches!(error, Error::ManifestVersion { version: 3, .. }),
            "{error}"
        );
        assert_eq!(error.action(), Action::Repair);
        assert_eq!(machine.fs.read_file(&path).unwrap(), later);
    });
}

#[test]
fn replaced_manifest_is_not_appended_to_at_a_stale_length() {
    // The manifest is reopened for each entry, and a cancelled rewrite may replace it at any time. Appending at the old
    // length would overwrite entries or leave a hole.
    block_on(async {
        for lines in [1, 40] {
            let (machine, mut log, mut oracle) = rolled().await;
            let path = format!("{DIR}/manifest");
            let known = machine.fs.read_file(&path).unwrap();
            let line = &known[8..72];
            let other = [&known[..8], &line.repeat(lines)].concat();
            assert_ne!(other.len(), known.len());
            machine.fs.write_file(&path, other).unwrap();
            oracle.append(&mut log, value(12)).await.unwrap();
            log.close_active_segment().await.unwrap().unwrap();
            drop(log);
            let content = ManifestContent::decode(&machine.fs.read_file(&path).unwrap());
            assert!(content.is_intact(), "{content:?}");
            assert_eq!(content.entries.len(), machine.segments().len());
            assert!(content.entries.iter().all(|entry| entry.seal.is_some()));
            oracle.check(&machine.open().await).await;
        }
    });
}

#[test]
fn manifest_stays_bounded_across_repeated_reopens() {
    block_on(async {
        let machine = Machine::new(6);
        let mut log = machine.open().await;
        log.append(None, b"only", &[], 0).await.unwrap();
        log.close().await.unwrap();
        let mut longest = 0;
        for _ in 0..600 {
            machine.open().await.close().await.unwrap();
            let manifest = machine.fs.read_file(Path::new(DIR).join("manifest"));
            longest = longest.max(manifest.unwrap().len());
        }
        assert!((10_000..20_000).contains(&longest), "{longest}");
    });
}

#[test]
fn one_damaged_byte_changes_nothing_that_the_manifest_says() {
    block_on(async {
        let (machine, mut log, mut oracle) = rolled().await;
        oracle.truncate_from(&mut log, 10).await.unwrap();
        oracle.purge_to(&mut log, 5).await.unwrap();
        oracle.append(&mut log, value(12)).await.unwrap();
        log.close().await.unwrap();
        let good = machine.fs.read_file(format!("{DIR}/manifest")).unwrap();
        let mut expected = ManifestContent::decode(&good);
        expected.damaged_lines = 1;
        for at in 0..good.len() {
            for bits in [1, 3, 0xff] {
                let mut damaged = good.clone();
                damaged[at] ^= bits;
                assert_eq!(ManifestContent::decode(&damaged), expected, "byte {at}");
            }
        }
    });
}
