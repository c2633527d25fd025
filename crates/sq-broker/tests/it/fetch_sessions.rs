//! Fetch sessions (KIP-227), and repeated full fetches on one connection.

use std::collections::BTreeSet;
use std::sync::Arc;

use kafka_protocol::messages::alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::fetch_request::ForgottenTopic;
use kafka_protocol::messages::{
    AlterConfigsRequest, DeleteTopicsRequest, FetchRequest, FetchResponse,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::ResponseError;
use sq_sim::VirtualClock;

use crate::support::{
    Batch, Client, PRODUCE, TestBroker, block_on, code, eventually, expect_done, fetch,
    fetch_partition, name, produce, values,
};

/// A long poll of `t` at these partitions and offsets.
fn poll((id, epoch): (i32, i32), partitions: &[(i32, i64)]) -> FetchRequest {
    let mut request = fetch("t", 0, 0).with_max_wait_ms(600_000);
    let partitions = partitions.iter();
    request.topics[0].partitions = partitions
        .map(|(partition, offset)| fetch_partition(*partition, *offset, 1 << 20))
        .collect();
    request.with_session_id(id).with_session_epoch(epoch)
}

/// Each partition's index, error, high watermark and number of records.
fn summary(response: &FetchResponse) -> Vec<(i32, i16, i64, usize)> {
    assert_eq!(response.error_code, 0);
    let partitions = response.responses.iter().flat_map(|t| &t.partitions);
    partitions
        .map(|p| {
            let records = values(p.records.clone()).len();
            (p.partition_index, p.error_code, p.high_watermark, records)
        })
        .collect()
}

async fn append(client: &mut Client, partition: i32) {
    let request = produce("t", partition, -1, Batch::of(1).bytes());
    let response = client.call(PRODUCE, &request).await;
    assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
}

/// A broker whose clock stands still, so that only wake-ups end a fetch.
async fn start(partitions: i32) -> (TestBroker, Client, Client) {
    let broker = TestBroker::on(Arc::new(VirtualClock::new()), |_| {}).await;
    let (mut producer, consumer) = (broker.client().await, broker.client().await);
    assert_eq!(producer.create("t", partitions, &[]).await, 0);
    for partition in 0..partitions {
        append(&mut producer, partition).await;
    }
    (broker, producer, consumer)
}

#[test]
fn an_incremental_response_names_only_partitions_with_news() {
    block_on(async {
        let (broker, mut producer, mut consumer) = start(3).await;
        let full = consumer.call(12, &poll((0, 0), &[(0, 0), (1, 1)])).await;
        assert_eq!(summary(&full), [(0, 0, 1, 1), (1, 0, 1, 0)]);
        let id = full.session_id;
        assert_ne!(id, 0);

        // Partition 1 is not named again, and still wakes the fetch.
        consumer.send(12, &poll((id, 1), &[(0, 1)])).await;
        append(&mut producer, 1).await;
        let (_, woken) = consumer.receive::<FetchRequest>(12).await;
        assert_eq!(
            (summary(&woken), woken.session_id),
            (vec![(1, 0, 2, 1)], id)
        );

        // One is forgotten, and one is added.
        append(&mut producer, 0).await;
        append(&mut producer, 1).await;
        let forgotten = ForgottenTopic::default()
            .with_topic(name("t"))
            .with_partitions(vec![1]);
        let request = poll((id, 2), &[(2, 1)]).with_forgotten_topics_data(vec![forgotten]);
        let mut changed = summary(&consumer.call(12, &request).await);
        changed.sort_unstable();
        assert_eq!(changed, [(0, 0, 2, 1), (2, 0, 1, 0)]);

        let idle = poll((id, 3), &[(0, 2)]).with_max_wait_ms(0);
        assert_eq!(summary(&consumer.call(12, &idle).await), []);

        let rest = ForgottenTopic::default()
            .with_topic(name("t"))
            .with_partitions(vec![0, 2]);
        let request = poll((id, 4), &[]).with_forgotten_topics_data(vec![rest]);
        let ended = consumer.call(12, &request).await;
        assert_eq!((ended.error_code, ended.session_id), (0, 0));
        broker.stop().await;
    });
}

#[test]
fn a_wrong_session_epoch_or_version_ends_the_session() {
    use ResponseError::{FetchSessionIdNotFound as NotFound, *};
    block_on(async {
        let (broker, mut other, mut consumer) = start(1).await;
        for (version, wrong_id, epoch, error) in [
            (12, 1, 1, NotFound),
            (12, 0, 2, InvalidFetchSessionEpoch),
            (13, 0, 1, FetchSessionTopicIdError),
        ] {
            let id = consumer.call(12, &poll((0, 0), &[(0, 0)])).await.session_id;
            let next = poll((id, 1), &[]);
            assert_eq!(other.call(12, &next).await.error_code, code(NotFound));
            let wrong = poll((id + wrong_id, epoch), &[]).with_topics(Vec::new());
            let response = consumer.call(version, &wrong).await;
            assert_eq!((response.error_code, response.session_id), (code(error), 0));
            assert_eq!(consumer.call(12, &next).await.error_code, code(NotFound));
        }
        broker.stop().await;
    });
}

#[test]
fn a_session_follows_a_topic_that_is_created_again() {
    block_on(async {
        let (broker, mut producer, mut consumer) = start(1).await;
        let id = consumer.call(12, &poll((0, 0), &[(0, 0)])).await.session_id;
        let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);
        producer.call(3, &delete.with_timeout_ms(10_000)).await;
        let gone = consumer.call(12, &poll((id, 1), &[])).await;
        let unknown = code(ResponseError::UnknownTopicOrPartition);
        assert_eq!(summary(&gone), [(0, unknown, -1, 0)]);

        assert_eq!(producer.create("t", 1, &[]).await, 0);
        producer.end("t").await;
        consumer.send(12, &poll((id, 2), &[])).await;
        append(&mut producer, 0).await;
        let (_, woken) = consumer.receive::<FetchRequest>(12).await;
        assert_eq!(summary(&woken), [(0, 0, 1, 1)]);
        broker.stop().await;
    });
}

