//! Plans the next change to the replicas of a sealed segment.
//!
//! Every broker computes the same step, so repair needs no coordinator. The possible steps are
//! ranked from the metadata and the heartbeats, and the first whose broker has room is taken.
//!
//! Rules:
//! - Never base a step on a broker's own settings. Two brokers could then each wait for the other, or both copy.
//!   Checked by `a_copy_under_way_is_not_begun_again_elsewhere`.

use sq_meta::{BrokerId, ReplicaSet, Segment};

use super::disks::Disks;
use super::health::{Condition, Health, rank};
use super::placement::{Demand, draw};
use super::segment::SegmentKey;
use super::usage::{Headroom, Reason};

/// A change of replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The broker that makes it, after copying the segment if it lacks an intact replica.
    pub(crate) broker: BrokerId,
    pub(crate) replicas: ReplicaSet,
    pub(crate) reason: Reason,
}

/// What a segment needs of one broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Nothing can be done until the metadata or a broker's health changes.
    Settled,
    /// Another broker has the next step.
    Elsewhere,
    Here(Job),
    NoRoom(Wait),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    /// What the copy must leave free, if one is needed.
    pub(crate) copy: Option<Headroom>,
    pub(crate) step: Option<Step>,
    pub(crate) urgency: Urgency,
}

/// The lowest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Dropping a replica takes no time, and makes room.
    Drop,
    /// The segment lacks a replica, and has this many live ones.
    Missing(usize),
    Drain,
    Move,
}

/// A copy that no disk has room for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    /// The brokers that would make it if they had room.
    pub(crate) targets: Vec<BrokerId>,
    pub(crate) headroom: Headroom,
    pub(crate) urgency: Urgency,
}

/// One sealed segment, and all that its repair depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Planner<'a> {
    pub(crate) health: &'a Health,
    pub(crate) disks: &'a Disks,
    pub(crate) demand: Demand<'a>,
    pub(crate) key: SegmentKey,
    pub(crate) segment: &'a Segment,
    /// Zero only for a segment without records, which needs no copy.
    pub(crate) bytes: u64,
}

