//! Turns the brokers' probe timings into the delay that each of them adds to an append.

use std::collections::BTreeMap;

use prost::Message;
use sq_meta::BrokerId;

use super::pauses::Pauses;
use super::racks::Racks;

/// The longest round trip between two racks that counts as their distance.
const MAX_DISTANCE_US: u64 = 250_000;

/// What a broker measures, and sends in its heartbeats.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Timings {
    /// How long a write and sync of its probe file takes.
    #[prost(uint64, tag = "1")]
    pub(crate) disk_us: u64,
    /// How long an empty call takes, by peer.
    #[prost(btree_map = "uint32, uint64", tag = "2")]
    pub(crate) round_trips_us: BTreeMap<u32, u64>,
    /// The times in which its process did not run.
    #[prost(message, optional, tag = "3")]
    pub(crate) freezes: Option<Pauses>,
    /// The times in which its disk completed nothing.
    #[prost(message, optional, tag = "4")]
    pub(crate) disk_pauses: Option<Pauses>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    pub(super) broker: BrokerId,
    pub(super) disk_us: u64,
    /// The median round trip to the other brokers, without the distance between racks.
    pub(super) link_us: u64,
}

impl Delay {
    pub(super) fn total_us(&self) -> u64 {
        self.disk_us.saturating_add(self.link_us)
    }
}

/// Every broker's delay, the longest first.
pub(super) fn delays(timings: &BTreeMap<BrokerId, &Timings>, racks: &Racks) -> Vec<Delay> {
    let measured = |from, to: BrokerId| timings.get(&from)?.round_trips_us.get(&to.0).copied();
    // Each side calls over its own connection, and a slow one hurts either as leader or as follower.
    let round_trips = |from: BrokerId| {
        let peers = timings.keys().filter(move |to| **to != from);
        peers.filter_map(move |&to| Some((to, measured(from, to).max(measured(to, from))?)))
    };
    let mut distances = BTreeMap::new();
    for &from in timings.keys() {
        for (to, us) in round_trips(from) {
            if let Some(pair) = racks.between(from, to) {
                let distance = distances.entry(pair).or_insert(MAX_DISTANCE_US);
                *distance = us.min(*distance);
            }
        }
    }
    let delay = |(&broker, own): (&BrokerId, &&Timings)| {
        let links = round_trips(broker).map(|(to, us)| {
            let distance = racks.between(broker, to).and_then(|p| distances.get(&p));
            us - distance.copied().unwrap_or(0)
        });
        Delay {
            broker,
            disk_us: own.disk_us,
            link_us: lower_median(links),
        }
    };
    let mut delays: Vec<_> = timings.iter().map(delay).collect();
    delays.sort_by_key(|delay| std::cmp::Reverse(delay.total_us()));
    delays
}

/// Zero without values.
pub(super) fn lower_median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    let middle = values.len().saturating_sub(1) / 2;
    values.get(middle).copied().unwrap_or(0)
}
