//! The requests of transactional producers and `read_committed` consumers.

use anyhow::{Context, Result};
use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::StrBytes;
use sq_client::request::Isolation;

use super::{Client, LateRequest, TopicPartition, check, encode, produce_request, topic};

const GROUP: &str = "copy";

/// The transaction protocol. Version 2 adds participants implicitly, and raises the epoch with
/// every transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V1,
    V2,
}

/// A producer's identity. The epoch is -1 before `InitProducerId`.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) version: Version,
    pub(crate) transactional_id: StrBytes,
    pub(crate) timeout_ms: i32,
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
}

impl Session {
    fn api_version(&self, v1: i16, v2: i16) -> i16 {
        match self.version {
            Version::V1 => v1,
            Version::V2 => v2,
        }
    }

    fn id(&self) -> kafka::TransactionalId {
        self.transactional_id.clone().into()
    }

    fn end_request(&self, commit: bool) -> kafka::EndTxnRequest {
        kafka::EndTxnRequest::default()
            .with_transactional_id(self.id())
            .with_producer_id(self.producer_id.into())
            .with_producer_epoch(self.epoch)
            .with_committed(commit)
    }

    fn produce_request(&self, partition: TopicPartition, batch: Bytes) -> kafka::ProduceRequest {
        produce_request(partition, batch).with_transactional_id(Some(self.id()))
    }
}

fn group() -> kafka::GroupId {
    StrBytes::from_static_str(GROUP).into()
}

impl Client {
    pub(crate) async fn find_transaction_coordinator(&mut self) -> Result<()> {
        let request = kafka::FindCoordinatorRequest::default()
            .with_key("any".into())
            .with_key_type(1);
        check(self.call(1, request).await?.error_code)
    }

    /// Starts a new instance of the producer, which fences all others.
    pub(crate) async fn init_producer(&mut self, session: &mut Session) -> Result<()> {
        let request = kafka::InitProducerIdRequest::default()
            .with_transactional_id(Some(session.id()))
            .with_transaction_timeout_ms(session.timeout_ms);
        let response = self.call(4, request).await?;
        check(response.error_code)?;
        (session.producer_id, session.epoch) = (response.producer_id.0, response.producer_epoch);
        Ok(())
    }

    pub(crate) async fn add_partition(
        &mut self,
        session: &Session,
        partition: TopicPartition,
    ) -> Result<()> {
        let topic = kafka::add_partitions_to_txn_request::AddPartitionsToTxnTopic::default()
            .with_name(partition.name())
            .with_partitions(vec![partition.index]);
        let request = kafka::AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(session.id())
            .with_v3_and_below_producer_id(session.producer_id.into())
            .with_v3_and_below_producer_epoch(session.epoch)
            .with_v3_and_below_topics(vec![topic]);
        let response = self.call(3, request).await?;
        let answer = response
            .results_by_topic_v3_and_below
            .first()
            .and_then(|topic| topic.results_by_partition.first())
            .context("no partition")?;
        check(answer.partition_error_code)
    }

    pub(crate) async fn add_offsets(&mut self, session: &Session) -> Result<()> {
        let request = kafka::AddOffsetsToTxnRequest::default()
            .with_transactional_id(session.id())
            .with_producer_id(session.producer_id.into())
            .with_producer_epoch(session.epoch)
            .with_group_id(group());
        check(self.call(3, request).await?.error_code)
    }

    pub(crate) async fn produce_in(
        &mut self,
        session: &Session,
        partition: TopicPartition,
        batch: Bytes,
    ) -> Result<i64> {
        let request = session.produce_request(partition, batch);
        self.send_batch(session.api_version(11, 12), request).await
    }

    /// A produce request that has not arrived yet.
    pub(crate) fn produce_late(
        &self,
        session: &Session,
        partition: TopicPartition,
        batch: Bytes,
    ) -> Result<LateRequest> {
        let request = session.produce_request(partition, batch);
        Ok(self.delay(encode(session.api_version(11, 12), &request)?))
    }

    pub(crate) async fn commit_in(&mut self, session: &Session, offset: i64) -> Result<()> {
        use kafka::txn_offset_commit_request::{
            TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
        };
        let commit = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
        let commit = TxnOffsetCommitRequestTopic::default()
            .with_name(topic())
            .with_partitions(vec![commit]);
        let request = kafka::TxnOffsetCommitRequest::default()
            .with_transactional_id(session.id())
            .with_producer_id(session.producer_id.into())
            .with_producer_epoch(session.epoch)
            .with_group_id(group())
            .with_topics(vec![commit]);
        let response = self.call(session.api_version(3, 5), request).await?;
        let answer = response
            .topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .context("no partition")?;
        check(answer.error_code)
    }

    pub(crate) async fn end(&mut self, session: &mut Session, commit: bool) -> Result<()> {
        let request = session.end_request(commit);
        let response = self.call(session.api_version(3, 5), request).await?;
        check(response.error_code)?;
        if session.version == Version::V2 {
            session.producer_id = response.producer_id.0;
            session.epoch = response.producer_epoch;
        }
        Ok(())
    }

    /// A commit that has not arrived yet.
    pub(crate) fn commit_late(&self, session: &Session) -> Result<LateRequest> {
        let request = session.end_request(true);
        Ok(self.delay(encode(session.api_version(3, 5), &request)?))
    }

    /// The offset that transactions have committed, or 0.
    pub(crate) async fn stable_offset(&mut self) -> Result<i64> {
        // Like joining the group, a commit proves that this coordinator is current.
        self.commit("last", 0).await?;
        let wanted = kafka::offset_fetch_request::OffsetFetchRequestTopic::default()
            .with_name(topic())
            .with_partition_indexes(vec![0]);
        let request = kafka::OffsetFetchRequest::default()
            .with_group_id(group())
            .with_topics(Some(vec![wanted]))
            .with_require_stable(true);
        let response = self.call(7, request).await?;
        check(response.error_code)?;
        let answer = response
            .topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .context("no partition")?;
        check(answer.error_code).map(|()| answer.committed_offset.max(0))
    }

    pub(crate) async fn fetch_committed(
        &mut self,
        partition: TopicPartition,
        offset: i64,
        max_bytes: i32,
    ) -> Result<kafka::fetch_response::PartitionData> {
        self.fetch_with(Isolation::ReadCommitted, partition, offset, max_bytes)
            .await
    }
}
