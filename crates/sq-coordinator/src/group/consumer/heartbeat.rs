//! `ConsumerGroupHeartbeat`: joining, leaving, subscribing and receiving assignments.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest as Request, ConsumerGroupHeartbeatResponse as Response,
};
use sq_util::quote::quote;

use super::ConsumerGroup;
use super::assignor::Assignor;
use super::member::{Member, Profile, STATIC_LEAVE_EPOCH, by_topic};
use crate::group::context::{
    CheckedPattern, Client, Context, MAX_ID_BYTES, Matches, TopicPartition, wire,
};
use crate::group::record::Viewer;

/// The heartbeat interval of a member that waits for its target, for revocations or for a pattern.
const WAITING_INTERVAL_MS: u64 = super::target::ASSIGNMENT_INTERVAL_MS;

const MEMORY_FULL: &str =
    "the member and its partitions would exceed group.memory_bytes or the size limit of a group";

/// An error code, with a message if the code alone does not name the cause.
#[derive(Debug)]
pub struct HeartbeatError(pub(crate) ResponseError, pub(crate) Option<String>);

impl From<ResponseError> for HeartbeatError {
    fn from(error: ResponseError) -> Self {
        Self(error, None)
    }
}

impl From<HeartbeatError> for Response {
    fn from(HeartbeatError(error, message): HeartbeatError) -> Self {
        Self::default()
            .with_error_code(error.code())
            .with_error_message(message.as_deref().map(wire))
    }
}

impl From<HeartbeatError> for kafka_protocol::messages::ShareGroupHeartbeatResponse {
    fn from(HeartbeatError(error, message): HeartbeatError) -> Self {
        Self::default()
            .with_error_code(error.code())
            .with_error_message(message.as_deref().map(wire))
    }
}

/// Checks the parts of a request that do not depend on the group.
pub(in crate::group) fn validate(request: &Request, version: i16) -> Result<(), HeartbeatError> {
    if let Some(message) = invalid_field(request, version) {
        return Err(HeartbeatError(
            ResponseError::InvalidRequest,
            Some(message.to_owned()),
        ));
    }
    if let Some(name) = request.server_assignor.as_deref()
        && Assignor::named(name).is_none()
    {
        let message = format!("unknown assignor {:?}; use uniform or range", quote(name));
        return Err(HeartbeatError(
            ResponseError::UnsupportedAssignor,
            Some(message),
        ));
    }
    Ok(())
}

fn invalid_field(request: &Request, version: i16) -> Option<&'static str> {
    let is_bad = |id: &str| id.trim().is_empty() || id.len() > MAX_ID_BYTES;
    let epoch = request.member_epoch;
    // From version 1 on, clients generate their own member ids (KIP-1082).
    let asks_for_id = version == 0 && epoch == 0 && request.member_id.is_empty();
    let regex = request.subscribed_topic_regex.as_deref();
    let owns_nothing = request.topic_partitions.as_ref().is_some_and(Vec::is_empty);
    Some(match epoch {
        _ if is_bad(&request.group_id) => "the group id is empty or too long",
        _ if !asks_for_id && is_bad(&request.member_id) => "the member id is empty or too long",
        _ if request.instance_id.as_deref().is_some_and(is_bad) => {
            "the instance id is empty or too long"
        }
        _ if request.rack_id.as_deref().is_some_and(is_bad) => "the rack id is empty or too long",
        _ if regex.is_some_and(|regex| regex.len() > MAX_ID_BYTES) => {
            "the regular expression is too long"
        }
        0 if request.rebalance_timeout_ms < 0 => "a joining member must set a rebalance timeout",
        0 if !owns_nothing => "a joining member must send an empty list of owned partitions",
        0 if !has_subscription(request) => "a joining member must send a subscription",
        STATIC_LEAVE_EPOCH if request.instance_id.is_none() => "epoch -2 requires an instance id",
        ..STATIC_LEAVE_EPOCH => "the member epoch is below -2",
        _ => return None,
    })
}

fn has_subscription(request: &Request) -> bool {
    request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some()
}

/// A client sends every field when it joins and after an error, when it may have missed a response.
fn is_full(request: &Request) -> bool {
    request.rebalance_timeout_ms >= 0
        && has_subscription(request)
        && request.topic_partitions.is_some()
}

fn owned_partitions(request: &Request) -> Option<Vec<TopicPartition>> {
    let topics = request.topic_partitions.as_ref()?.iter();
    Some(
        topics
            .flat_map(|t| t.partitions.iter().map(|index| (t.topic_id, *index)))
            .collect(),
    )
}

