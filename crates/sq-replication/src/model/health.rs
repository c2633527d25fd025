//! The brokers' health, and what it allows each of them to do.
//!
//! Rules:
//! - No rule returns work to a broker that is short of room, or the work would move back and forth. Add each new rule
//!   of placement or balancing to `tests/rules.rs`, which checks that all of them settle together.
//!   Checked by `all_rules_reach_a_fixed_point_that_varying_free_space_does_not_upset`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use sq_meta::placement::ReplicaCount;
use sq_meta::{BrokerId, ReplicaSet};

use super::disks::Disks;
use super::racks::Racks;
use super::slow::Stage;
use super::slow::links::{Link, link};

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
    /// Removed, or down and either drained, replaced or past the repair delay.
    Lost,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) brokers: BTreeMap<BrokerId, Condition>,
    /// Whether this broker is in contact with the controller.
    pub(crate) in_session: bool,
    pub(crate) racks: Racks,
    /// Brokers that get a replica only if the replication factor needs them.
    pub(crate) nearly_full: BTreeSet<BrokerId>,
    /// Those, and the brokers that would be among them if another had room. No rule returns work to
    /// these, since free space that varies around a threshold would move it back and forth.
    pub(crate) short_of_room: BTreeSet<BrokerId>,
    /// Brokers that have room again and get replicas, but gain no leaderships until it has lasted.
    pub(crate) recently_full: BTreeSet<BrokerId>,
    /// The brokers being drained, also those in a worse condition.
    pub(crate) draining: BTreeSet<BrokerId>,
    /// Not a condition, because repair ignores it: no append waits for a sealed segment.
    pub(crate) slow: BTreeMap<BrokerId, Stage>,
    pub(crate) slow_links: BTreeSet<Link>,
}

impl Health {
    /// Takes in the disks' reports. The conditions must be set.
    pub(crate) fn set_room(&mut self, disks: &Disks) {
        self.nearly_full = disks.nearly_full(self.with(Condition::Healthy));
        self.short_of_room = disks.short_of_room(self.with(Condition::Healthy));
        let brokers = self.brokers.keys().copied();
        self.recently_full = brokers
            .filter(|b| disks.of(*b).was_recently_full())
            .collect();
    }

    pub(crate) fn is_short_of_room(&self, broker: BrokerId) -> bool {
        self.short_of_room.contains(&broker)
    }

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

    pub(crate) fn stage(&self, broker: BrokerId) -> Stage {
        self.slow.get(&broker).copied().unwrap_or(Stage::Normal)
    }

    pub(crate) fn is_slow(&self, broker: BrokerId) -> bool {
        self.stage(broker) >= Stage::Slow
    }

    /// Whether `broker`, or its link to `from`, is slow.
    pub(crate) fn is_slow_from(&self, from: BrokerId, broker: BrokerId) -> bool {
        self.is_slow(broker) || self.slow_links.contains(&link(from, broker))
    }

    fn has_slow_link(&self, broker: BrokerId) -> bool {
        self.slow_links
            .iter()
            .any(|(a, b)| *a == broker || *b == broker)
    }

    /// False for a broker that might soon have to hand a leadership over again.
    pub(crate) fn may_gain_leaders(&self, broker: BrokerId) -> bool {
        !self.is_short_of_room(broker)
            && !self.recently_full.contains(&broker)
            && !self.has_slow_link(broker)
    }

    /// Whether the best replicas of `leader` need a slow link, and those of another leader would not.
    fn is_behind_slow_link(&self, leader: BrokerId, count: ReplicaCount) -> bool {
        let is_across = |follower| self.slow_links.contains(&link(leader, follower));
        self.has_slow_link(leader)
            && self.best_replicas(leader, count).into_iter().any(is_across)
            && self
                .with_room()
                .any(|other| !self.is_slow(other) && self.may_gain_leaders(other))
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
        // Speed is never worth the last spare copy.
        let floor = count.least.max(count.wanted.min(2));
        for (broker, stage) in &self.slow {
            if *stage == Stage::LeftOut && *broker != leader && pool.len() > floor {
                pool.remove(broker);
            }
        }
        pool
    }

    /// Whether a leader that stays can do without a broker that stops.
    pub(crate) fn can_roll_off(
        &self,
        leader: BrokerId,
        stopping: BrokerId,
        count: ReplicaCount,
    ) -> bool {
        let mut pool = self.pool(leader, count);
        pool.remove(&stopping);
        self.of(leader) != Condition::Stopping && pool.len() >= count.least
    }

    /// Whether full disks keep `leader` from storing records.
    pub(crate) fn is_out_of_space(&self, leader: BrokerId, count: ReplicaCount) -> bool {
        let is_full = |broker| self.of(broker) == Condition::Full;
        self.with(Condition::Full).next().is_some()
            && self.pool(leader, count).into_iter().any(is_full)
    }

    /// The healthy brokers that are not nearly full.
    pub(crate) fn with_room(&self) -> impl Iterator<Item = BrokerId> {
        self.with(Condition::Healthy)
            .filter(|broker| !self.nearly_full.contains(broker))
    }

    /// The brokers that balancing may give leaderships to.
    pub(crate) fn fit_to_lead(&self) -> impl Iterator<Item = BrokerId> {
        self.with_room()
            .filter(|broker| self.stage(*broker) == Stage::Normal)
    }

    /// Whether balancing may copy segments to the broker.
    pub(crate) fn takes_moves(&self, broker: BrokerId) -> bool {
        self.of(broker) == Condition::Healthy
            && !self.is_short_of_room(broker)
            && !self.is_slow(broker)
    }

    pub(crate) fn is_leaving(&self, broker: BrokerId) -> bool {
        matches!(self.of(broker), Condition::Draining | Condition::Lost)
            || self.draining.contains(&broker)
    }

    /// Whether `leader` should give up a partition, and another broker could be elected.
    pub(crate) fn should_hand_over(&self, leader: BrokerId, count: ReplicaCount) -> bool {
        let has_space = |other| !self.is_out_of_space(other, count);
        let is_faster = |other| {
            !self.is_slow(other) && (self.is_short_of_room(leader) || !self.is_short_of_room(other))
        };
        let count = election_count(count);
        let is_unfit = match self.of(leader) {
            Condition::Draining => true,
            Condition::Suspect if self.draining.contains(&leader) => true,
            Condition::Full => count.wanted > 1 && self.with(Condition::Healthy).any(has_space),
            Condition::Failing | Condition::Stopping => count.wanted > 1,
            // A leader holds every segment that it writes.
            _ if self.nearly_full.contains(&leader) && self.with_room().count() >= count.wanted => {
                true
            }
            _ if self.is_behind_slow_link(leader, count) => true,
            _ => self.is_slow(leader) && self.with_room().any(is_faster),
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
        others.max_by_key(|broker| {
            let has_room = !self.nearly_full.contains(broker) && !self.is_short_of_room(*broker);
            let can_stay = !self.is_slow(*broker) && self.may_gain_leaders(*broker);
            let merit = (has_room, can_stay, Reverse(self.stage(*broker)));
            (merit, replicas.contains(*broker), rank(segment, *broker))
        })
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
pub(crate) fn rank(segment: u64, broker: BrokerId) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    (segment ^ u64::from(broker.0).wrapping_mul(ODD)).wrapping_mul(ODD)
}
