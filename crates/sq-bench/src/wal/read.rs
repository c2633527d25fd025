//! Reading a log from its first record to its last, from the page cache.

use std::path::Path;

use anyhow::{Result, ensure};
use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use rustix::io::pread;

use super::Bench;
use super::sq::{SEGMENT_BYTES, batch, runtime, writer};
use crate::stats::{float, median};
use crate::table::{Row, Table, Target, Unit};
use crate::time::now;

/// Steps of a round: plain, with a checksum of each record, and sq.
pub(super) const STEPS: u64 = 3;

/// Bytes per read.
const AT_A_TIME: usize = 1 << 20;

pub(super) fn run(bench: &Bench, table: &mut Table) -> Result<()> {
    let dir = bench.dir("read")?;
    let mut log = writer(dir.path(), SEGMENT_BYTES)?;
    let runtime = runtime()?;
    let value = Bytes::from(bench.value.clone());
    let one = batch(&[value])?;
    let batches = vec![one; 1024];
    let mut records = 0;
    while records * (super::RECORD_BYTES as u64) < bench.bytes {
        records += runtime.block_on(log.append_batches(&batches))? as u64;
    }
    // Reopen so that nothing is cached in the log.
    runtime.block_on(log.close())?;
    let log = writer(dir.path(), SEGMENT_BYTES)?;
    let (mut plains, mut by_record, mut ours) = (Vec::new(), Vec::new(), Vec::new());
    warm(log.dir())?;
    for _ in 0..bench.rounds {
        bench.run.step("plain reads");
        plains.push(plain(log.dir(), AT_A_TIME)?);
        bench.run.step("plain reads, a checksum a record");
        by_record.push(plain(log.dir(), super::RECORD_BYTES)?);
        bench.run.step("sq's reader");
        let reader = log.reader();
        let begun = now();
        let (mut bytes, mut next) = (0, 0);
        while next < records {
            let frames = runtime.block_on(reader.read(next, AT_A_TIME))?;
            ensure!(!frames.is_empty(), "nothing at offset {next}");
            for frame in frames {
                bytes += frame.payload.len() as u64;
                next = frame.end_offset();
            }
        }
        ours.push(float(bytes) / 1e6 / now().duration_since(begun).as_secs_f64());
    }
    let ratio = |plains: &[f64]| {
        let ratios = ours.iter().zip(plains).map(|(ours, plain)| ours / plain);
        median(ratios.collect::<Vec<_>>())
    };
    let unit = Unit::MegabytesPerSecond;
    table.push(
        Row::new("read from start to end, sq vs pread and CRC-32")
            .beside(median(plains.clone()), unit)
            .figure(median(ours.clone()), unit)
            .judge(ratio(&plains), Unit::Times, Target::AtLeast(0.5))
            .note(format!("{} MiB, warm", bench.bytes >> 20)),
    );
    table.push(
        Row::new("... vs pread and a CRC-32 of each record")
            .beside(median(by_record.clone()), unit)
            .ratio(ratio(&by_record)),
    );
    Ok(())
}

/// Reads the files with the log's checksum over chunks of `checked` bytes. Returns MB/s.
fn plain(dir: &Path, checked: usize) -> Result<f64> {
    let mut buffer = vec![0; AT_A_TIME];
    let begun = now();
    let mut bytes = 0;
    for path in crate::machine::files(dir)? {
        bytes += read_through(&path, &mut buffer, checked)?;
    }
    Ok(float(bytes) / 1e6 / now().duration_since(begun).as_secs_f64())
}

/// Loads a directory tree into the page cache, which direct writes bypassed.
pub(super) fn warm(dir: &Path) -> Result<()> {
    let mut buffer = vec![0; AT_A_TIME];
    for path in crate::machine::files(dir)? {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        if rustix::fs::open(&path, flags, Mode::empty()).is_ok() {
            warm(&path)?;
        } else {
            read_through(&path, &mut buffer, AT_A_TIME)?;
        }
    }
    Ok(())
}

/// Reads a file, checksumming chunks of `checked` bytes, and returns its length.
fn read_through(path: &Path, buffer: &mut [u8], checked: usize) -> Result<u64> {
    let file = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    let mut at = 0;
    loop {
        let read = pread(&file, &mut *buffer, at)?;
        let taken = buffer.get(..read).unwrap_or_default();
        if taken.is_empty() {
            return Ok(at);
        }
        for piece in taken.chunks(checked) {
            std::hint::black_box(crc32fast::hash(piece));
        }
        at += read as u64;
    }
}
