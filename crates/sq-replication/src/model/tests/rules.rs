//! Placement, hand-overs, repair and all balancers together, on disks near their thresholds.

use std::time::Duration;

use proptest::prelude::*;
use sq_meta::{Assignment, AssignmentChange, Ends, Operation, ReassignmentPlan};
use sq_storage::SegmentIds;

use super::room::{PERCENT, sealed};
use super::*;
use crate::model::balance::{self, Movable, moved};
use crate::model::leadership::return_to_pins;
use crate::model::reassignment::{next_leader, obstacle};
use crate::model::repair::{Outcome, Urgency};
use crate::model::room::RoomWait;
use crate::model::slow::Stage;
use crate::model::usage::Usage;

/// What every broker stores besides the segments of the test.
const PINNED_BYTES: u64 = 20 * PERCENT;

#[derive(Clone, Debug)]
struct BrokerSetup {
    condition: Condition,
    stage: Stage,
    free_percent: u64,
    /// Whether its free space rises when that of the others falls.
    is_inverted: bool,
}

#[derive(Clone, Debug)]
struct Setup {
    racks: String,
    brokers: Vec<BrokerSetup>,
    factor: usize,
    /// The brokers of each partition, the leader first, and its MiB/s. The first is assigned to them.
    partitions: Vec<(Vec<u32>, u64)>,
    /// The partition, replicas and size of each sealed segment.
    segments: Vec<(usize, Vec<u32>, u64)>,
}

struct Model {
    setup: Setup,
    state: MetaState,
    health: Health,
    usage: BTreeMap<BrokerId, Usage>,
    disks: Disks,
    /// No time passes, so these never end.
    waits: BTreeMap<BrokerId, RoomWait>,
    ids: SegmentIds,
    active: Vec<(PartitionId, ReplicaSet)>,
    sealed: Vec<(PartitionId, Segment, u64)>,
    rates: Rates,
    /// Whether other files now take a percent more of the disks than on average, or a percent less.
    is_high_tide: bool,
    is_paused: bool,
    /// What the rules did, except where a full disk left them no choice.
    actions: Vec<String>,
}

impl Model {
    fn new(setup: Setup) -> Self {
        let state = metadata(&setup);
        let ids = SegmentIds::seeded(1);
        let active: Vec<_> = partitions(&state)
            .map(|(id, chain)| (id, chain.active.segment.replicas.clone()))
            .collect();
        let segments = setup.segments.iter();
        let segments =
            segments.map(|(n, on, bytes)| (active[*n].0, sealed(ids.draw(), on), *bytes));
        let rates = active.iter().zip(&setup.partitions);
        let rates = rates.map(|((id, _), (_, rate))| (*id, rate << 20));
        let mut model = Self {
            health: Health {
                racks: racks(&setup.racks),
                ..Health::default()
            },
            sealed: segments.collect(),
            rates: rates.filter(|(_, rate)| *rate > 0).collect(),
            usage: BTreeMap::new(),
            disks: Disks::default(),
            waits: BTreeMap::new(),
            is_high_tide: true,
            is_paused: false,
            actions: Vec::new(),
            setup,
            state,
            ids,
            active,
        };
        for (id, broker) in (1..).map(BrokerId).zip(model.setup.brokers.clone()) {
            let usage = Usage {
                total_bytes: model.stored(id) * 100 / (100 - broker.free_percent),
                ..Usage::default()
            };
            model.usage.insert(id, usage);
            model.health.slow.insert(id, broker.stage);
        }
        model.measure();
        model
    }

    fn stored(&self, broker: BrokerId) -> u64 {
        let held = self.sealed.iter().filter(|s| s.1.replicas.contains(broker));
        PINNED_BYTES + held.map(|(.., bytes)| bytes).sum::<u64>()
    }

