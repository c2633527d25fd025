//! Resources and limits shared by the partitions of a broker.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use sq_config::RollConfig;
use sq_roll::internal::{ExpiryClock, expiry_clock};
use sq_roll::{Limits, Node, RollSettings, SlackSettings};
use sq_sim::{Clock, FileSystem};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{Reserve, WalConfig};
use sq_util::log_throttle::LogThrottle;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::state::producers::ProducerLimits;
use crate::metadata::Metadata;

/// Resources shared by all partitions.
#[derive(Debug)]
pub struct PartitionEnv {
    /// The file system for reads and background work.
    pub fs: Arc<JournaledFileSystem>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Per-partition limits.
    pub limits: PartitionLimits,
    /// The base log configuration, with node-wide caches and budgets.
    pub wal: WalConfig,
    /// The metadata log that tracks segments; `None` for standalone logs.
    pub metadata: Option<Metadata>,
    /// Segment roll settings.
    pub roll: RollConfig,
    /// Node-wide roll scheduling.
    pub node: Node,
    /// Bounds how many partitions are opened at a time.
    pub opening: Semaphore,
    /// Bounds how many turn write caching on or off at a time. A topic's would otherwise all sync together.
    pub changing_mode: Semaphore,
    /// Throttles disk-full messages across partitions.
    pub full: LogThrottle,
    /// Counts the changes of the standalone partitions' leaders and epochs.
    pub leadership_changes: AtomicU64,
    /// Runs group commits and background work.
    pub runtime: Handle,
}

impl PartitionEnv {
    pub fn expiry_clock(&self) -> &ExpiryClock {
        expiry_clock(&self.node)
    }

    /// Whether a deletion must free its space at once.
    pub async fn is_disk_full(&self) -> bool {
        Disk::of(self).is_full().await
    }
}

/// The volume of the data directory.
#[derive(Debug)]
pub(super) struct Disk {
    fs: Arc<JournaledFileSystem>,
    dir: PathBuf,
    reserve: Option<Reserve>,
}

impl Disk {
    /// With less free space than this, or than a twentieth of a small volume, metadata commits may fail.
    const MIN_FREE_BYTES: u64 = 16 << 20;

    pub(super) fn of(env: &PartitionEnv) -> Self {
        Self {
            fs: Arc::clone(&env.fs),
            dir: env.wal.data_dir.clone(),
            reserve: env.wal.reserve.clone(),
        }
    }

    pub(super) async fn is_full(&self) -> bool {
        let is_short = |(total, free): (u64, u64)| free < Self::MIN_FREE_BYTES.min(total / 20);
        self.reserve.as_ref().is_some_and(Reserve::is_given_back)
            || self
                .fs
                .disk_space(&self.dir)
                .await
                .ok()
                .flatten()
                .is_some_and(is_short)
    }
}

/// Limits of one partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionLimits {
    /// Maximum number of queued batches.
    pub queue_entries: usize,
    /// Maximum bytes queued or being written. A larger batch waits until it is alone.
    pub queue_bytes: u32,
    /// A group commit takes no more batches once it has this many bytes.
    pub flush_bytes: usize,
    /// Idle time after which a sync marker is written.
    pub mark_after: Duration,
    /// Idempotent producers.
    pub producers: ProducerLimits,
}

impl Default for PartitionLimits {
    fn default() -> Self {
        Self {
            queue_entries: 1024,
            queue_bytes: 16 << 20,
            flush_bytes: 1 << 20,
            mark_after: Duration::from_millis(100),
            producers: ProducerLimits::default(),
        }
    }
}

pub(super) fn roll_limits(wal: &WalConfig) -> Limits {
    Limits::bytes(wal.max_segment_bytes).with_age(wal.max_segment_age)
}

pub(super) fn roll_settings(config: &RollConfig, wal: &WalConfig) -> RollSettings {
    RollSettings {
        mode: config.mode,
        slack: SlackSettings {
            soft_mark: config.soft_mark,
            ..SlackSettings::default()
        },
        longest_wait: config.longest_wait,
        kept_records: config.kept_records,
        ..RollSettings::new(roll_limits(wal))
    }
}
