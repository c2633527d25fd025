//! Idempotent producers.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::{
    DeleteTopicsRequest, FindCoordinatorRequest, InitProducerIdRequest, ProducerId, TransactionalId,
};
use kafka_protocol::protocol::StrBytes;
use sq_protocol::ResponseError;
use sq_sim::VirtualClock;

use crate::commands;
use crate::support::{Batch, Client, PRODUCE, TestBroker, block_on, code, name, produce};

fn a_new_one() -> InitProducerIdRequest {
    InitProducerIdRequest::default()
        .with_transactional_id(None)
        .with_producer_id(ProducerId(-1))
        .with_producer_epoch(-1)
}

async fn init(client: &mut Client) -> i64 {
    let response = client.call(4, &a_new_one()).await;
    assert_eq!((response.error_code, response.producer_epoch), (0, 0));
    response.producer_id.0
}

#[test]
fn a_retry_gets_the_offset_of_its_first_attempt_also_after_a_restart() {
    block_on(async {
        let mut broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let id = init(&mut client).await;
        assert_eq!(
            client.append("t", Batch::of(5).by(id, 0, 0).bytes()).await,
            0
        );
        for _ in 0..2 {
            assert_eq!(
                client.append("t", Batch::of(5).by(id, 0, 0).bytes()).await,
                0
            );
            assert_eq!(client.end("t").await, 5);
            let gap = client
                .produce("t", Batch::of(1).by(id, 0, 10).bytes())
                .await;
            assert_eq!(
                gap.error_code,
                code(ResponseError::OutOfOrderSequenceNumber)
            );
            broker = broker.restart().await;
            client = broker.client().await;
        }
        assert_eq!(
            client.append("t", Batch::of(1).by(id, 1, 0).bytes()).await,
            5
        );
        let stale = client.produce("t", Batch::of(1).by(id, 0, 5).bytes()).await;
        assert_eq!(stale.error_code, code(ResponseError::InvalidProducerEpoch));
        broker.stop().await;
    });
}

#[test]
fn a_retry_is_deduplicated_across_a_roll() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        assert_eq!(client.create("t", 1, &[("segment.bytes", "1024")]).await, 0);
        let (id, other) = (init(&mut client).await, init(&mut client).await);
        assert_eq!(
            client.append("t", Batch::of(5).by(id, 0, 0).bytes()).await,
            0
        );
        for n in 0..20 {
            client
                .append("t", Batch::of(1).sized(500).by(other, 0, n).bytes())
                .await;
        }
        assert_eq!(
            client.append("t", Batch::of(5).by(id, 0, 0).bytes()).await,
            0
        );
        let broker = broker.restart().await;
        let mut client = broker.client().await;
        assert_eq!(
            client.append("t", Batch::of(5).by(id, 0, 0).bytes()).await,
            0
        );
        assert_eq!(client.end("t").await, 25);
        broker.stop().await;
    });
}

#[test]
fn an_expired_producer_continues_at_its_next_sequence() {
    block_on(async {
        let clock = VirtualClock::new();
        let expiry = Duration::from_mins(10);
        let broker = TestBroker::on(Arc::new(clock.clone()), |config| {
            config.producer_id_expiry = expiry;
        })
        .await;
        let mut client = broker.client_with("t").await;
        let id = init(&mut client).await;
        client.append("t", Batch::of(7).by(id, 0, 0).bytes()).await;
        let gap = client.produce("t", Batch::of(8).by(id, 0, 9).bytes()).await;
        assert_eq!(
            gap.error_code,
            code(ResponseError::OutOfOrderSequenceNumber)
        );
        clock.advance(Duration::from_millis(600_001));
        // The old connection has hit its idle timeout.
        let mut client = broker.client().await;
        assert_eq!(
            client.append("t", Batch::of(8).by(id, 0, 7).bytes()).await,
            7
        );
        broker.stop().await;
    });
}

