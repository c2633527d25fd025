//! Syncs outside the append path: an idle log's sync marker and recovery point, the interval sync and the final sync.
//!
//! Timer tasks exist only while work is pending, so idle partitions have none.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use sq_sim::Clock;
use sq_sim::task::restarting;
use sq_storage::journal::JournaledFileSystem;
use sq_storage::log::LogWriter as _;
use sq_storage::{Error, SyncPolicy, WalWriter};

use super::LocalPartition;
use super::append::Appender;
use super::writer::PartitionHead;
use crate::partition::{AppendError, PartitionId};

/// How often a log with cached records looks for a failed write-back.
const WATCH_PERIOD: Duration = Duration::from_secs(1);

/// Which timer tasks are running.
#[derive(Debug, Default)]
pub(super) struct FlushTimers {
    marker: bool,
    point: bool,
    sync: bool,
}

impl FlushTimers {
    /// Whether further appends need no other timer.
    pub(super) fn cover(&self, writer: &WalWriter<JournaledFileSystem>) -> bool {
        self.marker && (self.sync || writer.caching_interval().is_none())
    }

    /// Starts the timers that an append needs.
    pub(super) fn schedule(
        &mut self,
        partition: &Arc<LocalPartition>,
        writer: &WalWriter<JournaledFileSystem>,
    ) {
        let env = &partition.env;
        let timers = |period| {
            let (partition, clock) = (Arc::downgrade(partition), Arc::clone(&env.clock));
            move || Timer {
                partition: Weak::clone(&partition),
                clock: Arc::clone(&clock),
                period,
            }
        };
        if !std::mem::replace(&mut self.marker, true) {
            let seen = partition.appended_bytes();
            let timer = timers(env.limits.mark_after);
            let start = move || timer().mark_when_idle(seen).map(drop);
            env.runtime
                .spawn(restarting(&env.clock, "log_flush", start));
        }
        let interval = match env.wal.sync {
            SyncPolicy::Every(interval) => Some(interval),
            SyncPolicy::Always => None,
        };
        let watch_period = writer.caching_interval().map(|i| i.min(WATCH_PERIOD));
        if let Some(interval) = watch_period.or(interval)
            && writer.unsynced_since().is_some()
            && !std::mem::replace(&mut self.sync, true)
        {
            let timer = timers(interval);
            let start = move || timer().sync_until_durable().map(drop);
            env.runtime
                .spawn(restarting(&env.clock, "log_flush", start));
        }
    }
}

impl LocalPartition {
    /// Syncs the committed records of a log that was opened with a sync interval, or that caches writes.
    pub(crate) async fn sync(&self) -> Result<(), AppendError> {
        if self.config.borrow().sync == SyncPolicy::Always && !self.cache_mode.has_been_on() {
            return Ok(());
        }
        let open = self.log_now()?;
        let synced = open.log.with_writer(|head, appender| {
            Box::pin(async move {
                let head = head.as_mut().ok_or(AppendError::Closed)?;
                appender.resume_writes(head.writer_mut());
                head.sync().await.map_err(|error| {
                    appender.write_failed(&error, "cannot sync a produced batch");
                    AppendError::Storage(error.to_string().into())
                })
            })
        });
        synced.await.unwrap_or(Err(AppendError::Closed))
    }
}

/// A periodic task. It ends early if the partition is closed.
struct Timer {
    partition: Weak<LocalPartition>,
    clock: Arc<dyn Clock>,
    period: Duration,
}

