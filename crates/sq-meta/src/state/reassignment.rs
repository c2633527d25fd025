//! Reassignments: moves of whole partitions to the brokers that an operator names.
//!
//! 1. **Any broker** commits `Alter`. The target becomes the partition's assignment at once, and its
//!    length the topic's replication factor.
//! 2. **Leaders** roll and **targets** copy, as for any assignment. The **controller** moves the leader.
//! 3. The **controller** commits `Finish`, which checks the segments again. The assignment stays.
//!
//! Until then, a cancellation restores the previous assignment. A partition that had none gets a
//! temporary one, until the controller has seen its leader and active segment return.
//!
//! Invariants:
//! - A reassignment finishes only when every segment is on exactly the target.
//! - The factor belongs to the topic, so reassignments that change it begin, finish and are
//!   cancelled together.
//!
//! Rules:
//! - A new kind of segment is a [`Store`](super::stores::Store), or a reassignment would finish without it.
//!   Checked by `a_reassignment_finishes_only_when_every_segment_is_on_the_target` and `an_archive_moves_too`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::placement::{Assignment, all_of};
use super::{MetaState, Segment};
use crate::ids::{MAX_REPLICAS, PartitionId, ReplicaSet, TopicId};
use crate::state::outcome::Rejection;

/// Where a partition was before its reassignment. A new target does not change this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Its leader, and the replicas of its active segment.
    pub(crate) placed: Assignment,
    pub(crate) assignment: Option<Assignment>,
}

/// A reassignment in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reassignment<'a> {
    /// The partition.
    pub id: PartitionId,
    /// The replicas of its active segment when the reassignment began.
    pub original: &'a ReplicaSet,
    /// Where it is going. These brokers may have been decommissioned since.
    pub target: &'a Assignment,
}

/// The reassignments of one topic that begin or are cancelled together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReassignmentPlan {
    /// The target of each partition, or none to cancel.
    pub targets: BTreeMap<u32, Option<Assignment>>,
    /// The topic's replication factor now.
    pub old_factor: usize,
    /// The one that `configs` sets.
    pub new_factor: usize,
    /// The topic's new config overrides.
    pub configs: BTreeMap<String, String>,
}

/// A change to the assignments of a topic's partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AssignmentChange {
    /// A conflict if it cancels what is not in progress, or gives only some partitions another factor.
    Alter(ReassignmentPlan),
    /// Ends the [finished](MetaState::finished_reassignments) reassignments.
    Finish,
    /// Removes the assignments of these partitions, and ends their reassignments.
    Unpin(BTreeSet<u32>),
    /// Removes the assignments of those of these partitions that are [returning](MetaState::returning).
    Returned(BTreeSet<u32>),
}

impl MetaState {
    /// A partition's reassignment, if one is in progress.
    pub fn reassignment(&self, id: PartitionId) -> Option<Reassignment<'_>> {
        Some(Reassignment {
            id,
            original: &self.placement.origins.get(&id)?.placed.replicas,
            target: self.placement.assignments.get(&id)?,
        })
    }

    /// The reassignments in progress, in order.
    pub fn reassignments(&self) -> impl Iterator<Item = Reassignment<'_>> {
        let ids = self.placement.origins.keys();
        ids.filter_map(|id| self.reassignment(*id))
    }

    /// Those of one topic.
    pub fn reassignments_of(&self, topic: TopicId) -> impl Iterator<Item = Reassignment<'_>> {
        let origins = self.placement.origins.range(all_of(topic));
        origins.filter_map(|(id, _)| self.reassignment(*id))
    }

    /// The partitions with a temporary assignment, which undoes a cancelled reassignment.
    pub fn returning(&self) -> &BTreeSet<PartitionId> {
        &self.placement.returning
    }

    /// The factor that a cancellation restores, while reassignments are changing it.
    pub fn former_factor(&self, topic: TopicId) -> Option<usize> {
        self.placement.former_factors.get(&topic).copied()
    }

    /// The segments that are not yet on exactly the target, including one that compaction is writing.
    pub fn segments_to_move<'a>(
        &'a self,
        Reassignment { id, target, .. }: Reassignment<'a>,
    ) -> impl Iterator<Item = &'a Segment> {
        self.all_segments(id)
            .filter(move |segment| segment.replicas != target.replicas)
    }

    /// The partitions of a topic whose reassignments can end now.
    pub fn finished_reassignments(&self, topic: TopicId) -> Vec<PartitionId> {
        let has_arrived = |one: &Reassignment<'_>| {
            // An election adds a segment, which may be anywhere.
            self.partition(one.id).is_some_and(|chain| chain.elected)
                && self.segments_to_move(*one).next().is_none()
        };
        let all = || self.reassignments_of(topic);
        if self.former_factor(topic).is_some() && !all().all(|one| has_arrived(&one)) {
            return Vec::new();
        }
        all().filter(has_arrived).map(|one| one.id).collect()
    }
}

