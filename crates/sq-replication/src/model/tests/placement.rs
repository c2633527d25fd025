//! New segments, and the repair of sealed ones.

use proptest::prelude::*;
use sq_meta::{Assignment, Segment};
use sq_storage::SegmentIds;

use super::*;
use crate::model::slow::Stage;
use crate::model::usage::{Reason, Usage};

fn healthy(rack_names: &str) -> Health {
    let brokers = (1..).map(BrokerId).zip(rack_names.chars().map(|_| Healthy));
    Health {
        brokers: brokers.collect(),
        racks: racks(rack_names),
        ..Health::default()
    }
}

/// Disks from broker 1 on, by their total and stored MB.
fn disks(sizes: &[(u64, u64)]) -> Disks {
    let usage = sizes.iter().map(|(total, stored)| {
        let mut usage = Usage {
            stored_bytes: stored << 20,
            write_bytes_per_second: *stored,
            ..Usage::default()
        };
        usage.set_space(total << 20, (total - stored) << 20);
        usage
    });
    Disks::new((1..).map(BrokerId).zip(usage).collect())
}

/// The percentage of a partition's segments that each of brokers 2 to 4 follows, one at a time.
fn shares(state: &MetaState, disks: &Disks) -> [usize; 3] {
    let mut health = healthy("abcd");
    health.nearly_full = disks.nearly_full(health.with(Healthy));
    let (ids, count) = (SegmentIds::seeded(1), demand(2).count);
    let place = |_| health.place(state, disks, planned(ids.draw()), BrokerId(1), count);
    let placed: Vec<_> = (0..2000).filter_map(place).collect();
    [2, 3, 4].map(|id| {
        placed
            .iter()
            .filter(|set| set.contains(BrokerId(id)))
            .count()
            / 20
    })
}

#[track_caller]
fn assert_near(found: [usize; 3], expected: [usize; 3]) {
    let is_near = found.iter().zip(expected).all(|(a, b)| a.abs_diff(b) <= 4);
    assert!(is_near, "{found:?} is not near {expected:?}");
}

fn sealed(id: u64, replicas: &[u32]) -> Segment {
    Segment {
        id: SegmentId(id),
        replicas: set(replicas),
        predecessor: None,
        writer_epoch: 0,
    }
}

#[test]
fn shares_follow_capacity_fullness_and_load() {
    let empty = state(&[]);
    let unequal = disks(&[(100, 10), (100, 10), (200, 20), (700, 70)]);
    assert_near(shares(&empty, &unequal), [10, 20, 70]);
    let one_fuller = disks(&[(100, 10), (100, 10), (100, 10), (100, 70)]);
    assert_near(shares(&empty, &one_fuller), [44, 44, 11]);

    let usage = |id| Usage {
        write_bytes_per_second: if id == 2 { 100 << 20 } else { 1 },
        ..Usage::default()
    };
    let one_busy = Disks::new((1..=4).map(|id| (BrokerId(id), usage(id))).collect());
    assert_near(shares(&empty, &one_busy), [11, 44, 44]);
}

#[test]
fn followers_rotate_and_a_new_broker_takes_the_next_segment() {
    // The active segment is on brokers 1 to 3.
    let state = state(&[1]);
    assert_near(shares(&state, &disks(&[(100, 10); 4])), [17, 17, 66]);
    let with_new = disks(&[(100, 10), (100, 10), (100, 10), (100, 0)]);
    assert_eq!(shares(&state, &with_new), [0, 0, 100]);
}

#[test]
fn a_nearly_full_disk_gets_nothing_while_others_have_room() {
    // The large disk has the most free bytes.
    let disks = disks(&[(100, 10), (100, 10), (100, 10), (10_000, 9100)]);
    assert_eq!(shares(&state(&[]), &disks)[2], 0);

    let mut health = healthy("abcd");
    health.nearly_full = [BrokerId(1)].into();
    assert!(health.should_hand_over(BrokerId(1), THREE));
    assert!(!health.should_hand_over(BrokerId(1), demand(4).count));
    health.nearly_full = [BrokerId(3)].into();
    assert!(health.is_misplaced(&set(&[1, 2, 3]), demand(3), true));
    assert!(!health.is_misplaced(&set(&[1, 2, 3]), demand(3), false));
    health.brokers.insert(BrokerId(4), Down);
    assert_eq!(place(&health), Some(set(&[1, 2, 3])));
}

