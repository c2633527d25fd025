//! The disk floor: the minimum cost of one durable append.
//!
//! It is a `pwrite` and an `fdatasync` into a zero-filled file, so no file metadata changes.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use rustix::io::pwrite;

use crate::stats::{Latencies, Summary};

/// The file size. Appends wrap around at its end.
pub(crate) const FILE_BYTES: u64 = 64 << 20;

/// The size of a file that is allocated but unwritten.
const FRESH_FILE_BYTES: u64 = 2 << 30;

/// A file to append to.
#[derive(Debug)]
pub(crate) struct Floor {
    file: OwnedFd,
    bytes: u64,
    position: u64,
}

/// The result of one round of appends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FloorRound {
    pub(crate) latency: Summary,
    pub(crate) appends_per_second: f64,
}

impl FloorRound {
    /// Summarizes sequential appends.
    pub(crate) fn of(appends: &Latencies) -> Self {
        Self {
            latency: appends.summary(),
            appends_per_second: appends.per_second(),
        }
    }

    /// Each figure's median over the rounds.
    pub(crate) fn median(rounds: &[Self]) -> Self {
        let latencies: Vec<_> = rounds.iter().map(|round| round.latency).collect();
        Self {
            latency: Summary::median(&latencies),
            appends_per_second: crate::stats::median(rounds.iter().map(|r| r.appends_per_second)),
        }
    }
}

impl Floor {
    /// Writes the file in `dir`, and syncs it.
    pub(crate) fn create(dir: &Path) -> Result<Self> {
        let file = create(&dir.join("floor"))?;
        let zeros = vec![0; 1 << 20];
        for at in (0..FILE_BYTES).step_by(zeros.len()) {
            write_all(&file, &zeros, at)?;
        }
        rustix::fs::fsync(&file)?;
        Ok(Self {
            file,
            bytes: FILE_BYTES,
            position: 0,
        })
    }

    /// Creates an allocated but unwritten file in `dir`, like the space a log grows into. It is deleted on close.
    pub(crate) fn fresh(dir: &Path) -> Result<Self> {
        let path = dir.join("fresh");
        let file = create(&path)?;
        rustix::fs::unlink(&path)?;
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, FRESH_FILE_BYTES)?;
        rustix::fs::fsync(&file)?;
        Ok(Self {
            file,
            bytes: FRESH_FILE_BYTES,
            position: 0,
        })
    }

    /// Appends and syncs `block` repeatedly for `duration`.
    pub(crate) fn round(&mut self, block: &[u8], duration: Duration) -> Result<FloorRound> {
        let mut latencies = Latencies::new()?;
        latencies.record_for(duration, || self.append(block))?;
        Ok(FloorRound::of(&latencies))
    }

    /// Appends `block` durably.
    pub(crate) fn append(&mut self, block: &[u8]) -> Result<()> {
        self.append_all(&[block])
    }

    /// Appends some blocks with one sync.
    pub(crate) fn append_all(&mut self, blocks: &[impl AsRef<[u8]>]) -> Result<()> {
        for block in blocks {
            let block = block.as_ref();
            let len = block.len() as u64;
            if self.position + len > self.bytes {
                self.position = 0;
            }
            write_all(&self.file, block, self.position)?;
            self.position += len;
        }
        rustix::fs::fdatasync(&self.file)?;
        Ok(())
    }
}

pub(crate) fn create(path: &Path) -> Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
        .with_context(|| path.display().to_string())
}

pub(crate) fn write_all(file: &OwnedFd, mut bytes: &[u8], mut at: u64) -> Result<()> {
    while !bytes.is_empty() {
        let written = pwrite(file, bytes, at)?;
        anyhow::ensure!(written > 0, "nothing was written");
        bytes = bytes.get(written..).unwrap_or_default();
        at += written as u64;
    }
    Ok(())
}
