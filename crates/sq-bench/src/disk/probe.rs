//! Measures a modelled disk through its file system, without limits and with them.

use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};
use memmap2::MmapMut;
use rustix::fs::{FallocateFlags, OFlags};

use super::image::OPERATION_BYTES;
use super::{Disk, Limits, Spec};
use crate::floor::{create, write_all};
use crate::stats::{Latencies, per_second};
use crate::table::grouped;
use crate::time::now;

const FILE_BYTES: u64 = 128 << 20;
const SMALL_BYTES: u32 = 4_096;
const WRITERS: usize = 32;
const PERIOD: Duration = Duration::from_millis(300);

struct Speed {
    sync_ms: f64,
    iops: f64,
    bandwidth: f64,
}

impl fmt::Display for Speed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (iops, megabytes) = (grouped(self.iops), grouped(self.bandwidth / 1e6));
        write!(
            f,
            "{:.2} ms, {iops} IOPS and {megabytes} MB/s",
            self.sync_ms
        )
    }
}

/// Describes the model, of which a run uses `disks` at a time.
pub(crate) fn describe(disk: &Disk, spec: Spec, disks: u8) -> Result<String> {
    let path = disk.dir().join("probe");
    let file = create(&path)?;
    rustix::fs::unlink(&path)?;
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, FILE_BYTES)?;
    rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)?;
    let ceiling = speed(disk, &file, None)?;
    let measured = speed(disk, &file, Some(spec.limits))?;
    let wanted = Speed {
        sync_ms: spec.limits.latency.as_secs_f64() * 1e3,
        iops: spec.limits.iops.get().into(),
        bandwidth: spec.limits.bandwidth(),
    };
    let headroom = (ceiling.iops / wanted.iops).min(ceiling.bandwidth / wanted.bandwidth);
    let warning = if headroom < disks.into() {
        " That is less than this run's disks allow in total, so the model may limit the figures."
    } else {
        ""
    };
    Ok(format!(
        "Modelled disk: {} with {wanted}. It measured {measured}. Its ceiling without limits was {ceiling}.{warning}",
        spec.file_system.name()
    ))
}

fn speed(disk: &Disk, file: &OwnedFd, limits: Option<Limits>) -> Result<Speed> {
    // Setting the limits again takes away the burst that the disk has saved.
    let rate = |bytes, most| {
        disk.limit(limits)
            .and_then(|()| writes_per_second(file, bytes, most))
    };
    // One pass, because a broker mostly writes to memory that the model has yet to allocate.
    let large = rate(OPERATION_BYTES, FILE_BYTES / u64::from(OPERATION_BYTES))?;
    let iops = rate(SMALL_BYTES, u64::MAX)?;
    let (block, mut syncs) = (block(SMALL_BYTES)?, Latencies::new()?);
    rustix::fs::fsync(file)?;
    syncs.record_for(PERIOD / 3, || {
        write_all(file, &block, 0)?;
        Ok(rustix::fs::fdatasync(file)?)
    })?;
    Ok(Speed {
        sync_ms: syncs.summary().p50 / 1e3,
        iops,
        bandwidth: large * f64::from(OPERATION_BYTES),
    })
}

fn writes_per_second(file: &OwnedFd, bytes: u32, most: u64) -> Result<f64> {
    let (block, began, count) = (block(bytes)?, now(), AtomicU64::new(0));
    let write = || {
        while now() - began < PERIOD && count.load(Relaxed) < most {
            // Small writes are apart, so that the kernel cannot merge them.
            let position = count.fetch_add(1, Relaxed) * u64::from(OPERATION_BYTES);
            write_all(file, &block, position % FILE_BYTES)?;
        }
        anyhow::Ok(())
    };
    thread::scope(|scope| {
        let writers = [(); WRITERS].map(|()| scope.spawn(write));
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().map_err(|_| anyhow!("a writer panicked"))?)
    })?;
    Ok(per_second(count.into_inner(), now() - began))
}

/// A buffer that is aligned for direct I/O.
fn block(bytes: u32) -> Result<MmapMut> {
    let mut block = MmapMut::map_anon(bytes as usize)?;
    block.fill(1);
    Ok(block)
}
