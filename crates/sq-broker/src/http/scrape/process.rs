//! The metrics of the process, under the names that Prometheus' client libraries use.

use procfs_core::FromRead;
use procfs_core::process::{Stat, Status};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rustix::process::{Resource, getrlimit};

use crate::metrics::Exposition;

/// Linux reports CPU time in this unit, whatever the kernel's own rate.
const TICK: std::time::Duration = std::time::Duration::from_millis(10);

/// Without Linux's `/proc`, only the limit and the start are known.
#[expect(
    clippy::disallowed_methods,
    reason = "the process is not simulated, and /proc has no disk"
)]
pub(super) fn export(started_ms: u64, out: &mut Exposition) {
    if let Ok(stat) = Stat::from_file("/proc/self/stat") {
        let time = TICK.saturating_mul((stat.utime + stat.stime).try_into().unwrap_or(u32::MAX));
        out.process(
            "cpu_seconds",
            "User and system CPU time",
            ConstCounter::new(time.as_secs_f64()),
        );
    }
    let status = Status::from_file("/proc/self/status").ok();
    let bytes = |kib: fn(&Status) -> Option<u64>| Some(kib(status.as_ref()?)? << 10);
    let open = std::fs::read_dir("/proc/self/fd").map(|all| all.count() as u64);
    for (name, help, value) in [
        (
            "resident_memory_bytes",
            "Resident memory",
            bytes(|status| status.vmrss),
        ),
        (
            "virtual_memory_bytes",
            "Virtual memory",
            bytes(|status| status.vmsize),
        ),
        (
            "threads",
            "Threads",
            status.as_ref().map(|status| status.threads),
        ),
        ("open_fds", "Open file descriptors", open.ok()),
        (
            "max_fds",
            "The limit on file descriptors",
            getrlimit(Resource::Nofile).current,
        ),
        (
            "start_time_seconds",
            "The Unix time of the start",
            Some(started_ms / 1_000),
        ),
    ] {
        if let Some(value) = value {
            out.process(name, help, ConstGauge::new(value.cast_signed()));
        }
    }
}