impl MetaState {
    pub(super) fn change_assignments(
        &mut self,
        topic: TopicId,
        change: &AssignmentChange,
    ) -> Result<(), Rejection> {
        self.topic(topic).ok_or(Rejection::UnknownTopic(topic))?;
        match change {
            AssignmentChange::Alter(plan) => self.reassign(topic, plan)?,
            AssignmentChange::Finish => {}
            AssignmentChange::Returned(partitions) => {
                for &partition in partitions {
                    let id = PartitionId { topic, partition };
                    if self.returning().contains(&id) {
                        self.set_assignment(id, None);
                    }
                }
            }
            AssignmentChange::Unpin(partitions) => {
                for &partition in partitions {
                    let id = PartitionId { topic, partition };
                    self.end_reassignment(id);
                    self.set_assignment(id, None);
                }
            }
        }
        // After every change, so that a target that needs no move is never listed as in progress.
        for id in self.finished_reassignments(topic) {
            self.end_reassignment(id);
        }
        if self.reassignments_of(topic).next().is_none() {
            self.placement.former_factors.remove(&topic);
        }
        Ok(())
    }

    fn reassign(&mut self, topic: TopicId, plan: &ReassignmentPlan) -> Result<(), Rejection> {
        self.check_plan(topic, plan)?;
        self.set_topic_configs(topic, &plan.configs)?;
        let factors = &mut self.placement.former_factors;
        let former = factors.remove(&topic).unwrap_or(plan.old_factor);
        factors.extend((former != plan.new_factor).then_some((topic, former)));
        for (&partition, target) in &plan.targets {
            let id = PartitionId { topic, partition };
            if target.is_some() {
                self.begin_reassignment(id);
                self.set_assignment(id, target.clone());
            } else if let Some(Origin { placed, assignment }) = self.end_reassignment(id) {
                let is_temporary = assignment.is_none();
                self.set_assignment(id, assignment.or(Some(placed)));
                self.placement.returning.extend(is_temporary.then_some(id));
            }
        }
        Ok(())
    }

    fn check_plan(&self, topic: TopicId, plan: &ReassignmentPlan) -> Result<(), Rejection> {
        let mut is_valid = (1..=MAX_REPLICAS).contains(&plan.old_factor);
        for (&partition, target) in &plan.targets {
            let id = PartitionId { topic, partition };
            self.known(id)?;
            is_valid &= target
                .as_ref()
                .map_or(self.reassignment(id).is_some(), |to| {
                    to.replicas.len() == plan.new_factor
                        && to.replicas.iter().all(|b| self.check_broker(b).is_ok())
                });
        }
        let begun = plan.targets.values().flatten().count();
        let cancelled = plan.targets.len() - begun;
        is_valid &= match self.former_factor(topic) {
            Some(former) if cancelled > 0 => {
                former == plan.new_factor && cancelled == self.reassignments_of(topic).count()
            }
            _ => {
                plan.old_factor == plan.new_factor
                    || self.topic(topic).map(|t| t.partitions.len()) == Some(begun)
            }
        };
        is_valid.then_some(()).ok_or(Rejection::Conflict)
    }

    fn begin_reassignment(&mut self, id: PartitionId) {
        if let (Some(chain), None) = (self.partition(id), self.reassignment(id)) {
            let replicas = &chain.active.segment.replicas;
            // A candidate need not be a replica.
            let leader = replicas.iter().max_by_key(|broker| *broker == chain.leader);
            let current = Assignment::sorted(leader.unwrap_or(chain.leader), replicas.clone());
            let mut assignment = self.placement.assignments.get(&id).cloned();
            let temporary = assignment.take_if(|_| self.returning().contains(&id));
            let origin = Origin {
                placed: temporary.unwrap_or(current),
                assignment,
            };
            Arc::make_mut(&mut self.placement.origins).insert(id, origin);
            self.revision += 1;
        }
    }

    fn end_reassignment(&mut self, id: PartitionId) -> Option<Origin> {
        let origin = Arc::make_mut(&mut self.placement.origins).remove(&id)?;
        self.revision += 1;
        Some(origin)
    }

    fn set_assignment(&mut self, id: PartitionId, assignment: Option<Assignment>) {
        self.placement.returning.remove(&id);
        if self.placement.assignments.get(&id) != assignment.as_ref() {
            let all = Arc::make_mut(&mut self.placement.assignments);
            all.remove(&id);
            all.extend(assignment.map(|new| (id, new)));
            self.revise_partition(id);
        }
    }
}
