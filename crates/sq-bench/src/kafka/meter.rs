//! The CPU time and memory of the brokers, and a clean disk for each measurement.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::results::Figure;
use crate::disk::set::{Disks, write_back};
use crate::interrupt;
use crate::machine::{Memory, Pid};
use crate::stats::float;
use crate::time::now;

/// With this many cores busy compiling, a JVM has not warmed up.
pub(super) const COLD_CORES: f64 = 0.25;

/// The CPU time of all brokers.
#[derive(Clone, Copy, Default)]
pub(super) struct Cpu {
    all: Duration,
    /// The part that the JIT compilers used, which a long-running Kafka would not.
    compilers: Duration,
}

impl Cpu {
    /// Whether the compilers are nearly idle.
    pub(super) fn is_warm(self) -> bool {
        10 * self.compilers <= self.without_compilers()
    }

    pub(super) fn without_compilers(self) -> Duration {
        self.all.saturating_sub(self.compilers)
    }
}

pub(super) struct Meter {
    /// Empty for external brokers.
    pids: Vec<Pid>,
    dir: PathBuf,
    pub(super) disks: Option<Arc<Disks>>,
    idle_mib: f64,
    /// During all measurements so far.
    total: Cpu,
    /// The compilers' CPU time and the elapsed time of the current job's measurements.
    recent: (Duration, Duration),
}

impl Meter {
    /// The brokers must be idle.
    pub(super) fn new(pids: Vec<Pid>, dir: &Path, disks: Option<Arc<Disks>>) -> Result<Self> {
        Ok(Self {
            idle_mib: largest(&pids, |memory| memory.now_mib)?,
            pids,
            dir: dir.to_owned(),
            disks,
            total: Cpu::default(),
            recent: Default::default(),
        })
    }

    /// Runs `work` without the write-back of earlier work, and returns the brokers' CPU time during it.
    /// Modelled disks have their limits meanwhile.
    pub(super) fn measure<T>(&mut self, work: impl FnOnce() -> Result<T>) -> Result<(T, Cpu)> {
        interrupt::check()?;
        let limited = self.disks.as_deref().map(Disks::limited).transpose()?;
        if limited.is_none() && !self.pids.is_empty() {
            write_back(&self.dir)?;
        }
        let began = now();
        let (result, used) = self.observe(work)?;
        self.recent.0 += used.compilers;
        self.recent.1 += now() - began;
        self.total.all += used.all;
        self.total.compilers += used.compilers;
        Ok((result, used))
    }

    /// Returns the brokers' CPU time during `work`, which is not part of a measurement.
    pub(super) fn observe<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, Cpu)> {
        let before = self.cpu()?;
        let result = work()?;
        let after = self.cpu()?;
        let used = Cpu {
            all: after.all.saturating_sub(before.all),
            compilers: after.compilers.saturating_sub(before.compilers),
        };
        Ok((result, used))
    }

    fn cpu(&self) -> Result<Cpu> {
        let mut cpu = Cpu::default();
        for pid in &self.pids {
            cpu.compilers += pid.compiler_cpu_time()?;
            cpu.all += pid.cpu_time()?;
        }
        Ok(cpu)
    }

    /// The CPU time per record without the JIT compilers; `None` for external brokers.
    pub(super) fn per_record(&self, job: &str, cpu: Cpu, records: u64) -> Option<Figure> {
        self.per_unit(job, "record", cpu, records)
    }

    pub(super) fn per_unit(&self, job: &str, unit: &str, cpu: Cpu, count: u64) -> Option<Figure> {
        let us = cpu.without_compilers().as_secs_f64() * 1e6 / float(count);
        (!self.pids.is_empty()).then(|| Figure::cost(format!("{job}: CPU per {unit}, µs"), us))
    }

    /// The CPU time of the JIT compilers since the brokers started.
    pub(super) fn compiler_time(&self) -> Result<Duration> {
        Ok(self.cpu()?.compilers)
    }

    /// The cores that the JIT compilers kept busy during the measurements since the last call.
    pub(super) fn take_compiler_cores(&mut self) -> f64 {
        let (used, elapsed) = std::mem::take(&mut self.recent);
        if used.is_zero() {
            0.0
        } else {
            used.div_duration_f64(elapsed)
        }
    }

    /// The resident memory of the broker that has the most.
    pub(super) fn memory_mib(&self) -> Result<f64> {
        largest(&self.pids, |memory| memory.now_mib)
    }

    /// The figures of the whole session.
    pub(super) fn totals(&self) -> Result<Vec<Figure>> {
        let peak_mib = largest(&self.pids, |memory| memory.peak_mib)?;
        let mut figures = vec![
            Figure::cost("Memory per broker: idle, MiB", self.idle_mib),
            Figure::cost("Memory per broker: peak, MiB", peak_mib),
        ];
        if !self.total.all.is_zero() {
            let share = self.total.compilers.div_duration_f64(self.total.all);
            figures.push(Figure::context(
                "JIT compilers' share of the brokers' CPU, %",
                100.0 * share,
            ));
        }
        Ok(figures)
    }
}

fn largest(pids: &[Pid], get: fn(Memory) -> f64) -> Result<f64> {
    pids.iter()
        .try_fold(0.0, |most, pid| Ok(get(pid.memory()?).max(most)))
}
