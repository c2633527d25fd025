//! Write caching in a standalone log.
//!
//! 1. The **topic** sets the mode. If that is off, the next group commit is synced.
//! 2. After an append, a **task** changes the writer's mode in its turn. So a log that is never written has no mark.
//! 3. While records are unsynced, a **timer** looks for a failed write-back, whose records it then rewrites.
//! 4. A log that opens with the mark gets a gap, so that no offset is used twice.
//!    The mark is gone if the cache has lost nothing.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sq_meta::{Feature, Loss, Operation};
use sq_protocol::batch::unsynced_batch;
use sq_sim::task::{Backoff, once};
use sq_storage::journal::JournaledFileSystem;
use sq_storage::log::LogWriter as _;
use sq_storage::wal::{MAX_UNSYNCED_OFFSETS, PAUSES_AT_STOP};
use sq_storage::{Batch, WalWriter};

use super::{LocalPartition, OpenLog};
use crate::partition::state::{CommittedBatch, Origin, PartitionState};
use crate::partition::{PartitionEnv, PartitionId};

/// The pauses after a change of mode has failed.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

#[derive(Debug, Default)]
pub(super) struct CacheMode {
    /// The last interval that was set.
    interval: Mutex<Option<Duration>>,
    is_on: AtomicBool,
    is_switching: AtomicBool,
}

impl CacheMode {
    pub(super) fn is_on(&self) -> bool {
        self.is_on.load(Acquire)
    }

    /// Whether any append since the start of the process can have been cached.
    pub(super) fn has_been_on(&self) -> bool {
        self.interval.lock().is_some()
    }

    fn wanted_interval(&self) -> Option<Duration> {
        self.is_on().then(|| *self.interval.lock())?
    }
}

impl LocalPartition {
    pub(in crate::partition) fn set_caching(self: &Arc<Self>, interval: Option<Duration>) {
        let (mode, is_on) = (&self.cache_mode, interval.is_some());
        // The records that are cached would otherwise keep their later time.
        let is_stricter = interval < mode.wanted_interval();
        if is_on {
            *mode.interval.lock() = interval;
        }
        if mode.is_on.swap(is_on, Release) != is_on {
            self.bypass.shut();
        }
        if is_stricter && (!is_on || self.appended_bytes.load(Acquire) > 0) {
            self.switch_mode();
        }
    }

    /// Call it after an append.
    pub(super) fn follow_cache_mode(self: &Arc<Self>, writer: &WalWriter<JournaledFileSystem>) {
        if writer.caching_interval() != self.cache_mode.wanted_interval() {
            self.switch_mode();
        }
    }

    /// Gives a failing disk some time to take the cached records of a log that is about to close.
    pub(super) async fn wait_for_disk(&self, open: &OpenLog) {
        for pause in PAUSES_AT_STOP {
            let synced = open.log.with_writer(|head, _| {
                Box::pin(async move {
                    let head = head.as_mut()?;
                    head.writer_mut().allow_writes();
                    head.sync().await.err()
                })
            });
            if !matches!(synced.await, Ok(Some(_))) {
                return;
            }
            self.env.clock.sleep(pause).await;
        }
    }

    fn switch_mode(self: &Arc<Self>) {
        if !self.cache_mode.has_been_on() || self.cache_mode.is_switching.swap(true, Acquire) {
            return;
        }
        let (partition, env) = (Arc::downgrade(self), Arc::clone(&self.env));
        let switching = async move {
            let mut retries = RETRIES;
            loop {
                let turn = env.changing_mode.acquire().await;
                if switch(partition.clone()).await != Some(false) {
                    return;
                }
                drop(turn);
                env.clock.sleep(retries.next_delay()).await;
            }
        };
        let task = once(&*self.env.clock, "write_caching", switching);
        self.env.runtime.spawn(task);
    }
}

/// Returns whether the writer now has the mode that is wanted. `None` if the log is not open.
async fn switch(partition: Weak<LocalPartition>) -> Option<bool> {
    let partition = partition.upgrade()?;
    let mode = Arc::clone(&partition.cache_mode);
    // A change from here on starts another task.
    mode.is_switching.store(false, Release);
    let open = partition.log_now().ok()?;
    let switched = open.log.with_writer(move |head, appender| {
        Box::pin(async move {
            let head = head.as_mut()?;
            let switched = match (head.sync().await, mode.wanted_interval()) {
                (Ok(()), Some(interval)) => head.writer_mut().start_caching(interval).await,
                (Ok(()), None) => head.writer_mut().stop_caching().await,
                (failed, _) => failed,
            };
            let Err(error) = switched else {
                return Some(true);
            };
            appender.write_failed(&error, "cannot change write caching; appends are synced");
            // Unless another task has begun, this one tries again.
            Some(mode.is_switching.swap(true, Acquire))
        })
    });
    switched.await.ok()?
}

/// Appends the gap of a log that [may be short](WalWriter::may_be_short).
pub(super) async fn skip_unsynced(
    id: &PartitionId,
    writer: &mut WalWriter<JournaledFileSystem>,
    state: &mut PartitionState,
    leader_epoch: i32,
) -> sq_storage::Result<()> {
    let count = i32::try_from(MAX_UNSYNCED_OFFSETS).unwrap_or(i32::MAX);
    let offsets = writer.next_offset()..writer.next_offset() + MAX_UNSYNCED_OFFSETS;
    let payload = unsynced_batch(offsets.start.cast_signed(), count, leader_epoch);
    let origin = Origin::of(&payload);
    let gap = Batch {
        payload: vec![payload],
        record_count: count.unsigned_abs(),
        max_timestamp_ms: -1,
        leader_epoch: leader_epoch.unsigned_abs(),
    };
    writer.skip_unsynced(gap).await?;
    tracing::error!(%id, skipped = ?offsets,
        "the broker did not stop cleanly, so a power loss may have taken cached writes; the log skips these offsets");
    state.apply(&CommittedBatch {
        offsets,
        leader_epoch,
        origin,
        active_ms: 0,
    });
    Ok(())
}

/// Records the gap that ends at `end`. A failure must not keep the log closed, and the gap has been logged.
pub(super) async fn record_loss(env: &PartitionEnv, id: &PartitionId, end: u64) {
    let loss = Loss {
        offsets: end - MAX_UNSYNCED_OFFSETS..end,
        time_ms: env.clock.wall_ms(),
    };
    if let Some(metadata) = &env.metadata
        && metadata.has(Feature::RecordedLosses)
        && let Some(known) = metadata.partition_id(&id.topic, id.partition)
        && let Err(error) = metadata.propose(Operation::RecordLoss(known, loss)).await
    {
        tracing::warn!(%id, %error, "cannot record the skipped offsets");
    }
}
