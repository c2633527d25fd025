//! Transactions on one broker, over the wire.

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{ApiVersionsRequest, ListOffsetsRequest};
use sq_protocol::ResponseError as E;

use crate::support::stateful::{Producer, keyed, words};
use crate::support::{Client, FETCH, TestBroker, block_on, eventually, fetch, name};

const MINUTE_MS: i32 = 60_000;
const SMALL_SEGMENTS: [(&str, &str); 2] = [("segment.bytes", "1024"), ("retention.ms", "-1")];

async fn committed_offset_for(client: &mut Client, timestamp: i64) -> i64 {
    let partition = ListOffsetsPartition::default().with_timestamp(timestamp);
    let topic = ListOffsetsTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![partition]);
    let request = ListOffsetsRequest::default()
        .with_isolation_level(1)
        .with_topics(vec![topic]);
    client.call(7, &request).await.topics[0].partitions[0].offset
}

#[test]
fn records_and_offsets_appear_with_the_commit_and_never_after_an_abort() {
    for version in [1, 2] {
        block_on(async {
            let broker = TestBroker::start().await;
            let mut client = broker.client_with("t").await;
            client.create("u", 1, &[]).await;
            let mut producer = Producer::init(&mut client, "p", version, MINUTE_MS).await;
            producer.send(&mut client, "t", "a=1").await;
            producer.send(&mut client, "u", "b=1").await;
            producer.send_offset(&mut client, 5).await;
            client.append("t", keyed("plain=1", 2_000).finish()).await;

            // The open transaction survives a restart, and starts at offset 0.
            let broker = broker.restart().await;
            let mut client = broker.client().await;
            assert_eq!(client.end("t").await, 2);
            let held = client.fetch_at("t", 0, true, 1 << 20).await;
            assert_eq!(
                (
                    held.error_code,
                    held.last_stable_offset,
                    held.records.unwrap().len()
                ),
                (0, 0, 0)
            );
            assert_eq!(committed_offset_for(&mut client, -1).await, 0);
            assert_eq!(committed_offset_for(&mut client, 2_000).await, -1);
            assert_eq!(
                client.group_offset(true).await,
                (E::UnstableOffsetCommit.code(), -1)
            );
            assert_eq!(client.group_offset(false).await, (0, -1));

            // The marker is smaller than `min_bytes`, and wakes the fetch all the same.
            let mut waiting = broker.client().await;
            let request = fetch("t", 0, 0)
                .with_isolation_level(1)
                .with_min_bytes(150)
                .with_max_wait_ms(300_000);
            waiting.send(FETCH, &request).await;
            assert_eq!(producer.end(&mut client, true).await, 0);
            let (_, woken) = waiting
                .receive::<kafka_protocol::messages::FetchRequest>(FETCH)
                .await;
            assert_eq!(woken.responses[0].partitions[0].last_stable_offset, 3);
            assert_eq!(client.group_offset(true).await, (0, 5));

            producer.send(&mut client, "t", "a=2").await;
            producer.send_offset(&mut client, 6).await;
            assert_eq!(producer.end(&mut client, false).await, 0);
            client.expect_words("t", "0:a=1 1:plain=1").await;
            client.expect_words("u", "0:b=1").await;
            assert_eq!(client.group_offset(true).await, (0, 5));
            let all = client.consume("t", 0, false, 1 << 20).await.unwrap();
            assert_eq!(words(&all), "0:a=1 1:plain=1 3:a=2");
        });
    }
}

#[test]
fn batches_outside_a_transaction_and_fenced_producers_are_refused() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        let mut old = Producer::init(&mut client, "p", 1, MINUTE_MS).await;
        assert_eq!(
            old.send_only(&mut client, "t", "a=0").await,
            E::InvalidTxnState.code()
        );
        old.send(&mut client, "t", "a=1").await;
        old.end(&mut client, false).await;
        assert_eq!(
            old.send_only(&mut client, "t", "a=2").await,
            E::InvalidTxnState.code()
        );
        assert_eq!(old.end(&mut client, true).await, E::InvalidTxnState.code());

        old.send(&mut client, "t", "a=3").await;
        let mut new = Producer::init(&mut client, "p", 2, MINUTE_MS).await;
        assert_eq!(
            old.send_only(&mut client, "t", "a=4").await,
            E::InvalidProducerEpoch.code()
        );
        assert_eq!(old.end(&mut client, true).await, E::ProducerFenced.code());
        new.send(&mut client, "t", "a=5").await;
        let mut late = new.clone();
        new.end(&mut client, true).await;
        assert_eq!(
            late.send_only(&mut client, "t", "a=6").await,
            E::InvalidProducerEpoch.code()
        );
        client.expect_words("t", "4:a=5").await;
        assert_eq!(committed_offset_for(&mut client, -1).await, 6);
    });
}

