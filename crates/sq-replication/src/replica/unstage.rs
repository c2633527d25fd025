//! Gives [staged](super::staging) replicas their files.
//!
//! An open replica's files are written as a [`Draft`] while its appends go on. A closed one is
//! written in one piece, which takes a third of the syncs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use sq_sim::task::timeout;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::{Batch, WalWriter};
use tokio::sync::Notify;

use super::disk::{Disk, append_all};
use super::pace::Pressure;
use super::staging::{Obsolete, Staged, Staging};
use super::{Store, envelope, release_if_full};
use crate::model::messages::ReplicaError;
use crate::model::segment::SegmentKey;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Few enough to leave most of the disk to appends.
const CONCURRENT: usize = 4;
/// For large replicas, under full pressure, and at a stop.
pub(super) const CONCURRENT_IF_URGENT: usize = 16;

/// How many small replicas get their files at a time. They leave the disk to a burst's appends unless memory is short.
fn concurrency(memory: Pressure, backlog: Pressure, is_burst: bool) -> usize {
    if is_burst && memory < Pressure::FULL {
        0
    } else if backlog == Pressure::FULL {
        CONCURRENT_IF_URGENT
    } else {
        CONCURRENT
    }
}

/// The staged replicas that would soon have to wait for their files.
#[derive(Debug, Default)]
pub(super) struct Large {
    keys: Mutex<BTreeSet<SegmentKey>>,
    added: Notify,
}

impl Large {
    pub(super) fn add(&self, key: SegmentKey) {
        self.keys.lock().insert(key);
        self.added.notify_one();
    }
}

impl Store {
    /// Unstages replicas once their burst is over, and keeps the staging log short.
    pub(crate) async fn run_unstaging(self: Arc<Self>) {
        let clock = &self.disk.clock;
        let allowed = || {
            concurrency(
                self.staging.memory_pressure(self.staging_limits),
                self.staging.pressure(self.staging_limits),
                !self.disk.burst.remaining().is_zero(),
            )
        };
        let pause_after = async |unstaged: Result<(), ReplicaError>| {
            if let Err(error) = unstaged {
                tracing::warn!(%error, "cannot create the files of a replica; its records stay in the staging log");
                clock.sleep(RETRY_DELAY).await;
            }
        };
        let unstaging = async {
            loop {
                timeout(&**clock, CHECK_INTERVAL, self.newly_staged.notified()).await;
                if allowed() > 0 {
                    pause_after(self.unstage(allowed).await).await;
                }
            }
        };
        let unstaging_large = async {
            loop {
                self.large.added.notified().await;
                let keys = std::iter::from_fn(|| self.large.keys.lock().pop_first());
                pause_after(self.unstage_each(keys, || CONCURRENT_IF_URGENT).await).await;
            }
        };
        futures_util::future::join3(unstaging, unstaging_large, self.maintain_staging()).await;
    }

