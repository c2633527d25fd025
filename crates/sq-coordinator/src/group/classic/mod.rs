//! A group that uses the classic protocol, in which the leader member computes the assignment.

mod join;
mod member;
mod sync;

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};

pub use join::join_error;
pub(super) use join::{MEMBER_ID_REQUIRED_VERSION, check_names};
pub(super) use member::stored_member;
pub use sync::sync_error;

use super::context::{Context, ENTRY_BYTES, Ticket, wire};
use super::embedded::{CONSUMER, subscribed_topics};
use super::members::{Indexed, Members};
use super::record::{ClassicMember, ClassicRecord, Record};
use member::Member;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Empty,
    /// Waits for `JoinGroup` from every member.
    Preparing {
        deadline_ms: u64,
        /// The first rebalance of an empty group waits until then for more members.
        delay_until_ms: Option<u64>,
    },
    /// Waits for the leader's `SyncGroup`.
    Completing,
    Stable,
}

#[derive(Debug, Default)]
pub(super) struct ClassicGroup {
    id: String,
    state: State,
    generation: i32,
    /// Empty for a group that only stores offsets.
    pub(super) protocol_type: String,
    protocol: String,
    leader: String,
    members: Members<Member>,
    /// Set when a generation ends without an assignment. The members' are then not described.
    has_stale_assignments: bool,
    /// Member ids issued with `MEMBER_ID_REQUIRED` (KIP-394), and when they expire.
    pending: BTreeMap<String, u64>,
    /// No pending id expires before this.
    pending_deadline_ms: Option<u64>,
    pub(super) empty_since_ms: u64,
}