/// Applies the fields that a request sets. Null means unchanged.
fn updated(
    old: Option<&Profile>,
    id: &str,
    cx: &Context<'_>,
    client: &Client,
    request: &Request,
) -> Profile {
    // A joining member states its whole subscription and inherits none.
    let base = old.filter(|_| request.member_epoch > 0);
    let mut profile = base.cloned().unwrap_or_default();
    let set = |field: &mut Option<String>, value: Option<&str>| {
        if let Some(value) = value {
            *field = Some(value.to_owned());
        }
    };
    id.clone_into(&mut profile.identity.member_id);
    profile.identity.client_id.clone_from(&client.id);
    profile.identity.client_host.clone_from(&client.host);
    set(
        &mut profile.identity.instance_id,
        request.instance_id.as_deref(),
    );
    set(&mut profile.rack_id, request.rack_id.as_deref());
    set(
        &mut profile.subscription.assignor,
        request.server_assignor.as_deref(),
    );
    if let Ok(timeout_ms) = u32::try_from(request.rebalance_timeout_ms) {
        profile.rebalance_timeout_ms = timeout_ms;
    }
    if let Some(names) = &request.subscribed_topic_names {
        let topics = &mut profile.subscription.topics;
        *topics = names.iter().map(|name| name.to_string()).collect();
        topics.sort_unstable();
        topics.dedup();
        topics.shrink_to_fit();
    }
    if let Some(regex) = &request.subscribed_topic_regex {
        profile.subscription.regex = regex.to_string();
    }
    let is_restricted = cx.topics.is_restricted() && !profile.subscription.regex.is_empty();
    profile.subscription.viewer = is_restricted.then(|| Viewer {
        principal: client.principal.clone(),
        host: client.host.clone(),
    });
    profile
}

impl ConsumerGroup {
    /// Handles a request that passed [`validate`].
    pub(in crate::group) fn heartbeat(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        request: &Request,
        pattern: &CheckedPattern,
    ) -> Result<Response, HeartbeatError> {
        let id = match request.member_id.as_str() {
            "" => cx.new_member_id(&client.id),
            id => id.to_owned(),
        };
        if self.members.get(&id).is_some_and(Member::is_classic) {
            return Err(ResponseError::UnknownMemberId.into());
        }
        let response = match request.member_epoch {
            STATIC_LEAVE_EPOCH => {
                self.suspend(cx, &id, request.instance_id.as_deref())?;
                Response::default().with_member_epoch(STATIC_LEAVE_EPOCH)
            }
            ..0 => {
                self.leave(cx, &id, request.instance_id.as_deref())?;
                Response::default().with_member_epoch(request.member_epoch)
            }
            _ => {
                let owned = owned_partitions(request);
                let matches = self.accept_pattern(request, pattern)?;
                let old = self.previous(&id, request, owned.as_deref())?;
                let old = old.map(|member| &member.profile);
                let profile = updated(old, &id, cx, client, request);
                let mut members_changed = false;
                if old != Some(&profile) {
                    let old_id = old.map_or(&id, |old| &old.identity.member_id).clone();
                    if request.member_epoch == 0 {
                        self.note_restart(&old_id, &profile);
                    }
                    members_changed = self.update_member(cx, &old_id, profile, matches)?;
                }
                // An upgraded group may still be in generation 0, which is no valid epoch.
                self.retarget(cx, members_changed || self.epoch == 0);
                self.start_match_jobs(cx);
                self.reconcile(cx, &id, owned.as_deref(), is_full(request))?
            }
        };
        self.persist(cx);
        Ok(response.with_member_id(Some(wire(&id))))
    }

