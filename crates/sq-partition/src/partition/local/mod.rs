//! A partition stored on this broker alone.
//!
//! Appends pass through the log's bounded queue and are written in group commits, or take its bypass.
//! An idle partition has no timer and one sleeping task, its roll driver.

mod append;
pub mod backoff;
mod bypass;
mod caching;
mod end_offset_recorder;
mod flush;
pub mod import;
mod lifecycle;
mod loss;
mod maintenance;
pub mod offline;
mod open;
mod owner;
mod retention;
mod uploaded;
mod writer;

use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use append::Appender;
pub(super) use append::LocalAppend;
use parking_lot::Mutex;
use sq_roll::RollHandle;
use sq_sim::Instant;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::log::Log;
use sq_storage::{LogReader, WalConfig};
use sq_util::log_throttle::LogThrottle;
use tokio::sync::watch;

use super::state::SharedState;
use super::state::leader_epochs::EpochEnd;
use super::state::producers::ProducerTable;
use super::waiters::Waiters;
use super::{Leadership, PartitionEnv, PartitionId};
pub(super) use lifecycle::LifecycleState;
use writer::PartitionHead;

/// State shared by a partition's handles and tasks.
#[derive(Debug)]
pub(super) struct LocalPartition {
    pub(super) id: PartitionId,
    pub(super) env: Arc<PartitionEnv>,
    pub(super) leadership_watch: watch::Sender<Leadership>,
    pub(super) waiters: Waiters,
    /// Shared with the log, which may outlive the partition.
    pub(super) bypass: Arc<bypass::Gate>,
    pub(super) read_errors: LogThrottle,
    pub(super) config: watch::Sender<WalConfig>,
    state: watch::Sender<LifecycleState>,
    /// Changes only under the lock of `state`.
    leader_epoch: AtomicI32,
    /// When the partition was queued to open. Request deadlines count from here.
    started_at: Instant,
    /// When the log left the queue and its first open began.
    opening_since: OnceLock<Instant>,
    /// Producers whose batches were rejected before the log was open.
    refused: Mutex<Option<Box<ProducerTable>>>,
    /// The leader epoch in which the topic last got its name back.
    pub(in crate::partition) returned_in: AtomicI32,
    /// Set once an attempt to open has failed.
    offline: Mutex<Option<Box<offline::Offline>>>,
    appended_bytes: AtomicU64,
    cache_mode: Arc<caching::CacheMode>,
    /// Keeps at most one deletion or retention job in the queue while the disk is slow.
    deleting: Arc<tokio::sync::Mutex<()>>,
}

impl LocalPartition {
    pub(super) fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Acquire)
    }
}

/// A recovered log.
#[derive(Debug)]
pub(super) struct OpenLog {
    log: Log<JournaledFileSystem, Appender, PartitionHead>,
    pub(super) reader: LogReader<JournaledFileSystem>,
    pub(super) rolls: RollHandle<JournaledFileSystem>,
    pub(super) state: SharedState,
}

impl OpenLog {
    /// Closes the bypass, if there is one. Dropping the future does not prevent that.
    fn close_bypass(&self) -> impl Future<Output = impl Sized> {
        self.log.with_writer(|_, _| Box::pin(async {}))
    }

    pub(super) async fn seal_idle(&self) {
        self.close_bypass().await;
        self.rolls.seal_idle().await;
    }

    pub(super) fn epoch_at(&self, offset: u64) -> Option<i32> {
        self.state.lock().epochs.at(offset)
    }

    pub(super) fn end_of_epoch(&self, epoch: i32, start: u64) -> Option<EpochEnd> {
        let log = start..self.reader.end_offset();
        self.state.lock().epochs.end_of(epoch, &log)
    }
}
