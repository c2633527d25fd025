//! The **controller's** part in reassignments. Rolls and repair move the segments.
//!
//! 1. Transfer each partition to a leader in its target, even while balancing is paused.
//! 2. Commit the end of the reassignments whose segments have all arrived.
//!
//! Each round starts from the metadata, so a new controller carries on where the last one stopped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use sq_meta::internal::{AssignmentChange, Change, Reassignment};
use sq_meta::{MetaState, PartitionId, TopicId};
use sq_sim::FileSystem;

use super::Replicator;
use super::controller::{CONCURRENT_TRANSFERS, transfer};
use crate::context::Context;
use crate::model::reassignment::{Obstacle, next_leader, obstacle};

const INTERVAL: Duration = Duration::from_millis(250);
/// Added for each reassignment, so that many blocked ones cost little.
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(100);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

impl<F: FileSystem> Replicator<F> {
    /// What keeps a reassignment from finishing, as this broker sees it.
    #[doc(hidden)]
    pub fn obstacle(&self, state: &MetaState, reassignment: Reassignment<'_>) -> Option<Obstacle> {
        let (id, health) = (reassignment.id, self.context.health());
        // Without a controller, this broker cannot tell which others are alive.
        let log = self.logs.get(id).filter(|_| health.in_session)?;
        let lacks_room = |broker| self.context.work.room_waits.lock().contains(&(id, broker));
        let factor = log.config().replicas.wanted;
        obstacle(state, &health, reassignment, factor, lacks_room)
    }
}

pub(super) async fn drive(context: Arc<Context>) {
    let (context, mut metadata) = (&context, context.cluster.watch());
    let has_any = |state: &Arc<MetaState>| state.reassignments().next().is_some();
    while metadata.wait_for(has_any).await.is_ok() {
        let mut pending = Vec::new();
        if is_in_charge(context) {
            pending.extend(context.cluster.state().reassignments().map(|one| one.id));
        }
        let topics: BTreeSet<_> = pending.iter().map(|id| id.topic).collect();
        let pause = PAUSE_PER_PARTITION * u32::try_from(pending.len()).unwrap_or(u32::MAX);
        stream::iter(pending)
            .for_each_concurrent(CONCURRENT_TRANSFERS, |id| move_leader(context, id))
            .await;
        join_all(topics.into_iter().map(|topic| finish(context, topic))).await;
        context.clock.sleep(INTERVAL + pause).await;
    }
}

fn is_in_charge(context: &Context) -> bool {
    context.cluster.is_controller() && context.health().in_session
}

/// Decides only in its turn, because the reassignment may have been cancelled meanwhile.
async fn move_leader(context: &Arc<Context>, id: PartitionId) {
    tokio::task::consume_budget().await;
    let next = next_leader(&context.cluster.state(), &context.health(), id);
    if let Some(to) = next.filter(|_| is_in_charge(context)) {
        transfer(context, id, to, TRANSFER_TIMEOUT).await;
    }
}

/// The next round repeats it if it fails.
async fn finish(context: &Context, topic: TopicId) {
    let partitions = context.cluster.state().finished_reassignments(topic).len();
    let change = Change::Reassign(topic, Box::new(AssignmentChange::Finish));
    if partitions > 0 && context.cluster.propose(change.into()).await.is_ok() {
        tracing::info!(%topic, partitions, "reassignment finished");
    }
}
