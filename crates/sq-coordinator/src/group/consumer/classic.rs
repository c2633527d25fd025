//! Classic members of a KIP-848 group, while it migrates.
//!
//! The coordinator assigns the partitions, so no member leads, and a member's epoch is its
//! generation.
//!
//! 1. `Heartbeat` answers `REBALANCE_IN_PROGRESS` when the member has partitions to give up or take.
//! 2. `JoinGroup` reports what it still owns: nothing if it is eager. The member takes one step
//!    towards its target, and is answered at once.
//! 3. `SyncGroup` returns its assignment. A cooperative member revokes the rest and joins again.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    JoinGroupRequest, JoinGroupResponse, SyncGroupRequest, SyncGroupResponse,
};

use super::ConsumerGroup;
use super::member::{Member, Profile, by_topic};
use crate::group::classic::{self, MEMBER_ID_REQUIRED_VERSION, join_error};
use crate::group::context::{
    Catalog, Client, Context, MAX_GROUP_BYTES, MAX_ID_BYTES, TopicPartition, wire,
};
use crate::group::embedded::{self, CONSUMER};
use crate::group::members::Indexed;
use crate::group::record::{ClassicMember, ClassicSettings, Subscription};

/// A classic member's profile and the partitions that it claims. `None` unless it is a consumer.
pub(super) fn read(
    member: ClassicMember,
    catalog: &dyn Catalog,
) -> Option<(Profile, Vec<TopicPartition>)> {
    let metadata = &member.protocols.first()?.metadata;
    let topics = embedded::subscribed_topics(metadata)?;
    let subscription = Subscription {
        topics: topics.into_iter().map(str::to_owned).collect(),
        ..Subscription::default()
    };
    let owned = existing(embedded::owned_partitions(metadata)?, catalog);
    let profile = Profile {
        identity: member.identity,
        subscription,
        rack_id: None,
        rebalance_timeout_ms: member.rebalance_timeout_ms,
        classic: Some(ClassicSettings {
            session_timeout_ms: member.session_timeout_ms,
            protocols: member.protocols,
        }),
    };
    Some((profile, owned))
}

pub(super) fn existing(partitions: Vec<(&str, i32)>, catalog: &dyn Catalog) -> Vec<TopicPartition> {
    let partitions = partitions.into_iter().filter_map(|(name, index)| {
        let topic = catalog.named(name)?;
        (0..topic.partitions)
            .contains(&index)
            .then_some((topic.id, index))
    });
    partitions.collect()
}

impl Member {
    pub(super) fn embedded_assignment(&self, catalog: &dyn Catalog) -> Bytes {
        let topics = by_topic(self.assigned.keys()).into_iter();
        let topics = topics.filter_map(|(id, indexes)| Some((catalog.with_id(id)?.name, indexes)));
        embedded::assignment(&topics.collect::<Vec<_>>())
    }
}

