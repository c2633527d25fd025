//! `TxnOffsetCommit`: offsets that commit with a transaction.

use kafka_protocol::messages::OffsetCommitResponse;
use sq_coordinator::group::{TransactionalCommit, failed_commit};
use sq_coordinator::transaction::{Producer, Verify};
use sq_protocol::ResponseError;
use sq_protocol::txn_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use sq_security::Principal;

use super::{group, verification_error};
use crate::broker::Broker;

/// The first version that knows `TRANSACTION_ABORTABLE`.
const ABORTABLE_SINCE: i16 = 4;
/// The first version that adds the group to the transaction itself (KIP-890).
const ADDS_GROUP_SINCE: i16 = 5;
/// The first version that tells a stale epoch and a missing group from a wrong generation (KIP-1319).
const GROUP_ERRORS_SINCE: i16 = 6;

pub(crate) async fn commit(
    broker: &Broker,
    user: &Principal,
    version: i16,
    request: &TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let failed = |error| failed_commit(&request.commit, error);
    let stored = store(broker, user, version, request).await;
    TxnOffsetCommitResponse(stored.unwrap_or_else(failed))
}

async fn store(
    broker: &Broker,
    user: &Principal,
    version: i16,
    request: &TxnOffsetCommitRequest,
) -> Result<OffsetCommitResponse, ResponseError> {
    // A producer that the group does not know is verified again, under a token.
    let mut token = None;
    for _ in 0..2 {
        let commit = TransactionalCommit {
            producer_id: request.producer_id,
            number: verify(broker, version, request, token.is_some()).await?,
            request: request.commit.clone(),
            knows_group_errors: version >= GROUP_ERRORS_SINCE,
        };
        let queued =
            broker
                .coordinator
                .submit_as(user, &request.commit.group_id, move |groups, cx| {
                    groups.check_commit_token(cx, &commit, token)?;
                    Ok(groups.commit_in_transaction(cx, &commit))
                });
        match queued.await.response().await? {
            Ok(response) => return Ok(response),
            Err(current) => token = Some(current),
        }
    }
    Err(ResponseError::CoordinatorLoadInProgress)
}

/// Returns the number of the transaction.
async fn verify(
    broker: &Broker,
    version: i16,
    request: &TxnOffsetCommitRequest,
    confirms: bool,
) -> Result<u32, ResponseError> {
    let verify = Verify {
        id: request.transactional_id.to_string(),
        producer: Producer::new(request.producer_id, request.producer_epoch),
        participants: vec![group(&request.commit.group_id)?],
        adds: version >= ADDS_GROUP_SINCE && !confirms,
        confirms,
    };
    match broker.transactions.verify(verify).await {
        Ok(answer) if answer.accepted == [true] => Ok(answer.number),
        refused => {
            let error = verification_error(refused.err(), version >= ABORTABLE_SINCE);
            // Clients retry this code with the same group coordinator.
            Err(error.unwrap_or(ResponseError::CoordinatorLoadInProgress))
        }
    }
}
