//! What a reassignment needs of the controller, and why one cannot finish.

use std::fmt;

use sq_meta::{BrokerId, MetaState, PartitionId, Reassignment};

use super::health::{Condition, Health};
use super::leadership::assigned_leader;
use super::slow::Stage;

/// What keeps a reassignment from finishing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The topic has this factor, which is not the target's.
    Factor(usize),
    /// A broker of the target was decommissioned.
    Removed(BrokerId),
    /// One is being drained.
    Draining(BrokerId),
    /// One is down or stopping.
    Down(BrokerId),
    /// One has no room for the copies.
    NoRoom(BrokerId),
    /// One has failed writes.
    Failing(BrokerId),
    /// One is left out of new segments, or may not lead, because it or its link is slow.
    Slow(BrokerId),
    /// One may not lead until its room has lasted.
    RecentlyFull(BrokerId),
    /// A segment has no live replica to copy from.
    NoSource,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Factor(factor) => write!(f, "the replication factor has changed to {factor}"),
            Self::Removed(id) => write!(f, "broker {id} was decommissioned"),
            Self::Draining(id) => write!(f, "broker {id} is draining"),
            Self::Down(id) => write!(f, "broker {id} is down"),
            Self::NoRoom(id) => write!(f, "broker {id} has no room for the copies"),
            Self::Failing(id) => write!(f, "writes to broker {id} have failed"),
            Self::Slow(id) => write!(f, "broker {id} or one of its links has been slow"),
            Self::RecentlyFull(id) => write!(f, "broker {id} was nearly full and may not lead yet"),
            Self::NoSource => f.write_str("a segment has no live replica to copy from"),
        }
    }
}

/// The broker that should take over a partition that is being reassigned or is returning, if any.
pub(crate) fn next_leader(state: &MetaState, health: &Health, id: PartitionId) -> Option<BrokerId> {
    assigned_leader(health, state.assignment(id)?, state.partition(id)?)
}

/// Whether a returning partition's leader or active segment is still away, although its brokers are healthy.
pub(crate) fn is_on_its_way_back(state: &MetaState, health: &Health, id: PartitionId) -> bool {
    let both = state.assignment(id).zip(state.partition(id));
    state.returning().contains(&id)
        && both.is_some_and(|(pin, chain)| {
            let active = &chain.active.segment.replicas;
            let back = active.iter().filter(|b| pin.replicas.contains(*b)).count();
            (!chain.elected || back < active.len().min(pin.replicas.len()))
                && pin.replicas.iter().all(|b| health.takes_moves(b))
        })
}

/// The most lasting obstacle, if there is one. `lacks_room` tells whether a copy waits for room on a broker.
pub(crate) fn obstacle(
    state: &MetaState,
    health: &Health,
    reassignment: Reassignment<'_>,
    factor: usize,
    lacks_room: impl Fn(BrokerId) -> bool,
) -> Option<Obstacle> {
    let Reassignment { id, target, .. } = reassignment;
    let left = || state.segments_to_move(reassignment);
    left().next()?;
    let chain = state.partition(id)?;
    let lacks_leader =
        !target.replicas.contains(chain.leader) && assigned_leader(health, target, chain).is_none();
    let of_target = |broker| {
        let needs_copy = left().any(|segment| !segment.replicas.contains(broker));
        let is_needed = lacks_leader || needs_copy;
        let is_short = health.is_short_of_room(broker) || health.nearly_full.contains(&broker);
        Some(match health.of(broker) {
            _ if state.is_removed(broker) => Obstacle::Removed(broker),
            _ if health.draining.contains(&broker) => Obstacle::Draining(broker),
            Condition::Draining => Obstacle::Draining(broker),
            Condition::Stopping | Condition::Down | Condition::Lost => Obstacle::Down(broker),
            Condition::Suspect | Condition::Failing => Obstacle::Failing(broker),
            Condition::Full => Obstacle::NoRoom(broker),
            _ if is_needed && is_short || lacks_room(broker) => Obstacle::NoRoom(broker),
            _ if needs_copy && health.stage(broker) == Stage::LeftOut => Obstacle::Slow(broker),
            _ if !lacks_leader || !chain.elected => return None,
            _ if health.recently_full.contains(&broker) => Obstacle::RecentlyFull(broker),
            Condition::Healthy => Obstacle::Slow(broker),
        })
    };
    let lacks_source = left().any(|s| !s.replicas.iter().any(|b| health.is_alive(b)));
    (target.replicas.iter().filter_map(of_target))
        .chain((factor != target.replicas.len()).then_some(Obstacle::Factor(factor)))
        .chain(lacks_source.then_some(Obstacle::NoSource))
        .min()
}
