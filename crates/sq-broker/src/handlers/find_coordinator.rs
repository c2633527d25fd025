//! `FindCoordinator`: names the leader of the state log partition that holds a group.

use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};
use kafka_protocol::protocol::StrBytes;
use sq_protocol::ResponseError;
use sq_sim::FileSystem;

use super::text;
use crate::broker::Broker;

/// The first version that asks for several keys at once (KIP-699).
pub(super) const BATCHED: i16 = 4;

/// Key types.
const GROUP: i8 = 0;
pub(super) const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;

pub(super) async fn handle<F: FileSystem>(
    broker: &Broker<F>,
    listener: Option<&str>,
    version: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let keys = if version >= BATCHED {
        request.coordinator_keys
    } else {
        vec![request.key]
    };
    let is_group = request.key_type == GROUP;
    if is_group {
        broker.coordinator.ensure_log().await;
    }
    let coordinators = keys.into_iter().map(|key| {
        let found = is_group
            .then(|| group_coordinator(broker, listener, &key))
            .flatten();
        found
            .unwrap_or_else(|| not_found(request.key_type))
            .with_key(key)
    });
    FindCoordinatorResponse::default().with_coordinators(coordinators.collect())
}

fn group_coordinator<F: FileSystem>(
    broker: &Broker<F>,
    listener: Option<&str>,
    group_id: &str,
) -> Option<Coordinator> {
    let leader = broker.coordinator.leader(group_id)?;
    let address = broker.advertised_address(leader, listener)?;
    let found = Coordinator::default()
        .with_node_id(BrokerId(leader))
        .with_error_message(None);
    Some(
        found
            .with_host(text(address.host))
            .with_port(address.port.into()),
    )
}

/// Only a group's error is retriable, so that clients of unsupported features fail at once.
fn not_found(key_type: i8) -> Coordinator {
    let (error, message) = match key_type {
        GROUP => (
            ResponseError::CoordinatorNotAvailable,
            "the group state log has no leader",
        ),
        TRANSACTION => (
            ResponseError::TransactionalIdAuthorizationFailed,
            "transactions are not supported: leave transactional.id unset",
        ),
        SHARE => (
            ResponseError::InvalidRequest,
            "share groups are not supported",
        ),
        _ => (ResponseError::InvalidRequest, "unknown coordinator type"),
    };
    Coordinator::default()
        .with_node_id(BrokerId(-1))
        .with_port(-1)
        .with_error_code(error.code())
        .with_error_message(Some(StrBytes::from_static_str(message)))
}
