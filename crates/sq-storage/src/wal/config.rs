//! The log configuration.

use std::fmt;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::budget::{Spares, Zeroing};
use super::cache::SegmentCache;
use super::cache::tail::TailCache;
use super::segment::DEFAULT_MAX_FRAME_BYTES;
use crate::reserve::Reserve;

/// Selects who rolls segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Rotation {
    /// The writer rolls by size and age, on the append that would exceed the limit.
    #[default]
    Internal,
    /// The caller rolls with [`close_active_segment`](super::WalWriter::close_active_segment). Segments
    /// may exceed `max_segment_bytes`.
    External,
}

/// Selects who trims sealed segments, updates the manifest and writes recovery points. Durability does
/// not depend on this work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MaintenanceMode {
    /// The writer, during the append that follows a roll or a recovery point, and on close.
    #[default]
    Inline,
    /// The caller runs [`Maintenance`](super::Maintenance) in the background. The writer takes over on
    /// close, or if a backlog builds up.
    Handed,
}

/// When appends are synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncPolicy {
    /// Before they are acknowledged.
    #[default]
    Always,
    /// Within this interval after they are acknowledged, plus the time for one write and sync.
    ///
    /// A power loss or kernel crash can lose a suffix of newer records; a process crash cannot. If a
    /// sync fails, its records are rewritten from memory to a new file, and until then a process crash
    /// can lose them.
    ///
    /// Appends check the interval. If they may pause, call [`sync`](super::WalWriter::sync) or run
    /// [`Log::keep_synced`](crate::log::Log::keep_synced).
    Every(Duration),
}

/// The most unsynced frame bytes in one segment. The write that would pass it is synced.
pub(super) const MAX_UNSYNCED_BYTES: u64 = 8 << 20;

/// The log configuration. Clones are cheap and share their caches and budgets.
#[derive(Clone, Debug)]
pub struct WalConfig {
    /// The directory that holds a directory for each topic.
    pub data_dir: PathBuf,
    /// The maximum segment size in bytes. A larger append gets a segment of its own.
    pub max_segment_bytes: u64,
    /// The age at which a segment rolls. It stays active while no new one can be created.
    pub max_segment_age: Duration,
    /// Selects who rolls segments.
    pub rotation: Rotation,
    /// The maximum frame size in bytes, including the header. Recovery searches this far plus 8 MiB
    /// through zeros for a torn write, and at least 64 MiB after an unreadable frame.
    pub max_frame_bytes: usize,
    /// The number of consecutive files with a failed write or sync that makes the partition read-only.
    pub max_poisoned_in_a_row: u32,
    /// Whether to open the log even if a segment in the manifest is missing. Reads of its offsets fail.
    pub serve_around_missing: bool,
    /// The cache of recent appends.
    pub tail_cache: TailCache,
    /// The cache of open files and indexes.
    pub segment_cache: SegmentCache,
    /// The segment id generator.
    pub segment_ids: SegmentIds,
    /// When appends are synced.
    pub sync: SyncPolicy,
    /// Space that is released when the disk is full.
    pub reserve: Option<Reserve>,
    /// Selects inline or background maintenance.
    pub maintenance: MaintenanceMode,
    /// The maximum bytes zero-filled ahead of the last record; 0 disables it. Overwriting zeros avoids a
    /// file metadata update on each sync.
    pub zero_ahead_bytes: u64,
    /// The budget for zero-filled bytes.
    pub zeroing: Zeroing,
    /// The bytes between recovery points, which roughly bounds what recovery scans. 0 and `u64::MAX`
    /// disable writing them; existing ones are still used. If more than 1 MiB would remain to scan, closing
    /// writes one too, and so do appends once the last one is a minute old.
    ///
    /// A [`RecoveryVisitor`](super::RecoveryVisitor) resumes at a recovery point only if the log has a
    /// [snapshot source](super::WalWriter::set_snapshot_source).
    pub recovery_point_bytes: u64,
    /// The budget for recycled segment files.
    pub spares: Spares,
}

impl WalConfig {
    /// The defaults (1 GiB, 7 days, internal rotation, a tail cache of 64 MiB) for a data directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            max_segment_bytes: 1 << 30,
            max_segment_age: Duration::from_hours(7 * 24),
            rotation: Rotation::Internal,
            max_frame_bytes: DEFAULT_MAX_FRAME_BYTES,
            max_poisoned_in_a_row: 3,
            serve_around_missing: false,
            tail_cache: TailCache::default(),
            segment_cache: SegmentCache::default(),
            segment_ids: SegmentIds::from_system(),
            sync: SyncPolicy::Always,
            reserve: None,
            maintenance: MaintenanceMode::Inline,
            zero_ahead_bytes: 16 << 20,
            zeroing: Zeroing::default(),
            recovery_point_bytes: 64 << 20,
            spares: Spares::default(),
        }
    }
}

impl Default for WalConfig {
    /// [`WalConfig::new`] for `sq-data` in the working directory.
    fn default() -> Self {
        Self::new("sq-data")
    }
}

/// Generates random segment ids, so that a client cannot forge a frame inside a record value.
#[derive(Clone)]
pub struct SegmentIds(Arc<Mutex<StdRng>>);

// Its `parking_lot` locks lack these traits.
impl UnwindSafe for SegmentIds {}
impl RefUnwindSafe for SegmentIds {}

impl SegmentIds {
    /// Ids seeded from the system's entropy.
    pub fn from_system() -> Self {
        // The standard library seeds `RandomState` from the system, and keyed SipHash does not leak its key. Unlike a
        // direct request for entropy, this has no error to handle.
        let mut seed = <StdRng as SeedableRng>::Seed::default();
        for chunk in seed.chunks_mut(8) {
            chunk.copy_from_slice(&RandomState::new().build_hasher().finish().to_le_bytes());
        }
        Self(Arc::new(Mutex::new(StdRng::from_seed(seed))))
    }

    /// Deterministic ids for tests and simulations. A reopened log skips the ids in its manifest.
    pub fn seeded(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    /// Returns the next id. Never all zeros or all ones, which are common byte patterns.
    pub fn draw(&self) -> u64 {
        let mut rng = self.0.lock();
        loop {
            let id = rng.next_u64();
            if id != 0 && id != u64::MAX {
                return id;
            }
        }
    }

    /// The next id that is not taken.
    pub(super) fn draw_free(&self, is_taken: impl Fn(u64) -> bool) -> u64 {
        loop {
            let id = self.draw();
            if !is_taken(id) {
                return id;
            }
        }
    }
}

impl fmt::Debug for SegmentIds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SegmentIds")
    }
}
