//! What the applications do between two skips of the clock. Some use new ids each time, which the brokers must forget.

use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, DeleteTopicsRequest, EndTxnRequest, InitProducerIdRequest,
    OffsetCommitRequest, OffsetFetchRequest, ProduceRequest,
};
use kafka_protocol::protocol::Request;
use sq_client::request::{self, Isolation, text, topic_name};
use sq_client::{ClusterClient, Route};
use sq_protocol::batch::BatchBuilder;

pub(super) const BUSY_BYTES_PER_HOUR: usize = 4 << 10;
const QUIET_PARTITIONS: i32 = 4;

pub(super) struct Workload {
    pub(super) client: ClusterClient,
    pub(super) now_ms: i64,
    pub(super) step: i64,
}

impl Workload {
    pub(super) async fn set_up(&mut self) {
        for topic in ["busy", "idle", "empty", "ledger", "scratch-0"] {
            self.create(topic, 1, &[]).await;
        }
        self.create("quiet", QUIET_PARTITIONS, &[]).await;
        self.create("table", 1, &[("cleanup.policy", "compact".into())])
            .await;
        self.write("idle", 0, 100_000).await;
    }

    pub(super) async fn run(&mut self, hours: usize) {
        assert_eq!(
            self.write("busy", 0, hours * BUSY_BYTES_PER_HOUR).await,
            self.step
        );
        for partition in 0..QUIET_PARTITIONS {
            assert_eq!(self.write("quiet", partition, 100).await, self.step);
        }
        self.write("table", 0, 1000).await;
        let job = format!("job-{}", self.step);
        self.transact("service", true).await;
        self.transact(&job, self.step % 2 == 0).await;
        assert_eq!(self.committed("service").await, self.step - 1);
        self.consume("service").await;
        self.consume(&job).await;
    }

    /// Deletes the previous scratch topic, and writes to a new one.
    pub(super) async fn replace_topic(&mut self, number: usize) {
        let old = topic_name(&format!("scratch-{}", number - 1));
        let delete = DeleteTopicsRequest::default()
            .with_topic_names(vec![old])
            .with_timeout_ms(30_000);
        self.call(Route::Controller, 5, &delete, |r| r.responses[0].error_code)
            .await;
        let new = format!("scratch-{number}");
        self.create(&new, 1, &[]).await;
        self.write(&new, 0, 1000).await;
    }

    /// A group's offset in the first quiet partition, or -1.
    pub(super) async fn committed(&mut self, group: &str) -> i64 {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(topic_name("quiet"))
            .with_partition_indexes(vec![0]);
        let fetch = OffsetFetchRequest::default()
            .with_group_id(text(group).into())
            .with_topics(Some(vec![topic]));
        let response = self
            .call(Route::Coordinator(group), 7, &fetch, |r| r.error_code)
            .await;
        response.topics[0].partitions[0].committed_offset
    }

    async fn call<R: Request<Response: Send> + Sync>(
        &mut self,
        route: Route<'_>,
        version: i16,
        request: &R,
        code: fn(&R::Response) -> i16,
    ) -> R::Response {
        let response = self
            .client
            .call(route, version, request, code)
            .await
            .unwrap();
        assert_eq!(
            code(&response),
            0,
            "API {} to {route:?} in step {}",
            R::KEY,
            self.step
        );
        response
    }

    async fn create(&mut self, topic: &str, partitions: i32, configs: &[(&str, String)]) {
        let create = request::create_topic(topic, partitions, -1, configs);
        self.call(Route::Controller, 7, &create, |r| r.topics[0].error_code)
            .await;
    }

    fn batch(&self, bytes: usize) -> BatchBuilder {
        let mut batch = BatchBuilder::new();
        batch.push(self.now_ms, Some(b"key"), Some(&vec![7; bytes]), &[]);
        batch
    }

    async fn produce(&mut self, route: Route<'_>, request: ProduceRequest) -> i64 {
        let request = request.with_timeout_ms(30_000);
        let response = self
            .call(route, 12, &request, |r| {
                r.responses[0].partition_responses[0].error_code
            })
            .await;
        response.responses[0].partition_responses[0].base_offset
    }

    /// Writes a record as a new idempotent producer, and returns its offset.
    async fn write(&mut self, topic: &str, partition: i32, bytes: usize) -> i64 {
        let init = InitProducerIdRequest::default().with_transactional_id(None);
        let producer = self.call(Route::Any, 4, &init, |r| r.error_code).await;
        let mut batch = self.batch(bytes);
        batch.set_producer(producer.producer_id.0, producer.producer_epoch, 0);
        let produce = request::produce(topic, &[partition], batch.finish());
        self.produce(Route::Leader(topic, partition), produce).await
    }

    async fn transact(&mut self, id: &str, commits: bool) {
        let route = Route::TransactionCoordinator(id);
        let init = InitProducerIdRequest::default()
            .with_transactional_id(Some(text(id).into()))
            .with_transaction_timeout_ms(60_000);
        let producer = self.call(route, 4, &init, |r| r.error_code).await;
        let mut batch = self.batch(100);
        batch.set_producer(producer.producer_id.0, producer.producer_epoch, 0);
        batch.set_transactional();
        let produce = request::produce("ledger", &[0], batch.finish())
            .with_transactional_id(init.transactional_id);
        self.produce(Route::Leader("ledger", 0), produce).await;
        let end = EndTxnRequest::default()
            .with_transactional_id(text(id).into())
            .with_producer_id(producer.producer_id)
            .with_producer_epoch(producer.producer_epoch)
            .with_committed(commits);
        self.call(route, 5, &end, |r| r.error_code).await;
    }

    /// Joins a group, reads, commits and leaves.
    async fn consume(&mut self, group: &str) {
        let route = Route::Coordinator(group);
        let member = text(&format!("member-{}", self.step));
        let heartbeat = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text(group).into())
            .with_member_id(member.clone());
        let join = heartbeat
            .clone()
            .with_rebalance_timeout_ms(30_000)
            .with_subscribed_topic_names(Some(vec![topic_name("quiet")]))
            .with_topic_partitions(Some(Vec::new()));
        let joined = self.call(route, 1, &join, |r| r.error_code).await;
        let fetch = request::fetch("quiet", [(0, self.step)], 1 << 20, Isolation::ReadCommitted);
        self.call(Route::Leader("quiet", 0), 12, &fetch, |r| {
            r.responses[0].partitions[0].error_code
        })
        .await;
        let offset = OffsetCommitRequestPartition::default().with_committed_offset(self.step);
        let topic = OffsetCommitRequestTopic::default()
            .with_name(topic_name("quiet"))
            .with_partitions(vec![offset]);
        let commit = OffsetCommitRequest::default()
            .with_group_id(text(group).into())
            .with_member_id(member)
            .with_generation_id_or_member_epoch(joined.member_epoch)
            .with_topics(vec![topic]);
        self.call(route, 9, &commit, |r| r.topics[0].partitions[0].error_code)
            .await;
        self.call(route, 1, &heartbeat.with_member_epoch(-1), |r| r.error_code)
            .await;
    }
}
