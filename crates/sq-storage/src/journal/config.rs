//! The journal configuration.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sq_sim::Clock;

use super::ring::Run;
use crate::reserve::Reserve;
use crate::wal::{SegmentIds, SyncPolicy, WalConfig};

/// The journal's directory within the data directory.
pub const JOURNAL_DIR: &str = "@journal";
/// An operator creates this file in [`JOURNAL_DIR`] to start without lost records.
pub(super) const ACCEPT_LOSS: &str = "accept-data-loss";

/// The journal configuration.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JournalConfig {
    /// The most bytes that are journaled. Appends slow down as they approach it. The journal
    /// holds about as much in memory, and at most twice as much on disk.
    pub max_bytes: u64,
    /// The longest time between checkpoints.
    pub checkpoint_interval: Duration,
    /// Appends go directly to their files while at most this many files are busy.
    pub direct_files: usize,
    /// Directories, relative to the data directory, whose logs never use the journal.
    pub excluded: Vec<PathBuf>,
    /// Directories, relative to the data directory, whose files have copies elsewhere. Replay skips
    /// such a file if it is missing, instead of failing.
    pub replicated: Vec<PathBuf>,
    /// The pause before a replay starts again after an I/O error. It doubles each time.
    #[doc(hidden)]
    pub retry_pause: Duration,
    /// Rises while a replay makes progress, so that another thread can notice a hang.
    #[doc(hidden)]
    pub replay_steps: Arc<AtomicU64>,
    /// The most bytes that are acknowledged from the cache and not synced. They take twice as much memory.
    #[doc(hidden)]
    pub max_cached_bytes: u64,
    /// The cache's run that a replay has found whole.
    pub(super) resumed: Arc<OnceLock<Run>>,
    /// Set if the other logs sync by interval. Replicas always sync.
    only_replicated: bool,
    pub(super) data_dir: PathBuf,
    /// The directory that replaces [`JOURNAL_DIR`], once recovery has checked it.
    pub(super) own_dir: Option<PathBuf>,
    pub(super) segment_ids: SegmentIds,
    pub(super) reserve: Option<Reserve>,
    pub(super) clock: Arc<dyn Clock>,
}

impl JournalConfig {
    /// The default of [`max_bytes`](Self::max_bytes).
    pub const DEFAULT_MAX_BYTES: u64 = 128 << 20;

    /// The defaults for the logs under `wal.data_dir`. If `wal` syncs by interval, only
    /// [`replicated`](Self::replicated) logs are journaled.
    pub fn new(wal: &WalConfig, clock: Arc<dyn Clock>) -> Self {
        Self {
            max_bytes: Self::DEFAULT_MAX_BYTES,
            checkpoint_interval: Duration::from_secs(30),
            direct_files: 4,
            excluded: Vec::new(),
            replicated: Vec::new(),
            retry_pause: Duration::ZERO,
            replay_steps: Arc::default(),
            max_cached_bytes: Self::DEFAULT_MAX_BYTES / 4,
            resumed: Arc::default(),
            only_replicated: wal.sync != SyncPolicy::Always,
            data_dir: wal.data_dir.clone(),
            own_dir: None,
            segment_ids: wal.segment_ids.clone(),
            reserve: wal.reserve.clone(),
            clock,
        }
    }

    pub(super) fn dir(&self) -> PathBuf {
        let own = self.own_dir.clone();
        own.unwrap_or_else(|| self.data_dir.join(JOURNAL_DIR))
    }

    pub(super) fn accept_loss_path(&self) -> PathBuf {
        self.data_dir.join(JOURNAL_DIR).join(ACCEPT_LOSS)
    }

    pub(super) fn is_replicated(&self, relative: &Path) -> bool {
        self.replicated.iter().any(|dir| relative.starts_with(dir))
    }

    /// The name of a file in journal entries, if it may be journaled.
    pub(super) fn entry_name(&self, path: &Path) -> Option<Arc<str>> {
        let relative = path.strip_prefix(&self.data_dir).ok()?;
        let is_excluded = self.excluded.iter().any(|dir| relative.starts_with(dir))
            || self.only_replicated && !self.is_replicated(relative);
        let name = relative.to_str()?;
        (!is_excluded && super::format::is_valid_name(name)).then(|| name.into())
    }
}
