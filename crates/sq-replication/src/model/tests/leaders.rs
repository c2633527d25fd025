//! Balancing leaders by byte rate.

use proptest::prelude::*;
use sq_meta::Ends;

use super::*;
use crate::model::meter::Meter;

const MB: u64 = 1 << 20;

fn lead(state: &mut MetaState, partition: PartitionId, leader: BrokerId) {
    state
        .execute(&Operation::BeginUncheckedFailover { partition })
        .unwrap();
    let other = leader.0 % 4 + 1;
    let elect = Operation::ElectLeader {
        partition,
        epoch: state.partition(partition).unwrap().epoch,
        leader,
        ends: Ends {
            active_end: 0,
            successor: None,
        },
        segment: NewSegment {
            id: SegmentId(1000 + state.revision()),
            replicas: set(&[leader.0, other]),
        },
    };
    state.execute(&elect).unwrap();
}

/// Partitions with these leaders and rates in MB/s.
fn cluster(led: &[(u32, u64)]) -> (MetaState, Rates) {
    let mut state = state(&[led.len() as u64]);
    let ids: Vec<_> = partitions(&state).map(|(id, _)| id).collect();
    for (id, (leader, _)) in ids.iter().zip(led) {
        lead(&mut state, *id, BrokerId(*leader));
    }
    let rates = ids
        .into_iter()
        .zip(led)
        .map(|(id, (_, rate))| (id, rate * MB));
    (state, rates.filter(|(_, rate)| *rate > 0).collect())
}

/// Rebalances until nothing moves, and returns each broker's rate in MB/s.
fn settle(state: &mut MetaState, rates: &Rates) -> [u64; 4] {
    for round in 0.. {
        let transfers = rebalance(state, &health([Healthy; 4]), rates, |_| false);
        if transfers.is_empty() {
            break;
        }
        assert!(round < 20, "leaders keep moving");
        for (id, to) in transfers {
            lead(state, id, to);
        }
    }
    [1, 2, 3, 4].map(|broker| {
        let led = partitions(state).filter(|(_, chain)| chain.leader.0 == broker);
        led.filter_map(|(id, _)| rates.get(&id)).sum::<u64>() / MB
    })
}

#[test]
fn busy_partitions_part_although_the_counts_are_even() {
    let led = [
        (1, 9),
        (1, 9),
        (2, 9),
        (2, 9),
        (3, 0),
        (3, 0),
        (4, 0),
        (4, 0),
    ];
    let (mut state, rates) = cluster(&led);
    assert_eq!(
        rebalance(&state, &health([Healthy; 4]), &rates, |_| true),
        []
    );
    assert_eq!(settle(&mut state, &rates), [9; 4]);
    assert_eq!(
        [1, 2, 3, 4].map(|id| state.load(BrokerId(id)).leaderships),
        [2; 4]
    );
}

#[test]
fn a_lone_busy_partition_stays_and_idle_ones_make_way() {
    let (mut state, rates) = cluster(&[(1, 50), (1, 0), (1, 0), (1, 0)]);
    assert_eq!(settle(&mut state, &rates), [50, 0, 0, 0]);
    assert_eq!(state.load(BrokerId(1)).leaderships, 1);
}

#[test]
fn an_assigned_partition_returns_to_its_first_healthy_broker() {
    let mut state = state(&[]);
    assign(&mut state, &[3, 2]);
    let id = planned(0).partition;
    let transfers = |state: &_, third| {
        let health = health([Healthy, Healthy, third, Healthy]);
        rebalance(state, &health, &Rates::new(), |_| false)
    };
    assert_eq!(transfers(&state, Healthy), []);
    lead(&mut state, id, BrokerId(1));
    assert_eq!(transfers(&state, Healthy), [(id, BrokerId(3))]);
    assert_eq!(transfers(&state, Down), [(id, BrokerId(2))]);
}

#[test]
fn a_meter_knows_the_rate_at_once_and_forgets_it() {
    let at = std::time::Duration::from_millis;
    let mut meter = Meter::new(at(60_000));
    for step in 1..=3000 {
        meter.add(at(60_000 + step * 100), 1000);
        if step >= 10 {
            let rate = meter.bytes_per_second(at(60_000 + step * 100));
            assert!(rate.abs_diff(10_000) < 100, "{rate} at step {step}");
        }
    }
    assert!(meter.bytes_per_second(at(600_000)) < 10);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn leaders_settle_within_one_partition_of_the_mean_rate(
        led in prop::collection::vec((1_u32..5, prop_oneof![Just(0), 5_u64..20]), 1..30),
    ) {
        let (mut state, rates) = cluster(&led);
        let settled = settle(&mut state, &rates);
        let (mean, largest) = (settled.iter().sum::<u64>() / 4, led.iter().map(|p| p.1).max().unwrap());
        let limit = (mean * 6 / 5).max(mean + largest * 3 / 2) + 1;
        prop_assert!(settled.iter().all(|rate| *rate <= limit), "{settled:?}");
    }
}
