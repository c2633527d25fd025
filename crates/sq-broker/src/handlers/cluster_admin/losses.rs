//! Names the offsets that partitions have skipped after a possible loss.

use std::cmp::Reverse;
use std::time::Duration;

use sq_meta::{MetaState, PartitionId};
use sq_protocol::admin::cluster::{ClusterStatus, PossibleLoss};

const SHOWN_FOR: Duration = Duration::from_hours(7 * 24);
/// A crash can affect every partition, and the status is polled.
const MAX_LISTED: usize = 1000;

pub(super) fn describe(status: &mut ClusterStatus, state: &MetaState, now_ms: u64) {
    let recent = state.losses().filter_map(|(id, loss)| {
        let age = Duration::from_millis(now_ms.saturating_sub(loss.time_ms));
        let topic = state.topic(id.topic).filter(|t| !t.name.is_held())?;
        (age < SHOWN_FOR).then_some((&topic.name, id.partition, loss))
    });
    let mut recent: Vec<_> = recent.collect();
    recent.sort_by_key(|(topic, partition, loss)| (Reverse(loss.time_ms), *topic, *partition));
    status.possible_loss_count = recent.len();
    let listed = recent.into_iter().take(MAX_LISTED);
    let listed = listed.map(|(topic, partition, loss)| PossibleLoss {
        topic: topic.to_string(),
        partition,
        offsets: loss.offsets.clone(),
        time_ms: loss.time_ms,
    });
    status.possible_losses = listed.collect();
}

/// Continues the sentence that a partition has nothing to recover. Empty if it has no losses.
pub(super) fn mention(state: &MetaState, id: PartitionId) -> String {
    let own = state.losses().filter(|(other, _)| *other == id);
    let ranges: Vec<_> = own.map(|(_, loss)| format!("{:?}", loss.offsets)).collect();
    if ranges.is_empty() {
        return String::new();
    }
    format!(
        "; it has skipped offsets {}, whose records may be lost",
        ranges.join(", ")
    )
}
