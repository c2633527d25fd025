//! The requests of a producer with transaction version 2. Each returns `None` if the broker refuses it.

use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::{InitProducerIdRequest, ProduceRequest, TxnOffsetCommitRequest};
use sq_protocol::batch::BatchBuilder;
use sq_util::budget::MemoryPermit;

use super::*;
use crate::handlers::{produce, text};
use crate::testing::TestBroker;

/// Its transactional id is also the name of its group, and the key of its records.
pub(crate) struct TestProducer {
    id: &'static str,
    producer: Producer,
}

impl TestProducer {
    pub(crate) async fn init(broker: &TestBroker, id: &'static str) -> Option<Self> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(text(id).into()))
            .with_transaction_timeout_ms(900_000);
        let response = init_producer_id::handle(broker, &Principal::anonymous(), 5, &request).await;
        let producer = Producer::new(response.producer_id.0, response.producer_epoch);
        (response.error_code == 0).then_some(Self { id, producer })
    }

    /// Writes the transaction's only record in a partition of `t`.
    pub(crate) async fn write(
        &self,
        broker: &TestBroker,
        partition: i32,
        value: i64,
    ) -> Option<()> {
        let mut batch = BatchBuilder::new();
        batch.set_producer(self.producer.id, self.producer.epoch(), 0);
        batch.set_transactional();
        batch.push(0, Some(self.id.as_bytes()), Some(&value.to_be_bytes()), &[]);
        let data = PartitionProduceData::default()
            .with_index(partition)
            .with_records(Some(batch.finish()));
        let topic = TopicProduceData::default()
            .with_name(text("t").into())
            .with_partition_data(vec![data]);
        let request = ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(5_000)
            .with_transactional_id(Some(text(self.id).into()))
            .with_topic_data(vec![topic]);
        let (_running, mut stop) = tokio::sync::watch::channel(false);
        let memory = MemoryPermit::nothing();
        let pending = produce::begin(broker, 12, request, memory, &mut stop).await;
        let responses = pending
            .finish(&crate::wakeups::SharedTimer::default())
            .await
            .response
            .responses;
        (responses[0].partition_responses[0].error_code == 0).then_some(())
    }

    /// Sends an offset in partition 0 of `t`.
    pub(crate) async fn send_offset(&self, broker: &TestBroker, offset: i64) -> Option<()> {
        let offset = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(text("t").into())
            .with_partitions(vec![offset]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(text(self.id).into())
            .with_producer_id(self.producer.id.into())
            .with_producer_epoch(self.producer.epoch())
            .with_group_id(text(self.id).into())
            .with_topics(vec![topic]);
        let response = offsets::commit(broker, &Principal::anonymous(), 5, &request.into()).await;
        (response.0.topics[0].partitions[0].error_code == 0).then_some(())
    }

    /// Returns the producer of the next transaction.
    pub(crate) async fn end(&self, broker: &TestBroker, is_commit: bool) -> Option<Self> {
        let request = EndTxnRequest::default()
            .with_transactional_id(text(self.id).into())
            .with_producer_id(self.producer.id.into())
            .with_producer_epoch(self.producer.epoch())
            .with_committed(is_commit);
        let response = end(broker, &Principal::anonymous(), 5, &request).await;
        let producer = Producer::new(response.producer_id.0, response.producer_epoch);
        (response.error_code == 0).then_some(Self { producer, ..*self })
    }
}
