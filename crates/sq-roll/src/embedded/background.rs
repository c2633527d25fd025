//! Background rolls, maintenance, syncs and retention of an embedded log.

use std::sync::Arc;
use std::time::Duration;

use sq_sim::{Clock, FileLock, OsFileSystem, SystemClock};
use sq_storage::{Maintenance, Removal};
use tokio::sync::{oneshot, watch};

use super::{LocalLog, LogError, LogOptions};
use crate::{Driver, LocalSource};

const MAINTENANCE_BACKOFF: Duration = Duration::from_secs(1);

pub(super) struct Background {
    pub(super) log: LocalLog,
    pub(super) maintenance: Maintenance<OsFileSystem>,
    pub(super) removal: Removal<OsFileSystem>,
    pub(super) options: LogOptions,
    // Dropped in this order, so the directory is unlocked when tails see the end.
    pub(super) _lock: Arc<dyn FileLock>,
    pub(super) _open: watch::Sender<()>,
}

impl Background {
    /// Runs until the sender of `stop` is dropped, then closes the log.
    pub(super) async fn run(
        self,
        driver: Driver<OsFileSystem, LocalSource>,
        stop: oneshot::Receiver<()>,
    ) -> Result<(), LogError> {
        let close = async {
            self.retain_until(stop).await;
            self.log.close().await
        };
        let (closed, (), (), ()) =
            tokio::join!(close, driver.run(), self.maintain(), self.log.keep_synced());
        Ok(closed?)
    }

    async fn maintain(&self) {
        while self.maintenance.wait().await {
            if let Err(error) = self.maintenance.run().await {
                tracing::warn!(%error, "segment maintenance failed; will retry");
                SystemClock.sleep(MAINTENANCE_BACKOFF).await;
            }
        }
    }

    async fn retain_until(&self, mut stop: oneshot::Receiver<()>) {
        loop {
            // Never cancelled: a dropped deletion could still run after the directory is unlocked.
            if let Err(error) = self.apply_retention().await {
                tracing::warn!(%error, "retention failed; will retry");
            }
            tokio::select! {
                biased;
                _ = &mut stop => return,
                () = SystemClock.sleep(self.options.retention_check_interval) => {}
            }
        }
    }

    async fn apply_retention(&self) -> Result<(), LogError> {
        let retention = self.options.retention;
        let applied = self.log.with_writer(move |writer, _| {
            Box::pin(async move {
                match writer {
                    Some(writer) => writer.apply_retention(&retention, true).await,
                    None => Ok(()),
                }
            })
        });
        let applied = applied.await?;
        // Delete even after a failure, which may have been a full disk.
        Ok(applied.and(self.removal.run().await)?)
    }
}
