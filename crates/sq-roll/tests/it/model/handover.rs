//! Modelled handover. Its preparation writes no record and raises no fence, so it is no step.
//!
//! The old leader can crash before `HandOver`, and the new one before or after `TakeOver`. A controller that
//! crashes delays or loses a command, and any failover can begin between two steps.

use sq_roll::internal::handover_end;
use sq_roll::{Epoch, Start};

use super::chain::{SLOTS, Verdict};
use super::mutants::is_caught;
use super::steps::Step;
use super::world::{World, segment};
use super::{Bounds, Careless, KEPT, SMALL, WHOLE, explore, from_environment};

impl World {
    pub(super) fn handover_steps(&self, bounds: &Bounds, epoch: u8, steps: &mut Vec<Step>) {
        let is_possible = bounds.handovers && epoch < bounds.epochs;
        let Some(leader) = self.leader(epoch).filter(|_| is_possible) else {
            return;
        };
        if leader.handed_over.is_none() {
            return steps.push(Step::HandOver(epoch));
        }
        for broker in bounds.new_leaders(epoch + 1) {
            for replicas in bounds.placements(broker, epoch + 1) {
                steps.extend([true, false].map(|leads| Step::TakeOver {
                    epoch,
                    replicas,
                    broker,
                    leads,
                }));
            }
        }
    }

    pub(super) fn hand_over(&mut self, bounds: &Bounds, epoch: u8) -> bool {
        let end = self.roll(epoch).and_then(|roll| match bounds.careless {
            Some(Careless::HandsOverUnsealed) => Some(roll.committed()),
            _ => handover_end(roll),
        });
        let Some((end, leader)) = end.zip(self.leaders[usize::from(epoch)].as_mut()) else {
            return false;
        };
        leader.handed_over = Some(u8::try_from(end).unwrap());
        if bounds.careless != Some(Careless::ResumesAfterHandover) {
            leader.roll = None;
        }
        true
    }

    /// The two commands succeed or fail independently, as in a batch.
    pub(super) fn take_over(
        &mut self,
        bounds: &Bounds,
        old_epoch: u8,
        (broker, replicas): (u8, u8),
        leads: bool,
    ) -> bool {
        let old = self.leader(old_epoch).unwrap();
        let (end, mut payload) = (old.handed_over.unwrap(), old.payload);
        let is_careless = bounds.careless == Some(Careless::HandsOverInAnyEpoch);
        let mut epoch = old_epoch + 1;
        if self.meta.epoch == old_epoch || is_careless && self.meta.epoch < bounds.epochs {
            self.meta.begin_failover();
            epoch = self.meta.epoch;
        }
        let (fresh, ends) = (
            self.drawn,
            Verdict {
                keep: end,
                successor_base: None,
            },
        );
        let has_room = self.meta.placed() < bounds.segments && usize::from(fresh) < SLOTS;
        if !has_room || !self.meta.elect(epoch, ends, end, fresh, (broker, replicas)) {
            return false;
        }
        self.drawn += 1;
        self.sent[usize::from(fresh)].writer = epoch;
        payload[usize::from(end)..].fill(epoch);
        let start = Start::empty(Epoch(epoch.into()), segment(fresh), end.into());
        self.lead(bounds, epoch, broker, start, payload);
        if let Some(leader) = self.leaders[usize::from(epoch)].as_mut().filter(|_| !leads) {
            leader.roll = None;
        }
        true
    }
}

const HANDOVERS: Bounds = Bounds {
    handovers: true,
    ..SMALL
};

/// The deep run covers a roll, a handover, a failover and a crash together, and a failover after a handover.
#[test]
fn the_invariants_hold_in_every_world_with_a_handover() {
    let quick = Bounds {
        offsets: 1,
        segments: 2,
        ..HANDOVERS
    };
    let with_roll = Bounds {
        offsets: 2,
        ..HANDOVERS
    };
    let twice = Bounds {
        offsets: 1,
        epochs: 3,
        ..HANDOVERS
    };
    for bounds in sq_sim::test_scale(vec![quick], vec![with_roll, twice]) {
        explore(from_environment(bounds));
    }
}

fn careless(careless: Careless) -> Bounds {
    Bounds {
        crashes: 0,
        liveness: false,
        careless: Some(careless),
        ..HANDOVERS
    }
}

/// The states in which a leader has committed a record on each side of a switch.
fn before_the_seal(bounds: &Bounds) -> Vec<World> {
    let mut world = World::new(bounds);
    let (epoch, replicas) = (1, 0b11);
    let deliver = |slot| [0, 1].map(|broker| Step::Deliver { slot, broker });
    let mut steps = vec![
        Step::Append(epoch),
        Step::ApplyPrepare { slot: 1, replicas },
        Step::Ready { epoch, slot: 1 },
        Step::Append(epoch),
    ];
    for slot in [0, 1] {
        steps.extend(deliver(slot));
        steps.push(Step::Hear { epoch, slot });
    }
    for step in steps {
        assert!(world.take(bounds, step), "{step:?}");
    }
    vec![world]
}

#[test]
fn a_handover_before_a_pending_seal_is_noticed() {
    let start = before_the_seal;
    let careless = careless(Careless::HandsOverUnsealed);
    is_caught(Bounds { start, ..careless }, WHOLE);
    explore(Bounds {
        start,
        offsets: 2,
        crashes: 0,
        liveness: sq_sim::test_scale(false, true),
        ..HANDOVERS
    });
}

#[test]
fn a_leader_that_resumes_after_a_handover_is_noticed() {
    let bounds = Bounds {
        offsets: 1,
        segments: 2,
        ..careless(Careless::ResumesAfterHandover)
    };
    is_caught(bounds, KEPT);
}

#[test]
fn a_late_handover_that_ends_a_later_epoch_is_noticed() {
    let bounds = Bounds {
        offsets: 1,
        epochs: 3,
        ..careless(Careless::HandsOverInAnyEpoch)
    };
    is_caught(bounds, KEPT);
}
