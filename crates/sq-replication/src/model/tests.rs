mod balance;
mod caching;
mod leaders;
mod placement;
mod room;
mod rules;

use std::collections::BTreeMap;

use sq_meta::placement::ReplicaCount;
use sq_meta::{
    Broker, BrokerId, MetaState, NewPartition, NewSegment, NewTopic, Operation, PartitionId,
    ReplicaSet, Segment, SegmentId, TopicId,
};
use sq_storage::TopicName;

use super::disks::Disks;
use super::election::Ballot;
use super::health::Condition::{self, Down, Draining, Healthy, Lost, Suspect};
use super::health::Health;
use super::leadership::{Rates, failovers, partitions, rebalance};
use super::messages::{Extent, Response};
use super::placement::{Demand, Planned};
use super::racks::Racks;
use super::repair::{Planner, Step};
use super::segment::SegmentKey;

const THREE: ReplicaCount = ReplicaCount {
    wanted: 3,
    least: 2,
};

fn set(brokers: &[u32]) -> ReplicaSet {
    ReplicaSet::new(brokers.iter().copied().map(BrokerId).collect::<Vec<_>>()).unwrap()
}

fn health(conditions: [Condition; 4]) -> Health {
    Health {
        brokers: (1..).map(BrokerId).zip(conditions).collect(),
        in_session: true,
        ..Health::default()
    }
}

/// Brokers from 1 on, each in the rack that its letter names.
fn racks(names: &str) -> Racks {
    let first = |name| BrokerId(u32::try_from(names.find(name).unwrap()).unwrap() + 1);
    Racks((1..).map(BrokerId).zip(names.chars().map(first)).collect())
}

fn demand(wanted: usize) -> Demand<'static> {
    Demand {
        leader: BrokerId(1),
        count: ReplicaCount { wanted, ..THREE },
        assignment: None,
    }
}

fn planned(id: u64) -> Planned {
    Planned {
        partition: PartitionId {
            topic: TopicId::from_random(1),
            partition: 0,
        },
        id: SegmentId(id),
        bytes: 1000,
    }
}

impl Health {
    fn planner<'a>(
        &'a self,
        disks: &'a Disks,
        segment: &'a Segment,
        demand: Demand<'a>,
    ) -> Planner<'a> {
        Planner {
            health: self,
            disks,
            demand,
            key: SegmentKey::of(planned(0).partition, segment),
            segment,
            bytes: 1,
        }
    }

    /// The best step, whatever the room.
    fn repair_step(&self, disks: &Disks, segment: &Segment, demand: Demand<'_>) -> Option<Step> {
        let steps = self.planner(disks, segment, demand).steps();
        steps.into_iter().next()
    }
}

fn place(health: &Health) -> Option<ReplicaSet> {
    health.place(
        &state(&[]),
        &Disks::default(),
        planned(9),
        BrokerId(1),
        THREE,
    )
}

/// Four brokers; every partition is led by broker 1 and placed on 1, 2 and 3.
fn state(topics: &[u64]) -> MetaState {
    let mut state = MetaState::default();
    for id in (1..=4).map(BrokerId) {
        let broker = Broker {
            id,
            incarnation: 0,
            host: "broker".into(),
            port: 1,
            rack: None,
        };
        state.execute(&Operation::RegisterBroker(broker)).unwrap();
    }
    for (n, count) in (1..).zip(topics) {
        let partition = |id| {
            NewPartition::empty(
                BrokerId(1),
                NewSegment {
                    id: SegmentId(id),
                    replicas: set(&[1, 2, 3]),
                },
            )
        };
        let topic = NewTopic {
            id: TopicId::from_random(n),
            name: TopicName::new(&format!("t{n}")).unwrap(),
            configs: BTreeMap::new(),
            partitions: (1..=*count).map(partition).collect(),
        };
        state.execute(&Operation::CreateTopic(topic)).unwrap();
    }
    state
}

