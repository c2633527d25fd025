//! Request execution and response order.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::{
    ApiVersionsRequest, CreateTopicsRequest, DeleteTopicsRequest, FetchRequest, ProduceRequest,
};
use kafka_protocol::protocol::StrBytes;
use sq_sim::VirtualClock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{
    Batch, CREATE_TOPICS, FETCH, PRODUCE, TestBroker, block_on, encode, eventually, expect_done,
    fetch, name, new_topic, produce,
};

/// A fetch with the maximum wait.
fn patient_fetch(topic: &str) -> FetchRequest {
    fetch(topic, 0, 0).with_max_wait_ms(i32::MAX)
}

#[test]
fn a_waiting_fetch_does_not_block_later_requests() {
    block_on(async {
        // The clock never advances, so no wait times out.
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |_| {}).await;
        let mut waiting = broker.client_with("quiet").await;
        let mut other = broker.client_with("loud").await;

        let first = waiting.send(FETCH, &patient_fetch("quiet")).await;
        let second = waiting
            .send(PRODUCE, &produce("loud", 0, -1, Batch::of(3).bytes()))
            .await;
        let create = CreateTopicsRequest::default().with_topics(vec![new_topic("later", 1, &[])]);
        let third = waiting.send(CREATE_TOPICS, &create).await;

        // The later requests execute while the first response is still pending.
        eventually("the batch is stored", async || other.end("loud").await == 3).await;
        let exists = async || other.describe("later").await.error_code == 0;
        eventually("the topic is created", exists).await;
        let mut nothing = [0; 1];
        assert!(
            waiting.stream.try_read(&mut nothing).is_err(),
            "an answer came out of order"
        );

        other.append("quiet", Batch::of(1).bytes()).await;
        let (id, fetched) = waiting.receive::<FetchRequest>(FETCH).await;
        assert_eq!(id, first);
        assert!(fetched.responses[0].partitions[0].records.is_some());
        assert_eq!(waiting.receive::<ProduceRequest>(PRODUCE).await.0, second);
        assert_eq!(
            waiting
                .receive::<CreateTopicsRequest>(CREATE_TOPICS)
                .await
                .0,
            third
        );
        broker.stop().await;
    });
}

#[test]
fn pipelined_requests_are_stored_and_answered_in_order() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let mut ids = Vec::new();
        for n in 0..200 {
            let batch = Batch::of(1 + n % 3).bytes();
            ids.push(client.send(PRODUCE, &produce("t", 0, -1, batch)).await);
        }
        let mut next = 0;
        for (n, id) in ids.into_iter().enumerate() {
            let (answered, response) = client.receive::<ProduceRequest>(PRODUCE).await;
            assert_eq!(answered, id);
            assert_eq!(
                response.responses[0].partition_responses[0].base_offset,
                next
            );
            next += i64::try_from(1 + n % 3).unwrap();
        }
        assert_eq!(client.end("t").await, next);
        broker.stop().await;
    });
}

#[test]
fn acks_0_gets_no_response_and_keeps_its_order() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        for _ in 0..5 {
            client
                .send(PRODUCE, &produce("t", 0, 0, Batch::of(2).bytes()))
                .await;
        }
        assert_eq!(client.append("t", Batch::of(1).bytes()).await, 10);
        broker.stop().await;
    });
}

#[test]
fn list_offsets_sees_earlier_produces_on_its_connection() {
    // Regression: the batch was only queued, so the lookup usually returned the previous end offset.
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        for end in (3..=60).step_by(3) {
            client
                .send(PRODUCE, &produce("t", 0, 0, Batch::of(3).bytes()))
                .await;
            assert_eq!(client.end("t").await, end);
        }
        broker.stop().await;
    });
}

