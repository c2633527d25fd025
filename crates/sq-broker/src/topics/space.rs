//! Frees the disk space that logs have allocated and not used.

use std::sync::Arc;
use std::time::Duration;

use sq_partition::Partition;
use sq_sim::task::timeout;
use sq_storage::wal::{Reclaimed, Shortage};

use super::Topics;

/// The longest that a deletion waits for unused space. It may be the operator's way out of a full disk.
const ROOM_WAIT: Duration = Duration::from_secs(5);
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Topics {
    /// Frees preallocated space and spare files, of partitions and replicas alike.
    pub(crate) async fn reclaim(&self, shortage: Shortage, wanted_bytes: u64) -> Reclaimed {
        let env = Arc::clone(&self.env);
        // In a task, because a cancelled truncation ends its segment.
        let pass = sq_sim::task::spawn(async move {
            env.wal.reclaim(&*env.clock, shortage, wanted_bytes).await
        });
        let reclaimed = pass.await.unwrap_or_default();
        if reclaimed.bytes > 0 {
            tracing::debug!(
                bytes = reclaimed.bytes,
                ?shortage,
                "freed unused disk space"
            );
        }
        reclaimed
    }

    pub(crate) async fn is_disk_full(&self) -> bool {
        self.env.is_disk_full().await
    }

    /// Whether logs are still opening. Only an open one can give back its unused space.
    pub(crate) fn has_opening_logs(&self) -> bool {
        let current = self.current();
        let mut partitions = current.all().flat_map(|topic| topic.partitions());
        !self.is_clustered() && partitions.any(Partition::is_opening)
    }

    /// Frees unused space while the disk is full, because a deletion on a full disk cannot be undone.
    pub(crate) async fn make_room_for_holds(&self) {
        let clock = &*self.env.clock;
        let freeing = async {
            while self.is_disk_full().await {
                let may_get_more = self.has_opening_logs();
                if !self.reclaim(Shortage::Full, u64::MAX).await.has_more && !may_get_more {
                    break;
                }
                clock.sleep(ROOM_POLL_INTERVAL).await;
            }
        };
        timeout(clock, ROOM_WAIT, Box::pin(freeing)).await;
    }
}