/// Creates the first topic, with one partition that is assigned to `brokers` and led by the first.
fn assign(state: &mut MetaState, brokers: &[u32]) {
    let segment = NewSegment {
        id: SegmentId(1),
        replicas: set(brokers),
    };
    let create = Operation::CreateTopic(NewTopic {
        id: TopicId::from_random(1),
        name: TopicName::new("assigned").unwrap(),
        configs: BTreeMap::new(),
        partitions: vec![NewPartition::empty(BrokerId(brokers[0]), segment)],
    });
    let assigned = sq_meta::Operation::Assigned(Box::new(create));
    state.execute(&assigned).unwrap();
}

#[test]
fn placement_uses_suspects_only_to_reach_the_minimum() {
    let place = |conditions| place(&health(conditions));
    assert_eq!(place([Healthy, Suspect, Healthy, Down]), Some(set(&[1, 3])));
    assert_eq!(place([Healthy, Suspect, Down, Down]), Some(set(&[1, 2])));
    assert_eq!(
        place([Healthy, Draining, Healthy, Healthy]),
        Some(set(&[1, 3, 4]))
    );
    assert_eq!(
        place([Healthy, Draining, Healthy, Down]),
        Some(set(&[1, 2, 3]))
    );
    assert_eq!(place([Healthy, Down, Down, Lost]), None);
}

#[test]
fn an_idle_partition_waits_out_a_short_outage() {
    let misplaced = |second, busy| {
        health([Healthy, second, Healthy, Healthy]).is_misplaced(&set(&[1, 2, 3]), demand(3), busy)
    };
    assert!(misplaced(Down, true));
    assert!(!misplaced(Down, false));
    assert!(misplaced(Lost, false));
}

#[test]
fn repair_drops_a_replica_only_for_a_replacement() {
    let state = state(&[1]);
    let segment = &partitions(&state).next().unwrap().1.active.segment;
    let step = |conditions, factor| {
        let step = health(conditions).repair_step(&Disks::default(), segment, demand(factor));
        step.map(|step| (step.broker, step.replicas))
    };
    assert_eq!(step([Healthy, Down, Healthy, Healthy], 3), None);
    assert_eq!(step([Healthy, Lost, Healthy, Down], 3), None);
    assert_eq!(
        step([Down, Lost, Draining, Healthy], 3),
        Some((BrokerId(4), set(&[1, 3, 4])))
    );
    assert_eq!(
        step([Down, Healthy, Healthy, Healthy], 2).unwrap().1,
        set(&[2, 3])
    );
}

#[test]
fn failover_spreads_over_surviving_replicas() {
    let candidates = failovers(&state(&[6]), &health([Down, Healthy, Healthy, Healthy]));
    let count = |id| {
        candidates
            .iter()
            .filter(
                |op| matches!(op, Operation::BeginFailover { candidate, .. } if candidate.0 == id),
            )
            .count()
    };
    assert_eq!([2, 3, 4].map(count), [3, 3, 0]);
    assert_eq!(
        failovers(&state(&[6]), &health([Down, Down, Down, Healthy])),
        []
    );
}

#[test]
fn rebalancing_evens_out_large_and_single_partition_topics() {
    for topics in [&[8][..], &[1; 8]] {
        let transfers = rebalance(&state(topics), &health([Healthy; 4]), &Rates::new(), |_| {
            false
        });
        let count = |id| transfers.iter().filter(|(_, to)| to.0 == id).count();
        assert_eq!([1, 2, 3, 4].map(count), [0, 2, 2, 2]);
    }
    assert_eq!(
        rebalance(&state(&[1]), &health([Healthy; 4]), &Rates::new(), |_| {
            false
        }),
        []
    );
}

#[test]
fn a_short_replica_does_not_shorten_the_log() {
    let state = state(&[1]);
    let chain = partitions(&state).next().unwrap().1;
    let mut ballot = Ballot::default();
    assert!(ballot.decide(chain).is_err());
    for (broker, end, high_watermark) in [(1, 5, 3), (2, 9, 5), (3, 0, 0)] {
        let extent = Some(Extent {
            base: Some(0),
            end,
            high_watermark,
            ..Extent::default()
        });
        ballot.record(
            chain,
            1,
            BrokerId(broker),
            Response {
                extent,
                ..Response::default()
            },
        );
    }
    assert_eq!(ballot.decide(chain).unwrap().tail, 5..9);
}

