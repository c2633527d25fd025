//! Routes membership and admin requests to their group, creating or converting it if needed.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, HeartbeatRequest,
    JoinGroupRequest, SyncGroupRequest, consumer_group_describe_response, describe_groups_response,
};
use sq_protocol::admin::undo::Cause;

use super::classic::{ClassicGroup, join_error, sync_error};
use super::consumer::{self, ConsumerGroup, HeartbeatError};
use super::context::{
    CheckedPattern, Client, Context, MAX_ID_BYTES, MatchJob, Matches, Ticket, wire,
};
use super::{Groups, Membership};

pub(super) fn check_group_id(id: &str) -> Result<(), ResponseError> {
    if id.is_empty() || id.len() > MAX_ID_BYTES {
        return Err(ResponseError::InvalidGroupId);
    }
    Ok(())
}

/// The KIP-848 form of a live classic group, which stays unchanged in case the join then fails.
fn upgraded(
    cx: &mut Context<'_>,
    id: &str,
    classic: &ClassicGroup,
) -> Result<ConsumerGroup, HeartbeatError> {
    let refused = |message| HeartbeatError(ResponseError::GroupIdNotFound, Some(message));
    let group = ConsumerGroup::from_classic(cx, id, classic.stored()).map_err(|reason| {
        refused(format!("the classic group cannot be upgraded while it runs, because {reason}; stop its members first"))
    })?;
    cx.admit(
        classic.bytes(),
        group.bytes().saturating_sub(classic.bytes()),
    )?;
    Ok(group)
}

impl Groups {
    /// Handles `JoinGroup`. The ticket is answered exactly once, by this or a later transition.
    pub fn join(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        client: &Client,
        request: &JoinGroupRequest,
    ) {
        match self.try_join(cx, ticket, client, request) {
            Ok(()) => self.members_changed(cx, &request.group_id),
            Err(error) => cx
                .effects
                .joins
                .push((ticket, join_error(&request.member_id, error))),
        }
    }

    fn try_join(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        client: &Client,
        request: &JoinGroupRequest,
    ) -> Result<(), ResponseError> {
        let id = request.group_id.as_str();
        check_group_id(id)?;
        let allowed = cx.config.min_session_timeout_ms..=cx.config.max_session_timeout_ms;
        if !u64::try_from(request.session_timeout_ms).is_ok_and(|ms| allowed.contains(&ms)) {
            return Err(ResponseError::InvalidSessionTimeout);
        }
        match self.membership(id) {
            Some(Membership::Classic(group)) => group.join(cx, ticket, client, request),
            Some(Membership::Share(_)) => Err(ResponseError::InconsistentGroupProtocol),
            Some(Membership::Consumer(group)) if !group.is_empty() => {
                let response = group.classic_join(cx, client, request)?;
                cx.effects.joins.push((ticket, response));
                Ok(())
            }
            _ => {
                let mut group = ClassicGroup::new(id);
                group.empty_since_ms = cx.wall_ms;
                group.join(cx, ticket, client, request)?;
                self.get_or_create(id).membership = Membership::Classic(group);
                Ok(())
            }
        }
    }

    fn members_changed(&mut self, cx: &mut Context<'_>, id: &str) {
        if let Some(membership) = self.membership(id) {
            membership.downgrade_if_due(cx);
        }
        self.reindex(id);
    }

    fn joined(&mut self, id: &str) -> Result<&mut Membership, ResponseError> {
        check_group_id(id)?;
        self.membership(id).ok_or(ResponseError::UnknownMemberId)
    }

    /// Handles `SyncGroup`. The ticket is answered exactly once, by this or a later transition.
    pub fn sync(&mut self, cx: &mut Context<'_>, ticket: Ticket, request: &SyncGroupRequest) {
        let result = self
            .joined(&request.group_id)
            .and_then(|group| match group {
                Membership::Classic(group) => group.sync(cx, ticket, request),
                Membership::Consumer(group) => {
                    let response = group.classic_sync(cx, request)?;
                    cx.effects.syncs.push((ticket, response));
                    Ok(())
                }
                Membership::Share(_) => Err(ResponseError::UnknownMemberId),
            });
        if let Err(error) = result {
            cx.effects.syncs.push((ticket, sync_error(error)));
        }
        self.reindex(&request.group_id);
    }

    pub fn heartbeat(
        &mut self,
        cx: &Context<'_>,
        request: &HeartbeatRequest,
    ) -> Result<(), ResponseError> {
        let instance_id = request.group_instance_id.as_deref();
        let (id, generation) = (request.member_id.as_str(), request.generation_id);
        match self.joined(&request.group_id)? {
            Membership::Classic(group) => group.heartbeat(cx.now_ms, id, instance_id, generation),
            Membership::Consumer(group) => {
                let result = group.classic_heartbeat(cx, id, instance_id, generation);
                // The member now has a deadline to join again.
                if result == Err(ResponseError::RebalanceInProgress) {
                    self.reindex(&request.group_id);
                }
                result
            }
            Membership::Share(_) => Err(ResponseError::UnknownMemberId),
        }
    }

