//! Chooses the replicas of a new segment.
//!
//! The leader is always one. The others are ranked by their condition, then by having room, by the
//! manual assignment, by rack and by speed. Among equals a weighted draw decides. Unlike
//! taking the least loaded broker, it spreads the segments that many leaders place from the same
//! reports.

use std::cmp::Reverse;

use sq_meta::placement::ReplicaCount;
use sq_meta::{Assignment, BrokerId, MetaState, PartitionId, ReplicaSet, SegmentId};

use super::disks::Disks;
use super::health::{Health, rank};

/// Scales the weight of the active segment's followers, so that a partition rotates.
const REPEAT_WEIGHT: f64 = 0.25;

/// What a partition needs of the replicas of its segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand<'a> {
    pub(crate) leader: BrokerId,
    pub(crate) count: ReplicaCount,
    pub(crate) assignment: Option<&'a Assignment>,
}

impl Demand<'_> {
    pub(crate) fn is_assigned(&self, broker: BrokerId) -> bool {
        self.assignment
            .is_some_and(|assignment| assignment.replicas.contains(broker))
    }
}

/// A segment to place.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Planned {
    pub(crate) partition: PartitionId,
    pub(crate) id: SegmentId,
    pub(crate) bytes: u64,
}

impl Health {
    /// `None` if fewer than `count.least` brokers qualify.
    pub(crate) fn place(
        &self,
        state: &MetaState,
        disks: &Disks,
        segment: Planned,
        leader: BrokerId,
        count: ReplicaCount,
    ) -> Option<ReplicaSet> {
        let is_unused = |broker| state.load(broker).open_segments == 0;
        let weights = disks.weights(&self.pool(leader, count), segment.bytes, is_unused);
        let active = state
            .partition(segment.partition)
            .map(|chain| &chain.active.segment);
        let demand = Demand {
            leader,
            count,
            assignment: state.assignment(segment.partition),
        };
        let replicas = self.choose(demand, |broker| {
            let weight = weights.get(&broker).copied().unwrap_or_default();
            let is_repeat = active.is_some_and(|active| active.replicas.contains(broker));
            draw(
                segment.id,
                broker,
                if is_repeat {
                    weight * REPEAT_WEIGHT
                } else {
                    weight
                },
            )
        });
        ReplicaSet::new(replicas)
            .ok()
            .filter(|replicas| replicas.len() >= count.least)
    }

    /// A placement without a manual assignment or a draw.
    pub(super) fn best_replicas(&self, leader: BrokerId, count: ReplicaCount) -> Vec<BrokerId> {
        let demand = Demand {
            leader,
            count,
            assignment: None,
        };
        self.choose(demand, |_| ())
    }

    pub(super) fn choose<T: Ord>(
        &self,
        demand: Demand<'_>,
        tie: impl Fn(BrokerId) -> T,
    ) -> Vec<BrokerId> {
        let pool = self.pool(demand.leader, demand.count);
        let key = |broker| {
            let lacks_room = self.nearly_full.contains(&broker) || self.is_short_of_room(broker);
            let speed = (
                self.is_slow(broker),
                self.is_slow_from(demand.leader, broker),
            );
            let tier = (self.of(broker), lacks_room, !demand.is_assigned(broker));
            (tier, (speed, tie(broker)))
        };
        self.racks
            .fill(vec![demand.leader], demand.count.wanted, pool, key)
    }

    /// Whether a roll would improve on `replicas`. An idle partition waits out a short outage, and
    /// may stay on a nearly full disk or a slow broker.
    pub(crate) fn is_misplaced(
        &self,
        replicas: &ReplicaSet,
        demand: Demand<'_>,
        busy: bool,
    ) -> bool {
        let count = demand.count;
        let pool = self.pool(demand.leader, count);
        let must_leave = |b| !pool.contains(&b) && (busy || self.is_leaving(b));
        let sizes = pool.len().min(count.wanted)..=count.wanted;
        // No draw changes the merit of a choice, so a fresh placement is never misplaced.
        let merit = |brokers: Vec<BrokerId>, counts_spread: bool| {
            let full = brokers
                .iter()
                .filter(|b| busy && self.nearly_full.contains(b));
            let assigned = brokers.iter().filter(|b| demand.is_assigned(**b));
            let slow = brokers.iter().filter(|b| busy && self.is_slow(**b)).count();
            let spread = (assigned.count(), self.racks.count(brokers.iter().copied()));
            let spread = counts_spread.then_some(spread);
            let late = brokers
                .iter()
                .filter(|b| busy && counts_spread && self.is_slow_from(demand.leader, **b));
            (Reverse(full.count()), spread, Reverse((slow, late.count())))
        };
        let can_improve = || {
            let best = self.choose(demand, |broker| !replicas.contains(broker));
            // No rack, assignment or faster link is worth an early roll onto a disk without room.
            let has_room = |b: &BrokerId| replicas.contains(*b) || !self.is_short_of_room(*b);
            let counts_spread = best.iter().all(has_room);
            best.len() >= replicas.len()
                && merit(best, counts_spread) > merit(replicas.iter().collect(), counts_spread)
        };
        pool.len() >= count.least
            && (!sizes.contains(&replicas.len())
                || replicas.iter().any(must_leave)
                || can_improve())
    }
}

/// Weighted rendezvous hashing: a broker has the lowest result in proportion to its weight. With
/// equal weights that is the broker with the highest [`rank`].
#[expect(clippy::cast_precision_loss, reason = "53 bits are exact")]
pub(super) fn draw(segment: SegmentId, broker: BrokerId, weight: f64) -> u64 {
    let uniform = ((rank(segment.0, broker) >> 12) as f64 + 0.5) / (1_u64 << 52) as f64;
    // Positive floats are ordered like their bits.
    (-uniform.ln() / weight).to_bits()
}