#[test]
fn without_space_the_log_ends_with_its_shortest_exact_replica() {
    let state = state(&[1]);
    let chain = partitions(&state).next().unwrap().1;
    let mut ballot = Ballot::default();
    for (broker, end, is_exact, sealed_end) in [(1, 4, false, 4), (2, 9, true, 9), (3, 7, true, 7)]
    {
        let extent = Some(Extent {
            base: Some(0),
            end,
            high_watermark: 3,
            is_exact,
            ..Extent::default()
        });
        let response = Response {
            extent,
            ..Response::default()
        };
        ballot.record(chain, 1, BrokerId(broker), response);
        let decision = ballot.decide_in_place(chain).unwrap();
        // The tail stays uncommitted until the election, so no state snapshot may cover it.
        assert_eq!(
            (decision.ends.active_end, decision.tail),
            (sealed_end, 3..sealed_end)
        );
    }
}

#[test]
fn an_unverified_replica_offers_its_entries_but_never_votes() {
    use super::recovery::{Answer, Plan, is_loss_accepted};

    let state = state(&[1]);
    let mut chain = partitions(&state).next().unwrap().1.clone();
    chain.active.base = 10;
    chain.active.segment.replicas = set(&[1]);
    for (base, end, damaged, kept) in [
        (Some(10), 14, false, 14),
        (None, 4, true, 14),
        (None, 0, false, 10),
    ] {
        // Version 0.1.3 decides by the same rules, but does not see the flag.
        for sees_flag in [true, false] {
            let found = Extent {
                base,
                end,
                damaged,
                ..Extent::default()
            };
            let mut extent = found.into_unverified(Some(10));
            extent.is_unverified &= sees_flag;
            let response = Response {
                extent: Some(extent),
                ..Response::default()
            };
            let mut ballot = Ballot::default();
            ballot.record(&chain, 1, BrokerId(1), response.clone());
            assert!(ballot.decide(&chain).is_err() && ballot.decide_in_place(&chain).is_err());

            let answer = |reply| Answer {
                segment: 1,
                broker: BrokerId(1),
                reply,
            };
            let mut answers = vec![answer(Ok(response))];
            assert_eq!(Plan::new(&chain, 0, &answers).remains[0].1, 10..kept);
            assert_eq!(is_loss_accepted(&chain, &answers), sees_flag);
            answers.push(answer(Err(crate::ReplicaError::Damaged("missing".into()))));
            assert!(!is_loss_accepted(&chain, &answers));
        }
    }
}

#[test]
fn a_damaged_replica_votes_only_if_it_is_the_only_one() {
    let state = state(&[1]);
    let mut chain = partitions(&state).next().unwrap().1.clone();
    chain.active.base = 10;
    for (replicas, tail) in [(set(&[1, 2]), None), (set(&[1]), Some(14..14))] {
        chain.active.segment.replicas = replicas;
        let extent = Some(Extent {
            end: 4,
            damaged: true,
            ..Extent::default()
        });
        let mut ballot = Ballot::default();
        ballot.record(
            &chain,
            1,
            BrokerId(1),
            Response {
                extent,
                ..Response::default()
            },
        );
        assert_eq!(
            ballot.decide(&chain).ok().map(|decision| decision.tail),
            tail
        );
    }
}

#[test]
fn only_exact_directory_names_are_replicas() {
    let key = SegmentKey::new(
        PartitionId {
            topic: TopicId::from_random(7),
            partition: 12,
        },
        3,
        SegmentId(0xab),
    );
    assert_eq!(SegmentKey::parse(&key.to_string()), Some(key));
    for name in [
        "catalog".into(),
        format!("{key}-copy"),
        format!("{key}.bak"),
        key.to_string().to_uppercase(),
    ] {
        assert_eq!(SegmentKey::parse(&name), None);
    }
}
