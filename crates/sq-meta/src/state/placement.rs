//! The operator's say in placement: manual assignments, and whether balancing is paused.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::MetaState;
use super::reassignment::Origin;
use crate::ids::{BrokerId, PartitionId, ReplicaSet, TopicId};
use crate::state::operation::Operation;
use crate::state::outcome::{Outcome, Rejection};

/// The brokers that a client chose for a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The preferred leader, which is one of the replicas.
    pub leader: BrokerId,
    /// The preferred replicas of every segment.
    pub replicas: ReplicaSet,
    order: Arc<[BrokerId]>,
}

impl Assignment {
    /// The first broker leads. `None` unless they are a valid [`ReplicaSet`].
    pub fn in_order(order: &[BrokerId]) -> Option<Self> {
        Some(Self {
            leader: *order.first()?,
            replicas: ReplicaSet::new(order).ok()?,
            order: order.into(),
        })
    }

    /// With the followers in ascending order, which is all that feature levels below 13 store.
    pub fn sorted(leader: BrokerId, replicas: ReplicaSet) -> Self {
        let followers = replicas.iter().filter(|broker| *broker != leader);
        Self {
            order: [leader].into_iter().chain(followers).collect(),
            leader,
            replicas,
        }
    }

    /// The replicas as the client listed them. Tools wait until they see this order.
    pub fn order(&self) -> &[BrokerId] {
        &self.order
    }

    pub(crate) fn is_sorted(&self) -> bool {
        self.order.iter().skip(1).is_sorted()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) is_balancing_paused: bool,
    pub(crate) assignments: Arc<BTreeMap<PartitionId, Assignment>>,
    /// The partitions that are being reassigned.
    pub(crate) origins: Arc<BTreeMap<PartitionId, Origin>>,
    /// The topics whose reassignments change their replication factor.
    pub(crate) former_factors: BTreeMap<TopicId, usize>,
    /// The partitions whose assignment is temporary.
    pub(crate) returning: BTreeSet<PartitionId>,
}

pub(super) fn all_of(topic: TopicId) -> RangeInclusive<PartitionId> {
    let [first, last] = [0, u32::MAX].map(|partition| PartitionId { topic, partition });
    first..=last
}

impl MetaState {
    /// A partition's manual assignment, if it has one and any of those brokers is left.
    pub fn assignment(&self, id: PartitionId) -> Option<&Assignment> {
        let assignment = self.placement.assignments.get(&id)?;
        let is_left = assignment
            .replicas
            .iter()
            .any(|broker| !self.is_removed(broker));
        is_left.then_some(assignment)
    }

    /// The stored assignments of a topic, by partition.
    pub fn assignments_of(&self, topic: TopicId) -> impl Iterator<Item = (u32, &Assignment)> {
        let all = self.placement.assignments.range(all_of(topic));
        all.map(|(id, assignment)| (id.partition, assignment))
    }

    /// Whether an operator has paused balancing.
    pub fn is_balancing_paused(&self) -> bool {
        self.placement.is_balancing_paused
    }

    pub(super) fn pause_balancing(&mut self, paused: bool) {
        let before = std::mem::replace(&mut self.placement.is_balancing_paused, paused);
        self.revision += u64::from(before != paused);
    }

    pub(super) fn execute_assigned(
        &mut self,
        operation: &Operation,
        given: &[Assignment],
    ) -> Result<Outcome, Rejection> {
        let (topic, first, partitions) = match operation {
            Operation::CreateTopic(new) => (new.id, 0, &new.partitions),
            Operation::AddPartitions {
                topic,
                first_index,
                partitions,
            } => (*topic, *first_index, partitions),
            _ => return Err(Rejection::Conflict),
        };
        let before = self.revision;
        let outcome = self.execute(operation)?;
        // A retry creates nothing.
        if self.revision != before {
            let assignments = Arc::make_mut(&mut self.placement.assignments);
            let mut given = given.iter().cloned();
            for (new, partition) in partitions.iter().zip(first..) {
                let sorted = || Assignment::sorted(new.leader, new.active.replicas.clone());
                let assignment = given.next().unwrap_or_else(sorted);
                assignments.insert(PartitionId { topic, partition }, assignment);
            }
        }
        Ok(outcome)
    }

    pub(super) fn forget_assignments(&mut self, topic: TopicId) {
        forget(&mut self.placement.assignments, topic);
        forget(&mut self.placement.origins, topic);
        self.placement.former_factors.remove(&topic);
        self.placement.returning.retain(|id| id.topic != topic);
    }
}

fn forget<T: Clone>(table: &mut Arc<BTreeMap<PartitionId, T>>, topic: TopicId) {
    if table.range(all_of(topic)).next().is_some() {
        let all = Arc::make_mut(table).extract_if(all_of(topic), |_, _| true);
        all.for_each(drop);
    }
}
