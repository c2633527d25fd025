//! The members of a group, indexed so that one member's request does not visit the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

/// What [`Members`] keeps track of.
pub(super) trait Indexed {
    fn id(&self) -> &str;
    fn instance_id(&self) -> Option<&str>;
    /// Empty unless it uses the classic protocol.
    fn protocol_names(&self) -> impl Iterator<Item = &str>;
    fn bytes(&self) -> usize;
    fn deadline_ms(&self) -> Option<u64>;
    /// Whether its `JoinGroup` is held.
    fn has_joined(&self) -> bool {
        false
    }
}

fn is_classic(member: &impl Indexed) -> bool {
    member.protocol_names().next().is_some()
}

/// Reads like a map by member id.
#[derive(Debug, Default)]
pub(super) struct Members<M> {
    by_id: BTreeMap<String, M>,
    /// The instance id and member id of each static member.
    instances: BTreeSet<(String, String)>,
    /// How many members offer each protocol.
    offers: BTreeMap<String, usize>,
    totals: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    bytes: usize,
    /// The members whose `JoinGroup` is held.
    joined: usize,
    classic: usize,
    /// No member times out before this. Only `Members::update_all` postpones it.
    deadline_ms: Option<u64>,
}

impl Totals {
    fn add(&mut self, member: &impl Indexed) {
        self.classic += usize::from(is_classic(member));
        self.bytes += member.bytes();
        self.joined += usize::from(member.has_joined());
        let deadlines = self.deadline_ms.into_iter().chain(member.deadline_ms());
        self.deadline_ms = deadlines.min();
    }

    fn remove(&mut self, member: &impl Indexed) {
        self.classic -= usize::from(is_classic(member));
        self.bytes -= member.bytes();
        self.joined -= usize::from(member.has_joined());
    }
}

impl<M> Deref for Members<M> {
    type Target = BTreeMap<String, M>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl<M: Indexed + Default> FromIterator<M> for Members<M> {
    fn from_iter<I: IntoIterator<Item = M>>(all: I) -> Self {
        let mut members = Self::default();
        for member in all {
            members.insert(member);
        }
        members
    }
}

impl<M: Indexed> Members<M> {
    /// Adds or replaces a member, and returns its id.
    pub(super) fn insert(&mut self, member: M) -> String {
        let id = member.id().to_owned();
        self.remove(&id);
        self.totals.add(&member);
        let instance = member.instance_id().map(str::to_owned);
        self.instances.extend(instance.map(|i| (i, id.clone())));
        for name in member.protocol_names().collect::<BTreeSet<_>>() {
            *self.offers.entry(name.to_owned()).or_default() += 1;
        }
        self.by_id.insert(id.clone(), member);
        id
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<M> {
        let (id, member) = self.by_id.remove_entry(id)?;
        self.totals.remove(&member);
        if let Some(instance) = member.instance_id() {
            self.instances.remove(&(instance.to_owned(), id));
        }
        for name in member.protocol_names().collect::<BTreeSet<_>>() {
            match self.offers.get_mut(name) {
                Some(count @ 2..) => *count -= 1,
                _ => drop(self.offers.remove(name)),
            }
        }
        Some(member)
    }

    /// Changes a member, but not its ids or protocols.
    pub(super) fn update<T>(&mut self, id: &str, change: impl FnOnce(&mut M) -> T) -> Option<T> {
        let member = self.by_id.get_mut(id)?;
        self.totals.remove(member);
        let output = change(member);
        self.totals.add(member);
        Some(output)
    }

    /// Like [`update`](Self::update), for every member.
    pub(super) fn update_all(&mut self, mut change: impl FnMut(&mut M)) {
        self.totals = Totals::default();
        for member in self.by_id.values_mut() {
            change(member);
            self.totals.add(member);
        }
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = M> {
        self.by_id.into_values()
    }

    pub(super) fn bytes(&self) -> usize {
        self.totals.bytes
    }

    pub(super) fn have_all_joined(&self) -> bool {
        self.totals.joined == self.by_id.len()
    }

    pub(super) fn are_all_classic(&self) -> bool {
        self.totals.classic == self.by_id.len()
    }

    /// At or before the first timeout.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.totals.deadline_ms
    }

    /// The id of the static member with this instance id.
    pub(super) fn static_id(&self, instance_id: &str) -> Option<&String> {
        let from = (instance_id.to_owned(), String::new());
        let (instance, id) = self.instances.range(from..).next()?;
        (instance == instance_id).then_some(id)
    }

    /// Whether every classic member other than `except` offers a protocol.
    pub(super) fn all_offer(&self, protocol: &str, except: Option<&M>) -> bool {
        let is_excused = except.is_some_and(|member| {
            is_classic(member) && member.protocol_names().all(|name| name != protocol)
        });
        self.offers.get(protocol).unwrap_or(&0) + usize::from(is_excused) == self.totals.classic
    }

    /// Compares the indexes with the members, unless so many would slow the test down.
    #[cfg(test)]
    pub(super) fn check(&self) {
        if self.len() > 32 {
            return;
        }
        let all = || self.values();
        let instances = all().filter_map(|m| Some((m.instance_id()?.into(), m.id().into())));
        assert_eq!(self.instances, instances.collect());
        let mut offers = BTreeMap::new();
        for name in all().flat_map(|m| m.protocol_names().collect::<BTreeSet<_>>()) {
            *offers.entry(name.to_owned()).or_default() += 1;
        }
        assert_eq!(self.offers, offers);
        assert_eq!(self.bytes(), all().map(M::bytes).sum::<usize>());
        assert_eq!(self.have_all_joined(), all().all(M::has_joined));
        assert_eq!(
            self.totals.classic,
            all().filter(|m| is_classic(*m)).count()
        );
        let mut deadlines = all().filter_map(M::deadline_ms);
        assert!(deadlines.all(|at| self.deadline_ms().is_some_and(|first| first <= at)));
    }
}
