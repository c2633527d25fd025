//! Removes a member's mark once none of its replicas is unverified.

use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_sim::Clock;

use crate::topics::Topics;

const INTERVAL: Duration = Duration::from_millis(250);
const LOG_INTERVAL: Duration = Duration::from_mins(1);

pub(super) async fn run(topics: Weak<Topics>, clock: Arc<dyn Clock>) -> Option<()> {
    let mut log_at = clock.now();
    loop {
        let topics = topics.upgrade()?;
        let replicator = topics.metadata().replicator()?;
        replicator.config().unverified_mark?;
        let replicas = replicator.unverified_replicas();
        let mut error = None;
        if replicas == 0 {
            error = topics.data_dir().clear_unverified_mark().await.err();
            if error.is_none() {
                tracing::info!("no replica is unverified any more");
                return Some(());
            }
        }
        if clock.now() >= log_at {
            log_at = clock.now() + LOG_INTERVAL;
            if let Some(error) = error {
                tracing::warn!(%error, "cannot remove the mark of unverified replicas; will retry");
            } else {
                tracing::warn!(
                    replicas,
                    "replicas may be short after the loss of the journal; they count as no copies until they are verified or repaired"
                );
            }
        }
        drop(topics);
        clock.sleep(INTERVAL).await;
    }
}
