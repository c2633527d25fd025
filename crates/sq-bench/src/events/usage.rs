//! Records the use of the cores and the disks, so that it can be read for any window afterwards.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use super::clock::{Window, seconds};
use super::cpu::Cpu;
use crate::disk::Counts;
use crate::disk::set::Disks;
use crate::machine::{self, Ticks};
use crate::stats::{float, quantile};
use crate::time::sleep;

const INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
struct Point {
    at: f64,
    ticks: Ticks,
    wake_up_ms: f64,
    counts: Counts,
}

pub(super) struct Recording(Vec<Point>);

/// The means of a window. The disks' figures are sums over all of them.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    pub(super) cpu: Cpu,
    pub(super) iops: f64,
    pub(super) read_bytes_per_second: f64,
    pub(super) written_bytes_per_second: f64,
}

impl Recording {
    pub(super) fn during<T>(
        disks: Option<&Disks>,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Self)> {
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let recorder = scope.spawn(|| {
                let mut points = Vec::new();
                while !is_done.load(Relaxed) {
                    points.push(next_point(disks)?);
                }
                anyhow::Ok(Self(points))
            });
            let result = work();
            is_done.store(true, Relaxed);
            // A failed disk explains an error better than the broker can.
            let recording = recorder
                .join()
                .map_err(|_| anyhow!("the recorder panicked"))??;
            Ok((result?, recording))
        })
    }

    /// From the last point before the window to the first one after it.
    pub(super) fn usage(&self, window: &Window) -> Result<Usage> {
        let from = self.0.partition_point(|point| point.at <= window.start);
        let to = self.0.partition_point(|point| point.at < window.end) + 1;
        let points = self.0.get(from.saturating_sub(1)..to.min(self.0.len()));
        let points = points.unwrap_or_default();
        let (first, last) = points
            .first()
            .zip(points.last())
            .context("nothing was recorded")?;
        let mut wake_ups: Vec<_> = points.iter().map(|point| point.wake_up_ms).collect();
        wake_ups.sort_by(f64::total_cmp);
        let counts = last.counts.since(first.counts);
        let per_second = |count| float(count) / (last.at - first.at);
        Ok(Usage {
            cpu: Cpu {
                busy_share: last.ticks.busy_share_since(first.ticks),
                wake_up_ms: quantile(&wake_ups, 0.95),
            },
            iops: per_second(counts.operations),
            read_bytes_per_second: per_second(counts.read_bytes),
            written_bytes_per_second: per_second(counts.written_bytes),
        })
    }
}

fn next_point(disks: Option<&Disks>) -> Result<Point> {
    let due = seconds() + INTERVAL.as_secs_f64();
    sleep(INTERVAL);
    let at = seconds();
    Ok(Point {
        at,
        wake_up_ms: (at - due) * 1e3,
        ticks: machine::ticks()?,
        counts: disks.map(Disks::counts).transpose()?.unwrap_or_default(),
    })
}
