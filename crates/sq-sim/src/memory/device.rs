//! The speed of a simulated disk.
//!
//! Requests take turns on the device, and their latencies overlap. A buffered write is charged to
//! the next sync of its file. Reads are free, as if the page cache held everything, unless they are
//! made cold.

use std::collections::BTreeMap;
use std::time::Duration;

use super::changes::Ino;
use super::{InMemoryFileSystem, Shared};
use crate::clock::Instant;

/// A larger write counts as several operations, as on network disks.
const OPERATION_BYTES: u64 = 256 << 10;

/// The limits of a disk. Zero lifts a limit.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskLimits {
    /// Added to each request.
    pub latency: Duration,
    /// Operations per second.
    pub iops: u64,
    /// The bandwidth.
    pub bytes_per_second: u64,
}

/// What a file operation asks of the device. Sizes are in bytes.
#[derive(Clone, Copy)]
pub(super) enum Access {
    BufferedWrite(Ino, u64),
    DirectWrite(u64),
    /// With the size of a write in the same call.
    Sync(Ino, u64),
    SyncDir,
    Read(u64),
}

#[derive(Debug, Default)]
pub(super) struct Device {
    limits: DiskLimits,
    has_cold_reads: bool,
    busy_until: Option<Instant>,
    buffered_bytes: BTreeMap<Ino, u64>,
}

impl Device {
    /// Queues a request, and returns the time until it completes. `None` if it needs no device.
    fn submit(&mut self, now: Instant, access: Access) -> Option<Duration> {
        let bytes = match access {
            Access::BufferedWrite(ino, bytes) => {
                *self.buffered_bytes.entry(ino).or_default() += bytes;
                return None;
            }
            Access::Read(_) if !self.has_cold_reads => return None,
            Access::DirectWrite(bytes) | Access::Read(bytes) => bytes,
            Access::Sync(ino, bytes) => bytes + self.buffered_bytes.remove(&ino).unwrap_or(0),
            Access::SyncDir => 0,
        };
        let operations = bytes.div_ceil(OPERATION_BYTES).max(1);
        let busy = time_for(operations, self.limits.iops)
            .max(time_for(bytes, self.limits.bytes_per_second));
        let end = self.busy_until.map_or(now, |until| until.max(now)) + busy;
        self.busy_until = Some(end);
        Some(end - now + self.limits.latency)
    }
}

fn time_for(amount: u64, per_second: u64) -> Duration {
    let nanos = amount.saturating_mul(1_000_000_000).checked_div(per_second);
    Duration::from_nanos(nanos.unwrap_or(0))
}

impl Shared {
    pub(super) fn has_cold_reads(&self) -> bool {
        let device = self.device.lock();
        device.as_ref().is_some_and(|device| device.has_cold_reads)
    }

    /// Waits for the device. Without limits it does not yield.
    pub(super) async fn charge(&self, access: Access) {
        let Some(clock) = &self.clock else { return };
        let submit = |device: &mut Device| device.submit(clock.now(), access);
        let delay = self.device.lock().as_mut().and_then(submit);
        if let Some(delay) = delay {
            clock.sleep(delay).await;
        }
    }
}

impl InMemoryFileSystem {
    /// Makes every read miss the page cache, until the limits are set again.
    #[doc(hidden)]
    pub fn make_reads_cold(&self) {
        if let Some(device) = &mut *self.shared.device.lock() {
            device.has_cold_reads = true;
        }
    }

    /// Limits the speed of a disk that has a clock, for the requests from now on.
    #[doc(hidden)]
    pub fn set_limits(&self, limits: Option<DiskLimits>) {
        *self.shared.device.lock() = limits.map(|limits| Device {
            limits,
            ..Device::default()
        });
    }
}
