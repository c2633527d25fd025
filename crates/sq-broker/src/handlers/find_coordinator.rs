//! `FindCoordinator`: there are none yet.

use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::{BrokerId, FindCoordinatorRequest, FindCoordinatorResponse};
use kafka_protocol::protocol::StrBytes;
use sq_sim::FileSystem;

use super::text;
use crate::broker::Broker;
use crate::protocol::ResponseError;
use crate::util::quote::quote;

/// The first version that asks for several keys at once (KIP-699).
const BATCHED: i16 = 4;

/// The kinds of key.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;

pub(super) fn handle<F: FileSystem>(
    broker: &Broker<F>,
    version: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let keys = if version >= BATCHED {
        request.coordinator_keys
    } else {
        vec![request.key]
    };
    let (error, message) = refusal(request.key_type);
    // Clients ask again and again, and tell nobody why they read nothing.
    if request.key_type == GROUP
        && let Some(left_out) = broker.groups.should_log(broker.clock.now())
    {
        let group = keys.first().map(|key| quote(key)).unwrap_or_default();
        // Who assigns partitions asks as well, and can't be told from who joins.
        tracing::warn!(
            group,
            left_out,
            "a client asks for its group, and there are no consumer groups yet: one that subscribes waits, one that \
             assigns partitions reads from the offsets that it names, and can't commit"
        );
    }
    let coordinators = keys
        .into_iter()
        .map(|key| none(key, error, message))
        .collect();
    FindCoordinatorResponse::default().with_coordinators(coordinators)
}

/// Why there is no coordinator for this kind of key. A group's client goes on asking, so that it
/// finds one once there is one; a transaction's is told at once and for good.
fn refusal(key_type: i8) -> (ResponseError, &'static str) {
    match key_type {
        GROUP => (
            ResponseError::CoordinatorNotAvailable,
            "consumer groups are not there yet: consume by assigning partitions",
        ),
        TRANSACTION => (
            ResponseError::TransactionalIdAuthorizationFailed,
            "transactions are not supported: leave transactional.id unset",
        ),
        SHARE => (
            ResponseError::InvalidRequest,
            "share groups are not supported",
        ),
        _ => (ResponseError::InvalidRequest, "no such kind of coordinator"),
    }
}

fn none(key: StrBytes, error: ResponseError, message: &str) -> Coordinator {
    Coordinator::default()
        .with_key(key)
        .with_node_id(BrokerId(-1))
        .with_port(-1)
        .with_error_code(error.code())
        .with_error_message(Some(text(message)))
}
