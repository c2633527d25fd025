//! The metrics of the disks' I/O schedulers.

use prometheus_client::metrics::counter::ConstCounter;
use sq_storage::scheduler::{ClassStats, DiskStats};

use super::Exposition;

const LABELS: [&str; 2] = ["disk", "class"];

fn rows<T>(
    disks: &[DiskStats],
    value: fn(&ClassStats) -> T,
) -> impl Iterator<Item = ([String; 2], T)> {
    disks.iter().flat_map(move |disk| {
        let labels = |stats: &ClassStats| [disk.name, stats.class.name()].map(str::to_owned);
        let classes = disk.classes.iter();
        classes.map(move |stats| (labels(stats), value(stats)))
    })
}

pub(crate) fn export(disks: &[DiskStats], out: &mut Exposition) {
    out.counters(
        "io_bytes",
        "Bytes written, and bytes read past the page cache",
        LABELS,
        rows(disks, |class| class.bytes),
    );
    out.family(
        "io_wait_seconds",
        "Time that operations waited in the scheduler",
        LABELS,
        rows(disks, |class| ConstCounter::new(class.wait.as_secs_f64())),
    );
    out.gauges(
        "io_queued",
        "Operations that wait in the scheduler",
        LABELS,
        rows(disks, |class| class.queued as u64),
    );
    let window = |disk: &DiskStats| ([disk.name.to_owned()], disk.window_bytes);
    out.gauges(
        "io_window_bytes",
        "The limit on scheduled I/O in flight",
        ["disk"],
        disks.iter().map(window),
    );
}