impl ConsumerGroup {
    pub(in crate::group) fn classic_join(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        request: &JoinGroupRequest,
    ) -> Result<JoinGroupResponse, ResponseError> {
        let stored = classic::stored_member(client, request);
        classic::check_names(&request.protocol_type, &stored)?;
        if prost::Message::encoded_len(&stored) > MAX_GROUP_BYTES {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        let (mut profile, mut owned) = read(stored, cx.topics)
            .filter(|_| request.protocol_type.as_str() == CONSUMER)
            .ok_or(ResponseError::InconsistentGroupProtocol)?;
        let instance_id = request.group_instance_id.as_deref();
        let old = self.classic_previous(&request.member_id, instance_id, &owned)?;
        let old = old.map(|member| member.profile.identity.clone());
        self.check_shared_protocol(request, old.as_ref().map(|old| &*old.member_id))?;
        if request.member_id.is_empty() {
            let id = cx.new_member_id(instance_id.unwrap_or(&client.id));
            if instance_id.is_none() && client.version >= MEMBER_ID_REQUIRED_VERSION {
                return Ok(join_error(&id, ResponseError::MemberIdRequired));
            }
            profile.identity.member_id = id;
            owned.clear();
        }
        let id = profile.identity.member_id.clone();
        let mut old_id = id.clone();
        if let Some(old) = old {
            cx.allow_finishing();
            (old_id, profile.identity.instance_id) = (old.member_id, old.instance_id);
        }
        self.note_restart(&old_id, &profile);
        let changed = self.update_member(cx, &old_id, profile, None);
        self.retarget(cx, changed.map_err(|error| error.0)?);
        Ok(self.answer_classic_join(cx, &id, &owned))
    }

    /// The existing member that a join updates or replaces.
    fn classic_previous(
        &self,
        id: &str,
        instance_id: Option<&str>,
        owned: &[TopicPartition],
    ) -> Result<Option<&Member>, ResponseError> {
        if id.is_empty() {
            return Ok(instance_id.and_then(|instance| self.static_member(instance)));
        }
        // Issued ids are not kept. A removed member that claims partitions must learn it lost them.
        let is_new = instance_id.is_none() && !self.members.contains_key(id);
        if is_new && owned.is_empty() && id.len() <= MAX_ID_BYTES {
            return Ok(None);
        }
        let member = self.member(id, instance_id)?;
        member
            .is_classic()
            .then_some(Some(member))
            .ok_or(ResponseError::UnknownMemberId)
    }

    /// The classic members need a protocol in common, for when the group is downgraded.
    fn check_shared_protocol(
        &self,
        request: &JoinGroupRequest,
        old_id: Option<&str>,
    ) -> Result<(), ResponseError> {
        let old = old_id.and_then(|id| self.members.get(id));
        let has_shared = request
            .protocols
            .iter()
            .any(|p| self.members.all_offer(&p.name, old));
        has_shared
            .then_some(())
            .ok_or(ResponseError::InconsistentGroupProtocol)
    }

    pub(super) fn answer_classic_join(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        owned: &[TopicPartition],
    ) -> JoinGroupResponse {
        self.renew_session(cx, id);
        let epoch = self.epoch;
        let response = self.hand_over(id, |member, taken| {
            member.reconcile(cx.now_ms, epoch, Some(owned), taken);
            member.join_deadline_ms = None;
            member.sync_deadline_ms =
                Some(cx.now_ms + u64::from(member.profile.rebalance_timeout_ms));
            JoinGroupResponse::default()
                .with_generation_id(member.epoch)
                .with_protocol_type(Some(wire(CONSUMER)))
                .with_protocol_name(member.protocol_names().next().map(wire))
                .with_member_id(wire(id))
        });
        let Ok(response) = response else {
            return join_error(id, ResponseError::UnknownMemberId);
        };
        self.dirty.insert(id.to_owned());
        self.persist(cx);
        response
    }

    /// Checks that a classic member is in the given generation, and renews its session.
    fn check_in(
        &mut self,
        cx: &Context<'_>,
        id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Result<&Member, ResponseError> {
        let member = Some(self.member(id, instance_id)?).filter(|m| m.is_classic());
        let member = member.ok_or(ResponseError::UnknownMemberId)?;
        if generation != member.epoch {
            return Err(ResponseError::IllegalGeneration);
        }
        self.renew_session(cx, id);
        self.member(id, None)
    }

    pub(in crate::group) fn classic_sync(
        &mut self,
        cx: &Context<'_>,
        request: &SyncGroupRequest,
    ) -> Result<SyncGroupResponse, ResponseError> {
        let instance_id = request.group_instance_id.as_deref();
        let member = self.check_in(cx, &request.member_id, instance_id, request.generation_id)?;
        // A member that joined before the upgrade names the protocol that was selected then.
        let given = request.protocol_name.as_deref();
        let name = member
            .protocol_names()
            .find(|name| given.is_none_or(|given| given == *name));
        let name = name.map(wire);
        if name.is_none()
            || request
                .protocol_type
                .as_deref()
                .is_some_and(|given| given != CONSUMER)
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        let assignment = member.embedded_assignment(cx.topics);
        self.members
            .update(&request.member_id, |m| m.sync_deadline_ms = None);
        Ok(SyncGroupResponse::default()
            .with_protocol_type(Some(wire(CONSUMER)))
            .with_protocol_name(name)
            .with_assignment(assignment))
    }

    pub(in crate::group) fn classic_heartbeat(
        &mut self,
        cx: &Context<'_>,
        id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        self.check_in(cx, id, instance_id, generation)?;
        let member = self.member(id, None)?;
        // An eager member stops reading to join, so it waits until all its new partitions are free.
        let is_free = |p| member.assigned.contains_key(p) || !self.taken.contains(p);
        let can_take = !member.is_reconciled(self.epoch) && member.target.iter().all(is_free);
        if member.epoch == self.epoch && member.revoking.is_empty() && !can_take {
            return Ok(());
        }
        let deadline_ms = cx.now_ms + u64::from(member.profile.rebalance_timeout_ms);
        self.members
            .update(id, |m| *m.join_deadline_ms.get_or_insert(deadline_ms));
        Err(ResponseError::RebalanceInProgress)
    }
}