#[test]
fn pipelined_requests_see_earlier_topic_changes() {
    // Regression: a topic's deletion and re-creation could be reordered, and a later batch was
    // acknowledged by the old topic and lost.
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);
        let create = CreateTopicsRequest::default().with_topics(vec![new_topic("t", 1, &[])]);
        let batch = produce("t", 0, -1, Batch::of(2).bytes());
        for _ in 0..20 {
            client.send(3, &delete).await;
            client.send(CREATE_TOPICS, &create).await;
            client.send(PRODUCE, &batch).await;
            let (_, deleted) = client.receive::<DeleteTopicsRequest>(3).await;
            assert_eq!(deleted.responses[0].error_code, 0);
            let (_, created) = client.receive::<CreateTopicsRequest>(CREATE_TOPICS).await;
            assert_eq!(created.topics[0].error_code, 0);
            let (_, produced) = client.receive::<ProduceRequest>(PRODUCE).await;
            assert_eq!(produced.responses[0].partition_responses[0].error_code, 0);
            assert_eq!(client.end("t").await, 2);
        }
        broker.stop().await;
    });
}

#[test]
fn a_half_closed_connection_gets_its_pending_responses() {
    // Half-closed connections are rare but legal. Pending requests are answered, and a waiting fetch returns at once.
    block_on(async {
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |_| {}).await;
        let mut client = broker.client_with("quiet").await;
        client.send(FETCH, &patient_fetch("quiet")).await;
        client
            .send(PRODUCE, &produce("quiet", 0, -1, Batch::of(1).bytes()))
            .await;
        tokio::io::AsyncWriteExt::shutdown(&mut client.stream)
            .await
            .unwrap();
        client.receive::<FetchRequest>(FETCH).await;
        let (_, produced) = client.receive::<ProduceRequest>(PRODUCE).await;
        assert_eq!(produced.responses[0].partition_responses[0].error_code, 0);
        assert!(client.receive_frame().await.is_none());
        broker.stop().await;
    });
}

#[test]
fn shutdown_answers_waiting_fetches_and_keeps_acknowledged_records() {
    block_on(async {
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |_| {}).await;
        let mut waiting = broker.client_with("quiet").await;
        let mut other = broker.client_with("loud").await;
        waiting.send(FETCH, &patient_fetch("quiet")).await;
        // Once the following batch is visible to another client, the fetch has started.
        waiting
            .send(PRODUCE, &produce("loud", 0, -1, Batch::of(3).bytes()))
            .await;
        while other.end("loud").await < 3 {}
        broker.begin_stop();
        let (_, fetched) = waiting.receive::<FetchRequest>(FETCH).await;
        assert_eq!(fetched.responses[0].partitions[0].error_code, 0);
        assert_eq!(
            waiting
                .receive::<ProduceRequest>(PRODUCE)
                .await
                .1
                .responses
                .len(),
            1
        );
        assert!(waiting.receive_frame().await.is_none());
        let broker = broker.restart().await;
        assert_eq!(broker.client().await.end("loud").await, 3);
        broker.stop().await;
    });
}

/// Closing a socket with unread input discards the responses in transit.
#[test]
fn shutdown_delivers_responses_despite_unread_input() {
    block_on(async {
        let broker = TestBroker::on(Arc::new(VirtualClock::new()), |_| {}).await;
        let mut client = broker.client_with("quiet").await;
        let mut other = broker.client_with("t").await;
        other.append("t", Batch::of(1).sized(400_000).bytes()).await;
        client.send(FETCH, &fetch("t", 0, 0)).await;
        client.send(FETCH, &patient_fetch("quiet")).await;
        // Enough to fill the in-flight limit, plus the last request that is read.
        let more = encode(FETCH, 0, &fetch("quiet", 0, 0)).repeat(256);
        client.stream.write_all(&more).await.unwrap();
        client
            .send(PRODUCE, &produce("t", 0, -1, Batch::of(1).bytes()))
            .await;
        while other.end("t").await < 2 {}
        client.stream.write_all(&more).await.unwrap();
        broker.stop().await;
        let mut answers = Vec::new();
        client.stream.read_to_end(&mut answers).await.unwrap();
        assert!(answers.len() > 400_000);
    });
}

