//! The member table: which data directory owns each broker id, and how peers reach it.

use std::collections::BTreeMap;
use std::sync::Arc;

use uuid::Uuid;

use super::topic::MAX_ADDRESS_LEN;
use super::{Broker, MetaState};
use crate::ids::{BrokerId, MAX_BROKER_ID};
use crate::state::outcome::Rejection;

/// The maximum number of client listeners of a broker.
pub const MAX_LISTENERS: usize = 64;

/// A broker that joined the cluster. Entries are never deleted, so ids are never reused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The broker id.
    pub id: BrokerId,
    /// The UUID of its data directory.
    pub directory: Uuid,
    /// `host:port` of its peer listener.
    pub peer_address: String,
    /// Its administrative state.
    pub state: MemberState,
    /// The advertised `host:port` of each named client listener. Empty if it has only the default.
    pub listeners: BTreeMap<String, String>,
}

/// The administrative state of a [`Member`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// Eligible for new segments and leaderships.
    Active,
    /// Its replicas and leaderships are being moved to other brokers.
    Draining,
    /// Decommissioned.
    Removed,
}

impl MetaState {
    /// All members by id, including removed ones. Empty for a standalone broker.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &Arc<Member>> {
        self.members.values()
    }

    /// Looks up a member. It has no [`broker`](Self::broker) entry until it first registers.
    pub fn member(&self, id: BrokerId) -> Option<&Arc<Member>> {
        self.members.get(&id)
    }

    /// Whether the broker was decommissioned.
    pub fn is_removed(&self, id: BrokerId) -> bool {
        self.member(id)
            .is_some_and(|member| member.state == MemberState::Removed)
    }

    /// Counts the segment replicas of each broker that has any. Scans every chain.
    pub fn replica_counts(&self) -> BTreeMap<BrokerId, u64> {
        let mut counts = BTreeMap::new();
        for partition in self.topics.values().flat_map(|topic| &topic.partitions) {
            for broker in partition
                .chain()
                .flat_map(|link| link.segment.replicas.iter())
            {
                *counts.entry(broker).or_default() += 1;
            }
        }
        for (id, archive) in &self.archives {
            let pending = self.partition(*id).and_then(|c| archive.pending_in(c));
            let listed = self.archived(*id).map(|sealed| &sealed.segment);
            for broker in listed.chain(pending).flat_map(|s| s.replicas.iter()) {
                *counts.entry(broker).or_default() += 1;
            }
        }
        counts
    }

    pub(super) fn add_member(
        &mut self,
        directory: Uuid,
        address: &str,
    ) -> Result<BrokerId, Rejection> {
        check_address(address)?;
        let known = self.members().find(|member| member.directory == directory);
        let id = match known {
            Some(member) => self.current_member(member.id)?.id,
            None => self.next_broker_id(),
        };
        if id.0 > MAX_BROKER_ID {
            return Err(Rejection::BrokerId(id.0));
        }
        self.set_address(id, directory, address);
        Ok(id)
    }

    pub(super) fn next_broker_id(&self) -> BrokerId {
        let last = self.members.keys().chain(self.brokers.keys()).max();
        let next = BrokerId(last.map_or(0, |id| id.0.saturating_add(1)));
        let recovery = self.lineage.recovery.as_ref();
        recovery.map_or(next, |recovery| next.max(recovery.first_broker_id))
    }

    pub(super) fn register_member(
        &mut self,
        broker: &Broker,
        directory: Uuid,
        address: &str,
    ) -> Result<(), Rejection> {
        check_address(address)?;
        if !self.members.is_empty() && self.current_member(broker.id)?.directory != directory {
            return Err(Rejection::DirectoryMismatch(broker.id));
        }
        self.register_broker(broker)?;
        self.set_address(broker.id, directory, address);
        Ok(())
    }

    pub(super) fn set_member_state(
        &mut self,
        broker: BrokerId,
        state: MemberState,
        force: bool,
    ) -> Result<(), Rejection> {
        if self
            .member(broker)
            .is_some_and(|member| member.state == state)
        {
            return Ok(());
        }
        let member = self.current_member(broker)?.clone();
        let remains = |other: &Arc<Member>| {
            other.id != broker
                && other.state == MemberState::Active
                && self.brokers.contains_key(&other.id)
        };
        if state != MemberState::Active && !self.members().any(remains) {
            return Err(Rejection::LastMember(broker));
        }
        if state == MemberState::Removed {
            if !force && let Some(&segments) = self.replica_counts().get(&broker) {
                return Err(Rejection::MemberNotEmpty { broker, segments });
            }
            // It will never confirm a deletion, which would block the topic's name forever.
            self.deleted.retain(|_, deleted| {
                deleted.holders.remove(&broker);
                !deleted.holders.is_empty()
            });
        }
        self.put_member(Member { state, ..member });
        self.raise_required_protection();
        Ok(())
    }

    pub(super) fn set_listeners(
        &mut self,
        broker: BrokerId,
        listeners: &BTreeMap<String, String>,
    ) -> Result<(), Rejection> {
        let mut texts = listeners.keys().chain(listeners.values());
        if listeners.len() > MAX_LISTENERS || texts.any(|text| check_address(text).is_err()) {
            return Err(Rejection::BrokerAddress("listener"));
        }
        let mut member = self.current_member(broker)?.clone();
        member.listeners.clone_from(listeners);
        self.put_member(member);
        Ok(())
    }

    pub(super) fn current_member(&self, id: BrokerId) -> Result<&Member, Rejection> {
        match self.member(id) {
            None => Err(Rejection::UnknownMember(id)),
            Some(_) if self.is_removed(id) => Err(Rejection::MemberRemoved(id)),
            Some(member) => Ok(member),
        }
    }

    fn set_address(&mut self, id: BrokerId, directory: Uuid, address: &str) {
        self.put_member(Member {
            id,
            directory,
            peer_address: address.to_owned(),
            listeners: self
                .member(id)
                .map_or_default(|member| member.listeners.clone()),
            state: self
                .member(id)
                .map_or(MemberState::Active, |member| member.state),
        });
    }

    fn put_member(&mut self, member: Member) {
        if self.member(member.id).is_none_or(|old| **old != member) {
            self.members.insert(member.id, Arc::new(member));
            self.revise_all();
        }
    }
}

fn check_address(address: &str) -> Result<(), Rejection> {
    if (1..=MAX_ADDRESS_LEN).contains(&address.len()) {
        Ok(())
    } else {
        Err(Rejection::BrokerAddress("peer address"))
    }
}