    fn measure(&mut self) {
        for (id, broker) in (1..).map(BrokerId).zip(&self.setup.brokers) {
            let stored = self.stored(id);
            let usage = self.usage.get_mut(&id).unwrap();
            let (total, is_high) = (usage.total_bytes, self.is_high_tide != broker.is_inverted);
            let other = if is_high { total / 50 } else { 0 };
            usage.stored_bytes = stored;
            usage.set_space(total, (total + total / 100).saturating_sub(stored + other));
            let is_full = broker.condition == Healthy && usage.free_bytes < total / 200;
            let wait = self.waits.entry(id).or_default();
            usage.room_wait_seconds = wait.update(Duration::ZERO, usage, is_full);
            let condition = if is_full {
                Condition::Full
            } else {
                broker.condition
            };
            self.health.brokers.insert(id, condition);
        }
        self.disks = Disks::new(self.usage.clone());
        self.health.set_room(&self.disks);
    }

    fn demand(&self, id: PartitionId) -> Demand<'_> {
        Demand {
            leader: self.state.partition(id).unwrap().leader,
            count: ReplicaCount {
                wanted: self.setup.factor,
                least: 1,
            },
            assignment: self.state.assignment(id),
        }
    }

    /// Starts a segment of partition `n` under `leader`.
    fn roll(&mut self, n: usize, leader: BrokerId) -> NewSegment {
        let partition = self.active[n].0;
        let planned = Planned {
            partition,
            ..planned(self.ids.draw())
        };
        let count = self.demand(partition).count;
        let placed = (self.health).place(&self.state, &self.disks, planned, leader, count);
        self.active[n].1 = placed.unwrap();
        NewSegment {
            id: planned.id,
            replicas: self.active[n].1.clone(),
        }
    }

    fn lead(&mut self, partition: PartitionId, leader: BrokerId) {
        let n = self.active.iter().position(|(id, _)| *id == partition);
        let segment = self.roll(n.unwrap(), leader);
        self.elect(partition, leader, 0, segment);
    }

    fn elect(&mut self, partition: PartitionId, leader: BrokerId, end: u64, segment: NewSegment) {
        let begin = Operation::BeginUncheckedFailover { partition };
        self.state.execute(&begin).unwrap();
        let elect = Operation::ElectLeader {
            partition,
            epoch: self.state.partition(partition).unwrap().epoch,
            leader,
            ends: Ends {
                active_end: end,
                successor: None,
            },
            segment,
        };
        self.state.execute(&elect).unwrap();
    }

    /// What each leader does. Returns whether anything changed.
    fn review_leaders(&mut self) -> bool {
        let before = (self.state.revision(), self.active.clone());
        for (n, (id, replicas)) in before.1.iter().enumerate() {
            let (health, demand) = (&self.health, self.demand(*id));
            let (from, is_busy) = (demand.leader, self.rates.contains_key(id));
            let must_go = !health.is_alive(from) || health.should_hand_over(from, demand.count);
            let pool = health.pool(from, demand.count);
            if let Some(to) = health.next_leader(from, 1, replicas).filter(|_| must_go) {
                if health.of(from) != Condition::Full {
                    self.actions.push(format!("{id}: {from} hands to {to}"));
                }
                self.lead(*id, to);
            } else if health.is_misplaced(replicas, demand, is_busy) {
                // The pool of a full leader includes the other full brokers.
                let may_stay =
                    |b| pool.contains(&b) && (b == from || health.of(b) != Condition::Full);
                let has_choice = replicas.iter().all(may_stay);
                let new = self.roll(n, from).replicas;
                if new.len() == replicas.len() && has_choice {
                    self.actions.push(format!("{id}: rolls to {new:?}"));
                }
            }
        }
        before != (self.state.revision(), self.active.clone())
    }

    fn balance_leaders(&mut self) {
        let transfers = if self.is_paused {
            return_to_pins(&self.state, &self.health)
        } else {
            rebalance(&self.state, &self.health, &self.rates, |_| false)
        };
        for (id, to) in transfers {
            assert_eq!(self.usage[&to].room_wait_seconds, 0, "{id} returns to {to}");
            self.actions.push(format!("{id}: balanced to {to}"));
            self.lead(id, to);
        }
    }

    /// Gives the first partition a target, and every partition its length as the factor.
    fn reassign(&mut self, target: &[u32]) {
        let order: Vec<_> = target.iter().copied().map(BrokerId).collect();
        let change = AssignmentChange::Alter(ReassignmentPlan {
            targets: [(0, Assignment::in_order(&order))].into(),
            old_factor: std::mem::replace(&mut self.setup.factor, target.len()),
            new_factor: target.len(),
            configs: BTreeMap::new(),
        });
        let change = Operation::Reassign(self.active[0].0.topic, Box::new(change));
        self.state.execute(&change).unwrap();
    }

    fn follow_reassignment(&mut self) {
        let id = self.active[0].0;
        if let Some(to) = next_leader(&self.state, &self.health, id) {
            self.actions.push(format!("{id}: reassigned to {to}"));
            self.lead(id, to);
        }
    }

    /// Writes the first partition's segments into the metadata, which the model otherwise leaves out.
    fn record_segments(&mut self) {
        let (partition, active) = self.active[0].clone();
        let own = self.sealed.iter().filter(|(id, ..)| *id == partition);
        let sealed = own.map(|(_, s, _)| (s.replicas.iter().next().unwrap(), s.replicas.clone()));
        let all: Vec<_> = sealed
            .chain([(self.demand(partition).leader, active)])
            .collect();
        for (end, (leader, replicas)) in (0..).zip(all) {
            let id = SegmentId(self.ids.draw());
            self.elect(partition, leader, end, NewSegment { id, replicas });
        }
    }

    fn set_replicas(&mut self, n: usize, replicas: &ReplicaSet, least_free_percent: u64) {
        let old = std::mem::replace(&mut self.sealed[n].1.replicas, replicas.clone());
        let id = self.sealed[n].0;
        self.actions
            .push(format!("{id}: {old:?} becomes {replicas:?}"));
        self.measure();
        for added in replicas.iter().filter(|broker| !old.contains(*broker)) {
            let usage = self.usage[&added];
            assert!(usage.free_bytes * 100 >= usage.total_bytes * least_free_percent);
        }
    }

    fn repair(&mut self) {
        for n in 0..self.sealed.len() {
            let (id, segment, bytes) = &self.sealed[n];
            let planner = Planner {
                bytes: *bytes,
                ..self.health.planner(&self.disks, segment, self.demand(*id))
            };
            let live = segment.replicas.iter().filter(|b| self.health.is_alive(*b));
            let least = if live.count() == 1 { 10 } else { 15 };
            match planner.plan() {
                Outcome::Here(job) => {
                    let is_move = job.urgency == Urgency::Move;
                    let least = if is_move { 20 } else { least };
                    self.set_replicas(n, &job.step.unwrap().replicas, least);
                }
                Outcome::NoRoom(wait) if wait.urgency != Urgency::Move => {
                    let healthy = self.health.with(Healthy);
                    for other in healthy.filter(|b| !segment.replicas.contains(*b)) {
                        let usage = self.usage[&other];
                        assert!(usage.free_bytes < usage.total_bytes / 6 + bytes * 11 / 10);
                    }
                }
                _ => {}
            }
        }
    }

    fn balance_disks(&mut self) {
        let is_free = |n: &usize| self.state.assignment(self.sealed[*n].0).is_none();
        let free: Vec<_> = (0..self.sealed.len()).filter(is_free).collect();
        let movable = free.iter().map(|n| Movable {
            replicas: self.sealed[*n].1.replicas.clone(),
            bytes: self.sealed[*n].2,
        });
        let movable: Vec<_> = movable.collect();
        let disks = balance::disks(&self.health, &self.disks);
        for step in balance::plan(&self.health.racks, disks, &movable) {
            let old = &movable[step.segment].replicas;
            let replicas = moved(&self.health.racks, old, step.from, step.to);
            self.set_replicas(free[step.segment], &replicas.unwrap(), 20);
        }
    }

    /// Applies every rule until none does anything.
    fn settle(&mut self) {
        for _ in 0..30 {
            let done = self.actions.len();
            let has_changed = self.review_leaders();
            self.repair();
            self.follow_reassignment();
            if !self.is_paused {
                self.balance_disks();
            }
            self.balance_leaders();
            if !has_changed && self.actions.len() == done {
                return;
            }
        }
        panic!("no fixed point: {:?}", self.actions.last_chunk::<8>());
    }

    /// Lets the free space fall and rise once. Returns what the rules did about it.
    fn tide(&mut self) -> Vec<String> {
        for is_high_tide in [true, false] {
            self.is_high_tide = is_high_tide;
            self.measure();
            self.settle();
        }
        std::mem::take(&mut self.actions)
    }
}