#[test]
fn a_slow_reader_does_not_block_other_clients() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut slow = broker.client_with("t").await;
        let batch = Batch::of(1).sized(900_000).bytes();
        for _ in 0..4 {
            slow.append("t", batch.clone()).await;
        }
        // Responses of 3.6 MB each, which are never read.
        for _ in 0..20 {
            slow.send(FETCH, &fetch("t", 0, 0).with_max_bytes(4 << 20))
                .await;
        }
        let mut other = broker.client().await;
        for n in 0..50 {
            let append = other.append("t", Batch::of(1).bytes());
            assert_eq!(expect_done("others are served", append).await, 4 + n);
        }
        for _ in 0..20 {
            slow.receive::<FetchRequest>(FETCH).await;
        }
        broker.stop().await;
    });
}

#[test]
fn many_connections_and_partitions_work_side_by_side() {
    block_on(async {
        let broker = TestBroker::start().await;
        assert_eq!(broker.client().await.create("t", 32, &[]).await, 0);
        let mut tasks = tokio::task::JoinSet::new();
        for partition in 0..32 {
            let mut client = broker.client().await;
            tasks.spawn(async move {
                for n in 0..20 {
                    let request = produce("t", partition, -1, Batch::of(1).bytes());
                    let response = client.call(PRODUCE, &request).await;
                    assert_eq!(response.responses[0].partition_responses[0].base_offset, n);
                }
            });
        }
        while let Some(outcome) = tasks.join_next().await {
            outcome.unwrap();
        }
        broker.stop().await;
    });
}

#[test]
fn an_unsupported_api_versions_request_can_be_retried() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        let request = ApiVersionsRequest::default()
            .with_client_software_name(StrBytes::from_static_str("test"))
            .with_client_software_version(StrBytes::from_static_str("1.0"));
        // Only the header says version 127; the body of a future version is unknown.
        let mut frame = crate::support::encode(3, 77, &request).to_vec();
        frame[6..8].copy_from_slice(&127_i16.to_be_bytes());
        tokio::io::AsyncWriteExt::write_all(&mut client.stream, &frame)
            .await
            .unwrap();
        let (id, response) = client.receive::<ApiVersionsRequest>(0).await;
        assert_eq!((id, response.error_code), (77, 35));
        for version in [0, 3, 4] {
            let response = client.call(version, &request).await;
            assert_eq!(response.error_code, 0);
            assert!(
                response
                    .api_keys
                    .iter()
                    .any(|api| api.api_key == 0 && api.min_version == 0)
            );
        }
        broker.stop().await;
    });
}

#[test]
fn a_fetch_returns_available_records_after_max_wait() {
    block_on(async {
        let clock = VirtualClock::new();
        let broker = TestBroker::on(Arc::new(clock.clone()), |_| {}).await;
        let mut client = broker.client_with("quiet").await;
        client.append("quiet", Batch::of(1).bytes()).await;
        let request = fetch("quiet", 0, 0)
            .with_max_wait_ms(500)
            .with_min_bytes(1 << 20);
        client.send(FETCH, &request).await;
        let answered = client.receive::<FetchRequest>(FETCH);
        let mut answered = std::pin::pin!(answered);
        // Advance the clock in small steps. The response must take at least half a second.
        let mut elapsed = Duration::ZERO;
        let (_, response) = loop {
            tokio::select! {
                biased;
                answer = &mut answered => break answer,
                () = tokio::task::yield_now() => {
                    clock.advance(Duration::from_millis(1));
                    elapsed += Duration::from_millis(1);
                }
            }
        };
        assert!(elapsed >= Duration::from_millis(500), "{elapsed:?}");
        let records = &response.responses[0].partitions[0].records;
        assert_eq!(
            crate::support::values(records.clone()).len(),
            1,
            "with what there is"
        );
        broker.stop().await;
    });
}
