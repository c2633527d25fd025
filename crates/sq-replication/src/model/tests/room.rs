//! The room that copies leave for new writes.

use std::collections::BTreeSet;

use super::*;
use crate::model::balance::{Movable, disks as balanced_disks, plan};
use crate::model::repair::{Outcome, Urgency};
use crate::model::slow::Stage;
use crate::model::usage::{Copying, Headroom, Usage};

/// A hundredth of each disk.
pub(super) const PERCENT: u64 = 10 << 20;

/// A disk that holds only replicas.
pub(super) fn usage(free_percent: u64) -> Usage {
    let mut usage = Usage {
        stored_bytes: (100 - free_percent) * PERCENT,
        ..Usage::default()
    };
    usage.set_space(100 * PERCENT, free_percent * PERCENT);
    usage
}

pub(super) fn disks(usage: impl IntoIterator<Item = Usage>) -> Disks {
    Disks::new((1..).map(BrokerId).zip(usage).collect())
}

pub(super) fn sealed(id: u64, replicas: &[u32]) -> Segment {
    Segment {
        id: SegmentId(id),
        replicas: set(replicas),
        predecessor: None,
        writer_epoch: 0,
    }
}

fn five(second: Condition, third: Condition) -> Health {
    let mut health = health([Healthy, second, third, Healthy]);
    health.brokers.insert(BrokerId(5), Healthy);
    health
}

/// Who copies each of 20 segments of `percent` on brokers 1 to 3. `None` stands for no room.
fn copiers(health: &Health, disks: &Disks, percent: u64) -> Vec<Option<u32>> {
    let ids = sq_storage::SegmentIds::seeded(1);
    let copier = |_| {
        let segment = sealed(ids.draw(), &[1, 2, 3]);
        let planner = Planner {
            bytes: percent * PERCENT,
            ..health.planner(disks, &segment, demand(3))
        };
        match planner.plan() {
            Outcome::Here(job) => Some(job.step.unwrap().broker.0),
            Outcome::NoRoom(_) => None,
            other => panic!("{other:?}"),
        }
    };
    (0..20).map(copier).collect()
}

/// The one copier of all those segments, if brokers 4 and 5 have these percentages free.
#[track_caller]
fn copier(health: &Health, free: [u64; 2], percent: u64) -> Option<u32> {
    let disks = disks([50, 50, 50, free[0], free[1]].map(usage));
    let all = copiers(health, &disks, percent);
    assert!(all.iter().all(|one| *one == all[0]), "{all:?}");
    all[0]
}

#[test]
fn a_copy_goes_to_a_broker_that_keeps_its_headroom_with_the_segment() {
    for health in [five(Healthy, Lost), five(Healthy, Draining)] {
        assert_eq!(copier(&health, [17, 15], 1), Some(4));
        assert_eq!(copier(&health, [40, 50], 30), Some(5));
        assert_eq!(copier(&health, [40, 44], 30), None);
        assert_eq!(copier(&health, [15, 15], 1), None);
    }
    // An empty segment needs no copy.
    let full = disks([1; 5].map(usage));
    assert!(!copiers(&five(Healthy, Lost), &full, 0).contains(&None));
}

#[test]
fn a_last_replica_goes_first_and_gets_more_room() {
    for health in [five(Lost, Lost), five(Down, Lost)] {
        assert_eq!(copier(&health, [12, 10], 1), Some(4));
        assert_eq!(copier(&health, [14, 17], 1), Some(5));
        assert_eq!(copier(&health, [11, 11], 1), None);
    }
    let urgency = |second, third| {
        let (health, disks) = (five(second, third), Disks::default());
        let segment = sealed(1, &[1, 2, 3]);
        match health.planner(&disks, &segment, demand(3)).plan() {
            Outcome::Here(job) => job.urgency,
            other => panic!("{other:?}"),
        }
    };
    assert!(urgency(Lost, Lost) < urgency(Healthy, Lost));
    assert!(urgency(Healthy, Lost) < urgency(Healthy, Draining));
}

#[test]
fn full_brokers_count_as_a_lack_of_room_and_missing_ones_do_not() {
    let outcome = |fourth| {
        let (health, disks) = (health([Healthy, Healthy, Lost, fourth]), Disks::default());
        let segment = sealed(1, &[1, 2, 3]);
        health.planner(&disks, &segment, demand(3)).plan()
    };
    assert!(matches!(outcome(Condition::Full), Outcome::NoRoom(_)));
    assert_eq!(outcome(Down), Outcome::Settled);
}

