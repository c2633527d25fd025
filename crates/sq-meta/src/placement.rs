//! Replica placement, as a pure function of the cluster state.
//!
//! Healthy brokers are ranked by unused rack, then fewest open segments, then a hash to break ties.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::ids::{BrokerId, MAX_REPLICAS, ReplicaSet, SegmentId};
use crate::state::{Broker, Load, MetaState};

/// The desired and minimum replica counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaCount {
    /// The replication factor.
    pub wanted: usize,
    /// The minimum to accept when too few brokers are healthy.
    pub least: usize,
}

/// Why a segment can't be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unplaceable {
    /// Too few brokers are healthy.
    #[error("cannot place segment: {needed} replicas required, {well} healthy brokers")]
    TooFew {
        /// The number of healthy brokers, including the leader.
        well: usize,
        /// The minimum number of replicas.
        needed: usize,
    },
    /// The leader never registered.
    #[error("broker {0} is not registered")]
    UnknownLeader(BrokerId),
}

/// Places segments, counting each placement toward the load for the next.
#[derive(Clone, Debug)]
pub struct Placer {
    healthy: BTreeMap<BrokerId, Candidate>,
    known: BTreeMap<BrokerId, Arc<Broker>>,
}

#[derive(Clone, Debug)]
struct Candidate {
    rack: Option<String>,
    load: Load,
}

impl Placer {
    /// Creates a placer that avoids the `failing` brokers.
    pub fn new(state: &MetaState, failing: &BTreeSet<BrokerId>) -> Self {
        let known: BTreeMap<_, _> = state.brokers().map(|b| (b.id, Arc::clone(b))).collect();
        let healthy = known.values().filter(|b| !failing.contains(&b.id));
        let healthy = healthy.map(|broker| {
            let candidate = Candidate {
                rack: broker.rack.clone(),
                load: state.load(broker.id),
            };
            (broker.id, candidate)
        });
        Self {
            healthy: healthy.collect(),
            known,
        }
    }

    /// Chooses the healthy broker with the fewest leaderships among those that `from` accepts.
    pub fn choose_leader(
        &mut self,
        segment: SegmentId,
        from: impl Fn(BrokerId) -> bool,
    ) -> Option<BrokerId> {
        let candidates = self.healthy.iter().filter(|(b, _)| from(**b));
        let (broker, _) = candidates.min_by_key(|(b, c)| {
            let Load {
                leaderships,
                open_segments,
            } = c.load;
            (leaderships, open_segments, mixed(segment, **b))
        })?;
        let broker = *broker;
        if let Some(leader) = self.healthy.get_mut(&broker) {
            leader.load.leaderships += 1;
        }
        Some(broker)
    }

    /// Chooses the replicas of a segment: its leader and the best of the others.
    ///
    /// # Errors
    /// [`Unplaceable`].
    pub fn place(
        &mut self,
        segment: SegmentId,
        leader: BrokerId,
        count: ReplicaCount,
    ) -> Result<ReplicaSet, Unplaceable> {
        let Some(own) = self.known.get(&leader) else {
            return Err(Unplaceable::UnknownLeader(leader));
        };
        let wanted = count.wanted.clamp(1, MAX_REPLICAS);
        let mut racks: BTreeSet<Option<String>> = BTreeSet::from([own.rack.clone()]);
        let mut chosen = vec![leader];
        while chosen.len() < wanted {
            let Some((broker, rack)) = self.best(segment, &chosen, &racks) else {
                break;
            };
            racks.insert(rack);
            chosen.push(broker);
        }
        if chosen.len() < count.least.min(wanted) {
            return Err(Unplaceable::TooFew {
                well: chosen.len(),
                needed: count.least,
            });
        }
        for broker in &chosen {
            if let Some(candidate) = self.healthy.get_mut(broker) {
                candidate.load.open_segments += 1;
            }
        }
        ReplicaSet::new(chosen).map_err(|_| Unplaceable::UnknownLeader(leader))
    }

    fn best(
        &self,
        segment: SegmentId,
        chosen: &[BrokerId],
        racks: &BTreeSet<Option<String>>,
    ) -> Option<(BrokerId, Option<String>)> {
        let rest = self.healthy.iter().filter(|(b, _)| !chosen.contains(b));
        let best = rest.min_by_key(|(b, c)| {
            let rack_is_taken = c.rack.is_some() && racks.contains(&c.rack);
            (rack_is_taken, c.load.open_segments, mixed(segment, **b))
        });
        best.map(|(broker, candidate)| (*broker, candidate.rack.clone()))
    }
}

/// The `SplitMix64` finalizer: a bijection in which every input bit affects every output bit.
fn mixed(segment: SegmentId, broker: BrokerId) -> u64 {
    let mut x = segment.0 ^ u64::from(broker.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
