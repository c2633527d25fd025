//! The sync phase of a classic rebalance, which distributes the leader's assignment.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{SyncGroupRequest, SyncGroupResponse};
use sq_util::quote::quote;

use super::{ClassicGroup, Member, State};
use crate::group::context::{Context, Ticket, wire};

pub fn sync_error(error: ResponseError) -> SyncGroupResponse {
    SyncGroupResponse::default().with_error_code(error.code())
}

impl ClassicGroup {
    /// Handles `SyncGroup`. Unless it fails, the ticket is answered now or when the phase ends.
    pub(in crate::group) fn sync(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        request: &SyncGroupRequest,
    ) -> Result<(), ResponseError> {
        let (id, instance_id) = (
            request.member_id.as_str(),
            request.group_instance_id.as_deref(),
        );
        self.check_in(cx.now_ms, id, instance_id, request.generation_id)?;
        let differs = |given: Option<&str>, ours: &str| given.is_some_and(|given| given != ours);
        // A group that was just downgraded has not selected a protocol.
        if differs(request.protocol_type.as_deref(), &self.protocol_type)
            || (!self.protocol.is_empty()
                && differs(request.protocol_name.as_deref(), &self.protocol))
        {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        let is_assigning = self.state == State::Completing && id == self.leader;
        match self.state {
            State::Preparing { .. } => return Err(ResponseError::RebalanceInProgress),
            _ if is_assigning => self.assign(cx, request)?,
            _ => {}
        }
        self.members.update(id, |member| {
            member.fail_sync(cx, ResponseError::RebalanceInProgress);
            member.sync = Some(ticket);
            member.sync_deadline_ms = None;
        });
        let answer = |member: &mut Member| {
            if let Some(ticket) = member.sync.take() {
                member.renew_session(cx.now_ms);
                let response = SyncGroupResponse::default()
                    .with_protocol_type(Some(wire(&self.protocol_type)))
                    .with_protocol_name(Some(wire(&self.protocol)))
                    .with_assignment(member.stored.assignment.clone());
                cx.effects.syncs.push((ticket, response));
            }
        };
        if is_assigning {
            self.members.update_all(answer);
        } else if self.state == State::Stable {
            self.members.update(id, answer);
        }
        Ok(())
    }

    /// Stores the leader's assignment. Members that it omits get an empty one.
    fn assign(
        &mut self,
        cx: &mut Context<'_>,
        request: &SyncGroupRequest,
    ) -> Result<(), ResponseError> {
        let given = request.assignments.iter();
        let given: BTreeMap<_, _> = given
            .map(|a| (a.member_id.as_str(), &*a.assignment))
            .collect();
        let old: usize = self
            .members
            .values()
            .map(|m| m.stored.assignment.len())
            .sum();
        let new: usize = given.values().map(|assignment| assignment.len()).sum();
        cx.allow_finishing();
        if let Err(error) = cx.admit(self.bytes(), new.saturating_sub(old)) {
            self.rebalance(cx, "assignment exceeds the group memory limit");
            return Err(error);
        }
        self.members.update_all(|member| {
            let given = given.get(member.stored.identity.member_id.as_str());
            member.stored.assignment = Bytes::copy_from_slice(given.copied().unwrap_or_default());
        });
        (self.state, self.has_stale_assignments) = (State::Stable, false);
        cx.effects.records.push(self.to_record());
        let (generation, members) = (self.generation, self.members.len());
        tracing::info!(group = ?quote(&self.id), generation, members, "group is stable");
        Ok(())
    }
}
