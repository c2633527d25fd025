//! Checks that the search detects each disabled guard.

use sq_roll::mutants::Guard;
use stateright::{Checker, HasDiscoveries, Model};

use super::chain::Stage;
use super::steps::Step;
use super::world::World;
use super::{
    Bounds, CONTIGUOUS, Careless, GOES_ON, KEPT, ONCE, ONE_SUCCESSOR, SEALED, SMALL, STOPPED, WHOLE,
};

/// Bounds without crashes or liveness checks.
const QUIET: Bounds = Bounds {
    crashes: 0,
    liveness: false,
    ..SMALL
};

fn without(guard: Guard) -> Bounds {
    Bounds {
        lacking: Some(guard),
        ..QUIET
    }
}

/// The states right after the first switch is undone. Starting there shortens a search.
fn after_undone_switch(bounds: &Bounds) -> Vec<World> {
    let world = |replicas| {
        let mut world = World::new(bounds);
        for step in [
            Step::Append(1),
            Step::ApplyPrepare { slot: 1, replicas },
            Step::Ready { epoch: 1, slot: 1 },
            Step::Append(1),
            Step::ReplicaFailed { epoch: 1, slot: 0 },
        ] {
            assert!(world.take(bounds, step), "{step:?}");
        }
        world
    };
    bounds.placements(0, 1).map(world).collect()
}

/// Asserts that the search finds a violation of `property`.
pub(super) fn is_caught(bounds: Bounds, property: &'static str) {
    let wanted = HasDiscoveries::AnyOf([property].into());
    let checker = bounds
        .checker()
        .threads(2)
        .finish_when(wanted)
        .spawn_bfs()
        .join();
    let states = checker.unique_state_count();
    let path = checker
        .discovery(property)
        .unwrap_or_else(|| panic!("{states} states, {bounds:?}"));
    let steps = path.into_actions();
    println!(
        "{:?}: {states} states; {} steps to {property}",
        bounds.lacking,
        steps.len()
    );
}

#[test]
fn a_switch_before_the_successor_is_ready_is_noticed() {
    is_caught(without(Guard::Readiness), KEPT);
}

#[test]
fn a_base_bound_when_the_successor_is_prepared_is_noticed() {
    is_caught(without(Guard::BaseAtSwitch), CONTIGUOUS);
}

#[test]
fn a_second_request_under_another_id_is_noticed() {
    is_caught(
        Bounds {
            ticks: true,
            ..without(Guard::SameId)
        },
        ONE_SUCCESSOR,
    );
}

#[test]
fn an_append_accepted_after_a_fence_is_noticed() {
    let bounds = Bounds {
        offsets: sq_sim::test_scale(1, 3),
        segments: sq_sim::test_scale(2, 3),
        ..without(Guard::Fence)
    };
    is_caught(bounds, ONCE);
    is_caught(bounds, STOPPED);
}

#[test]
fn an_unused_successor_that_is_left_behind_is_noticed() {
    is_caught(without(Guard::CleanUp), ONE_SUCCESSOR);
}

#[test]
fn a_seal_repeated_with_another_end_is_noticed() {
    is_caught(
        Bounds {
            ticks: true,
            epochs: sq_sim::test_scale(1, 2),
            ..without(Guard::SameEnd)
        },
        CONTIGUOUS,
    );
}

/// The sealed-end invariant catches it too, if the metadata applies the seal.
#[test]
fn a_sealed_end_that_changes_is_noticed() {
    is_caught(
        Bounds {
            ticks: true,
            careless: Some(Careless::SealsAgain),
            epochs: sq_sim::test_scale(1, 2),
            ..without(Guard::SameEnd)
        },
        SEALED,
    );
}

#[test]
fn an_old_segment_that_is_not_reopened_is_noticed() {
    is_caught(
        Bounds {
            liveness: true,
            ..without(Guard::Reopen)
        },
        GOES_ON,
    );
}

#[test]
fn an_out_of_order_acknowledgement_is_noticed() {
    is_caught(without(Guard::Order), KEPT);
}

#[test]
fn a_seal_of_a_segment_that_is_not_whole_is_noticed() {
    is_caught(without(Guard::SealWhenWhole), WHOLE);
}

#[test]
fn an_abandonment_after_the_seal_is_noticed() {
    is_caught(
        Bounds {
            segments: sq_sim::test_scale(2, 3),
            ..without(Guard::SealIsFinal)
        },
        KEPT,
    );
}

#[test]
fn an_acknowledgement_before_a_switch_is_undone_is_noticed() {
    is_caught(
        Bounds {
            offsets: 2,
            start: sq_sim::test_scale::<fn(&Bounds) -> Vec<World>>(
                after_undone_switch,
                QUIET.start,
            ),
            ..without(Guard::Hold)
        },
        KEPT,
    );
}

#[test]
fn a_switch_to_an_abandoned_successor_is_noticed() {
    is_caught(without(Guard::Abandoned), KEPT);
}

#[test]
fn an_end_below_the_acknowledged_offset_is_noticed() {
    is_caught(without(Guard::CutAtCommitted), KEPT);
}

/// A prepare request arrives after its successor was used and abandoned. Applying it would revive old frames, which the
/// next failover would prefer to those acknowledged on the reopened segment.
#[test]
fn a_late_prepare_must_not_revive_an_abandoned_successor() {
    let story = [
        Step::Append(1),
        Step::ApplyPrepare {
            slot: 1,
            replicas: 0b011,
        },
        Step::Ready { epoch: 1, slot: 1 },
        Step::Append(1),
        Step::Deliver { slot: 1, broker: 1 },
        Step::ReplicaFailed { epoch: 1, slot: 0 },
        Step::ApplyAbandon { slot: 1 },
        Step::HearAbandoned { epoch: 1, slot: 1 },
        Step::Append(1),
        Step::Deliver { slot: 0, broker: 0 },
        Step::Deliver { slot: 0, broker: 0 },
        Step::Deliver { slot: 0, broker: 0 },
        Step::Deliver { slot: 0, broker: 1 },
        Step::Deliver { slot: 0, broker: 1 },
        Step::Deliver { slot: 0, broker: 1 },
        Step::Hear { epoch: 1, slot: 0 },
        Step::ApplyPrepare {
            slot: 1,
            replicas: 0b011,
        },
        Step::BeginFailover,
        Step::Fence { broker: 1 },
        Step::Elect {
            known: 0,
            replicas: 0b110,
            broker: 2,
        },
    ];
    for careless in [None, Some(Careless::PreparesAgain)] {
        let bounds = Bounds {
            careless,
            segments: 4,
            ..QUIET
        };
        let mut world = World::new(&bounds);
        for step in story {
            let applies = world.take(&bounds, step);
            let guarded = careless.is_none() && world.meta.at(1).stage == Stage::Abandoned;
            let repeated = matches!(step, Step::ApplyPrepare { .. }) && guarded;
            assert_eq!(applies, !repeated, "{step:?}");
        }
        assert_eq!(world.acknowledged_count(), 3);
        assert_eq!(world.keeps_what_it_acknowledged(), careless.is_none());
    }
}