impl Planner<'_> {
    /// `damaged_bytes` is the size of the listed replica on `me`, if that is damaged or missing.
    pub(crate) fn outcome(&self, me: BrokerId, damaged_bytes: Option<u64>) -> Outcome {
        let planned = self.plan();
        let Some(damaged_bytes) = damaged_bytes else {
            return match planned {
                Outcome::Here(Job { step: Some(s), .. }) if s.broker != me => Outcome::Elsewhere,
                planned => planned,
            };
        };
        let sources = self.live().filter(|broker| *broker != me).count();
        let urgency = Urgency::Missing(sources);
        // Files differ a little in size between replicas.
        let headroom = if damaged_bytes >= self.bytes - self.bytes / 16 {
            Headroom::Replacement
        } else {
            self.headroom(urgency)
        };
        let mut replicas = self.segment.replicas.iter();
        if !replicas.any(|broker| broker != me && self.health.is_alive(broker)) {
            return Outcome::Settled;
        }
        if !self.disks.of(me).fits(self.bytes, headroom) {
            return Outcome::NoRoom(Wait {
                targets: vec![me],
                headroom,
                urgency,
            });
        }
        let step = match planned {
            Outcome::Here(job) => job.step.filter(|step| step.broker == me),
            _ => None,
        };
        Outcome::Here(Job {
            copy: Some(headroom),
            step,
            urgency,
        })
    }

    /// The outcome for the broker whose step is next.
    pub(crate) fn plan(&self) -> Outcome {
        let (mut steps, replicas) = (self.steps(), &self.segment.replicas);
        let is_short = self.staying().count() < self.demand.count.wanted;
        if steps.is_empty() && !is_short {
            return Outcome::Settled;
        }
        let urgency = self.urgency();
        let here = |step: &Step, copy| {
            Outcome::Here(Job {
                copy,
                step: Some(step.clone()),
                urgency,
            })
        };
        if urgency == Urgency::Drop || self.bytes == 0 {
            return steps.first().map_or(Outcome::Settled, |s| here(s, None));
        }
        let mut full = self.health.with(Condition::Full);
        let has_target = !steps.is_empty() || full.any(|broker| !replicas.contains(broker));
        if !has_target || !replicas.iter().any(|broker| self.health.is_alive(broker)) {
            return Outcome::Settled;
        }
        if urgency == Urgency::Move {
            steps.retain(|step| !self.health.is_short_of_room(step.broker));
        }
        let (headroom, usage) = (self.headroom(urgency), |s: &Step| self.disks.of(s.broker));
        let fitting = |headroom| steps.iter().find(|s| usage(s).fits(self.bytes, headroom));
        // A copy under way has already taken some of the room that it was given.
        let is_begun = |step: &&Step| usage(step).copying.is_some_and(|c| c.key == self.key);
        let chosen = (steps.iter().find(is_begun))
            .or_else(|| fitting(headroom.max(Headroom::Repair)))
            .or_else(|| fitting(headroom));
        match chosen {
            Some(step) => here(step, Some(headroom)),
            None => Outcome::NoRoom(Wait {
                targets: steps.iter().map(|step| step.broker).collect(),
                headroom,
                urgency,
            }),
        }
    }

    /// The possible steps, best first: towards the replication factor, then the manual assignment,
    /// then more racks.
    ///
    /// A lost or draining replica stays listed until the others make up the factor without it.
    pub(crate) fn steps(&self) -> Vec<Step> {
        let (staying, wanted): (Vec<_>, _) = (self.staying().collect(), self.demand.count.wanted);
        if staying.len() < wanted {
            self.for_each_target(&staying, |target| self.add_replica(&staying, target))
        } else if self.segment.replicas.len() > wanted {
            self.drop_replicas(&staying).into_iter().collect()
        } else if let Some(spare) = self.spare() {
            self.for_each_target(&staying, |target| self.swap_replica(spare, target))
        } else {
            Vec::new()
        }
    }

    /// The replicas, without one whose broker reports that it is damaged and cannot be replaced there.
    fn usable(&self) -> impl Iterator<Item = BrokerId> {
        let replicas = self.segment.replicas.iter();
        replicas.filter(|broker| self.disks.of(*broker).unreplaced != Some(self.key))
    }

    fn staying(&self) -> impl Iterator<Item = BrokerId> {
        self.usable().filter(|b| !self.health.is_leaving(*b))
    }

    fn live(&self) -> impl Iterator<Item = BrokerId> {
        self.usable().filter(|b| self.health.is_alive(*b))
    }

    fn urgency(&self) -> Urgency {
        let (live, wanted) = (self.live().count(), self.demand.count.wanted);
        if self.staying().count() >= wanted {
            if self.segment.replicas.len() > wanted {
                Urgency::Drop
            } else {
                Urgency::Move
            }
        } else if live < wanted {
            Urgency::Missing(live)
        } else {
            Urgency::Drain
        }
    }

    fn headroom(&self, urgency: Urgency) -> Headroom {
        match urgency {
            Urgency::Missing(..=1) if self.demand.count.wanted > 1 => Headroom::LastReplica,
            Urgency::Missing(_) | Urgency::Drain => Headroom::Repair,
            Urgency::Drop | Urgency::Move => Headroom::Move,
        }
    }

    /// The steps of the brokers that could hold the segment beside `staying`, best first.
    fn for_each_target(
        &self,
        staying: &[BrokerId],
        step: impl Fn(BrokerId) -> Option<Step>,
    ) -> Vec<Step> {
        let (health, segment) = (self.health, self.segment);
        let healthy = health.with(Condition::Healthy);
        let others = healthy.filter(|broker| !segment.replicas.contains(*broker));
        let mut steps: Vec<_> = others.filter_map(step).collect();
        steps.sort_by_cached_key(|&Step { broker, .. }| {
            (
                health.nearly_full.contains(&broker),
                !self.demand.is_assigned(broker),
                health.racks.sharing(staying.iter().copied(), broker) > 0,
                draw(segment.id, broker, self.disks.capacity(broker)),
            )
        });
        steps
    }

    fn add_replica(&self, staying: &[BrokerId], target: BrokerId) -> Option<Step> {
        let (health, old) = (self.health, || self.segment.replicas.iter());
        let chosen = [staying, &[target]].concat();
        let key = |broker| (health.of(broker), ());
        let replicas = (health.racks).fill(chosen, self.demand.count.wanted, old(), key);
        let is_drain =
            old().any(|b| health.is_leaving(b) && health.is_alive(b) && !replicas.contains(&b));
        Some(Step {
            broker: target,
            replicas: ReplicaSet::new(replicas).ok()?,
            reason: if is_drain {
                Reason::Drain
            } else {
                Reason::Repair
            },
        })
    }

    /// Waits while the only replica of a rack is down.
    fn drop_replicas(&self, staying: &[BrokerId]) -> Option<Step> {
        let (health, demand) = (self.health, self.demand);
        let keep = |is_alive: &dyn Fn(BrokerId) -> bool| {
            let key = |broker| {
                let tier = (!is_alive(broker), !demand.is_assigned(broker));
                let rank = rank(self.segment.id.0, broker);
                (tier, (broker != demand.leader, rank))
            };
            let candidates = staying.iter().copied();
            (health.racks).fill(Vec::new(), demand.count.wanted, candidates, key)
        };
        let (kept, widest) = (keep(&|broker| health.is_alive(broker)), keep(&|_| true));
        let is_as_wide = health.racks.count(kept.clone()) >= health.racks.count(widest);
        Some(Step {
            broker: *kept.first().filter(|_| is_as_wide)?,
            replicas: ReplicaSet::new(kept).ok()?,
            reason: Reason::Repair,
        })
    }

    /// The number of replicas in the rack of `broker`.
    fn in_rack(&self, broker: BrokerId) -> usize {
        (self.health.racks).sharing(self.segment.replicas.iter(), broker)
    }

    /// The replica to give up for an assigned broker or another rack.
    fn spare(&self) -> Option<BrokerId> {
        let (demand, is_doubled) = (self.demand, |broker| self.in_rack(broker) > 1);
        let replicas = self.segment.replicas.iter();
        replicas
            .filter(|broker| !demand.is_assigned(*broker))
            .filter(|broker| demand.assignment.is_some() || is_doubled(*broker))
            .max_by_key(|&b| (is_doubled(b), self.health.of(b), b == demand.leader, b))
    }

    fn swap_replica(&self, spare: BrokerId, target: BrokerId) -> Option<Step> {
        let reason = if self.health.nearly_full.contains(&target) {
            return None;
        } else if self.demand.is_assigned(target) {
            Reason::Assignment
        } else if self.in_rack(spare) > 1 && self.in_rack(target) == 0 {
            Reason::Rack
        } else {
            return None;
        };
        let kept = self.segment.replicas.iter().filter(|b| *b != spare);
        Some(Step {
            broker: target,
            replicas: ReplicaSet::new(kept.chain([target]).collect::<Vec<_>>()).ok()?,
            reason,
        })
    }
}
