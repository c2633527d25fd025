//! The join phase of a classic rebalance.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::{JoinGroupRequest, JoinGroupResponse};
use sq_util::quote::quote;

use super::{ClassicGroup, Member, State, stored_member};
use crate::group::context::{Client, Context, MAX_ID_BYTES, Ticket, wire};
use crate::group::embedded::{CONSUMER, subscribed_topics};
use crate::group::members::Indexed;
use crate::group::record::ClassicMember;

/// The first version in which a new member must join again with the id it is given (KIP-394).
pub(in crate::group) const MEMBER_ID_REQUIRED_VERSION: i16 = 4;

/// The first version in which a leader can be told to skip the assignment (KIP-814).
const SKIP_ASSIGNMENT_VERSION: i16 = 9;

/// Protocol selection is quadratic in this number. Clients offer up to four.
const MAX_PROTOCOLS: usize = 64;

pub fn join_error(member_id: &str, error: ResponseError) -> JoinGroupResponse {
    JoinGroupResponse::default()
        .with_error_code(error.code())
        .with_generation_id(-1)
        .with_member_id(wire(member_id))
}

pub(in crate::group) fn check_names(
    protocol_type: &str,
    member: &ClassicMember,
) -> Result<(), ResponseError> {
    let names = member.protocols.iter().map(|p| p.name.as_str());
    let mut names = names
        .chain(member.identity.instance_id.as_deref())
        .chain([protocol_type]);
    if member.protocols.len() > MAX_PROTOCOLS || names.any(|name| name.len() > MAX_ID_BYTES) {
        return Err(ResponseError::InvalidRequest);
    }
    Ok(())
}

