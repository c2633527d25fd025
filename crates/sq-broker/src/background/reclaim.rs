//! Takes preallocated space back from logs that have slowed down, and from all logs when the disk runs short.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_sim::Clock;
use sq_storage::wal::Shortage;

use crate::topics::Topics;

const INTERVAL: Duration = Duration::from_secs(3);
/// A disk is low on space with less than this free, or than a tenth of a smaller one.
const LOW_BYTES: u64 = 16 << 30;

/// Ends when the broker does.
pub(super) async fn run(topics: Weak<Topics>, clock: Arc<dyn Clock>) -> Option<()> {
    loop {
        clock.sleep(INTERVAL).await;
        let topics = topics.upgrade()?;
        topics.reclaim(Shortage::None, u64::MAX).await;
        if topics.is_disk_full().await {
            topics.reclaim(Shortage::Full, u64::MAX).await;
        } else if let Some((total_bytes, free_bytes)) = topics.disk_space().await {
            let missing_bytes = LOW_BYTES.min(total_bytes / 10).saturating_sub(free_bytes);
            if missing_bytes > 0 {
                topics.reclaim(Shortage::Low, missing_bytes).await;
            }
        }
    }
}