fn metadata(setup: &Setup) -> MetaState {
    let mut state = state(&[]);
    let fifth = Broker {
        id: BrokerId(5),
        ..Broker::clone(state.broker(BrokerId(1)).unwrap())
    };
    state.execute(&Operation::RegisterBroker(fifth)).unwrap();
    assign(&mut state, &setup.partitions[0].0);
    let others = (1..).zip(&setup.partitions[1..]).map(|(id, (brokers, _))| {
        let segment = NewSegment {
            id: SegmentId(id),
            replicas: set(brokers),
        };
        NewPartition::empty(BrokerId(brokers[0]), segment)
    });
    let topic = NewTopic {
        id: TopicId::from_random(2),
        name: TopicName::new("others").unwrap(),
        configs: BTreeMap::new(),
        partitions: others.collect(),
    };
    state.execute(&Operation::CreateTopic(topic)).unwrap();
    state
}

/// Five brokers, each with one of these percentages free.
fn any_setup(free_percent: Vec<u64>, stages: Vec<Stage>) -> impl Strategy<Value = Setup> {
    use prop::collection::vec;
    use prop::sample::{select, subsequence};
    let condition = prop_oneof![8 => Just(Healthy), 1 => Just(Draining), 1 => Just(Lost)];
    let broker = (
        condition,
        select(stages),
        select(free_percent),
        any::<bool>(),
    );
    let broker = broker.prop_map(
        |(condition, stage, free_percent, is_inverted)| BrokerSetup {
            condition,
            stage,
            free_percent,
            is_inverted,
        },
    );
    let layout = (1_usize..4).prop_flat_map(|factor| {
        let on = move || subsequence(vec![1_u32, 2, 3, 4, 5], factor).prop_shuffle();
        let partitions = vec((on(), select(vec![0_u64, 0, 5, 12])), 8);
        let segments = vec((0_usize..8, on(), PERCENT / 2..8 * PERCENT), 0..24);
        (Just(factor), partitions, segments)
    });
    ("[abc]{5}", vec(broker, 5), layout).prop_map(
        |(racks, brokers, (factor, partitions, segments))| Setup {
            racks,
            brokers,
            factor,
            partitions,
            segments,
        },
    )
}

