//! The **controller's** part in reassignments. Rolls and repair move the segments.
//!
//! 1. Transfer each partition to a leader in its target, even while balancing is paused.
//! 2. Commit the end of the reassignments whose segments have all arrived.
//! 3. Take each returning partition back to its leader, wait briefly for its roll, and remove its
//!    temporary assignment. Waiting for sealed segments would gather those that never moved.
//!
//! Each round starts from the metadata, so a new controller carries on where the last one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use sq_meta::{AssignmentChange, MetaState, Operation, PartitionId, Reassignment, TopicId};

use super::Replicator;
use super::controller::{CONCURRENT_TRANSFERS, transfer};
use crate::context::Context;
use crate::model::reassignment::{Obstacle, is_on_its_way_back, next_leader, obstacle};

const INTERVAL: Duration = Duration::from_millis(250);
/// Added for each reassignment, so that many blocked ones cost little.
const PAUSE_PER_PARTITION: Duration = Duration::from_micros(100);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

impl Replicator {
    /// What keeps a reassignment from finishing, as this broker sees it.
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
    let has_any = |state: &Arc<MetaState>| {
        state.reassignments().next().is_some() || !state.returning().is_empty()
    };
    while metadata.wait_for(has_any).await.is_ok() {
        let mut pending = Vec::new();
        if is_in_charge(context) {
            pending.extend(context.cluster.applied().reassignments().map(|one| one.id));
        }
        let topics: BTreeSet<_> = pending.iter().map(|id| id.topic).collect();
        let pause = PAUSE_PER_PARTITION * u32::try_from(pending.len()).unwrap_or(u32::MAX);
        stream::iter(pending)
            .for_each_concurrent(CONCURRENT_TRANSFERS, |id| move_leader(context, id))
            .await;
        join_all(topics.into_iter().map(|topic| finish(context, topic))).await;
        if is_in_charge(context) {
            end_returns(context).await;
        }
        context.clock.sleep(INTERVAL + pause).await;
    }
}

fn is_in_charge(context: &Context) -> bool {
    context.cluster.is_controller() && context.health().in_session
}

/// Decides only in its turn, because the reassignment may have been cancelled meanwhile.
async fn move_leader(context: &Arc<Context>, id: PartitionId) {
    tokio::task::consume_budget().await;
    let next = next_leader(&context.cluster.applied(), &context.health(), id);
    if let Some(to) = next.filter(|_| is_in_charge(context)) {
        transfer(context, id, to, TRANSFER_TIMEOUT).await;
    }
}

async fn end_returns(context: &Arc<Context>) {
    let returning: Vec<_> = context
        .cluster
        .applied()
        .returning()
        .iter()
        .copied()
        .collect();
    let mut topics = BTreeMap::<_, BTreeSet<_>>::new();
    for id in &returning {
        topics.entry(id.topic).or_default().insert(id.partition);
    }
    stream::iter(returning)
        .for_each_concurrent(CONCURRENT_TRANSFERS, |id| move_back(context, id))
        .await;
    let mut proposals = Vec::new();
    for (topic, partitions) in topics {
        let change = Operation::Reassign(topic, Box::new(AssignmentChange::Returned(partitions)));
        proposals.push(context.cluster.propose(change));
    }
    if is_in_charge(context) {
        join_all(proposals).await;
    }
}

async fn move_back(context: &Arc<Context>, id: PartitionId) {
    let deadline = context.node.now() + TRANSFER_TIMEOUT;
    loop {
        move_leader(context, id).await;
        let is_moving = is_on_its_way_back(&context.cluster.applied(), &context.health(), id);
        if !is_moving || context.node.now() >= deadline {
            return;
        }
        context.clock.sleep(INTERVAL).await;
    }
}

/// The next round repeats it if it fails.
async fn finish(context: &Context, topic: TopicId) {
    let partitions = context
        .cluster
        .applied()
        .finished_reassignments(topic)
        .len();
    let change = Operation::Reassign(topic, Box::new(AssignmentChange::Finish));
    if partitions > 0 && context.cluster.propose(change).await.is_ok() {
        tracing::info!(%topic, partitions, "reassignment finished");
    }
}