#[test]
fn a_first_batch_that_is_too_large_is_not_skipped() {
    // Regression: an unknown producer may start at any sequence, so the next pipelined batch was
    // stored. The split and resent first batch was then out of order and lost.
    block_on(async {
        let broker = TestBroker::with(|config| config.topic.max_message_bytes = 1_000).await;
        let mut client = broker.client_with("t").await;
        let id = init(&mut client).await;
        let batch = |records, sequence| Batch::of(records).sized(100).by(id, 0, sequence).bytes();
        for (refused, error) in [
            (batch(20, 0), ResponseError::MessageTooLarge),
            (batch(1, 20), ResponseError::OutOfOrderSequenceNumber),
        ] {
            let response = client.produce("t", refused).await;
            assert_eq!(response.error_code, code(error));
        }
        for (records, sequence) in [(5, 0), (5, 5), (5, 10), (5, 15), (1, 20)] {
            let offset = client.append("t", batch(records, sequence)).await;
            assert_eq!(offset, i64::from(sequence));
        }
        // A single record cannot be split, so no retry is awaited.
        let id = init(&mut client).await;
        let large = Batch::of(1).sized(2_000).by(id, 0, 0).bytes();
        let response = client.produce("t", large).await;
        assert_eq!(response.error_code, code(ResponseError::MessageTooLarge));
        let next = Batch::of(1).by(id, 0, 1).bytes();
        assert_eq!(client.append("t", next).await, 21);
        broker.stop().await;
    });
}

#[test]
fn no_batch_overtakes_one_that_missed_its_topic() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut admin = broker.client().await;
        let id = init(&mut admin).await;
        let batch = |sequence| Batch::of(1).by(id, 0, sequence).bytes();
        // The first batch finds no topic, and then one that is about to be deleted.
        for exists in [false, true] {
            let mut client = broker.client().await;
            assert_eq!(client.produce("t", batch(1)).await.error_code == 0, exists);
            let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);
            admin.call(1, &delete.with_timeout_ms(10_000)).await;
            assert_eq!(admin.create("t", 1, &[]).await, 0);
            client.send(PRODUCE, &produce("t", 0, -1, batch(2))).await;
            assert_eq!(client.receive_frame().await, None);
            assert_eq!(broker.client().await.append("t", batch(1)).await, 0);
        }
        // A partition that does not exist disturbs no other, until it is added.
        let mut client = broker.client().await;
        let second = |sequence| produce("t", 1, -1, batch(sequence));
        client.call(PRODUCE, &second(0)).await;
        assert_eq!(client.append("t", batch(2)).await, 1);
        let address = broker.address;
        let grow = move || commands::sq(address, "topic alter t --partitions 2", "");
        tokio::task::spawn_blocking(grow).await.unwrap().unwrap();
        client.send(PRODUCE, &second(1)).await;
        assert_eq!(client.receive_frame().await, None);
        broker.stop().await;
    });
}

#[test]
fn no_id_is_given_out_twice() {
    block_on(async {
        let mut broker = TestBroker::start().await;
        let mut seen = std::collections::BTreeSet::new();
        for _ in 0..3 {
            let mut client = broker.client().await;
            for _ in 0..3 {
                assert!(seen.insert(init(&mut client).await));
            }
            broker = broker.restart().await;
        }
        // A client that sends its old id gets a new one, as in Kafka.
        let mut client = broker.client().await;
        let had = *seen.first().unwrap();
        let request = a_new_one()
            .with_producer_id(ProducerId(had))
            .with_producer_epoch(3);
        let response = client.call(4, &request).await;
        assert_eq!((response.error_code, response.producer_epoch), (0, 0));
        assert!(seen.insert(response.producer_id.0));
        // An id without an epoch is invalid.
        let response = client.call(4, &request.with_producer_epoch(-1)).await;
        assert_eq!(response.error_code, code(ResponseError::InvalidRequest));
        broker.stop().await;
    });
}

#[test]
fn a_transactional_id_has_a_coordinator_and_keeps_its_producer_id() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        let key = StrBytes::from_static_str("tx");
        for version in 1..=6 {
            let request = FindCoordinatorRequest::default().with_key_type(1);
            let node_id = if version < 4 {
                client
                    .call(version, &request.with_key(key.clone()))
                    .await
                    .node_id
            } else {
                let request = request.with_coordinator_keys(vec![key.clone()]);
                client.call(version, &request).await.coordinators[0].node_id
            };
            assert_eq!(node_id.0, 1);
        }
        let request = a_new_one().with_transactional_id(Some(TransactionalId(key)));
        let too_long = client
            .call(0, &request.clone().with_transaction_timeout_ms(900_001))
            .await;
        assert_eq!(
            too_long.error_code,
            code(ResponseError::InvalidTransactionTimeout)
        );
        let request = request.with_transaction_timeout_ms(900_000);
        let first = client.call(0, &request).await;
        for version in 1..=5 {
            let next = client.call(version, &request).await;
            assert_eq!(
                (next.producer_id, next.producer_epoch),
                (first.producer_id, version)
            );
        }
        broker.stop().await;
    });
}