fn any_cluster() -> impl Strategy<Value = Setup> {
    let stages = [vec![Stage::Normal; 6], vec![Stage::Slow, Stage::LeftOut]].concat();
    prop_oneof![
        any_setup(vec![3, 9, 10, 12, 15, 16, 20, 22, 40, 70], stages.clone()),
        any_setup(vec![3, 5, 9, 12, 15], stages),
        // A slow leader hands over even to a disk that keeps filling up, so none is slow here.
        any_setup(vec![1, 1, 3, 9, 15], vec![Stage::Normal]),
        any_setup(vec![1, 3], vec![Stage::Normal]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sq_sim::test_scale(100, 5000)))]
    #[test]
    fn all_rules_reach_a_fixed_point_that_varying_free_space_does_not_upset(
        setup in any_cluster(),
        slow_links in prop::collection::vec(prop::sample::subsequence(vec![1, 2, 3, 4, 5], 2), 0..3),
    ) {
        let mut model = Model::new(setup);
        let slow_links = slow_links.iter().map(|ends| (BrokerId(ends[0]), BrokerId(ends[1])));
        model.health.slow_links = slow_links.collect();
        let is_calm = (0..8).any(|_| model.tide().is_empty());
        prop_assert!(is_calm, "{:?}", model.tide());
    }

    #[test]
    fn a_reassignment_settles_on_its_target_or_has_an_obstacle(
        setup in prop_oneof![any_cluster(), any_setup(vec![40, 70], vec![Stage::Normal])],
        target in prop::sample::subsequence(vec![1_u32, 2, 3, 4, 5], 1..4).prop_shuffle(),
        is_paused in any::<bool>(),
    ) {
        let mut model = Model { is_paused, ..Model::new(setup) };
        model.reassign(&target);
        let id = model.active[0].0.to_string();
        let is_calm = (0..8).any(|_| !model.tide().iter().any(|action| action.starts_with(&id)));
        prop_assert!(is_calm, "{:?}", model.tide());
        model.record_segments();
        let Model { state, health, disks, sealed, .. } = &model;
        for one in state.reassignments() {
            let lacks_room = |broker| sealed.iter().filter(|s| s.0 == one.id).any(|(id, segment, bytes)| {
                let planner = Planner { bytes: *bytes, ..health.planner(disks, segment, model.demand(*id)) };
                matches!(planner.plan(), Outcome::NoRoom(wait) if wait.targets.contains(&broker))
            });
            let left: Vec<_> = state.segments_to_move(one).collect();
            let found = obstacle(state, health, one, target.len(), lacks_room);
            prop_assert_eq!(left.is_empty(), found.is_none(), "{:?}", left);
        }
    }
}

