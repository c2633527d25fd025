//! Checks the replication settings of new and altered topics, and places new partitions.

use std::collections::{BTreeMap, BTreeSet};

use sq_config::{REPLICATION_FACTOR, TopicConfigError, TopicOverrides, WRITE_CACHING};
pub(crate) use sq_meta::Assignment;
use sq_meta::placement::{Placer, ReplicaCount};
use sq_meta::{BrokerId, NewPartition, Operation};
use sq_partition::metadata::{FeatureUnavailable, MetaError};

use super::Topics;
use super::factor::active_members;

impl Topics {
    pub(super) fn eligible_brokers(&self) -> BTreeSet<BrokerId> {
        match self.meta.cluster() {
            Some(cluster) => active_members(&cluster.applied()),
            None => [self.meta.broker()].into(),
        }
    }

    /// The overrides of a new topic, with the default replication factor unless they set one.
    pub(crate) fn with_default_factor(&self, overrides: TopicOverrides) -> TopicOverrides {
        overrides.or_factor(self.eligible_brokers().len().min(self.default_factor()))
    }

    /// The default is never one that the policy would refuse.
    fn default_factor(&self) -> usize {
        self.policy().min_factor.max(self.replica_defaults().factor)
    }

    /// The default factor, if a new topic with these overrides takes it and must grow to reach it.
    pub(crate) fn factor_to_reach(&self, overrides: &TopicOverrides) -> Option<usize> {
        let factor = self.default_factor();
        let follows = overrides.option(REPLICATION_FACTOR).is_none()
            && self.eligible_brokers().len() < factor;
        follows.then_some(factor)
    }

    /// Makes the partitions that `operation` creates keep the brokers that they were `assigned`.
    pub(super) fn pin(&self, operation: Operation, assigned: &[Assignment]) -> Operation {
        if assigned.is_empty() || !self.is_clustered() {
            operation
        } else {
            Operation::AssignedInOrder(assigned.to_vec(), Box::new(operation))
        }
    }

    /// Checks the replication factor. A topic may keep its `current` factor in a shrunk cluster.
    pub(super) fn check_replication(
        &self,
        overrides: &TopicOverrides,
        current: usize,
    ) -> Result<(), TopicConfigError> {
        if overrides.replicas().wanted <= self.eligible_brokers().len().max(current) {
            return Ok(());
        }
        Err(TopicConfigError::Fixed {
            name: REPLICATION_FACTOR,
            only: "at most the number of brokers",
        })
    }

    /// Checks that every broker can read these settings. One that cannot would not start again.
    pub(crate) fn check_features(
        &self,
        overrides: &TopicOverrides,
    ) -> Result<(), FeatureUnavailable> {
        let caching = overrides.option(WRITE_CACHING);
        caching.map_or(Ok(()), |_| {
            self.meta
                .require(WRITE_CACHING, sq_meta::Feature::WriteCaching)
        })
    }

    /// Validates a manual assignment of `factor` replicas. The first one leads.
    pub(crate) fn assignment(
        &self,
        replicas: impl Iterator<Item = i32>,
        factor: usize,
    ) -> Result<Assignment, String> {
        let eligible = self.eligible_brokers();
        let ids: Vec<_> = replicas.map(|id| BrokerId(id.cast_unsigned())).collect();
        let is_valid = ids.len() == factor && ids.iter().all(|id| eligible.contains(id));
        let assignment = Assignment::in_order(&ids).filter(|_| is_valid);
        assignment.ok_or_else(|| {
            let eligible: Vec<_> = eligible.iter().map(|id| id.0).collect();
            format!(
                "each partition needs {} distinct replicas among brokers {eligible:?}",
                factor.max(1)
            )
        })
    }

    /// Places `count` partitions as `assigned`, or else on the least loaded live brokers.
    pub(super) fn place(
        &self,
        count: u32,
        replicas: ReplicaCount,
        assigned: &[Assignment],
    ) -> Result<Vec<NewPartition>, MetaError> {
        let empty = |_| NewPartition::empty(self.meta.broker(), self.meta.new_segment());
        let mut partitions: Vec<_> = (0..count).map(empty).collect();
        let Some(cluster) = self.meta.cluster() else {
            return Ok(partitions);
        };
        let (state, liveness) = (cluster.applied(), cluster.liveness().borrow().clone());
        if !liveness.in_session {
            return Err(MetaError::Unavailable("no controller is reachable".into()));
        }
        let mut healthy = &(&active_members(&state) & &liveness.alive) - &liveness.stopping;
        if let Some(replicator) = self.meta.replicator()
            && let with_room = &healthy - &replicator.nearly_full()
            && with_room.len() >= replicas.wanted
        {
            healthy = with_room;
        }
        let mut slow = cluster.slow_brokers();
        let fast = |slow: &BTreeMap<_, _>| &healthy - &slow.keys().copied().collect();
        let mut leaders = fast(&slow);
        slow.retain(|_, slow| slow.is_slow());
        let followers = fast(&slow);
        if followers.len() >= replicas.wanted {
            healthy = followers;
        }
        if leaders.is_empty() {
            leaders.clone_from(&healthy);
        }
        let excluded = state
            .brokers()
            .map(|broker| broker.id)
            .filter(|id| !healthy.contains(id));
        // As in an election, two replicas suffice. Writes still need `min.insync.replicas`.
        let replicas = ReplicaCount {
            least: replicas.least.min(2),
            ..replicas
        };
        let mut placer = Placer::new(&state, &excluded.collect());
        // Each broker leads one partition before any leads another. Otherwise balancing would move leaders
        // seconds later, under the application that has just created the topic.
        let mut next_leaders = leaders.clone();
        for (index, partition) in partitions.iter_mut().enumerate() {
            if let Some(assignment) = assigned.get(index) {
                partition.leader = assignment.leader;
                partition.active.replicas = assignment.replicas.clone();
                continue;
            }
            partition.leader = placer
                .choose_leader(partition.active.id, |id| next_leaders.contains(&id))
                .ok_or_else(|| MetaError::Unavailable("no broker is healthy".into()))?;
            next_leaders.remove(&partition.leader);
            if next_leaders.is_empty() {
                next_leaders.clone_from(&leaders);
            }
            partition.active.replicas = placer
                .place(partition.active.id, partition.leader, replicas)
                .map_err(|error| MetaError::Unavailable(error.to_string()))?;
        }
        Ok(partitions)
    }
}
