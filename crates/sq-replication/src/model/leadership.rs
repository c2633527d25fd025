//! The controller's decisions: who replaces a dead leader, and how leadership is balanced.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use sq_meta::placement::Placer;
use sq_meta::{Assignment, BrokerId, MetaState, Operation, Partition, PartitionId};

use super::health::{Condition, Health};

/// Below this mean in bytes per second, rates must differ by as much as they would at it.
const QUIET_RATE: u64 = 256 << 10;

/// Every partition in the metadata.
pub(crate) fn partitions(state: &MetaState) -> impl Iterator<Item = (PartitionId, &Partition)> {
    state.topics().flat_map(|topic| {
        (0..).zip(&topic.partitions).map(|(partition, chain)| {
            (
                PartitionId {
                    topic: topic.id,
                    partition,
                },
                &**chain,
            )
        })
    })
}

/// Nominates a surviving replica for each partition whose leader or candidate is down.
pub(crate) fn failovers(state: &MetaState, health: &Health) -> Vec<Operation> {
    let mut placer = Placer::new(state, &BTreeSet::new());
    let leaderless = partitions(state).filter(|(_, chain)| !health.is_alive(chain.leader));
    let nominate = |(partition, chain): (PartitionId, &Partition)| {
        let active = &chain.active.segment;
        let fitness = |broker| {
            let merit = (health.is_short_of_room(broker), health.is_slow(broker));
            (health.of(broker), (merit, !health.may_gain_leaders(broker)))
        };
        let best = active.replicas.iter().map(fitness).min();
        let best = best.filter(|(condition, _)| *condition < Condition::Stopping)?;
        let candidate = placer.choose_leader(active.id, |b| {
            active.replicas.contains(b) && fitness(b) == best
        })?;
        Some(Operation::BeginFailover {
            partition,
            expected_epoch: chain.epoch,
            candidate,
        })
    };
    leaderless.filter_map(nominate).collect()
}

/// The best broker of an assignment that may lead, unless it leads already.
pub(super) fn assigned_leader(
    health: &Health,
    assignment: &Assignment,
    chain: &Partition,
) -> Option<BrokerId> {
    let usable = health
        .fit_to_lead()
        .filter(|b| assignment.replicas.contains(*b));
    let usable = usable.filter(|b| *b == chain.leader || health.may_gain_leaders(*b));
    let best = usable.max_by_key(|b| (*b == assignment.leader, *b == chain.leader));
    best.filter(|to| chain.elected && *to != chain.leader)
}

/// The transfers of leaders that are outside their assignment, as after a cancelled reassignment. These
/// go on while balancing is paused, or repair would have to move every segment that they write.
pub(crate) fn return_to_pins(state: &MetaState, health: &Health) -> Vec<(PartitionId, BrokerId)> {
    let transfers = partitions(state).filter_map(|(id, chain)| {
        let pin = state
            .assignment(id)
            .filter(|pin| !pin.replicas.contains(chain.leader))?;
        Some((id, assigned_leader(health, pin, chain)?))
    });
    transfers.collect()
}

/// The bytes per second that are written to each partition. Quiet ones are not listed.
pub(crate) type Rates = BTreeMap<PartitionId, u64>;

/// What a broker leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Led {
    in_topic: usize,
    in_all: usize,
    rate: u64,
}

/// Plans the transfers that balance leadership over the brokers that are fit to lead.
///
/// Moves by count stop below the rate at which moves by rate begin, so the two never undo each other.
/// A broker that is or was short of room, or has a slow link, may lose leaderships, and gains none.
struct Balancer<'a> {
    state: &'a MetaState,
    health: &'a Health,
    rates: &'a Rates,
    brokers: BTreeMap<BrokerId, Led>,
    transfers: BTreeMap<PartitionId, BrokerId>,
}

/// Transfers that return manually assigned partitions to their leaders, even out the byte rates,
/// and then spread each topic's leaders and all leaders. Rates move no partition that `is_resting`.
pub(crate) fn rebalance(
    state: &MetaState,
    health: &Health,
    rates: &Rates,
    is_resting: impl Fn(PartitionId) -> bool,
) -> Vec<(PartitionId, BrokerId)> {
    let mut balancer = Balancer {
        state,
        health,
        rates,
        brokers: health.fit_to_lead().map(|b| (b, Led::default())).collect(),
        transfers: BTreeMap::new(),
    };
    for (id, chain) in partitions(state) {
        let rate = balancer.rate(id);
        if let Some(led) = balancer.brokers.get_mut(&chain.leader) {
            (led.in_all, led.rate) = (led.in_all + 1, led.rate.saturating_add(rate));
        }
    }
    balancer.follow_assignments();
    balancer.even_out_rates(is_resting);
    balancer.even_out_counts();
    balancer.transfers.into_iter().collect()
}

