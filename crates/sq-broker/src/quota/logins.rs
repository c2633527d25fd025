//! Decides which of the connections that have not logged in is closed first.
//!
//! 1. The oldest that has sent nothing for [`SILENCE`].
//! 2. Otherwise one of the address that has the most: one whose login has failed, or else the oldest
//!    in the stage where most of them are.
//!
//! A flood gathers at its address and at the stage where it stalls, so it closes its own connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use sq_sim::Instant;

/// Kafka clients send their first bytes at once.
pub(super) const SILENCE: Duration = Duration::from_secs(2);

/// How far a connection has come. In a tie, an earlier stage gives way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// Its login has failed, and it waits for the answer.
    Refused,
    /// Its listener has neither TLS nor SASL, so its first request stands for a login.
    Unused,
    Silent,
    Handshaking,
    Negotiating,
    Authenticating,
    /// It has sent its password, its token or the first message of SCRAM.
    Checking,
}

/// Orders addresses: by their number of connections, and then by the first of those to close.
type Rank = (Reverse<usize>, Stage, u64);

/// The numbers of an address's connections, which grow with time.
#[derive(Debug, Default)]
struct Stages(BTreeMap<Stage, BTreeSet<u64>>);

impl Stages {
    fn len(&self) -> usize {
        self.0.values().map(BTreeSet::len).sum()
    }

    fn rank(&self) -> Option<Rank> {
        let used = self.0.iter().filter(|(_, all)| !all.is_empty());
        let (stage, numbers) =
            used.min_by_key(|(stage, all)| (**stage != Stage::Refused, Reverse(all.len())))?;
        Some((Reverse(self.len()), *stage, *numbers.first()?))
    }
}

#[derive(Debug, Default)]
pub(super) struct Logins {
    addresses: BTreeMap<IpAddr, Stages>,
    ranks: BTreeSet<Rank>,
    /// When those that have sent nothing were opened.
    silent: BTreeMap<u64, Instant>,
}

impl Logins {
    pub(super) fn insert(&mut self, address: IpAddr, stage: Stage, number: u64, now: Instant) {
        if matches!(stage, Stage::Unused | Stage::Silent) {
            self.silent.insert(number, now);
        }
        self.edit(address, stage, |numbers| numbers.insert(number));
    }

    pub(super) fn remove(&mut self, address: IpAddr, stage: Stage, number: u64) {
        self.silent.remove(&number);
        self.edit(address, stage, |numbers| numbers.remove(&number));
    }

    fn edit(
        &mut self,
        address: IpAddr,
        stage: Stage,
        edit: impl FnOnce(&mut BTreeSet<u64>) -> bool,
    ) {
        let stages = self.addresses.entry(address).or_default();
        if let Some(rank) = stages.rank() {
            self.ranks.remove(&rank);
        }
        edit(stages.0.entry(stage).or_default());
        if let Some(rank) = stages.rank() {
            self.ranks.insert(rank);
        } else {
            self.addresses.remove(&address);
        }
    }

    pub(super) fn count(&self, address: IpAddr) -> usize {
        self.addresses.get(&address).map_or(0, Stages::len)
    }

    pub(super) fn counts(&self) -> impl Iterator<Item = (IpAddr, usize)> {
        self.addresses
            .iter()
            .map(|(ip, stages)| (*ip, stages.len()))
    }

    pub(super) fn long_silent(&self, now: Instant) -> Option<u64> {
        let (number, opened) = self.silent.first_key_value()?;
        (now >= *opened + SILENCE).then_some(*number)
    }

    pub(super) fn first_to_close(&self, now: Instant) -> Option<u64> {
        let ranked = || self.ranks.first().map(|(_, _, number)| *number);
        self.long_silent(now).or_else(ranked)
    }

    pub(super) fn first_to_close_of(&self, address: IpAddr) -> Option<u64> {
        let (_, _, number) = self.addresses.get(&address)?.rank()?;
        Some(number)
    }
}

/// For a small pool of short connections, listed from the oldest: the index of the oldest one of the
/// address that has the most.
pub(crate) fn oldest_of_largest(addresses: impl Iterator<Item = IpAddr>) -> Option<usize> {
    let mut found = BTreeMap::new();
    for (index, address) in addresses.enumerate() {
        found.entry(address).or_insert((0_usize, Reverse(index))).0 += 1;
    }
    found.into_values().max().map(|(_, Reverse(index))| index)
}

#[test]
fn a_small_pool_closes_the_oldest_of_its_largest_address() {
    let first = |hosts: &[u8]| oldest_of_largest(hosts.iter().map(|host| [10, 0, 0, *host].into()));
    assert_eq!(first(&[1, 2, 3, 2]), Some(1));
    assert_eq!(first(&[2, 1, 3]), Some(0));
}
