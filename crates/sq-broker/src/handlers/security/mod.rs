//! User and ACL administration, and SASL requests outside a login.

pub(crate) mod acls;
pub(crate) mod users;

use kafka_protocol::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};
use sq_meta::{AccessChange, Operation, ProposeError};
use sq_protocol::ResponseError;
use sq_security::acl::MAX_ENTRIES;

use super::admin::{Deadline, Refusal, invalid_request};
use crate::broker::Broker;

/// Limit on user names, principals, resource names and salts.
const MAX_FIELD_BYTES: usize = 4_096;

pub(super) fn unexpected_handshake() -> SaslHandshakeResponse {
    SaslHandshakeResponse::default().with_error_code(ResponseError::IllegalSaslState.code())
}

pub(super) fn unexpected_authenticate() -> SaslAuthenticateResponse {
    let message = "the connection is already authenticated, or its listener does not use SASL";
    SaslAuthenticateResponse::default()
        .with_error_code(ResponseError::IllegalSaslState.code())
        .with_error_message(Some(message.into()))
}

fn check_length(field: &str, len: usize) -> Result<(), String> {
    if (1..=MAX_FIELD_BYTES).contains(&len) {
        return Ok(());
    }
    Err(format!(
        "the {field} must have 1 to {MAX_FIELD_BYTES} bytes"
    ))
}

fn check_capacity(entries: &str, count: usize) -> Result<(), Refusal> {
    if count <= MAX_ENTRIES {
        return Ok(());
    }
    Err((
        ResponseError::PolicyViolation,
        format!("a cluster holds at most {MAX_ENTRIES} {entries}"),
    ))
}

/// Waits for every change that the cluster has committed. A deletion that is planned from stale
/// metadata would find nothing, and leave the user or ACL in force.
async fn catch_up(broker: &Broker) -> Result<(), Refusal> {
    let settled = broker.meta.await_committed().await;
    settled.map_err(|error| (ResponseError::RequestTimedOut, error.to_string()))
}

/// Applies all changes or none.
async fn commit(broker: &Broker, changes: Vec<AccessChange>) -> Result<(), Refusal> {
    if changes.is_empty() {
        return Ok(());
    }
    let proposal = async {
        match broker.meta.propose(Operation::ChangeAccess(changes)).await {
            Ok(_) => Ok(()),
            Err(ProposeError::Rejected(error)) => {
                Err(invalid_request(format!("{error}; split the request")))
            }
            Err(error) => Err((ResponseError::KafkaStorageError, error.to_string())),
        }
    };
    Deadline::new(broker, 0).run(proposal).await
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit(
        "User name, principal or ACL resource name, bytes",
        MAX_FIELD_BYTES,
    );
    sq_util::testing::assert_limit("ACLs, and SCRAM credentials, per cluster", MAX_ENTRIES);
}