impl Balancer<'_> {
    fn rate(&self, id: PartitionId) -> u64 {
        self.rates.get(&id).copied().unwrap_or(0)
    }

    /// The mean rate of a broker, plus `percent` of it or of [`QUIET_RATE`].
    fn rate_limit(&self, percent: u64) -> u64 {
        let count = self.brokers.len() as u64;
        let mean: u64 = self.brokers.values().map(|led| led.rate / count).sum();
        mean.saturating_add(mean.max(QUIET_RATE) / 100 * percent)
    }

    fn targets(&self) -> impl Iterator<Item = (&BrokerId, &Led)> {
        let all = self.brokers.iter();
        all.filter(|(broker, _)| self.health.may_gain_leaders(**broker))
    }

    fn can_move(&self, id: PartitionId, chain: &Partition) -> bool {
        chain.elected
            && self.brokers.contains_key(&chain.leader)
            && self.state.assignment(id).is_none()
            && !self.transfers.contains_key(&id)
    }

    fn transfer(&mut self, id: PartitionId, from: BrokerId, to: BrokerId) {
        let rate = self.rate(id);
        if let Some(led) = self.brokers.get_mut(&from) {
            led.in_topic = led.in_topic.saturating_sub(1);
            (led.in_all, led.rate) = (led.in_all - 1, led.rate.saturating_sub(rate));
        }
        if let Some(led) = self.brokers.get_mut(&to) {
            led.in_topic += 1;
            (led.in_all, led.rate) = (led.in_all + 1, led.rate.saturating_add(rate));
        }
        self.transfers.insert(id, to);
    }

    fn follow_assignments(&mut self) {
        for (id, chain) in partitions(self.state) {
            if let Some(assignment) = self.state.assignment(id)
                && let Some(to) = assigned_leader(self.health, assignment, chain)
            {
                self.transfer(id, chain.leader, to);
            }
        }
    }

    fn even_out_rates(&mut self, is_resting: impl Fn(PartitionId) -> bool) {
        let limit = self.rate_limit(20);
        let mut busiest: Vec<_> = self.rates.iter().map(|(id, rate)| (*id, *rate)).collect();
        busiest.sort_by_key(|(_, rate)| Reverse(*rate));
        for (id, rate) in busiest.into_iter().filter(|(id, _)| !is_resting(*id)) {
            let Some(chain) = self.state.partition(id).filter(|c| self.can_move(id, c)) else {
                continue;
            };
            let quietest = self.targets().min_by_key(|(_, led)| led.rate);
            let (Some(from), Some((&target, to))) = (self.brokers.get(&chain.leader), quietest)
            else {
                continue;
            };
            // A transfer pauses clients, so it must be worth it and stay so as rates vary.
            let helps = rate >= from.rate / 100
                && rate.saturating_add(rate / 2) < from.rate.saturating_sub(to.rate);
            if from.rate > limit && helps {
                self.transfer(id, chain.leader, target);
            }
        }
    }

    fn even_out_counts(&mut self) {
        let limit = self.rate_limit(10);
        for topic in self.state.topics() {
            let chains = || {
                (0..).zip(&topic.partitions).map(|(partition, chain)| {
                    let topic = topic.id;
                    (PartitionId { topic, partition }, chain)
                })
            };
            self.brokers.values_mut().for_each(|led| led.in_topic = 0);
            for (id, chain) in chains() {
                let leader = self.transfers.get(&id).copied().unwrap_or(chain.leader);
                self.brokers
                    .entry(leader)
                    .and_modify(|led| led.in_topic += 1);
            }
            for (id, chain) in chains() {
                let rate = self.rate(id);
                let targets = self.targets();
                let targets =
                    targets.filter(|(_, led)| rate == 0 || led.rate.saturating_add(rate) <= limit);
                let least = targets.min_by_key(|(_, led)| **led);
                let (Some(from), Some((&target, to))) = (self.brokers.get(&chain.leader), least)
                else {
                    continue;
                };
                // Moving a single replica's leader would make its consumers depend on several brokers.
                if self.can_move(id, chain)
                    && chain.active.segment.replicas.len() > 1
                    && (from.in_topic, from.in_all) > (to.in_topic + 1, to.in_all + 1)
                {
                    self.transfer(id, chain.leader, target);
                }
            }
        }
    }
}