    /// Removes members, given by member id and instance id. Returns a result for each.
    pub fn leave<'a>(
        &mut self,
        cx: &mut Context<'_>,
        id: &str,
        members: impl Iterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<Vec<Result<(), ResponseError>>, ResponseError> {
        check_group_id(id)?;
        let results = members.map(|(member_id, instance_id)| {
            let membership = self.membership(id).ok_or(ResponseError::UnknownMemberId)?;
            membership.leave(cx, member_id, instance_id)
        });
        let results = results.collect();
        self.members_changed(cx, id);
        Ok(results)
    }

    pub fn consumer_heartbeat(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        request: &ConsumerGroupHeartbeatRequest,
        pattern: &CheckedPattern,
    ) -> Result<ConsumerGroupHeartbeatResponse, HeartbeatError> {
        consumer::validate(request, client.version)?;
        let id = request.group_id.as_str();
        let response = match self.membership(id) {
            Some(Membership::Consumer(group)) => group.heartbeat(cx, client, request, pattern)?,
            Some(Membership::Share(_)) => {
                let message =
                    "the id belongs to a share group; delete that group or use another id";
                return Err(HeartbeatError(
                    ResponseError::GroupIdNotFound,
                    Some(message.to_owned()),
                ));
            }
            // A member that was removed before a downgrade joins again after this error.
            Some(other) if request.member_epoch != 0 && !other.is_empty() => {
                return Err(ResponseError::UnknownMemberId.into());
            }
            _ if request.member_epoch != 0 => return Err(ResponseError::GroupIdNotFound.into()),
            Some(Membership::Classic(classic)) if !classic.is_empty() => {
                let mut group = upgraded(cx, id, classic)?;
                let response = group.heartbeat(cx, client, request, pattern)?;
                group.take_over_requests(cx, std::mem::take(classic));
                self.get_or_create(id).membership = Membership::Consumer(group);
                response
            }
            _ => {
                let mut group = ConsumerGroup::new(id);
                let response = group.heartbeat(cx, client, request, pattern)?;
                self.get_or_create(id).membership = Membership::Consumer(group);
                response
            }
        };
        // A routine heartbeat only postpones a deadline.
        if !cx.effects.records.is_empty() {
            self.members_changed(cx, id);
        }
        Ok(response)
    }

    pub fn finish_match_job(&mut self, cx: &mut Context<'_>, job: &MatchJob, matches: &Matches) {
        if let Some(Membership::Consumer(group)) = self.membership(&job.group_id) {
            group.finish_match_job(cx, job, matches);
            self.reindex(&job.group_id);
        }
    }

    pub fn list(&self) -> Vec<ListedGroup> {
        let listed = self.by_id.iter().map(|(id, group)| {
            ListedGroup::default()
                .with_group_id(wire(id).into())
                .with_protocol_type(wire(group.membership.protocol_type()))
                .with_group_state(wire(group.membership.state_name()))
                .with_group_type(wire(group.membership.type_name()))
        });
        listed.collect()
    }

    pub fn describe_classic(
        &self,
        id: &str,
    ) -> Result<describe_groups_response::DescribedGroup, ResponseError> {
        match self.by_id.get(id).map(|group| &group.membership) {
            Some(Membership::Classic(group)) => Ok(group.describe()),
            _ => Err(ResponseError::GroupIdNotFound),
        }
    }

    pub fn describe_consumer(
        &self,
        cx: &Context<'_>,
        id: &str,
    ) -> Result<consumer_group_describe_response::DescribedGroup, ResponseError> {
        check_group_id(id)?;
        match self.by_id.get(id).map(|group| &group.membership) {
            Some(Membership::Consumer(group)) => Ok(group.describe(cx.topics)),
            _ => Err(ResponseError::GroupIdNotFound),
        }
    }

    /// Deletes an empty group and its offsets.
    pub fn delete(&mut self, cx: &mut Context<'_>, id: &str) -> Result<(), ResponseError> {
        // A session may have ended since the last timer tick.
        self.expire_members(cx, id);
        if !self
            .membership(id)
            .ok_or(ResponseError::GroupIdNotFound)?
            .is_empty()
            || self.has_pending_offsets(id)
        {
            return Err(ResponseError::NonEmptyGroup);
        }
        let group = self.by_id.get(id).into_iter();
        let keys = group.flat_map(|group| group.offsets.keys().chain(group.shares.keys()));
        let deleted: Vec<_> = keys.map(|key| (*key, None)).collect();
        self.keep_earlier(cx, id, Cause::Deletion, deleted);
        self.remove_durably(cx, id);
        Ok(())
    }
}
