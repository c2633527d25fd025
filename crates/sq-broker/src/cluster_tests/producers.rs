//! `DescribeProducers` on brokers that do not lead the partition.

use std::sync::Arc;

use kafka_protocol::messages::DescribeProducersRequest;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::describe_producers_response::PartitionResponse;
use sq_partition::state::transactions::Verified;
use sq_protocol::ResponseError;
use sq_protocol::batch::{BatchBuilder, Marker};
use sq_sim::{Clock, SystemClock};

use super::stores::PausedClock;
use super::{Cluster, pass};
use crate::handlers::text;
use crate::handlers::transaction::admin::describe_producers;

const IDEMPOTENT: i64 = 6;
const TRANSACTIONAL: i64 = 7;

impl Cluster {
    async fn describe_producers(&self, broker: u32) -> PartitionResponse {
        let topic = TopicRequest::default()
            .with_name(text("t").into())
            .with_partition_indexes(vec![0]);
        let request = DescribeProducersRequest::default().with_topics(vec![topic]);
        let mut response = describe_producers(&self.brokers[&broker], request).await;
        response.topics.remove(0).partitions.remove(0)
    }

    /// Each producer's id, last sequence and open transaction, on which all brokers must agree.
    async fn agreed_producers(&self) -> Vec<(i64, i32, i64)> {
        let mut answers = Vec::new();
        for broker in self.brokers.keys() {
            let described = self.describe_producers(*broker).await;
            assert_eq!(described.error_code, 0, "broker {broker}");
            let producers = described.active_producers.into_iter();
            let producers =
                producers.map(|p| (p.producer_id.0, p.last_sequence, p.current_txn_start_offset));
            answers.push(producers.collect::<Vec<_>>());
        }
        answers.dedup();
        assert_eq!(answers.len(), 1, "{answers:?}");
        answers.remove(0)
    }

    async fn produce_as(&self, producer_id: i64, sequence: i32) -> u64 {
        let mut batch = BatchBuilder::new();
        batch.set_producer(producer_id, 0, sequence);
        if producer_id == TRANSACTIONAL {
            let verified = Verified {
                epoch: 0,
                number: 1,
                at_ms: self.brokers[&1].clock.wall_ms(),
            };
            self.partition(1, 0)
                .with_state(|state, _| state.transactions.note_verified(producer_id, verified));
            batch.set_transactional();
        }
        batch.push(0, None, Some(&[0; 4000]), &[]);
        self.append(1, 0, batch.finish()).await
    }
}

#[tokio::test(start_paused = true)]
async fn every_broker_describes_the_producers_of_a_partition() {
    let mut cluster = Cluster::start().await;
    // One broker holds no replica of the active segment.
    cluster.boot(&[4]).await;
    cluster.create(1, 1, &[("segment.bytes", "32768")]).await;
    assert_eq!(cluster.agreed_producers().await, []);

    // The transaction stays open across rolls.
    assert_eq!(cluster.produce_as(TRANSACTIONAL, 0).await, 0);
    for sequence in 0..20 {
        cluster.produce_as(IDEMPOTENT, sequence).await;
        let expected = [(IDEMPOTENT, sequence, -1), (TRANSACTIONAL, 0, 0)];
        assert_eq!(cluster.agreed_producers().await, expected);
    }
    let marker = Marker {
        producer_id: TRANSACTIONAL,
        producer_epoch: 0,
        is_commit: true,
        number: Some(1),
    };
    let partition = cluster.partition(1, 0);
    partition.write_marker(marker, 0).await.unwrap();
    let expected = [(IDEMPOTENT, 19, -1), (TRANSACTIONAL, 0, -1)];
    assert_eq!(cluster.agreed_producers().await, expected);

    cluster.kill(&[1]).await;
    assert_eq!(cluster.agreed_producers().await, expected);
}

/// `find-hanging` ignores a transaction whose last write seems recent.
#[tokio::test(start_paused = true)]
async fn a_follower_reports_the_time_of_the_last_write() {
    let clock = Arc::new(PausedClock(SystemClock.now()));
    let mut cluster = Cluster {
        clock: Some(clock.clone()),
        ..Cluster::default()
    };
    for id in 1..=3 {
        cluster.boot(&[id]).await;
    }
    cluster.create(1, 1, &[]).await;
    let before_ms = clock.wall_ms();
    cluster.produce_as(TRANSACTIONAL, 0).await;
    let written = before_ms..=clock.wall_ms();
    pass(10).await;
    let producer = &cluster.describe_producers(2).await.active_producers[0];
    assert!(written.contains(&producer.last_timestamp.cast_unsigned()));
}

#[tokio::test(start_paused = true)]
async fn a_partition_without_a_live_replica_is_not_described_as_idle() {
    let mut cluster = Cluster::start().await;
    let single = [("replication.factor", "1"), ("min.insync.replicas", "1")];
    cluster.create(1, 1, &single).await;
    cluster.produce_as(TRANSACTIONAL, 0).await;
    assert_eq!(cluster.agreed_producers().await, [(TRANSACTIONAL, 0, 0)]);
    cluster.kill(&[1]).await;
    assert_eq!(
        cluster.describe_producers(2).await.error_code,
        ResponseError::NotLeaderOrFollower.code()
    );
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_replay_a_request_describes_only_led_partitions() {
    let mut cluster = Cluster::start().await;
    let single = [("replication.factor", "1"), ("min.insync.replicas", "1")];
    cluster.create(4, 1, &single).await;
    for (partition, leader) in [(0, 3), (2, 3), (3, 2)] {
        cluster.transfer(partition, leader).await;
    }
    cluster.kill(&[1]).await;

    let topic = TopicRequest::default()
        .with_name(text("t").into())
        .with_partition_indexes(vec![0, 1, 2, 3]);
    let request = DescribeProducersRequest::default().with_topics(vec![topic]);
    let response = describe_producers(&cluster.brokers[&2], request).await;
    let partitions = &response.topics[0].partitions;
    let codes: Vec<_> = partitions.iter().map(|each| each.error_code).collect();
    let refused = ResponseError::NotLeaderOrFollower.code();
    assert_eq!(codes, [0, refused, refused, 0]);
}