#[test]
fn a_disk_is_nearly_full_until_it_has_room_and_only_beside_one_that_has() {
    let mut usage = Usage::default();
    let seen = [200, 120, 90, 120, 160].map(|free| {
        usage.set_space(1000, free);
        usage.is_nearly_full
    });
    assert_eq!(seen, [false, false, true, true, false]);
    // Brokers that share a volume measure it at different moments.
    let shared = disks(&[(100, 91), (100, 89), (100, 89)]);
    assert_eq!(shared.nearly_full((1..=3).map(BrokerId)), [].into());
}

#[test]
fn a_segment_returns_to_its_assignment_and_to_all_racks() {
    let step = |health: &Health, demand| {
        let step = health.repair_step(&Disks::default(), &sealed(7, &[1, 2, 4]), demand);
        step.map(|step| (step.replicas, step.reason))
    };
    let mut health = healthy("abca");
    assert_eq!(
        step(&health, demand(3)),
        Some((set(&[2, 3, 4]), Reason::Rack))
    );
    assert!(health.is_misplaced(&set(&[1, 2, 4]), demand(3), false));

    let assigned = |brokers: &[u32]| Assignment::sorted(BrokerId(1), set(brokers));
    let (here, elsewhere) = (assigned(&[1, 2, 4]), assigned(&[1, 3, 4]));
    let with = |assignment| Demand {
        assignment: Some(assignment),
        ..demand(3)
    };
    assert_eq!(step(&health, with(&here)), None);
    assert!(!health.is_misplaced(&here.replicas, with(&here), true));
    let back = Some((elsewhere.replicas.clone(), Reason::Assignment));
    assert_eq!(step(&health, with(&elsewhere)), back);
    assert!(health.is_misplaced(&here.replicas, with(&elsewhere), false));

    health.brokers.insert(BrokerId(3), Down);
    assert_eq!(step(&health, demand(3)), None);
    assert_eq!(step(&health, with(&elsewhere)), None);
}

/// Three to six brokers, of which the first is healthy.
fn any_health() -> impl Strategy<Value = Health> {
    let conditions = [Healthy, Healthy, Healthy, Draining, Suspect, Down, Lost];
    let broker = (
        prop::sample::select(conditions.to_vec()),
        prop::bool::weighted(0.15),
    );
    let stage = prop::sample::select(vec![Stage::Normal, Stage::Slow, Stage::LeftOut]);
    let parts = (
        "[abc]{3,6}",
        prop::collection::vec(broker, 6),
        1_u32..7,
        stage,
    );
    parts.prop_map(|(names, brokers, slow, stage)| {
        let mut health = healthy(&names);
        health.slow.insert(BrokerId(slow), stage);
        for ((id, old), (new, is_nearly_full)) in health.brokers.iter_mut().skip(1).zip(brokers) {
            *old = new;
            health.nearly_full.extend(is_nearly_full.then_some(*id));
        }
        health
    })
}

proptest! {
    #[test]
    fn a_fresh_placement_is_never_misplaced(
        health in any_health(), id: u64, wanted in 2_usize..5, is_assigned: bool,
    ) {
        let mut state = state(&[]);
        if is_assigned {
            assign(&mut state, &[1, 3]);
        }
        let assignment = state.assignment(planned(id).partition);
        let demand = Demand { assignment, ..demand(wanted) };
        let placed = health.place(&state, &Disks::default(), planned(id), demand.leader, demand.count);
        for (replicas, busy) in placed.iter().flat_map(|set| [(set, true), (set, false)]) {
            prop_assert!(!health.is_misplaced(replicas, demand, busy));
        }
    }

    #[test]
    fn repair_ends_with_the_widest_spread_and_never_narrows_it(
        health in any_health(), id: u64, wanted in 1_usize..5,
        brokers in prop::sample::subsequence(vec![1, 2, 3, 4, 5, 6], 1..6),
    ) {
        let known: Vec<_> = brokers.into_iter().filter(|b| *b as usize <= health.brokers.len()).collect();
        prop_assume!(!known.is_empty());
        let mut segment = sealed(id, &known);
        let spread = |set: &ReplicaSet| health.racks.count(set.iter().filter(|b| !health.is_leaving(*b)));
        let mut steps = 0;
        while let Some(step) = health.repair_step(&Disks::default(), &segment, demand(wanted)) {
            prop_assert!(step.replicas.len() >= segment.replicas.len().min(wanted));
            prop_assert!(spread(&step.replicas) >= spread(&segment.replicas).min(wanted));
            prop_assert!(step.replicas.contains(step.broker) && steps < 10);
            (segment.replicas, steps) = (step.replicas, steps + 1);
        }
        prop_assert!(spread(&segment.replicas) >= health.racks.count(health.with_room()).min(wanted));
    }
}
