//! Takes a broker that cannot write, or cannot apply metadata, out of service.
//!
//! 1. Each **broker** watches its replica writes and its metadata, and probes its disks. The
//!    watchdog decides whether it has stalled. The probes' times also show a slow disk.
//! 2. It reports a stall in its heartbeats.
//! 3. The **controller** counts it as down, unless most brokers have stalled.
//! 4. The broker ends its own session when it sees that, and returns after a probation.
//!
//! Invariant: a stall is a time without any progress, so a backlog that moves is not one.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use sq_macros::boxed;
use sq_sim::FileSystem;
use tokio_util::task::AbortOnDropHandle;

use super::Cluster;
use super::timings::micros;
use super::watchdog::{CHECK_INTERVAL, Observation, Stall, Watchdog};

/// Overwritten and synced by the probe. Its content means nothing.
pub const PROBE_FILE: &str = "@probe";
/// The same in the journal's own directory, which tolerates only hidden files.
pub const JOURNAL_PROBE_FILE: &str = ".probe";
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The size of an ordinary probe.
pub const PROBE_BYTES: usize = 8;
const LARGE_PROBE_BYTES: usize = 256 << 10;

/// What shows that this broker has stalled.
#[derive(Debug, Default)]
pub(super) struct Signs {
    found: Option<Stall>,
    /// Above zero while it counts as [cut off](super::one_way).
    pub(super) probes_left: u32,
}

/// Counts pending and completed writes.
#[derive(Debug, Default)]
pub struct Writes {
    pending: AtomicU64,
    completed: AtomicU64,
}

/// A write that is pending until this is dropped.
#[derive(Debug)]
pub struct PendingWrite(Arc<Writes>);

impl Writes {
    /// Whether any write is pending.
    pub fn is_pending(&self) -> bool {
        self.pending.load(Relaxed) > 0
    }

    /// The number of completed writes.
    pub fn completed(&self) -> u64 {
        self.completed.load(Relaxed)
    }

    /// Counts a write as pending.
    pub fn begin(self: &Arc<Self>) -> PendingWrite {
        self.pending.fetch_add(1, Relaxed);
        PendingWrite(Arc::clone(self))
    }
}

impl PendingWrite {
    /// Counts the write as completed.
    pub fn complete(&self) {
        self.0.completed.fetch_add(1, Relaxed);
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Relaxed);
    }
}

impl Cluster {
    /// Why this broker cannot serve, if it has stalled.
    pub fn stall(&self) -> Option<Stall> {
        let found = self.inner.stall.lock().found;
        self.is_cut_off().then_some(Stall::Network).or(found)
    }

    pub(crate) fn writes(&self) -> Arc<Writes> {
        Arc::clone(&self.inner.writes)
    }

    pub(super) async fn watch_for_stalls(self, fs: Arc<dyn FileSystem>, files: Vec<PathBuf>) {
        let mut watchdog = Watchdog::default();
        let mut probe: Option<AbortOnDropHandle<Duration>> = None;
        let (mut began, mut last_times) = (self.clock().now(), [Duration::ZERO; 2]);
        loop {
            self.clock().sleep(CHECK_INTERVAL).await;
            if let Some(finished) = probe.take_if(|probe| probe.is_finished()) {
                let [_, last] = last_times;
                last_times = [last, finished.await.unwrap_or_default()];
            }
            let now = self.clock().now();
            let pending = probe.as_ref().map_or(Duration::ZERO, |_| now - began);
            let longest = last_times.into_iter().fold(pending, Duration::max);
            self.inner.usage.lock().timings.own.disk_us = micros(longest);
            let is_queued = self.inner.load.lock().is_queued;
            let stall = watchdog.check(Observation {
                pending_writes: self.inner.writes.pending.load(Relaxed),
                completed_writes: self.inner.writes.completed(),
                blocked: self.inner.load.lock().blocked,
                is_queued,
                is_probing: probe.is_some(),
                applied_revision: self.inner.state.borrow().revision(),
                committed_revision: self.inner.committed_revision.load(Relaxed),
            });
            match (
                std::mem::replace(&mut self.inner.stall.lock().found, stall),
                stall,
            ) {
                (None, Some(cause)) => {
                    self.count_incident(|counts| counts.stalls += 1);
                    tracing::error!(%cause, "this broker has stalled");
                }
                (Some(_), None) => tracing::info!("this broker is no longer stalled"),
                _ => {}
            }
            if probe.is_none() && now - began >= PROBE_INTERVAL {
                let probing = self.clone().time_probe(Arc::clone(&fs), files.clone());
                (probe, began) = (
                    Some(AbortOnDropHandle::new(sq_sim::task::spawn(probing))),
                    now,
                );
            }
        }
    }

    async fn time_probe(self, fs: Arc<dyn FileSystem>, files: Vec<PathBuf>) -> Duration {
        // A disk with too little bandwidth looks fast to small writes once it has no load.
        let bytes = self
            .own_slowness()
            .map_or(PROBE_BYTES, |_| LARGE_PROBE_BYTES);
        self.probe_disks(fs, files, bytes).await
    }

    /// Returns how long the probe took.
    pub(super) async fn probe_disks(
        self,
        fs: Arc<dyn FileSystem>,
        files: Vec<PathBuf>,
        bytes: usize,
    ) -> Duration {
        let began = self.clock().now();
        let probe = self.inner.usage.lock().timings.probes.begin();
        // An error is an answer too: a full disk still serves reads.
        join_all(files.iter().map(|path| write_probe_of(&*fs, path, bytes))).await;
        probe.complete();
        let time = self.clock().now() - began;
        self.inner.usage.lock().timings.last_probe = time;
        time
    }
}

/// A file on each disk that appends wait for.
pub(super) fn probe_files(data_dir: &Path, journal_dir: Option<&Path>) -> Vec<PathBuf> {
    let mut files = vec![data_dir.join(PROBE_FILE)];
    files.extend(journal_dir.map(|dir| dir.join(JOURNAL_PROBE_FILE)));
    files
}

/// Returns once the disk has answered a write.
pub(super) async fn write_probe(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<()> {
    write_probe_of(fs, &data_dir.join(PROBE_FILE), PROBE_BYTES).await
}

/// Overwrites and syncs the start of a probe file, which it creates if necessary.
///
/// # Errors
/// An I/O error.
#[boxed]
pub async fn write_probe_of(fs: &dyn FileSystem, path: &Path, bytes: usize) -> io::Result<()> {
    let file = match fs.open(path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => fs.create_new(path).await?,
        opened => opened?,
    };
    let content = [Bytes::from(vec![b'.'; bytes])];
    Ok(file.write_and_sync_at(0, &content).await?)
}