    async fn maintain_staging(&self) {
        let mut last_end = None;
        loop {
            let end = Some(self.staging.end().await);
            let obsolete = if std::mem::replace(&mut last_end, end) == end {
                Obsolete::NoneIfEmpty
            } else {
                Obsolete::Many
            };
            let maintained = if self.staging_limits.bytes > 0 {
                Box::pin(self.staging.maintain(&self.disk, obsolete)).await
            } else {
                Box::pin(self.staging.clean_up(&self.disk, obsolete)).await
            };
            release_if_full(&self.disk.config, &maintained).await;
            if let Err(error) = maintained {
                tracing::warn!(%error, "cannot clean up the staging log; will retry");
                self.disk.clock.sleep(RETRY_DELAY).await;
            }
            self.disk.clock.sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Removes the entries of deleted replicas from the staging log.
    pub(crate) async fn erase_staged(&self) -> Result<(), ReplicaError> {
        Box::pin(self.staging.clean_up(&self.disk, Obsolete::None)).await
    }

    /// Unstages the replicas that are staged now, until `concurrency` is zero or the disk is full.
    pub(super) async fn unstage(
        self: &Arc<Self>,
        concurrency: impl Fn() -> usize,
    ) -> Result<(), ReplicaError> {
        let keys = self.staging.keys_by_size().into_iter();
        self.unstage_each(keys, concurrency).await
    }

    async fn unstage_each(
        self: &Arc<Self>,
        mut keys: impl Iterator<Item = SegmentKey>,
        concurrency: impl Fn() -> usize,
    ) -> Result<(), ReplicaError> {
        let (mut running, mut outcome, mut has_run) = (FuturesUnordered::new(), Ok(()), false);
        loop {
            while running.len() < concurrency()
                && !self.disk.is_full()
                && let Some(replica) = keys.find_map(|key| self.get(key))
            {
                let store = Arc::clone(self);
                let pressure = if concurrency() < CONCURRENT_IF_URGENT {
                    self.staging.pressure(self.staging_limits)
                } else {
                    Pressure::FULL
                };
                // Never cancelled, because a late call could change the files of the next attempt.
                running.push(sq_sim::task::spawn(async move {
                    let unstaging = Box::pin(replica.unstage(&store));
                    let unstaged = store.disk.pace.run(pressure, unstaging).await;
                    release_if_full(&store.disk.config, &unstaged).await;
                    unstaged
                }));
            }
            let Some(ended) = running.next().await else {
                break;
            };
            has_run = true;
            outcome = outcome.and(ended.unwrap_or_else(|e| Err(ReplicaError::unavailable(e))));
        }
        if has_run {
            // The next install or start repeats it.
            let _ = Box::pin(self.tidy_installs()).await;
        }
        outcome
    }
}

/// A staged replica's entries from offset `from` on, as its files store them.
pub(super) fn batches_from(staged: &Staged, from: u64) -> Vec<Batch> {
    let entries = staged.append.entries.iter();
    let encoded = entries.filter(|entry| entry.offset >= from).map(|entry| {
        let high_watermark = staged.append.high_watermark.min(entry.end());
        envelope::encode(entry.clone(), high_watermark)
    });
    encoded.collect()
}

/// The files of a staged replica while they are marked as incomplete.
#[derive(Debug)]
pub(super) struct Draft {
    wal: Box<WalWriter<JournaledFileSystem>>,
    /// The offset after its last entry.
    end: u64,
}

impl Draft {
    /// Creates new files with the entries that are staged so far.
    pub(super) async fn write(
        disk: &Disk,
        key: SegmentKey,
        staged: &Staged,
    ) -> Result<Self, ReplicaError> {
        disk.mark_incomplete(key).await?;
        let mut wal = disk.create(key, staged.append.segment_bytes, false).await?;
        append_all(&mut wal, &batches_from(staged, 0)).await?;
        let end = staged.end();
        Ok(Self { wal, end })
    }

    /// Adds the later entries. A damaged replica stays marked, and is never served from its files.
    pub(super) async fn complete(
        mut self,
        disk: &Disk,
        key: SegmentKey,
        staged: &Staged,
    ) -> Result<Box<WalWriter<JournaledFileSystem>>, ReplicaError> {
        append_all(&mut self.wal, &batches_from(staged, self.end)).await?;
        if !staged.is_damaged {
            disk.mark_complete(key).await?;
        }
        Ok(self.wal)
    }

    pub(super) async fn abandon(self) {
        self.wal.abandon().await;
    }
}

/// Gives the chosen replicas of a store that is not open their files, so that they can be moved.
pub(super) async fn unstage_offline(
    disk: &Disk,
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
            let draft = Draft::write(disk, key, &staged).await?;
            draft.complete(disk, key, &staged).await?.close().await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_replicas_wait_for_a_burst_unless_memory_is_short() {
        let (low, full) = (Pressure::of(99, 100), Pressure::FULL);
        let cases = [
            (low, low, [CONCURRENT, 0]),
            (low, full, [CONCURRENT_IF_URGENT, 0]),
            (full, full, [CONCURRENT_IF_URGENT; 2]),
        ];
        for (memory, backlog, expected) in cases {
            let found = [false, true].map(|is_burst| concurrency(memory, backlog, is_burst));
            assert_eq!(found, expected);
        }
    }
}