#[test]
fn a_timeout_or_a_deleted_topic_leaves_no_transaction_hanging() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        client.create("u", 1, &[]).await;
        let mut producer = Producer::init(&mut client, "p", 1, MINUTE_MS).await;
        producer.send(&mut client, "u", "a=1").await;
        producer.send(&mut client, "t", "a=1").await;
        let topics = &broker.inner().topics;
        topics
            .delete(topics.current().by_name("u").unwrap().record.id)
            .await
            .unwrap();
        assert_eq!(producer.end(&mut client, true).await, 0);

        // The batch is refused if the timeout comes first, and aborted otherwise.
        let mut slow = Producer::init(&mut client, "p", 2, 50).await;
        slow.send_only(&mut client, "t", "a=2").await;
        eventually("the abort", async || {
            committed_offset_for(&mut client, -1).await > 2
        })
        .await;
        assert_eq!(slow.end(&mut client, true).await, E::ProducerFenced.code());
        client.expect_words("t", "0:a=1").await;
    });
}

#[test]
fn aborted_records_stay_hidden_from_any_offset_in_the_live_log_and_the_archive() {
    block_on(async {
        let mut broker = TestBroker::start().await;
        let mut client = broker.client().await;
        client.create("t", 1, &SMALL_SEGMENTS).await;
        let mut long = Producer::init(&mut client, "long", 1, MINUTE_MS).await;
        let mut short = Producer::init(&mut client, "short", 2, MINUTE_MS).await;
        // The second round takes the partition above its limit of aborted ranges.
        for round in 1..=2 {
            for n in 0..18 {
                long.send(&mut client, "t", "no=1").await;
                short
                    .send(&mut client, "t", if n % 3 == 0 { "yes=1" } else { "no=1" })
                    .await;
                short.end(&mut client, n % 3 == 0).await;
            }
            long.end(&mut client, false).await;
            if round == 2 {
                let has_archive = || {
                    broker
                        .inner()
                        .topics
                        .current()
                        .by_name("t")
                        .unwrap()
                        .partitions()[0]
                        .reader_now()
                        .unwrap()
                        .start_offset()
                        > 0
                };
                eventually("the offload", async || has_archive()).await;
            }
            broker = broker.restart().await;
            client = broker.client().await;
            let end = client.end("t").await;
            let mut expected = client.consume("t", 0, false, 1 << 20).await.unwrap();
            assert_eq!(expected.len(), round * 36);
            expected.retain(|record| record.key.as_deref() == Some(b"yes"));
            for offset in (0..end).step_by(5) {
                expected.retain(|record| record.offset >= offset);
                let max_bytes = if offset % 2 == 0 { 1 << 20 } else { 200 };
                assert_eq!(
                    client.consume("t", offset, true, max_bytes).await.unwrap(),
                    expected
                );
            }
        }
    });
}

#[test]
fn transaction_version_2_is_advertised_to_the_clients_that_can_read_it() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        let request = ApiVersionsRequest::default()
            .with_client_software_name("test".into())
            .with_client_software_version("1".into());
        for version in [3, 4] {
            let response = client.call(version, &request).await;
            let feature = &response.finalized_features[0];
            assert_eq!(
                (feature.name.as_str(), feature.max_version_level),
                ("transaction.version", 2)
            );
            assert!(response.finalized_features_epoch >= 0);
            let mut supported = response.supported_features.iter();
            assert_eq!(supported.any(|f| f.min_version == 0), version == 4);
        }
    });
}