impl ClassicGroup {
    /// Handles `JoinGroup`. Unless it fails, the ticket is answered now or when the phase ends.
    pub(in crate::group) fn join(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        client: &Client,
        request: &JoinGroupRequest,
    ) -> Result<(), ResponseError> {
        let mut member = Member::new(stored_member(client, request));
        let instance_id = request.group_instance_id.as_deref();
        let previous_id = self.previous_id(&request.member_id, instance_id)?;
        let previous = previous_id.as_ref().and_then(|id| self.members.get(id));
        self.check_protocols(&request.protocol_type, &member, previous)?;
        if previous.is_none() && self.members.len() >= cx.config.max_size {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        if let Some(previous) = previous {
            cx.allow_finishing();
            member.stored.assignment = previous.stored.assignment.clone();
            member.stored.identity.instance_id = previous.instance_id().map(str::to_owned);
            member.stored.epoch = previous.stored.epoch;
            member.sync_deadline_ms = previous.sync_deadline_ms;
        }
        let growth = member
            .bytes()
            .saturating_sub(previous.map_or(0, Member::bytes));
        cx.admit(self.bytes(), growth)?;

        if request.member_id.is_empty() {
            let id = cx.new_member_id(instance_id.unwrap_or(&client.id));
            if instance_id.is_none() && client.version >= MEMBER_ID_REQUIRED_VERSION {
                let response = join_error(&id, ResponseError::MemberIdRequired);
                cx.effects.joins.push((ticket, response));
                let until_ms = cx.now_ms + u64::from(member.stored.session_timeout_ms);
                self.pending.insert(id, until_ms);
                let first_ms = self.pending_deadline_ms.get_or_insert(until_ms);
                *first_ms = until_ms.min(*first_ms);
                return Ok(());
            }
            member.stored.identity.member_id = id;
        }
        member.join = Some(ticket);
        self.protocol_type = request.protocol_type.to_string();
        match previous_id.and_then(|id| self.members.remove(&id)) {
            None => self.add(cx, member),
            Some(old) if request.member_id.is_empty() => {
                self.replace(cx, old, member, client.version);
            }
            Some(old) => self.rejoin(cx, old, member),
        }
        Ok(())
    }

    /// The existing member that a join updates or replaces.
    fn previous_id(
        &self,
        id: &str,
        instance_id: Option<&str>,
    ) -> Result<Option<String>, ResponseError> {
        if id.is_empty() {
            return Ok(instance_id.and_then(|instance| self.members.static_id(instance).cloned()));
        }
        if instance_id.is_none() && self.pending.contains_key(id) {
            return Ok(None);
        }
        self.member(id, instance_id).map(|_| Some(id.to_owned()))
    }

    /// Checks that a joining member shares a protocol with all other members.
    fn check_protocols(
        &self,
        protocol_type: &str,
        member: &Member,
        previous: Option<&Member>,
    ) -> Result<(), ResponseError> {
        check_names(protocol_type, &member.stored)?;
        let is_shared = |name| self.members.all_offer(name, previous);
        let is_same_type = self.is_empty() || self.protocol_type == protocol_type;
        if protocol_type.is_empty() || !is_same_type || !member.protocol_names().any(is_shared) {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        Ok(())
    }

    fn add(&mut self, cx: &mut Context<'_>, member: Member) {
        let id = self.members.insert(member);
        self.pending.remove(&id);
        if self.members.len() == 1 {
            self.leader = id;
        }
        if let State::Preparing {
            deadline_ms,
            delay_until_ms: Some(until_ms),
        } = &mut self.state
        {
            *until_ms = (cx.now_ms + cx.config.initial_rebalance_delay_ms).min(*deadline_ms);
        }
        self.rebalance(cx, "member joined");
    }

    fn rejoin(&mut self, cx: &mut Context<'_>, mut old: Member, mut member: Member) {
        if old.sync.is_some() {
            // Its `SyncGroup` fails below, so it owes another one.
            member.sync_deadline_ms =
                Some(cx.now_ms + u64::from(member.stored.rebalance_timeout_ms));
        }
        old.fail_requests(cx, ResponseError::RebalanceInProgress);
        let is_unchanged = old.stored.protocols == member.stored.protocols;
        let id = self.members.insert(member);
        // The leader of a stable group rejoins to reassign, for example after a topic has grown.
        let is_retry =
            self.state == State::Completing || (self.state == State::Stable && id != self.leader);
        if is_unchanged && is_retry {
            self.answer_join(cx, &id, self.join_response(&id));
        } else {
            self.rebalance(cx, "member rejoined");
        }
    }

    /// Hands a static member's place to a new process, without a rebalance if possible (KIP-345).
    fn replace(&mut self, cx: &mut Context<'_>, mut old: Member, member: Member, version: i16) {
        old.fail_requests(cx, ResponseError::FencedInstanceId);
        cx.note_departure(&self.id, &old.stored.identity, false);
        let [before, after] =
            [&old, &member].map(|m| subscribed_topics(m.metadata(&self.protocol)?));
        let has_same_topics = self.protocol_type != CONSUMER || before == after;
        let old_id = old.stored.identity.member_id;
        let id = self.members.insert(member);
        let is_leader = self.leader == old_id;
        if is_leader {
            self.leader.clone_from(&id);
        }
        if self.state == State::Stable && has_same_topics && self.select_protocol() == self.protocol
        {
            let mut response = self.join_response(&id);
            if is_leader && version >= SKIP_ASSIGNMENT_VERSION {
                response.skip_assignment = true;
            } else if is_leader {
                // An older client would compute an assignment that a stable group ignores.
                response.leader = wire(&old_id);
                response.members.clear();
            }
            self.answer_join(cx, &id, response);
        } else {
            self.rebalance(cx, "static member replaced");
        }
        // Otherwise a reloaded coordinator would fence the new process instead of the old one.
        cx.effects.records.push(self.to_record());
    }

    fn rebalance_deadline_ms(&self, now_ms: u64) -> u64 {
        let timeouts = self.members.values().map(|m| m.stored.rebalance_timeout_ms);
        now_ms + u64::from(timeouts.max().unwrap_or(0))
    }

    /// Starts the join phase unless it is running, and ends it if nobody is missing.
    pub(super) fn rebalance(&mut self, cx: &mut Context<'_>, reason: &str) {
        if !matches!(self.state, State::Preparing { .. }) {
            tracing::info!(group = ?quote(&self.id), generation = self.generation, reason, "rebalancing group");
            cx.effects.rebalances += 1;
            self.members.update_all(|member| {
                member.sync_deadline_ms = None;
                member.fail_sync(cx, ResponseError::RebalanceInProgress);
            });
            self.has_stale_assignments = self.state == State::Completing;
            let deadline_ms = self.rebalance_deadline_ms(cx.now_ms);
            let until_ms = deadline_ms.min(cx.now_ms + cx.config.initial_rebalance_delay_ms);
            let delay_until_ms = self.is_empty().then_some(until_ms);
            self.state = State::Preparing {
                deadline_ms,
                delay_until_ms,
            };
        }
        self.try_complete_join(cx);
    }

    pub(super) fn try_complete_join(&mut self, cx: &mut Context<'_>) {
        let State::Preparing {
            deadline_ms,
            delay_until_ms,
        } = self.state
        else {
            return;
        };
        let all_joined = self.pending.is_empty() && self.members.have_all_joined();
        let is_over = match delay_until_ms {
            Some(until_ms) => until_ms <= cx.now_ms,
            None => all_joined || deadline_ms <= cx.now_ms,
        };
        if !is_over && !self.members.is_empty() {
            return;
        }
        // Static members keep their place until their session ends.
        self.evict(cx, |m| m.join.is_none() && m.instance_id().is_none());
        let joined = self.members.iter().filter(|(_, m)| m.join.is_some());
        let joined: Vec<_> = joined.map(|(id, _)| id.clone()).collect();
        if joined.is_empty() && !self.members.is_empty() {
            // Nobody can lead. The floor keeps a zero timeout from spinning.
            let deadline_ms = self.rebalance_deadline_ms(cx.now_ms).max(cx.now_ms + 1_000);
            self.state = State::Preparing {
                deadline_ms,
                delay_until_ms: None,
            };
        } else {
            self.start_generation(cx, &joined);
        }
    }

    fn start_generation(&mut self, cx: &mut Context<'_>, joined: &[String]) {
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.members.update_all(|m| m.stored.epoch = None);
        if !joined.contains(&self.leader) {
            self.leader = joined.first().cloned().unwrap_or_default();
        }
        self.protocol = self.select_protocol().to_owned();
        if joined.is_empty() {
            self.state = State::Empty;
            cx.effects.records.push(self.to_record());
            return;
        }
        self.state = State::Completing;
        // The log may hold an older member id for an instance, which would fence it after a reload.
        if self.members.values().any(|m| m.instance_id().is_some()) {
            cx.effects.records.push(self.to_record());
        }
        let deadline_ms = self.rebalance_deadline_ms(cx.now_ms);
        self.members
            .update_all(|m| m.sync_deadline_ms = Some(deadline_ms));
        for id in joined {
            self.answer_join(cx, id, self.join_response(id));
        }
    }

    /// Each member votes for its first protocol that all support. The leader's order breaks ties.
    fn select_protocol(&self) -> &str {
        let members = || self.members.values();
        let offered = self
            .members
            .get(&self.leader)
            .into_iter()
            .flat_map(Member::protocol_names);
        let shared: Vec<_> = offered
            .filter(|name| self.members.all_offer(name, None))
            .collect();
        let votes: Vec<_> = members()
            .filter_map(|m| m.protocol_names().find(|name| shared.contains(name)))
            .collect();
        let count = |name: &&str| votes.iter().filter(|vote| *vote == name).count();
        shared
            .into_iter()
            .rev()
            .max_by_key(count)
            .unwrap_or_default()
    }

    fn join_response(&self, id: &str) -> JoinGroupResponse {
        let mut response = JoinGroupResponse::default()
            .with_generation_id(self.generation)
            .with_protocol_type(Some(wire(&self.protocol_type)))
            .with_protocol_name(Some(wire(&self.protocol)))
            .with_leader(wire(&self.leader))
            .with_member_id(wire(id));
        if id == self.leader {
            response
                .members
                .extend(self.members.iter().map(|(id, member)| {
                    JoinGroupResponseMember::default()
                        .with_member_id(wire(id))
                        .with_group_instance_id(member.instance_id().map(wire))
                        .with_metadata(member.metadata(&self.protocol).cloned().unwrap_or_default())
                }));
        }
        response
    }

    fn answer_join(&mut self, cx: &mut Context<'_>, id: &str, response: JoinGroupResponse) {
        self.members.update(id, |member| {
            if let Some(ticket) = member.join.take() {
                member.renew_session(cx.now_ms);
                cx.effects.joins.push((ticket, response));
            }
        });
    }
}