    fn accept_pattern<'a>(
        &self,
        request: &Request,
        pattern: &'a CheckedPattern,
    ) -> Result<Option<&'a Matches>, HeartbeatError> {
        let text = request.subscribed_topic_regex.as_deref();
        let text = text.unwrap_or_default();
        match pattern {
            None => Ok(None),
            Some(Ok(matches)) => Ok(Some(matches)),
            // A running member keeps a pattern that only an earlier release accepted.
            Some(Err(_)) if request.member_epoch > 0 && self.patterns.contains(text) => Ok(None),
            Some(Err(error)) => Err(HeartbeatError(
                ResponseError::InvalidRegularExpression,
                Some(format!(
                    "invalid regular expression {:?}: {error}",
                    quote(text)
                )),
            )),
        }
    }

    /// Keeps a departing static member's partitions for one session timeout.
    fn suspend(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), ResponseError> {
        cx.note_departure(
            &self.id,
            &self.member(id, instance_id)?.profile.identity,
            false,
        );
        self.renew_session(cx, id);
        self.hand_over(id, |member, taken| {
            member.epoch = STATIC_LEAVE_EPOCH;
            member.release(taken);
        })?;
        self.dirty.insert(id.to_owned());
        Ok(())
    }

    /// The existing member that a heartbeat updates or replaces.
    fn previous(
        &self,
        id: &str,
        request: &Request,
        owned: Option<&[TopicPartition]>,
    ) -> Result<Option<&Member>, ResponseError> {
        let instance_id = request.instance_id.as_deref();
        if request.member_epoch > 0 {
            let member = self.member(id, instance_id)?;
            let is_accepted = member.accepts_heartbeat(request.member_epoch, owned);
            return is_accepted
                .then_some(Some(member))
                .ok_or(ResponseError::FencedMemberEpoch);
        }
        let holder = instance_id.and_then(|instance| self.static_member(instance));
        match holder.filter(|holder| holder.profile.identity.member_id != id) {
            None => Ok(self.members.get(id)),
            // A classic static member stops without telling the coordinator.
            Some(holder) if holder.epoch != STATIC_LEAVE_EPOCH && !holder.is_classic() => {
                Err(ResponseError::UnreleasedInstanceId)
            }
            Some(_) if self.members.contains_key(id) => Err(ResponseError::FencedInstanceId),
            holder => Ok(holder),
        }
    }

    /// A member that joins again with other topics must not be handed its old ones, so its target cannot wait.
    pub(super) fn note_restart(&mut self, old_id: &str, profile: &Profile) {
        if self
            .members
            .get(old_id)
            .is_some_and(|old| old.profile.subscription != profile.subscription)
        {
            self.next_assignment_ms = 0;
        }
    }

    /// Adds a member, or updates member `old_id`. Returns whether a new assignment is needed.
    pub(super) fn update_member(
        &mut self,
        cx: &mut Context<'_>,
        old_id: &str,
        profile: Profile,
        matches: Option<&Matches>,
    ) -> Result<bool, HeartbeatError> {
        let full = |message: &str| {
            HeartbeatError(ResponseError::GroupMaxSizeReached, Some(message.to_owned()))
        };
        let old = self.members.get(old_id).map(|member| &member.profile);
        if old.is_none() && self.members.len() >= cx.config.max_size {
            return Err(full("the group has group.max_size members"));
        }
        let wanted = &profile.subscription;
        let changed = old.is_none_or(|old| old.subscription != *wanted);
        let matches = matches.filter(|_| changed);
        let growth = profile
            .bytes()
            .saturating_sub(old.map_or(0, Profile::bytes))
            + matches.map_or(0, |matches| self.patterns.growth(&wanted.regex, matches));
        let found = matches.map_or(&[][..], |matches| &matches.topics);
        // The partitions take their memory when they enter the targets.
        let used = self.bytes();
        let room = cx.room(used).checked_sub(growth);
        if !room.is_some_and(|room| self.subscription_fits(wanted, found, cx.topics, room)) {
            return Err(full(MEMORY_FULL));
        }
        cx.admit(used, growth)?;
        if let Some(matches) = matches {
            self.patterns.add(&wanted.regex, matches);
        }
        let mut member = Member {
            profile,
            join_deadline_ms: None,
            sync_deadline_ms: None,
            ..self.members.remove(old_id).unwrap_or_default()
        };
        member.renew_session(cx, &self.id);
        let id = self.members.insert(member);
        self.dirty.extend([old_id.to_owned(), id]);
        Ok(changed)
    }

    fn reconcile(
        &mut self,
        cx: &Context<'_>,
        id: &str,
        owned: Option<&[TopicPartition]>,
        is_full: bool,
    ) -> Result<Response, ResponseError> {
        let (epoch, awaits_target) = (self.epoch, self.is_outdated && self.dirty.contains(id));
        self.renew_session(cx, id);
        let (changed, has_advanced) = self.hand_over(id, |member, taken| {
            let before = (member.epoch, member.revoking.len());
            let changed = member.reconcile(cx.now_ms, epoch, owned, taken);
            member.confirm(owned, changed);
            (changed, before != (member.epoch, member.revoking.len()))
        })?;
        if changed || has_advanced {
            self.dirty.insert(id.to_owned());
        }
        let member = self.member(id, None)?;
        let config = (cx.config_of)(&self.id);
        let mut interval_ms = config
            .consumer_heartbeat_interval_ms
            .min(config.consumer_session_timeout_ms / 3);
        if (member.revoking.is_empty() && !member.is_reconciled(self.epoch))
            || awaits_target
            || self.patterns.are_running()
        {
            interval_ms = interval_ms.min(WAITING_INTERVAL_MS);
        }
        // librdkafka repeats a heartbeat that timed out unchanged, so any response may have been lost.
        let assignment = (changed || is_full || !member.has_confirmed).then(|| {
            let topics = by_topic(member.assigned.keys()).into_iter();
            let topics = topics.map(|(id, indexes)| {
                TopicPartitions::default()
                    .with_topic_id(id)
                    .with_partitions(indexes)
            });
            Assignment::default().with_topic_partitions(topics.collect())
        });
        Ok(Response::default()
            .with_member_epoch(member.epoch)
            .with_heartbeat_interval_ms(i32::try_from(interval_ms).unwrap_or(i32::MAX))
            .with_assignment(assignment))
    }
}
