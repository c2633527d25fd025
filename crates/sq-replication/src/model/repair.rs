//! Plans the next change to the replicas of a sealed segment.
//!
//! Every broker computes the same step, so repair needs no coordinator.

use sq_meta::{BrokerId, ReplicaSet, Segment};

use super::disks::Disks;
use super::health::{Condition, Health, rank};
use super::placement::{Demand, draw};
use super::usage::Reason;

/// A change of replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The broker that makes it, after copying the segment if it lacks an intact replica.
    pub(crate) broker: BrokerId,
    pub(crate) replicas: ReplicaSet,
    pub(crate) reason: Reason,
}

impl Health {
    /// The next step towards the replication factor, then the manual assignment, then more racks.
    ///
    /// A lost or draining replica stays listed until the others make up the factor without it.
    pub(crate) fn repair_step(
        &self,
        disks: &Disks,
        segment: &Segment,
        demand: Demand<'_>,
    ) -> Option<Step> {
        let replicas = segment.replicas.iter();
        let staying: Vec<_> = replicas.filter(|b| !self.is_leaving(*b)).collect();
        let (broker, replicas, reason) = if staying.len() < demand.count.wanted {
            self.add_replica(disks, segment, demand, &staying)?
        } else if segment.replicas.len() > demand.count.wanted {
            self.drop_replicas(segment, demand, &staying)?
        } else {
            self.swap_replica(disks, segment, demand)?
        };
        Some(Step {
            broker,
            replicas: ReplicaSet::new(replicas).ok()?,
            reason,
        })
    }

    /// The best broker to hold the segment beside `staying`.
    fn target(
        &self,
        disks: &Disks,
        segment: &Segment,
        demand: Demand<'_>,
        staying: &[BrokerId],
    ) -> Option<BrokerId> {
        let healthy = self.with(Condition::Healthy);
        let others = healthy.filter(|broker| !segment.replicas.contains(*broker));
        others.min_by_key(|&broker| {
            (
                self.nearly_full.contains(&broker),
                !demand.is_assigned(broker),
                self.racks.sharing(staying.iter().copied(), broker) > 0,
                draw(segment.id, broker, disks.capacity(broker)),
            )
        })
    }

    fn add_replica(
        &self,
        disks: &Disks,
        segment: &Segment,
        demand: Demand<'_>,
        staying: &[BrokerId],
    ) -> Option<(BrokerId, Vec<BrokerId>, Reason)> {
        let target = self.target(disks, segment, demand, staying)?;
        let (chosen, old) = ([staying, &[target]].concat(), || segment.replicas.iter());
        let key = |broker| (self.of(broker), ());
        let replicas = self.racks.fill(chosen, demand.count.wanted, old(), key);
        let is_drain = old().any(|b| self.of(b) == Condition::Draining && !replicas.contains(&b));
        let reason = if is_drain {
            Reason::Drain
        } else {
            Reason::Repair
        };
        Some((target, replicas, reason))
    }

    /// Waits while the only replica of a rack is down.
    fn drop_replicas(
        &self,
        segment: &Segment,
        demand: Demand<'_>,
        staying: &[BrokerId],
    ) -> Option<(BrokerId, Vec<BrokerId>, Reason)> {
        let keep = |is_alive: &dyn Fn(BrokerId) -> bool| {
            let key = |broker| {
                let tier = (!is_alive(broker), !demand.is_assigned(broker));
                (tier, (broker != demand.leader, rank(segment.id.0, broker)))
            };
            let candidates = staying.iter().copied();
            self.racks
                .fill(Vec::new(), demand.count.wanted, candidates, key)
        };
        let (kept, widest) = (keep(&|broker| self.is_alive(broker)), keep(&|_| true));
        let is_as_wide = self.racks.count(kept.clone()) >= self.racks.count(widest);
        Some((*kept.first().filter(|_| is_as_wide)?, kept, Reason::Repair))
    }

    fn swap_replica(
        &self,
        disks: &Disks,
        segment: &Segment,
        demand: Demand<'_>,
    ) -> Option<(BrokerId, Vec<BrokerId>, Reason)> {
        let is_doubled = |broker| self.racks.sharing(segment.replicas.iter(), broker) > 1;
        let unassigned = segment.replicas.iter().filter(|b| !demand.is_assigned(*b));
        let spare = unassigned
            .filter(|broker| demand.assignment.is_some() || is_doubled(*broker))
            .max_by_key(|&b| (is_doubled(b), self.of(b), b == demand.leader, b))?;
        let mut replicas: Vec<_> = segment.replicas.iter().collect();
        let target = self.target(disks, segment, demand, &replicas)?;
        let reason = if self.nearly_full.contains(&target) {
            return None;
        } else if demand.is_assigned(target) {
            Reason::Assignment
        } else if is_doubled(spare) && self.racks.sharing(segment.replicas.iter(), target) == 0 {
            Reason::Rack
        } else {
            return None;
        };
        replicas.retain(|broker| *broker != spare);
        replicas.push(target);
        Some((target, replicas, reason))
    }
}
