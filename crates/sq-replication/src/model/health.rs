//! Chooses brokers for replicas and leadership from their health.

use std::collections::{BTreeMap, BTreeSet};

use sq_meta::placement::{Placer, ReplicaCount};
use sq_meta::{BrokerId, MetaState, ReplicaSet, Segment, SegmentId};

/// A broker's condition as this broker sees it, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    Healthy,
    /// Being emptied; used only to reach the replication factor.
    Draining,
    /// Failed a write recently; used only to reach the minimum replica count.
    Suspect,
    /// Refuses records for lack of space. It can still lead, and hold an empty segment.
    Full,
    /// Failed a write a moment ago.
    Failing,
    Stopping,
    Down,
    /// Down for longer than the repair delay, or removed.
    Lost,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) brokers: BTreeMap<BrokerId, Condition>,
    /// Whether this broker is in contact with the controller.
    pub(crate) in_session: bool,
}

impl Health {
    pub(crate) fn of(&self, broker: BrokerId) -> Condition {
        self.brokers
            .get(&broker)
            .copied()
            .unwrap_or(Condition::Down)
    }

    pub(crate) fn is_alive(&self, broker: BrokerId) -> bool {
        self.of(broker) < Condition::Down
    }

    pub(crate) fn with(&self, condition: Condition) -> impl Iterator<Item = BrokerId> {
        self.brokers
            .iter()
            .filter(move |(_, c)| **c == condition)
            .map(|(broker, _)| *broker)
    }

    /// The brokers that a new segment of `leader` may be placed on.
    pub(crate) fn pool(&self, leader: BrokerId, count: ReplicaCount) -> BTreeSet<BrokerId> {
        let mut pool: BTreeSet<_> = self.with(Condition::Healthy).chain([leader]).collect();
        for (fallback, needed) in [
            (Condition::Draining, count.wanted),
            (Condition::Suspect, count.least),
        ] {
            if pool.len() < needed {
                pool.extend(self.with(fallback));
            }
        }
        if pool.len() < count.least || self.of(leader) == Condition::Full {
            pool.extend(self.with(Condition::Full));
        }
        pool
    }

    /// Whether full disks keep `leader` from storing records.
    pub(crate) fn is_out_of_space(&self, leader: BrokerId, count: ReplicaCount) -> bool {
        let is_full = |broker| self.of(broker) == Condition::Full;
        self.with(Condition::Full).next().is_some()
            && self.pool(leader, count).into_iter().any(is_full)
    }

    /// Places a segment by load and rack. `None` if fewer than `count.least` brokers qualify.
    pub(crate) fn place(
        &self,
        state: &MetaState,
        segment: SegmentId,
        leader: BrokerId,
        count: ReplicaCount,
    ) -> Option<ReplicaSet> {
        let pool = self.pool(leader, count);
        let excluded = state
            .brokers()
            .map(|broker| broker.id)
            .filter(|id| !pool.contains(id));
        let replicas = Placer::new(state, &excluded.collect())
            .place(segment, leader, count)
            .ok()?;
        (replicas.len() >= count.least).then_some(replicas)
    }

    /// Whether a roll would improve on `replicas`. An idle partition waits out a short outage.
    pub(crate) fn is_misplaced(
        &self,
        replicas: &ReplicaSet,
        leader: BrokerId,
        count: ReplicaCount,
        busy: bool,
    ) -> bool {
        let pool = self.pool(leader, count);
        let must_leave = |b| !pool.contains(&b) && (busy || self.is_leaving(b));
        let sizes = pool.len().min(count.wanted)..=count.wanted;
        pool.len() >= count.least
            && (!sizes.contains(&replicas.len()) || replicas.iter().any(must_leave))
    }

    fn is_leaving(&self, broker: BrokerId) -> bool {
        matches!(self.of(broker), Condition::Draining | Condition::Lost)
    }

    /// Whether `leader` should give up a partition, and another broker could be elected.
    pub(crate) fn should_hand_over(&self, leader: BrokerId, count: ReplicaCount) -> bool {
        let has_space = |other| !self.is_out_of_space(other, count);
        let count = election_count(count);
        let is_unfit = match self.of(leader) {
            Condition::Draining => true,
            Condition::Full => count.wanted > 1 && self.with(Condition::Healthy).any(has_space),
            Condition::Failing | Condition::Stopping => count.wanted > 1,
            _ => false,
        };
        is_unfit
            && self
                .with(Condition::Healthy)
                .next()
                .is_some_and(|other| self.pool(other, count).len() >= count.least)
    }

    /// A healthy broker to take over from `leader`, preferably one of `replicas`.
    pub(crate) fn next_leader(
        &self,
        leader: BrokerId,
        segment: u64,
        replicas: &ReplicaSet,
    ) -> Option<BrokerId> {
        let others = self
            .with(Condition::Healthy)
            .filter(|broker| *broker != leader);
        others.max_by_key(|broker| (replicas.contains(*broker), rank(segment, *broker)))
    }

    /// The next step towards `factor` replicas of a sealed segment: who takes it, and the new set.
    ///
    /// Every broker computes the same step, so repair needs no coordinator. A lost or draining
    /// replica stays listed until the others make up the factor without it.
    pub(crate) fn repair_step(
        &self,
        state: &MetaState,
        leader: BrokerId,
        segment: &Segment,
        factor: usize,
    ) -> Option<(BrokerId, ReplicaSet)> {
        let mut staying: Vec<_> = segment
            .replicas
            .iter()
            .filter(|b| !self.is_leaving(*b))
            .collect();
        if staying.len() >= factor {
            if segment.replicas.len() <= factor {
                return None;
            }
            staying.sort_by_key(|broker| {
                (
                    !self.is_alive(*broker),
                    *broker != leader,
                    rank(segment.id.0, *broker),
                )
            });
            staying.truncate(factor);
            return Some((*staying.first()?, ReplicaSet::new(staying).ok()?));
        }
        let rack = |broker| state.broker(broker).map(|broker| &broker.rack);
        let is_new_rack = |broker| staying.iter().all(|held| rack(*held) != rack(broker));
        let targets = self
            .with(Condition::Healthy)
            .filter(|b| !segment.replicas.contains(*b));
        let target =
            targets.max_by_key(|broker| (is_new_rack(*broker), rank(segment.id.0, *broker)))?;
        let mut replicas: Vec<_> = segment.replicas.iter().chain([target]).collect();
        replicas.sort_by_key(|broker| (self.is_leaving(*broker), self.of(*broker)));
        replicas.truncate(factor);
        Some((target, ReplicaSet::new(replicas).ok()?))
    }
}

/// The replicas that an election needs. Two copies of the tail are enough to serve reads; appends
/// still need the configured minimum.
pub(crate) fn election_count(count: ReplicaCount) -> ReplicaCount {
    ReplicaCount {
        least: count.least.min(count.wanted).min(2),
        ..count
    }
}

/// Rendezvous hash. Segment ids are random, so one multiplication spreads them well enough.
fn rank(segment: u64, broker: BrokerId) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    (segment ^ u64::from(broker.0).wrapping_mul(ODD)).wrapping_mul(ODD)
}
