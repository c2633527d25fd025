//! A member of a classic group: its stored metadata, timers and held requests.

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::JoinGroupRequest;
use prost::Message;

use super::{join_error, sync_error};
use crate::group::context::{Client, Context, ENTRY_BYTES, ITEM_BYTES, Ticket};
use crate::group::members::Indexed;
use crate::group::record::{ClassicMember, Identity, Protocol};

#[derive(Debug, Default)]
pub(super) struct Member {
    pub(super) stored: ClassicMember,
    pub(super) join: Option<Ticket>,
    pub(super) sync: Option<Ticket>,
    session_deadline_ms: u64,
    /// Set from the end of the join phase until the member sends `SyncGroup`.
    pub(super) sync_deadline_ms: Option<u64>,
}

impl Indexed for Member {
    fn id(&self) -> &str {
        &self.stored.identity.member_id
    }

    fn instance_id(&self) -> Option<&str> {
        self.stored.identity.instance_id.as_deref()
    }

    fn protocol_names(&self) -> impl Iterator<Item = &str> {
        self.stored.protocols.iter().map(|p| p.name.as_str())
    }

    /// Includes its names in the indexes of the group.
    fn bytes(&self) -> usize {
        let names = self.protocol_names().chain(self.instance_id());
        let names: usize = names.map(|name| name.len() + ITEM_BYTES).sum();
        ENTRY_BYTES + self.stored.encoded_len() + names
    }

    /// A member cannot send heartbeats while its request is held, so it does not time out then.
    fn deadline_ms(&self) -> Option<u64> {
        let deadline_ms = self
            .session_deadline_ms
            .min(self.sync_deadline_ms.unwrap_or(u64::MAX));
        (self.join.is_none() && self.sync.is_none()).then_some(deadline_ms)
    }

    fn has_joined(&self) -> bool {
        self.join.is_some()
    }
}

impl Member {
    pub(super) fn new(stored: ClassicMember) -> Self {
        Self {
            stored,
            ..Self::default()
        }
    }

    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        let found = self.stored.protocols.iter().find(|p| p.name == protocol);
        found.map(|protocol| &protocol.metadata)
    }

    pub(super) fn renew_session(&mut self, now_ms: u64) {
        self.session_deadline_ms = now_ms + u64::from(self.stored.session_timeout_ms);
    }

    pub(super) fn fail_sync(&mut self, cx: &mut Context<'_>, error: ResponseError) {
        if let Some(ticket) = self.sync.take() {
            cx.effects.syncs.push((ticket, sync_error(error)));
            self.renew_session(cx.now_ms);
        }
    }

    pub(super) fn fail_requests(&mut self, cx: &mut Context<'_>, error: ResponseError) {
        self.fail_sync(cx, error);
        if let Some(ticket) = self.join.take() {
            let response = join_error(&self.stored.identity.member_id, error);
            cx.effects.joins.push((ticket, response));
        }
    }
}

/// Copies the request's fields, so that the member does not pin the connection's buffer.
pub(in crate::group) fn stored_member(
    client: &Client,
    request: &JoinGroupRequest,
) -> ClassicMember {
    let session_timeout_ms = request.session_timeout_ms.unsigned_abs();
    let protocols = request.protocols.iter().map(|protocol| Protocol {
        name: protocol.name.to_string(),
        metadata: Bytes::copy_from_slice(&protocol.metadata),
    });
    ClassicMember {
        identity: Identity {
            member_id: request.member_id.to_string(),
            instance_id: request.group_instance_id.as_deref().map(str::to_owned),
            client_id: client.id.clone(),
            client_host: client.host.clone(),
        },
        session_timeout_ms,
        // Version 0 has no rebalance timeout and decodes as -1.
        rebalance_timeout_ms: u32::try_from(request.rebalance_timeout_ms)
            .unwrap_or(session_timeout_ms),
        protocols: protocols.collect(),
        assignment: Bytes::new(),
        epoch: None,
    }
}
