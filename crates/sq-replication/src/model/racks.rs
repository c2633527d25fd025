//! Failure domains, and the choice of brokers that spreads over them.

use std::collections::BTreeMap;

use sq_meta::{BrokerId, MetaState};
use sq_sim::CollectMap;

/// Each broker's rack, named by its first broker. A broker without a rack is one of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Racks(pub(crate) BTreeMap<BrokerId, BrokerId>);

impl Racks {
    /// The racks that the brokers last registered.
    pub fn of(state: &MetaState) -> Self {
        let mut first = BTreeMap::new();
        let racks = state.brokers().filter_map(|broker| {
            let rack = first.entry(broker.rack.as_deref()?).or_insert(broker.id);
            Some((broker.id, *rack))
        });
        Self(racks.collect_map())
    }

    fn rack(&self, broker: BrokerId) -> BrokerId {
        self.0.get(&broker).copied().unwrap_or(broker)
    }

    /// The racks of two brokers, if they differ and at least one was configured.
    pub(crate) fn between(&self, a: BrokerId, b: BrokerId) -> Option<(BrokerId, BrokerId)> {
        let is_configured = self.0.contains_key(&a) || self.0.contains_key(&b);
        Some((self.rack(a), self.rack(b))).filter(|(a, b)| is_configured && a != b)
    }

    /// The number of racks that `brokers` are in.
    pub fn count(&self, brokers: impl IntoIterator<Item = BrokerId>) -> usize {
        let mut racks: Vec<_> = brokers.into_iter().map(|b| self.rack(b)).collect();
        racks.sort_unstable();
        racks.dedup();
        racks.len()
    }

    /// The number of `brokers` in the rack of `broker`.
    pub(crate) fn sharing(
        &self,
        brokers: impl Iterator<Item = BrokerId>,
        broker: BrokerId,
    ) -> usize {
        let rack = self.rack(broker);
        brokers.filter(|other| self.rack(*other) == rack).count()
    }

    /// Adds candidates until `chosen` has `count` brokers. `key` gives a tier and a tie-break: the
    /// lowest tier comes first, then the least used rack, then the lowest tie-break.
    pub(crate) fn fill<T: Ord, U: Ord>(
        &self,
        mut chosen: Vec<BrokerId>,
        count: usize,
        candidates: impl IntoIterator<Item = BrokerId>,
        key: impl Fn(BrokerId) -> (T, U),
    ) -> Vec<BrokerId> {
        let keyed: Vec<_> = candidates.into_iter().map(|b| (b, key(b))).collect();
        while chosen.len() < count {
            let rest = keyed.iter().filter(|(broker, _)| !chosen.contains(broker));
            let best = rest.min_by_key(|(broker, (tier, tie))| {
                (tier, self.sharing(chosen.iter().copied(), *broker), tie)
            });
            let Some((broker, _)) = best else { break };
            chosen.push(*broker);
        }
        chosen
    }
}
