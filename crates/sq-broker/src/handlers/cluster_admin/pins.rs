//! Pinned partitions and their reassignments in the status, and `sq topic unpin`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow, ensure};
use sq_meta::{AssignmentChange, MemberState, MetaState, Operation};
use sq_protocol::admin::pins::{PinnedTopic, ReassignmentStatus, Unpinned};
use sq_replication::Racks;

use crate::broker::Broker;
use crate::handlers::admin::find_topic;

pub(super) fn describe(this: &Broker, state: &MetaState) -> Vec<PinnedTopic> {
    let (racks, topics) = (Racks::of(state), this.topics.current());
    let is_active = |id| {
        state
            .member(id)
            .is_some_and(|m| m.state == MemberState::Active)
    };
    let brokers = state.brokers().map(|broker| broker.id);
    let rack_count = racks.count(brokers.filter(|id| is_active(*id)));
    let pinned = topics.iter().filter_map(|topic| {
        let (id, factor) = (topic.record.id, topic.replicas.wanted);
        let pins = || state.assignments_of(id);
        pins().next()?;
        let narrow = pins().filter(|(_, pin)| {
            let brokers = || pin.replicas.iter().filter(|id| is_active(*id));
            // The replicas that the pin does not place go to other racks.
            let free = factor.saturating_sub(brokers().count());
            racks.count(brokers()) + free < factor.min(rack_count)
        });
        let mut groups = BTreeMap::new();
        for one in state.reassignments_of(id) {
            let obstacle = this.meta.of_replicas(|all| all.obstacle(state, one));
            let group = groups
                .entry(obstacle)
                .or_insert_with(|| ReassignmentStatus {
                    partitions: Vec::new(),
                    segments_left: 0,
                    blocked_by: obstacle.map(|obstacle| obstacle.to_string()),
                });
            group.partitions.push(one.id.partition);
            group.segments_left += state.segments_to_move(one).count();
        }
        Some(PinnedTopic {
            topic: topic.record.name.to_string(),
            partitions: pins().map(|(index, _)| index).collect(),
            in_too_few_racks: narrow.map(|(index, _)| index).collect(),
            reassignments: groups.into_values().collect(),
        })
    });
    pinned.collect()
}

/// Unpins the `chosen` partitions, or all if there are none.
pub(super) async fn unpin(this: &Broker, name: String, chosen: BTreeSet<u32>) -> Result<Unpinned> {
    // Outdated metadata must not report that nothing is pinned.
    this.meta.await_committed().await?;
    this.topics.catch_up().await;
    let topic = find_topic(this, &name).map_err(|(_, message)| anyhow!(message))?;
    let (id, last) = (topic.record.id, chosen.last().copied().unwrap_or(0));
    ensure!(
        last < topic.record.partitions,
        "topic {name} has no partition {last}"
    );
    let unpinned = {
        let state = this.meta.applied();
        let is_chosen = |index: &u32| chosen.is_empty() || chosen.contains(index);
        let pinned = state.assignments_of(id).map(|(index, _)| index);
        let moving = state.reassignments_of(id).map(|one| one.id.partition);
        Unpinned {
            topic: name,
            partitions: pinned.filter(is_chosen).collect(),
            ended_reassignments: moving.filter(is_chosen).collect(),
            balancing_paused: state.is_balancing_paused(),
        }
    };
    let partitions = unpinned.partitions.len();
    if partitions > 0 {
        let change = AssignmentChange::Unpin(unpinned.partitions.iter().copied().collect());
        let operation = Operation::Reassign(id, Box::new(change));
        this.meta.propose(operation).await?;
        tracing::info!(name = %topic.record.name, %id, partitions, "partitions unpinned");
    }
    Ok(unpinned)
}
