//! Switches away from a segment that is not synced yet.
//!
//! Until that sync succeeds, nothing on disk claims the segment's end: the successor keeps its prepared
//! name, its frames carry the older durable offset, and the seal jobs are held back. Recovery therefore
//! treats a gap as a torn write and sets the successor aside.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use sq_sim::{FileHandle, FileSystem};

use super::WalWriter;
use super::interval::Unsynced;
use crate::error::{Error, Result};
use crate::wal::maintenance::MaintenanceJob;
use crate::wal::segment::prepared_name;
use crate::wal::state::Segment;

/// The sync of a segment that [`WalWriter::switch_unsynced`] left. Clones share one sync.
#[derive(Clone)]
pub struct SegmentSync(Arc<SyncState>);

struct SyncState {
    /// Outlives a cancelled caller, because a second sync could miss the first one's error.
    call: tokio::sync::Mutex<Pin<Box<dyn Future<Output = bool> + Send>>>,
    succeeded: OnceLock<bool>,
}

impl SegmentSync {
    fn new(file: Box<dyn FileHandle>, on_failure: impl FnOnce() + Send + 'static) -> Self {
        let call = async move {
            let synced = file.sync_data_in_background().await;
            if let Err(error) = &synced {
                tracing::warn!(%error, "failed to sync the previous segment; its records will be rewritten");
                on_failure();
            }
            synced.is_ok()
        };
        Self(Arc::new(SyncState {
            call: tokio::sync::Mutex::new(Box::pin(call)),
            succeeded: OnceLock::new(),
        }))
    }

    /// Syncs the segment and returns whether it is durable. If it is not, the writer's next append or
    /// sync undoes the switch and rewrites the records. Cancelling is safe.
    pub async fn run(&self) -> bool {
        let mut call = self.0.call.lock().await;
        if let Some(succeeded) = self.outcome() {
            return succeeded;
        }
        let succeeded = call.as_mut().await;
        *self.0.succeeded.get_or_init(|| succeeded)
    }

    fn outcome(&self) -> Option<bool> {
        self.0.succeeded.get().copied()
    }
}

impl fmt::Debug for SegmentSync {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SegmentSync").field(&self.outcome()).finish()
    }
}

/// The segment before the newest one, until the writer has seen the result of its sync.
pub(super) struct Previous {
    segment: Arc<Segment>,
    pub(super) unsynced: Unsynced,
    successor: u64,
    pub(super) sync: SegmentSync,
    /// Jobs that assume the switch is final.
    jobs: Vec<MaintenanceJob>,
    /// The length of the writer's list of closed segments before the switch.
    closed_len: usize,
}

impl<F: FileSystem> WalWriter<F> {
    /// Whether [`switch_unsynced`](Self::switch_unsynced) would switch to an armed successor: the active
    /// segment has unsynced records, its last write succeeded, and its predecessor is durable.
    pub fn can_switch_unsynced(&self) -> bool {
        let previous = self.previous.as_ref();
        self.active_segment().is_some()
            && self.unsynced.needs_only_sync()
            && previous.is_none_or(|previous| previous.sync.outcome() == Some(true))
    }

    /// Like [`switch`](Self::switch), for a segment with unsynced records. Returns `None` if it did not
    /// switch.
    ///
    /// Run the returned sync in the background. Otherwise the writer runs it when a sync is due.
    pub fn switch_unsynced(&mut self) -> Option<SegmentSync> {
        if !self.can_switch_unsynced() {
            return None;
        }
        self.check_previous();
        let segment = self.segment.clone()?;
        let (successor, durable) = (self.armed()?, self.unsynced.durable?);
        let (state, failed) = (Arc::clone(&self.state), Arc::clone(&segment));
        // Readers must not report lost pages as damage while the writer is idle.
        let hide = move || state.end_with(&failed, durable);
        let sync = SegmentSync::new(self.active_segment.take()?, hide);
        let trim = MaintenanceJob::Trim {
            segment: Arc::clone(&segment),
            length: Some(self.segment_position),
            written_through: Arc::default(),
        };
        self.previous = Some(Box::new(Previous {
            segment,
            unsynced: std::mem::take(&mut self.unsynced),
            successor,
            sync: sync.clone(),
            jobs: vec![trim],
            closed_len: self.closed.len(),
        }));
        self.begin_armed(self.next_offset);
        Some(sync)
    }

    /// Whether the last [`switch_unsynced`](Self::switch_unsynced) is neither confirmed nor undone yet.
    pub fn has_unsynced_predecessor(&self) -> bool {
        self.previous.is_some()
    }

    /// Queues a job, or holds it until the previous segment is durable.
    pub(super) fn queue_job(&mut self, job: MaintenanceJob) {
        match &mut self.previous {
            Some(previous) => previous.jobs.push(job),
            None => self.backlog.push(job),
        }
    }

    /// Waits for the previous segment's sync, and confirms or undoes the switch.
    pub(super) async fn wait_for_previous(&mut self) {
        if let Some(previous) = &self.previous {
            previous.sync.run().await;
            self.check_previous();
        }
    }

    /// Confirms or undoes the switch if the previous segment's sync has finished.
    pub(super) fn check_previous(&mut self) {
        let Some(previous) = self.previous.take_if(|p| p.sync.outcome().is_some()) else {
            return;
        };
        if previous.sync.outcome() == Some(false) {
            return self.undo_switch(*previous);
        }
        for job in previous.jobs {
            self.backlog.push(job);
        }
        self.has_jobs = true;
    }

    /// Drops the successor, as if its records had gone to the segment whose sync failed.
    fn undo_switch(&mut self, previous: Previous) {
        self.undone_successor = Some(self.place.dir.join(prepared_name(previous.successor)));
        self.deferred_jobs.clear();
        self.closed.truncate(previous.closed_len);
        self.unsynced.prepend(previous.unsynced);
        self.segment = Some(previous.segment);
        self.poison();
    }

    /// Durably deletes a dropped successor. Recovery would otherwise end its replacement at its base.
    pub(super) async fn remove_undone_successor(&mut self) -> Result<()> {
        let Some(path) = &self.undone_successor else {
            return Ok(());
        };
        self.disown_mark().await?;
        match self.fs.remove_file(path).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.map_err(Error::io("remove", path))?,
        }
        let synced = self.fs.sync_dir(&self.place.dir).await;
        synced.map_err(Error::io("sync", &self.place.dir))?;
        self.undone_successor = None;
        Ok(())
    }
}