#[test]
fn a_copy_under_way_is_not_begun_again_elsewhere() {
    let (health, segment) = (five(Healthy, Lost), sealed(1, &[1, 2, 3]));
    let mut reports = [50, 50, 50, 20, 90].map(usage);
    reports[3].copying = Some(Copying {
        key: SegmentKey::of(planned(0).partition, &segment),
        ..Copying::default()
    });
    let disks = disks(reports);
    let planner = Planner {
        bytes: 30 * PERCENT,
        ..health.planner(&disks, &segment, demand(3))
    };
    assert_eq!(planner.outcome(BrokerId(5), None), Outcome::Elsewhere);
    assert!(matches!(
        planner.outcome(BrokerId(4), None),
        Outcome::Here(_)
    ));
}

#[test]
fn a_damaged_replica_is_replaced_in_place_or_else_on_another_broker() {
    let (health, segment) = (health([Healthy; 4]), sealed(1, &[1, 2, 3]));
    let outcome = |own: Usage, me, damaged_bytes| {
        let disks = disks([own, usage(50), usage(50), usage(50)]);
        let planner = Planner {
            bytes: 2 * PERCENT,
            ..health.planner(&disks, &segment, demand(3))
        };
        planner.outcome(BrokerId(me), damaged_bytes)
    };
    let is_copied =
        |free, damaged_bytes| matches!(outcome(usage(free), 1, damaged_bytes), Outcome::Here(_));
    assert!(is_copied(8, Some(2 * PERCENT)) && !is_copied(7, Some(2 * PERCENT)));
    // A missing replica gives no space back.
    assert!(is_copied(18, Some(0)) && !is_copied(17, Some(0)));

    assert_eq!(outcome(usage(7), 4, None), Outcome::Settled);
    let offering = Usage {
        unreplaced: Some(SegmentKey::of(planned(0).partition, &segment)),
        ..usage(7)
    };
    let Outcome::Here(job) = outcome(offering, 4, None) else {
        panic!("broker 4 has room");
    };
    assert_eq!(job.step.unwrap().replicas, set(&[2, 3, 4]));
}

#[test]
fn moves_leave_room_for_repairs() {
    let mut health = health([Healthy; 4]);
    health.racks = racks("abca");
    let rack_move = |free| {
        let disks = disks([50, 50, free, 50].map(usage));
        let segment = sealed(1, &[1, 2, 4]);
        health.planner(&disks, &segment, demand(3)).plan()
    };
    assert!(matches!(rack_move(21), Outcome::Here(_)));
    assert!(matches!(rack_move(20), Outcome::NoRoom(wait) if wait.urgency == Urgency::Move));

    let on_first = Movable {
        replicas: set(&[1]),
        bytes: PERCENT,
    };
    let disks = balanced_disks(&health, &disks([1, 5, 5, 24].map(usage)));
    let moves = plan(&health.racks, disks, &vec![on_first; 99]);
    assert_eq!(moves.len(), 3);
}

#[test]
fn disk_balancing_leaves_slow_brokers_alone() {
    let mut health = health([Healthy; 4]);
    let reports = disks([10, 40, 70, 100].map(usage));
    let on = |broker| Movable {
        replicas: set(&[broker]),
        bytes: PERCENT,
    };
    let segments = [vec![on(1); 90], vec![on(2); 60]].concat();
    health.slow = [1, 4].map(|id| (BrokerId(id), Stage::Slow)).into();
    let moves = plan(&health.racks, balanced_disks(&health, &reports), &segments);
    let pairs: BTreeSet<_> = moves.iter().map(|m| (m.from.0, m.to.0)).collect();
    assert_eq!(pairs, [(2, 3)].into());
}

#[test]
fn a_large_volume_that_other_files_have_filled_still_takes_copies() {
    let mut shared = Usage::default();
    shared.set_space(1000 << 30, 50 << 30);
    assert!(shared.fits(30 << 30, Headroom::Move) && !shared.fits(40 << 30, Headroom::Move));
    shared.stored_bytes = 950 << 30;
    assert_eq!(shared.room(Headroom::LastReplica), 0);
}
