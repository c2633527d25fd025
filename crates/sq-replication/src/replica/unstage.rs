//! Gives [staged](super::staging) replicas their files.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sq_sim::FileSystem;
use sq_storage::WalWriter;
use sq_storage::scheduler::IoClass;

use super::disk::{Disk, append_all};
use super::staging::{Staged, Staging};
use super::{Store, envelope, release_if_full};
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Few enough to leave most of the disk to appends.
const CONCURRENT: usize = 4;
/// While over half of the memory is used, and at a stop.
pub(super) const CONCURRENT_IF_URGENT: usize = 16;

impl<F: FileSystem> Store<F> {
    /// Unstages replicas once their burst is over, and keeps the staging log short.
    pub(crate) async fn run_unstaging(self: Arc<Self>) {
        let clock = &self.disk.clock;
        let concurrency = || {
            if self.staging.memory_bytes() > self.staging_limits.bytes / 2 {
                CONCURRENT_IF_URGENT
            } else if self.disk.burst.remaining().is_zero() {
                CONCURRENT
            } else {
                0
            }
        };
        let unstaging = async {
            loop {
                clock.sleep(CHECK_INTERVAL).await;
                if concurrency() > 0
                    && let Err(error) = self.unstage(concurrency).await
                {
                    tracing::warn!(%error, "cannot create the files of a replica; its records stay in the staging log");
                    clock.sleep(RETRY_DELAY).await;
                }
            }
        };
        let maintaining = async {
            loop {
                clock.sleep(MAINTENANCE_INTERVAL).await;
                let maintained = Box::pin(self.staging.maintain(&self.disk)).await;
                release_if_full(&self.disk.config, &maintained).await;
                if let Err(error) = maintained {
                    tracing::warn!(%error, "cannot clean up the staging log; will retry");
                    clock.sleep(RETRY_DELAY).await;
                }
            }
        };
        futures_util::future::join(unstaging, maintaining).await;
    }

    /// Removes the entries of deleted replicas from the staging log.
    pub(crate) async fn erase_staged(&self) -> Result<(), ReplicaError> {
        Box::pin(self.staging.clean_up(&self.disk, true)).await
    }

    /// Unstages the replicas that are staged now, until `concurrency` is zero or the disk is full.
    pub(super) async fn unstage(
        self: &Arc<Self>,
        concurrency: impl Fn() -> usize,
    ) -> Result<(), ReplicaError> {
        let mut keys = self.staging.keys_by_size().into_iter();
        let (mut running, mut outcome) = (FuturesUnordered::new(), Ok(()));
        loop {
            while running.len() < concurrency()
                && !self.disk.is_full()
                && let Some(replica) = keys.find_map(|key| self.get(key))
            {
                let store = Arc::clone(self);
                // Never cancelled, because a late call could change the files of the next attempt.
                running.push(sq_sim::task::spawn(async move {
                    let unstaged = IoClass::Files.scope(replica.unstage(&store)).await;
                    release_if_full(&store.disk.config, &unstaged).await;
                    unstaged
                }));
            }
            let Some(ended) = running.next().await else {
                return outcome;
            };
            outcome = outcome.and(ended.unwrap_or_else(|e| Err(ReplicaError::unavailable(e))));
        }
    }
}

/// Copies a staged replica to new files. A damaged one stays marked, and is never served from them.
pub(super) async fn write_files<F: FileSystem>(
    disk: &Disk<F>,
    key: SegmentKey,
    staged: Staged,
) -> Result<Box<WalWriter<F>>, ReplicaError> {
    let (append, mut batches) = (staged.append, Vec::new());
    for entry in append.entries {
        let high_watermark = append.high_watermark.min(entry.end());
        batches.push(envelope::encode(entry, high_watermark));
    }
    disk.mark_incomplete(key).await?;
    let mut wal = disk.create(key, append.segment_bytes, false).await?;
    append_all(&mut wal, &batches).await?;
    if !staged.is_damaged {
        disk.mark_complete(key).await?;
    }
    Ok(wal)
}

/// Gives the chosen replicas of a store that is not open their files, so that they can be moved.
pub(super) async fn unstage_offline<F: FileSystem>(
    disk: &Disk<F>,
    is_chosen: impl Fn(SegmentKey) -> bool,
) -> Result<(), ReplicaError> {
    let mut config = disk.config.clone();
    // The broker cannot start without this.
    config.reserve = None;
    let disk = &Disk::new(Arc::clone(&disk.fs), Arc::clone(&disk.clock), config);
    let staging = &Box::pin(Staging::open(disk)).await?;
    let mut keys = staging.keys();
    keys.retain(|key| is_chosen(*key));
    let unstage = |key| async move {
        if let Some(staged) = staging.with(key, Staged::clone) {
            write_files(disk, key, staged).await?.close().await?;
        }
        staging.release(key).await
    };
    for group in keys.chunks(CONCURRENT_IF_URGENT) {
        let jobs: Vec<_> = group.iter().copied().map(unstage).collect();
        let outcomes = futures_util::future::join_all(jobs).await;
        if let Some(error) = outcomes.into_iter().find_map(Result::err) {
            return Err(ReplicaError::Unavailable(format!(
                "{error}; {} staged replicas need files of their own to be set aside, so make room on the disk or repair it, and try again",
                keys.len()
            )));
        }
    }
    Ok(())
}