#[test]
fn a_full_fetch_does_not_depend_on_the_connections_earlier_ones() {
    block_on(async {
        let (broker, mut producer, mut consumer) = start(12).await;
        let (mut rng, mut ends) = (StdRng::seed_from_u64(1), [1_usize; 12]);
        for round in 0..150 {
            let changed = rng.random_range(0..12);
            append(&mut producer, changed).await;
            ends[usize::try_from(changed).unwrap()] += 1;
            // Any subset in any order, with repeats. Most are at their end, and one has a record.
            let mut asked = vec![(changed, ends[usize::try_from(changed).unwrap()] - 1)];
            for _ in 0..rng.random_range(0..30) {
                let partition = rng.random_range(0..12);
                let behind = usize::from(partition == changed || rng.random_bool(0.1));
                let at = rng.random_range(0..=asked.len());
                asked.insert(
                    at,
                    (
                        partition,
                        ends[usize::try_from(partition).unwrap()] - behind,
                    ),
                );
            }
            let mut first = BTreeSet::new();
            let wire = |offset: usize| i64::try_from(offset).unwrap();
            let expected: Vec<_> = (asked.iter())
                .filter(|(partition, _)| first.insert(*partition))
                .map(|&(partition, _)| {
                    let (_, offset) = asked.iter().rfind(|last| last.0 == partition).unwrap();
                    let end = ends[usize::try_from(partition).unwrap()];
                    (partition, 0, wire(end), end - offset)
                })
                .collect();
            let asked: Vec<_> = asked.iter().map(|(p, at)| (*p, wire(*at))).collect();
            let request = poll((0, -1), &asked);
            let response = expect_done("the fetch", consumer.call(12, &request)).await;
            assert_eq!(summary(&response), expected, "round {round}");
        }
        broker.stop().await;
    });
}

#[test]
fn an_idle_partition_is_checked_against_new_settings() {
    block_on(async {
        let broker = TestBroker::start().await;
        let (mut client, mut admin) = (broker.client_with("t").await, broker.client().await);
        let idle = poll((0, -1), &[(0, 0)]).with_max_wait_ms(50);
        let mut error_code = async || summary(&client.call(9, &idle).await)[0].1;
        // Opening the partition wakes the first fetch, which makes the second look it up again.
        admin.end("t").await;
        assert_eq!([error_code().await, error_code().await], [0, 0]);
        let setting = AlterableConfig::default()
            .with_name("compression.type".into())
            .with_value(Some("zstd".into()));
        let topic = AlterConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name("t".into())
            .with_configs(vec![setting]);
        let alter = AlterConfigsRequest::default().with_resources(vec![topic]);
        assert_eq!(admin.call(1, &alter).await.responses[0].error_code, 0);
        let unsupported = code(ResponseError::UnsupportedCompressionType);
        eventually("the fetch fails", async || {
            error_code().await == unsupported
        })
        .await;
        broker.stop().await;
    });
}
