//! Closes and deletes a standalone broker's archive segments as the metadata changes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use sq_meta::PartitionId;
use sq_partition::metadata::Metadata;
use sq_sim::Clock;

use crate::topics::Topics;

const INTERVAL: Duration = Duration::from_millis(250);

/// A write of an abandoned job may create its files after the last change.
const FULL_INTERVAL: Duration = Duration::from_mins(1);

pub(super) async fn run(
    topics: Weak<Topics>,
    clock: Arc<dyn Clock>,
    damage_found: Arc<AtomicU64>,
) -> Option<()> {
    let metadata = topics.upgrade()?.metadata().clone();
    damage_found.fetch_add(report_missing(metadata).await, Ordering::Relaxed);
    let mut states = topics.upgrade()?.metadata().watch();
    states.mark_changed();
    let mut full_at = clock.now() + FULL_INTERVAL;
    loop {
        tokio::select! {
            biased;
            Ok(()) = states.changed() => {}
            () = clock.sleep(full_at.saturating_duration_since(clock.now())) => {}
        }
        let is_full = clock.now() >= full_at;
        if is_full {
            full_at = clock.now() + FULL_INTERVAL;
        }
        clock.sleep(INTERVAL).await;
        let metadata = topics.upgrade()?.metadata().clone();
        let swept = match metadata.sweeper().await {
            Ok(Some(sweeper)) => sweeper.sweep(|| metadata.applied().keep(), is_full).await,
            other => other.map(drop),
        };
        if let Err(error) = swept {
            tracing::warn!(%error, "cannot clean up archive segments; will retry");
        }
    }
}

/// Logs and counts the listed segments that have no files.
async fn report_missing(metadata: Metadata) -> u64 {
    let (state, mut count) = (metadata.applied().keep(), 0);
    let Ok(sweeper) = metadata.sweeper().await else {
        return 0;
    };
    for topic in state.topics() {
        for (partition, _) in (0..).zip(&topic.partitions) {
            let id = PartitionId {
                topic: topic.id,
                partition,
            };
            for sealed in state.archived(id) {
                if sweeper.is_none_or(|sweeper| !sweeper.has(id, &sealed.segment)) {
                    count += 1;
                    tracing::error!(topic = %topic.name, partition, segment = %sealed.segment.id,
                        base = sealed.base, end = sealed.end,
                        "an archive segment is missing from @segments; restore it and restart");
                }
            }
        }
    }
    count
}
