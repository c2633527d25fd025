//! Reports a hung disk in the log, in readiness and in the metrics, standalone and in a cluster.
//!
//! 1. The **metered file system** counts the syncs and synced writes of each disk.
//! 2. The **monitor** probes a disk on which none has completed lately, so a disk in use gets no extra I/O.
//! 3. Its **detector** calls the disk hung if nothing completes. An error counts as a completion.
//!
//! The monitor only reports. A member's stall watchdog starts a failover much sooner, and cannot tell which disk hangs.

mod detector;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::{io, thread};

use detector::{CHECK_INTERVAL, Detector, Observation};
use futures_util::future::join_all;
use sq_config::Settings;
use sq_replication::{JOURNAL_PROBE_FILE, PROBE_BYTES, PROBE_FILE, Writes, write_probe_of};
use sq_sim::{Clock, FileSystem, OsFileSystem, task};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

#[derive(Debug)]
pub(crate) struct DiskMonitor {
    disks: Vec<Disk>,
}

#[derive(Debug)]
struct Disk {
    name: &'static str,
    dir: PathBuf,
    probe_file: PathBuf,
    writes: Arc<Writes>,
    is_hung: AtomicBool,
}

impl DiskMonitor {
    pub(crate) fn new(settings: &Settings) -> Arc<Self> {
        let mut disks = vec![Disk::new("data", &settings.data_dir, PROBE_FILE)];
        if let Some(dir) = &settings.journal.dir
            && settings.journal.enabled
        {
            disks.push(Disk::new("journal", dir, JOURNAL_PROBE_FILE));
        }
        Arc::new(Self { disks })
    }

    /// The counter for the writes to a file. Nothing reads that of a file outside the broker's directories.
    pub(crate) fn writes(&self, path: &Path) -> Arc<Writes> {
        // With `..` in it, the journal's path may start with the data directory's.
        let disk = self.disks.iter().rfind(|disk| path.starts_with(&disk.dir));
        disk.map_or_else(Arc::default, |disk| Arc::clone(&disk.writes))
    }

    /// Each disk's name, and whether it is hung.
    pub(crate) fn states(&self) -> impl Iterator<Item = (&'static str, bool)> {
        self.disks
            .iter()
            .map(|disk| (disk.name, disk.is_hung.load(Relaxed)))
    }

    /// Fails with the reason why the broker is not ready.
    pub(crate) fn readiness(&self) -> Result<(), String> {
        match self.states().find(|(_, is_hung)| *is_hung) {
            Some((name, _)) => Err(format!("the {name} disk is not responding")),
            None => Ok(()),
        }
    }

    /// Watches until the guard is dropped. The broker must have locked its directories.
    ///
    /// The monitor has its own runtime, because one hung disk can occupy all of the broker's blocking threads.
    pub(crate) fn start(self: Arc<Self>, clock: &Arc<dyn Clock>) -> io::Result<DropGuard> {
        let timer = Arc::clone(clock);
        let watch = task::restarting(clock, "disk_monitor", move || {
            Arc::clone(&self).watch(Arc::new(OsFileSystem::blocking_pool()), Arc::clone(&timer))
        });
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let run = move || match tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
        {
            Ok(runtime) => _ = runtime.block_on(stop.run_until_cancelled(watch)),
            Err(error) => {
                tracing::error!(%error, "cannot start the runtime that detects hung disks");
            }
        };
        thread::Builder::new()
            .name("sq-disk-monitor".to_owned())
            .spawn(run)?;
        Ok(guard)
    }

    async fn watch(self: Arc<Self>, fs: Arc<dyn FileSystem>, clock: Arc<dyn Clock>) {
        join_all(self.disks.iter().map(|disk| disk.watch(&fs, &*clock))).await;
    }
}

impl Disk {
    fn new(name: &'static str, dir: &Path, probe_file: &str) -> Self {
        Self {
            name,
            dir: dir.to_owned(),
            probe_file: dir.join(probe_file),
            writes: Arc::default(),
            is_hung: AtomicBool::new(false),
        }
    }

    async fn watch(&self, fs: &Arc<dyn FileSystem>, clock: &dyn Clock) {
        let mut detector = Detector::default();
        let mut probe: Option<AbortOnDropHandle<()>> = None;
        loop {
            clock.sleep(CHECK_INTERVAL).await;
            detector.observe(Observation {
                has_pending_writes: self.writes.is_pending(),
                completed_writes: self.writes.completed(),
                has_completed_probe: probe.take_if(|probe| probe.is_finished()).is_some(),
            });
            self.report(detector.is_hung());
            if detector.needs_probe() && probe.is_none() {
                let fs = Arc::clone(fs);
                let file = self.probe_file.clone();
                let write = async move { drop(write_probe_of(&*fs, &file, PROBE_BYTES).await) };
                probe = Some(AbortOnDropHandle::new(task::spawn(write)));
            }
        }
    }

    fn report(&self, is_hung: bool) {
        let name = self.name;
        let dir = self.dir.display();
        match (self.is_hung.swap(is_hung, Relaxed), is_hung) {
            (false, true) => {
                tracing::error!(%dir, "the {name} disk is not responding, and writes wait for it; check the volume and the kernel's log");
            }
            (true, false) => tracing::info!(%dir, "the {name} disk is responding again"),
            _ => {}
        }
    }
}
