//! `InitProducerId`: an id for an idempotent or transactional producer (KIP-98, KIP-360).

use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProducerId};
use sq_coordinator::transaction::{Init, Producer};
use sq_protocol::ResponseError;
use sq_security::Principal;

use super::{known_to_client, with_producer_id};
use crate::broker::Broker;

/// How long a request waits for the controller before the client is asked to retry.
const CONTROLLER_WAIT: std::time::Duration = std::time::Duration::from_secs(2);

const NO_ID: i64 = -1;
const NO_EPOCH: i16 = -1;

/// The first version that knows `PRODUCER_FENCED` (KIP-588).
const FENCED_SINCE: i16 = 4;

pub(crate) async fn handle(
    broker: &Broker,
    user: &Principal,
    version: i16,
    request: &InitProducerIdRequest,
) -> InitProducerIdResponse {
    let response = InitProducerIdResponse::default();
    match next_producer(broker, user, request).await {
        Ok(producer) => response
            .with_producer_id(ProducerId(producer.id))
            .with_producer_epoch(producer.epoch()),
        Err(error) => response
            .with_error_code(known_to_client(error, version >= FENCED_SINCE).code())
            .with_producer_id(ProducerId(NO_ID))
            .with_producer_epoch(NO_EPOCH),
    }
}

async fn next_producer(
    broker: &Broker,
    user: &Principal,
    request: &InitProducerIdRequest,
) -> Result<Producer, ResponseError> {
    let has_id = request.producer_id.0 != NO_ID;
    let has_epoch = request.producer_epoch != NO_EPOCH;
    if has_id != has_epoch {
        return Err(ResponseError::InvalidRequest);
    }
    let init = Init {
        timeout_ms: request.transaction_timeout_ms,
        current: has_id.then(|| Producer::new(request.producer_id.0, request.producer_epoch)),
    };
    match &request.transactional_id {
        Some(id) if id.is_empty() => Err(ResponseError::InvalidRequest),
        Some(id) => {
            with_producer_id(broker, user, id, move |all, cx, id, unused| {
                all.init(cx, id, init, unused)
            })
            .await
        }
        // As in Kafka, a non-transactional client gets a new id even if it sends its old one. It
        // bumps its own epoch locally.
        None => Ok(Producer::new(allocate(broker).await?, 0)),
    }
}

pub(super) async fn allocate(broker: &Broker) -> Result<i64, ResponseError> {
    let next = tokio::select! {
        biased;
        next = broker.producer_ids.next() => next,
        () = broker.clock.sleep(CONTROLLER_WAIT), if broker.cluster().is_some() => {
            return Err(ResponseError::CoordinatorLoadInProgress);
        }
    };
    next.map_err(|error| {
        tracing::error!(%error, "failed to allocate a producer id");
        // As in Kafka. Clients retry this error without a coordinator lookup.
        ResponseError::CoordinatorLoadInProgress
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sq_sim::SystemClock;

    use super::*;
    use crate::testing::{block_on, disk, failing_metadata, new_topic, try_start_with};

    #[test]
    fn a_metadata_outage_returns_coordinator_load_in_progress() {
        // Regression: on COORDINATOR_NOT_AVAILABLE the Java producer looked up a transaction
        // coordinator, and its sender thread threw a NullPointerException.
        block_on(async {
            let fs = disk(1).await;
            let broker = try_start_with(&fs, 1, Arc::new(SystemClock), |_| {}).await;
            let broker = broker.unwrap();
            broker.topics.create(new_topic("t")).await.unwrap();
            let request = InitProducerIdRequest::default().with_transactional_id(None);
            fs.inject(failing_metadata());
            let response = handle(&broker, &Principal::anonymous(), 4, &request).await;
            let again = ResponseError::CoordinatorLoadInProgress.code();
            assert_eq!(response.error_code, again);
            fs.clear_faults();
            assert_eq!(
                handle(&broker, &Principal::anonymous(), 4, &request)
                    .await
                    .error_code,
                0
            );
            broker.close().await;
        });
    }
}
