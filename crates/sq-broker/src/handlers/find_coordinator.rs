//! `FindCoordinator`: names the leader of the state log partition that holds a group or a
//! transactional id.

use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};
use sq_protocol::ResponseError;

use super::text;
use crate::broker::Broker;

/// The first version that asks for several keys at once (KIP-699).
pub(super) const BATCHED: i16 = 4;

/// Key types.
const GROUP: i8 = 0;
pub(super) const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;

pub(super) async fn handle(
    broker: &Broker,
    listener: Option<&str>,
    version: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let keys = if version >= BATCHED {
        request.coordinator_keys
    } else {
        vec![request.key]
    };
    match request.key_type {
        GROUP => broker.coordinator.ensure_log().await,
        TRANSACTION => broker.transactions.ensure_log().await,
        _ => {}
    }
    let coordinators = keys.into_iter().map(|key| {
        let found = locate(broker, listener, request.key_type, &key);
        found
            .unwrap_or_else(|| not_found(request.key_type))
            .with_key(key)
    });
    FindCoordinatorResponse::default().with_coordinators(coordinators.collect())
}

fn locate(broker: &Broker, listener: Option<&str>, key_type: i8, key: &str) -> Option<Coordinator> {
    let leader = match key_type {
        GROUP => broker.coordinator.leader(key)?,
        TRANSACTION => broker.transactions.leader(key)?,
        _ => return None,
    };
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

/// The errors for unsupported features are not retriable, so that their clients fail at once.
fn not_found(key_type: i8) -> Coordinator {
    let (error, message) = match key_type {
        GROUP => (
            ResponseError::CoordinatorNotAvailable,
            "the group state log has no leader",
        ),
        TRANSACTION => (
            ResponseError::CoordinatorNotAvailable,
            "the transaction state log has no leader",
        ),
        SHARE => (
            ResponseError::InvalidRequest,
            "the group's coordinator stores the state of a share group",
        ),
        _ => (ResponseError::InvalidRequest, "unknown coordinator type"),
    };
    Coordinator::default()
        .with_node_id(BrokerId(-1))
        .with_port(-1)
        .with_error_code(error.code())
        .with_error_message(Some(text(message)))
}
