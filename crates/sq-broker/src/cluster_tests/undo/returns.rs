//! What clients notice when a deleted topic returns.

use kafka_protocol::messages::OffsetForLeaderEpochRequest;
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use sq_protocol::ResponseError;

use super::*;
use crate::handlers::offset_for_leader_epoch;

impl Cluster {
    async fn swap(&self) {
        let swap = UndoRequest {
            swaps: true,
            ..request(None)
        };
        self.undo(swap).await.unwrap();
    }

    async fn send(&self, producer: i64, sequence: i32, value: &str) -> Result<u64, ResponseError> {
        let mut batch = BatchBuilder::new();
        batch.set_producer(producer, 0, sequence);
        batch.push(1_000, None, Some(value.as_bytes()), &[]);
        let appended = self.led("t").append(batch.finish()).await;
        appended.map(|a| a.base_offset).map_err(|e| e.code())
    }

    fn serving_broker(&self) -> u32 {
        let leader = self.led("t").watch_leadership().borrow().leader;
        let leader = leader.filter(|_| !self.is_standalone);
        leader.map_or(1, i32::cast_unsigned)
    }

    /// Restarts a standalone broker. In a cluster, the leader fails or hands over.
    async fn change_leader(&mut self, is_planned: bool) {
        let leader = self.serving_broker();
        if is_planned && !self.is_standalone {
            return self.transfer(0, leader % 3 + 1).await;
        }
        self.kill(&[leader]).await;
        self.boot(&[leader]).await;
    }

    async fn validate(&self, epoch: i32) -> Result<i64, ResponseError> {
        let partition = OffsetForLeaderPartition::default().with_leader_epoch(epoch);
        let topic = OffsetForLeaderTopic::default()
            .with_topic(WireName(text("t")))
            .with_partitions(vec![partition]);
        let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
        let response =
            offset_for_leader_epoch::handle(&self.brokers[&self.serving_broker()], request).await;
        let end = &response.topics[0].partitions[0];
        ResponseError::try_from_code(end.error_code).map_or(Ok(end.end_offset), Err)
    }

    /// The leader epoch that a consumer gets with this offset.
    async fn fetched_epoch(&self, offset: i64) -> i32 {
        let partition = FetchPartition::default()
            .with_fetch_offset(offset)
            .with_partition_max_bytes(1);
        let topic = FetchTopic::default()
            .with_topic(WireName(text("t")))
            .with_partitions(vec![partition]);
        let request = FetchRequest::default()
            .with_min_bytes(1)
            .with_max_wait_ms(1000);
        let request = (12, request.with_topics(vec![topic]));
        let consumer = self.connect(self.serving_broker());
        let (client, memory) = (
            (&consumer.caller, fetch::Client::default()),
            MemoryPermit::nothing(),
        );
        let (answer, _) = fetch::handle(&consumer.broker, client, request, memory).await;
        let records = answer.topics[0].partitions[0].records.concat();
        BatchHeader::parse(&records).unwrap().leader_epoch
    }
}

#[tokio::test(start_paused = true)]
async fn producers_go_on_after_a_return_and_no_retry_is_stored_twice() {
    for (brokers, is_created_again, is_planned) in [
        (1, false, false),
        (1, true, false),
        (3, true, false),
        (3, false, true),
    ] {
        let mut cluster = Cluster::with_secrets(brokers, "", &[]).await;
        for (producer, sequence) in [(7, 0), (7, 1), (8, 0), (9, 0)] {
            cluster.send(producer, sequence, "old").await.unwrap();
        }
        cluster.delete().await;
        if is_created_again {
            cluster.create(1, 1, &[]).await;
        }
        cluster.swap().await;
        for _ in 0..2 {
            cluster.change_leader(is_planned).await;
            // Producer 7 has started again at 0, 8 has gone on, and 9 retries. Then all three retry.
            assert_eq!(cluster.send(7, 0, "new").await, Ok(24));
            assert_eq!(cluster.send(8, 9, "new").await, Ok(25));
            assert_eq!(cluster.send(9, 0, "old").await, Ok(23));
        }
        assert_eq!(cluster.send(7, 1, "new").await, Ok(26));
        assert_eq!(cluster.send(9, 5, "new").await, Ok(27));
        let gap = cluster.send(8, 11, "new").await;
        assert!(gap.is_err() && cluster.reader_of("t").high_watermark() == 28);
    }
}

#[tokio::test(start_paused = true)]
async fn no_batch_overtakes_a_refused_one_after_a_return() {
    for brokers in [1, 2] {
        let cluster = Cluster::with_secrets(brokers, "", &[]).await;
        cluster.send(7, 0, "old").await.unwrap();
        let refuse = async |producer_id, first_sequence| {
            let stamp = sq_partition::state::producers::ProducerStamp {
                producer_id,
                epoch: 0,
                first_sequence,
                record_count: 1,
            };
            cluster.led("t").refuse(stamp).await;
        };
        // The other topic takes this batch.
        refuse(8, 0).await;
        cluster.delete().await;
        cluster.create(1, 1, &[]).await;
        cluster.swap().await;
        refuse(7, 5).await;
        let early = cluster.send(7, 6, "new").await;
        assert_eq!(early, Err(ResponseError::NotLeaderOrFollower));
        for (producer, sequence, offset) in [(7, 5, 21), (7, 6, 22), (8, 3, 23)] {
            assert_eq!(cluster.send(producer, sequence, "new").await, Ok(offset));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_position_from_the_other_topic_is_not_validated() {
    for brokers in [1, 3] {
        let mut cluster = Cluster::with_secrets(brokers, "", &[]).await;
        let (own, mut others) = (cluster.fetched_epoch(19).await, Vec::new());
        for end in [20, 21] {
            let id = cluster.brokers[&1]
                .topics
                .current()
                .by_name("t")
                .unwrap()
                .record
                .id;
            cluster.delete().await;
            cluster.create(1, 1, &[]).await;
            cluster.restart_all().await;
            cluster.put("new", 0..2).await;
            others.push(cluster.fetched_epoch(1).await);
            // As the marker of a transaction that was open at the deletion.
            let all = cluster.brokers.values();
            let mut held =
                all.map(|b| b.topics.current().stored(id).unwrap().partitions()[0].clone());
            let held = held.find(|partition| partition.try_readable().is_ok());
            held.unwrap().append(record("secret", end)).await.unwrap();
            cluster.swap().await;
            cluster.change_leader(false).await;
            for epoch in &others {
                let refused = Err(ResponseError::OffsetNotAvailable);
                assert_eq!(cluster.validate(*epoch).await, refused);
            }
            assert_eq!(cluster.validate(own).await, Ok(20));
            assert_eq!(cluster.fetched_epoch(19).await, own);
            assert_eq!(cluster.fetched_epoch(end.cast_signed()).await, -1);
        }
        cluster.put("secret", 22..23).await;
        let later = cluster.fetched_epoch(22).await;
        assert_eq!(cluster.validate(later).await, Ok(23));
    }
}