impl Timer {
    /// Writes a sync marker after a period without appends, and later the recovery point of a burst.
    /// Polls, so that appends reset no timer.
    async fn mark_when_idle(self, mut seen: u64) -> Option<()> {
        let open = loop {
            self.clock.sleep(self.period).await;
            let partition = self.partition.upgrade()?;
            let appended = partition.appended_bytes();
            if std::mem::replace(&mut seen, appended) == appended {
                let open = partition.log_now().ok()?;
                // Appends that wait for a slow disk would have to wait for the marker too.
                if !open.log.has_pending_appends() && partition.bypass.is_settled() {
                    break open;
                }
            }
        };
        let marked = open.log.with_writer(|head, appender| {
            Box::pin(async move {
                appender.timers.marker = false;
                if let Err(error) = head.as_mut()?.writer_mut().mark().await {
                    // Harmless: the next append or recovery records the same.
                    tracing::warn!(id = %appender.id, %error, "cannot write a sync marker");
                }
                // The timer of an earlier pause may still run.
                (!appender.timers.point).then(|| reach_idle_point(head, appender))?
            })
        });
        let mut pause = marked.await.ok()??;
        drop(open);
        loop {
            self.clock.sleep(pause).await;
            let open = self.partition.upgrade()?.log_now().ok()?;
            let reached = (open.log)
                .with_writer(|head, appender| Box::pin(async { reach_idle_point(head, appender) }));
            pause = reached.await.ok()??;
        }
    }

    async fn sync_until_durable(self) -> Option<()> {
        let (period, mut pause) = (self.period, self.period);
        loop {
            self.clock.sleep(pause).await;
            let open = self.partition.upgrade()?.log_now().ok()?;
            let next = open.log.with_writer(move |head, appender| {
                Box::pin(async move {
                    let head = head.as_mut()?;
                    if head.writer().caching_interval().is_some() {
                        return watch_write_back(head, appender).await.then_some(period);
                    }
                    // A roll or an append may have synced the records that started this timer.
                    let now = head.writer().clock().now();
                    match head.writer().unsynced_since().map(|since| since + period) {
                        Some(due) if due > now => Some(due - now),
                        _ => sync(head, appender).await.then_some(period),
                    }
                })
            });
            pause = next.await.ok()??;
        }
    }
}

/// Has the recovery point of an idle log written, if it is due. Returns when to call again.
fn reach_idle_point(head: &mut Option<PartitionHead>, appender: &mut Appender) -> Option<Duration> {
    let writer = head.as_mut()?.writer_mut();
    let pause = writer.reach_idle_point();
    appender.timers.point = pause.is_some();
    appender.tasks.schedule_maintenance(writer);
    pause
}

/// Rewrites the records of a write-back that has failed, or notes that all are synced. Returns whether to look again.
async fn watch_write_back(head: &mut PartitionHead, appender: &mut Appender) -> bool {
    let writer = head.writer_mut();
    writer.catch_up();
    let is_running = writer.cached_file().is_some_and(|file| !file.has_failed());
    if is_running && writer.unsynced_since().is_some() && !writer.has_unsynced_predecessor() {
        return true;
    }
    let retries = sync(head, appender).await;
    if !retries {
        // The marker's own timer has run before the sync. A failure is as harmless as there.
        let _ = head.writer_mut().mark().await;
    }
    retries
}

/// Syncs acknowledged records. Returns whether to retry.
async fn sync(head: &mut PartitionHead, appender: &mut Appender) -> bool {
    appender.resume_writes(head.writer_mut());
    let synced = head.sync().await;
    match &synced {
        Ok(()) => appender.backoff.reset(),
        Err(error) => appender.write_failed(error, "acknowledged records are not durable yet"),
    }
    appender.timers.sync = synced.is_err_and(|error| !matches!(error, Error::Stopped { .. }));
    appender.timers.sync
}

/// Syncs and closes the log. Returns whether all acknowledged records are durable.
pub(super) async fn close(id: &PartitionId, mut head: PartitionHead) -> bool {
    // Ignore the backoff: this is the last chance for records that are only in memory.
    head.writer_mut().allow_writes();
    let synced = head.sync().await;
    let (from, end) = (head.writer().durable_offset(), head.writer().next_offset());
    if let Err(error) = synced {
        // Logged before the retry, during which the process may be killed.
        tracing::error!(%id, from, end, %error,
            "the log could not be synced: acknowledged records are not durable from this offset on");
    }
    match head.close().await {
        Ok(()) if from < end => tracing::info!(%id, end, "the log was synced on retry"),
        Err(error) if from == end => {
            tracing::warn!(%id, %error, "the log was not closed cleanly; nothing is lost");
        }
        closed => return closed.is_ok(),
    }
    true
}
