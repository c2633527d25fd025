//! Measures the pauses of this broker's process and disk, which its heartbeats report.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use sq_sim::FileSystem;
use tokio_util::task::AbortOnDropHandle;

use super::Cluster;
use super::stall::PROBE_BYTES;
use crate::model::pauses::{PAUSE_TICK, PauseLog, Standstill};

impl Cluster {
    /// Starts a thread that notices when the process does not run. A task could not tell that from
    /// a busy runtime. The cluster's clock must follow real time.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn watch_for_freezes(&self) -> io::Result<()> {
        let cluster = self.clone();
        let watch = move || {
            let mut last = cluster.clock().now();
            while !cluster.inner.log_closed.is_cancelled() {
                thread::park_timeout(PAUSE_TICK);
                let now = cluster.clock().now();
                let elapsed = now - std::mem::replace(&mut last, now);
                cluster.record_freeze(elapsed.saturating_sub(PAUSE_TICK));
            }
        };
        let thread = thread::Builder::new().name("sq-freezes".to_owned());
        thread.spawn(watch).map(drop)
    }

    pub(crate) fn record_freeze(&self, length: Duration) {
        if length >= PAUSE_TICK {
            self.inner.usage.lock().timings.frozen += length;
        }
    }

    pub(super) fn watch_for_pauses(&self, fs: Arc<dyn FileSystem>, files: Vec<PathBuf>) {
        self.supervise("pauses", move |cluster| {
            cluster.measure_pauses(Arc::clone(&fs), files.clone())
        });
    }

    async fn measure_pauses(self, fs: Arc<dyn FileSystem>, files: Vec<PathBuf>) {
        let (mut freezes, mut disk_pauses) = (PauseLog::default(), PauseLog::default());
        let (mut write_wait, mut disk_wait) = (Standstill::default(), Standstill::default());
        let (writes, mut last, mut was_slow) = (self.writes(), self.clock().now(), false);
        let mut probe: Option<AbortOnDropHandle<Duration>> = None;
        loop {
            self.clock().sleep(PAUSE_TICK).await;
            let (now, is_slow) = (self.clock().now(), self.own_slowness().is_some());
            let elapsed = now - std::mem::replace(&mut last, now);
            if std::mem::replace(&mut was_slow, is_slow) && !is_slow {
                // A relapse needs new evidence.
                (freezes, disk_pauses) = Default::default();
            }
            let board = &mut self.inner.usage.lock().timings;
            write_wait.tick(elapsed, writes.is_pending(), writes.completed());
            // The regular probes miss short pauses. A steadily slow disk is spared the extra ones.
            let has_paused = board.own.disk_pauses.is_some_and(|own| own.count > 0);
            let is_suspect = !write_wait.length.is_zero() || is_slow && has_paused;
            if probe.take_if(|probe| probe.is_finished()).is_none()
                && probe.is_none()
                && is_suspect
                && !board.probes.is_pending()
                && board.last_probe < PAUSE_TICK
            {
                let probing = self
                    .clone()
                    .probe_disks(Arc::clone(&fs), files.clone(), PROBE_BYTES);
                probe = Some(AbortOnDropHandle::new(sq_sim::task::spawn(probing)));
            }
            let is_probing = probe.is_some() || board.probes.is_pending();
            let completed = writes.completed() + board.probes.completed();
            disk_pauses.pass(elapsed);
            disk_pauses.record(disk_wait.tick(elapsed, is_probing, completed));
            freezes.pass(elapsed);
            freezes.record(std::mem::take(&mut board.frozen));
            board.own.freezes = Some(freezes.summary());
            board.own.disk_pauses = Some(disk_pauses.summary());
        }
    }
}
