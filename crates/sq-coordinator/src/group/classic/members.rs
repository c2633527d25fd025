//! The members of a classic group, indexed so that one member's request does not visit the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use super::Member;

/// Reads like a map by member id.
#[derive(Debug, Default)]
pub(super) struct Members {
    by_id: BTreeMap<String, Member>,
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
    /// No member times out before this. Only `Members::update_all` postpones it.
    deadline_ms: Option<u64>,
}

impl Totals {
    fn add(&mut self, member: &Member) {
        self.bytes += member.bytes();
        self.joined += usize::from(member.join.is_some());
        let deadlines = self.deadline_ms.into_iter().chain(member.deadline_ms());
        self.deadline_ms = deadlines.min();
    }

    fn remove(&mut self, member: &Member) {
        self.bytes -= member.bytes();
        self.joined -= usize::from(member.join.is_some());
    }
}

impl Deref for Members {
    type Target = BTreeMap<String, Member>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl FromIterator<Member> for Members {
    fn from_iter<I: IntoIterator<Item = Member>>(all: I) -> Self {
        let mut members = Self::default();
        for member in all {
            members.insert(member);
        }
        members
    }
}

impl Members {
    /// Adds or replaces a member, and returns its id.
    pub(super) fn insert(&mut self, member: Member) -> String {
        let id = member.stored.identity.member_id.clone();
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

    pub(super) fn remove(&mut self, id: &str) -> Option<Member> {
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
    pub(super) fn update<T>(
        &mut self,
        id: &str,
        change: impl FnOnce(&mut Member) -> T,
    ) -> Option<T> {
        let member = self.by_id.get_mut(id)?;
        self.totals.remove(member);
        let output = change(member);
        self.totals.add(member);
        Some(output)
    }

    /// Like [`update`](Self::update), for every member.
    pub(super) fn update_all(&mut self, mut change: impl FnMut(&mut Member)) {
        self.totals = Totals::default();
        for member in self.by_id.values_mut() {
            change(member);
            self.totals.add(member);
        }
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = Member> {
        self.by_id.into_values()
    }

    pub(super) fn bytes(&self) -> usize {
        self.totals.bytes
    }

    pub(super) fn have_all_joined(&self) -> bool {
        self.totals.joined == self.by_id.len()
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

    /// Whether every member other than `except` offers a protocol.
    pub(super) fn all_offer(&self, protocol: &str, except: Option<&Member>) -> bool {
        let is_excused = except.is_some_and(|member| member.metadata(protocol).is_none());
        self.offers.get(protocol).unwrap_or(&0) + usize::from(is_excused) == self.by_id.len()
    }

    /// Compares the indexes with the members.
    #[cfg(test)]
    pub(super) fn check(&self) {
        let (all, stored) = (|| self.values(), |m: &Member| Member::new(m.stored.clone()));
        let rebuilt: Self = all().map(stored).collect();
        assert_eq!(self.instances, rebuilt.instances);
        assert_eq!(self.offers, rebuilt.offers);
        assert_eq!(self.bytes(), rebuilt.bytes());
        assert_eq!(self.have_all_joined(), all().all(|m| m.join.is_some()));
        let mut deadlines = all().filter_map(Member::deadline_ms);
        assert!(deadlines.all(|at| self.deadline_ms().is_some_and(|first| first <= at)));
    }
}