/// The leader balancer used to return leaderships as soon as the other disks had under 15% free.
#[test]
fn a_nearly_full_broker_gets_nothing_back_when_the_others_fill_up_too() {
    let mut health = health([Healthy; 4]);
    health.racks = racks("aabc");
    let mut state = state(&[]);
    assign(&mut state, &[4, 2, 3]);
    let (counted, id) = (super::state(&[8]), planned(0).partition);
    let demand = Demand {
        assignment: state.assignment(id),
        ..demand(3)
    };
    for others in [30, 14, 9] {
        let free = [others, others, others, 3];
        health.set_room(&room::disks(free.map(room::usage)));
        let transfers = rebalance(&counted, &health, &Rates::new(), |_| false);
        assert!(transfers.iter().all(|(_, to)| to.0 != 4), "{others}");
        assert!(!health.is_misplaced(&set(&[1, 2, 3]), demand, true));
    }
}

#[test]
fn leaders_are_balanced_on_a_shared_volume_that_other_files_have_filled() {
    let (mut health, mut shared) = (health([Healthy; 4]), Usage::default());
    shared.set_space(1000 << 30, 50 << 30);
    health.set_room(&room::disks([shared; 4]));
    let transfers = rebalance(&state(&[8]), &health, &Rates::new(), |_| false);
    assert_eq!(transfers.len(), 6);
}

#[test]
fn a_disk_that_keeps_filling_up_gains_leaderships_only_once_its_room_lasts() {
    let (mut health, state, roomy) = (health([Healthy; 4]), state(&[8]), room::usage(50));
    let (mut usage, mut wait) = (Usage::default(), RoomWait::default());
    let first_gain = (0..1000).find(|&second| {
        let free = if second <= 600 { 8 + second % 25 } else { 60 };
        usage.set_space(100 * PERCENT, free * PERCENT);
        usage.room_wait_seconds = wait.update(Duration::from_secs(second), &usage, false);
        health.set_room(&room::disks([roomy, roomy, roomy, usage]));
        let transfers = rebalance(&state, &health, &Rates::new(), |_| false);
        transfers.iter().any(|(_, to)| to.0 == 4)
            || health.next_leader(BrokerId(1), 1, &set(&[1, 4])) == Some(BrokerId(4))
    });
    assert_eq!(first_gain, Some(630));
}

#[test]
fn a_slow_link_causes_no_roll_onto_a_disk_without_room() {
    let mut health = health([Healthy; 4]);
    health.slow_links.insert((BrokerId(1), BrokerId(2)));
    for (free, rolls) in [(50, true), (3, false)] {
        health.set_room(&room::disks([room::usage(free); 4]));
        assert_eq!(
            health.is_misplaced(&set(&[1, 2, 3]), demand(3), true),
            rolls
        );
    }
}