impl ClassicGroup {
    pub(super) fn new(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            ..Self::default()
        }
    }

    /// Restores a group. Its timers start with [`Self::resume`].
    pub(super) fn from_record(id: &str, record: ClassicRecord) -> Self {
        let state = match (record.members.is_empty(), record.rebalancing) {
            (true, _) => State::Empty,
            (false, true) => State::Completing,
            (false, false) => State::Stable,
        };
        Self {
            state,
            generation: record.generation,
            protocol_type: record.protocol_type,
            protocol: record.protocol,
            leader: record.leader,
            members: record.members.into_iter().map(Member::new).collect(),
            empty_since_ms: record.empty_since_ms,
            ..Self::new(id)
        }
    }

    /// Gives every member a full session, and restarts an interrupted rebalance.
    pub(super) fn resume(&mut self, cx: &mut Context<'_>) {
        self.members.update_all(|m| m.renew_session(cx.now_ms));
        if self.state == State::Completing {
            self.rebalance(cx, "coordinator loaded");
        }
    }

    pub(super) fn to_record(&self) -> Record {
        Record {
            classic: Some(self.stored()),
            ..Record::new(&self.id)
        }
    }

    pub(super) fn stored(&self) -> ClassicRecord {
        ClassicRecord {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader.clone(),
            rebalancing: !self.members.is_empty() && self.state != State::Stable,
            empty_since_ms: self.empty_since_ms,
            members: self.members.values().map(|m| m.stored.clone()).collect(),
        }
    }

    /// Ends the group for an upgrade. Members that wait for an assignment are told to join again.
    pub(super) fn into_held_joins(self, cx: &mut Context<'_>) -> Vec<(Ticket, ClassicMember)> {
        let joins = self.members.into_values().filter_map(|mut member| {
            member.fail_sync(cx, ResponseError::RebalanceInProgress);
            Some((member.join?, member.stored))
        });
        joins.collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state == State::Empty
    }

    /// Includes those that are about to join.
    pub(super) fn member_ids(&self) -> Vec<String> {
        self.members.keys().cloned().collect()
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len() + self.pending.len()
    }

    /// Whether a member has joined or is about to.
    pub(super) fn is_in_use(&self) -> bool {
        !self.is_empty() || !self.pending.is_empty()
    }

    pub(super) fn state_name(&self) -> &'static str {
        match self.state {
            State::Empty => "Empty",
            State::Preparing { .. } => "PreparingRebalance",
            State::Completing => "CompletingRebalance",
            State::Stable => "Stable",
        }
    }

    pub(super) fn bytes(&self) -> usize {
        #[cfg(test)]
        self.members.check();
        self.members.bytes() + self.pending.len() * ENTRY_BYTES + self.protocol_type.len()
    }

    /// The topics that members subscribe to, or `None` if their metadata does not say.
    pub(super) fn subscribed_topics(&self) -> Option<BTreeSet<&str>> {
        if !self.is_empty() && self.protocol_type != CONSUMER {
            return None;
        }
        let mut topics = BTreeSet::new();
        for protocol in self.members.values().flat_map(|m| &m.stored.protocols) {
            topics.extend(subscribed_topics(&protocol.metadata)?);
        }
        Some(topics)
    }

    /// Finds a member, unless another process has taken over its instance id.
    fn member(&self, id: &str, instance_id: Option<&str>) -> Result<&Member, ResponseError> {
        if let Some(instance) = instance_id
            && self.members.get(id).and_then(Member::instance_id) != instance_id
        {
            return Err(match self.members.static_id(instance) {
                Some(_) => ResponseError::FencedInstanceId,
                None => ResponseError::UnknownMemberId,
            });
        }
        self.members.get(id).ok_or(ResponseError::UnknownMemberId)
    }

    /// Checks that a member belongs to the current generation, and renews its session.
    fn check_in(
        &mut self,
        now_ms: u64,
        id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        let member = self.member(id, instance_id)?;
        if generation != member.stored.epoch.unwrap_or(self.generation) {
            return Err(ResponseError::IllegalGeneration);
        }
        self.members.update(id, |m| m.renew_session(now_ms));
        Ok(())
    }

    pub(super) fn heartbeat(
        &mut self,
        now_ms: u64,
        id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        self.check_in(now_ms, id, instance_id, generation)?;
        match self.state {
            State::Preparing { .. } => Err(ResponseError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Members may commit while a rebalance is being prepared: they still own their partitions.
    pub(super) fn check_commit(
        &mut self,
        now_ms: u64,
        id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        self.check_in(now_ms, id, instance_id, generation)?;
        match self.state {
            State::Completing => Err(ResponseError::RebalanceInProgress),
            _ => Ok(()),
        }
    }

    /// Removes a member. Admin clients name a static member by its instance id alone.
    pub(super) fn leave(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), ResponseError> {
        if self.pending.remove(id).is_some() {
            self.try_complete_join(cx);
            return Ok(());
        }
        let by_instance = instance_id.filter(|_| id.is_empty());
        let by_instance = by_instance.and_then(|instance| self.members.static_id(instance));
        let id = by_instance.map_or(id, String::as_str).to_owned();
        self.member(&id, instance_id)?;
        self.remove(cx, &id, false);
        self.rebalance(cx, "member left");
        Ok(())
    }

    fn remove(&mut self, cx: &mut Context<'_>, id: &str, timed_out: bool) {
        if let Some(mut member) = self.members.remove(id) {
            cx.note_departure(&self.id, &member.stored.identity, timed_out);
            member.fail_requests(cx, ResponseError::UnknownMemberId);
        }
        if self.members.is_empty() {
            self.empty_since_ms = cx.wall_ms;
        }
    }

    pub(super) fn deadline_ms(&self) -> Option<u64> {
        let join = match self.state {
            State::Preparing {
                deadline_ms,
                delay_until_ms,
            } => delay_until_ms.or(Some(deadline_ms)),
            _ => None,
        };
        let all = [self.members.deadline_ms(), self.pending_deadline_ms, join];
        all.into_iter().flatten().min()
    }

    /// Applies every timeout that has passed.
    pub(super) fn expire(&mut self, cx: &mut Context<'_>) {
        let now_ms = cx.now_ms;
        self.pending.retain(|_, deadline_ms| *deadline_ms > now_ms);
        if self.evict(cx, |m| m.deadline_ms().is_some_and(|at| at <= now_ms)) {
            self.rebalance(cx, "member timed out");
        } else {
            self.try_complete_join(cx);
        }
        // Requests only ever bring the two deadlines forward.
        self.pending_deadline_ms = self.pending.values().copied().min();
        self.members.update_all(|_| {});
    }

    /// Removes members that timed out. Returns whether there were any.
    fn evict(&mut self, cx: &mut Context<'_>, timed_out: impl Fn(&Member) -> bool) -> bool {
        let members = self.members.iter().filter(|(_, m)| timed_out(m));
        let ids: Vec<_> = members.map(|(id, _)| id.clone()).collect();
        for id in &ids {
            self.remove(cx, id, true);
        }
        !ids.is_empty()
    }

    pub(super) fn describe(&self) -> DescribedGroup {
        let is_stable = self.state == State::Stable;
        let members = self.members.values().map(|member| {
            let identity = &member.stored.identity;
            let mut described = DescribedGroupMember::default()
                .with_member_id(wire(&identity.member_id))
                .with_group_instance_id(member.instance_id().map(wire))
                .with_client_id(wire(&identity.client_id))
                .with_client_host(wire(&identity.client_host));
            if is_stable {
                described.member_metadata =
                    member.metadata(&self.protocol).cloned().unwrap_or_default();
            }
            if !self.has_stale_assignments {
                described.member_assignment = member.stored.assignment.clone();
            }
            described
        });
        DescribedGroup::default()
            .with_group_state(wire(self.state_name()))
            .with_protocol_type(wire(&self.protocol_type))
            .with_protocol_data(wire(if is_stable { &self.protocol } else { "" }))
            .with_members(members.collect())
    }
}
