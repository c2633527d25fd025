//! A minimal Kafka client. It stays with a broker until that fails it, like a client with stale
//! metadata.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use sq_sim::Clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use turmoil::net::TcpStream;

use crate::host::{self, CLIENT_PORT, Turmoil};

pub(crate) const TOPIC: &str = "events";
pub(crate) const SEGMENT_BYTES: u64 = 4096;
/// Shorter than a follower's eviction, so that retries meet their uncommitted originals.
/// Far longer than a run, so only a wrong clock expires anything.
const RETENTION_MS: u64 = 86_400_000;
const TIMEOUT: Duration = Duration::from_millis(400);

pub(crate) struct Client {
    hosts: usize,
    pub(crate) host: usize,
    connection: Option<TcpStream>,
    timed_out: bool,
}

fn topic() -> kafka::TopicName {
    StrBytes::from_static_str(TOPIC).into()
}

fn check(error_code: i16) -> Result<()> {
    Ok(kafka_protocol::ResponseError::try_from_code(error_code).map_or(Ok(()), Err)?)
}

impl Client {
    pub(crate) fn new(hosts: usize, host: usize) -> Self {
        Self {
            hosts,
            host,
            connection: None,
            timed_out: false,
        }
    }

    /// Backs off and moves to the next broker, except after a first timeout.
    pub(crate) async fn recover(&mut self, error: &anyhow::Error) {
        tracing::debug!("request to host{} failed: {error}", self.host);
        self.timed_out = !self.timed_out && error.is::<tokio::time::error::Elapsed>();
        if !self.timed_out {
            self.host = (self.host + 1) % self.hosts;
            self.connection = None;
            Turmoil.sleep(Duration::from_millis(80)).await;
        }
    }

    async fn call<R: Request>(&mut self, version: i16, request: R) -> Result<R::Response> {
        let mut frame = BytesMut::new();
        let header = kafka::RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version);
        header.encode(&mut frame, R::header_version(version))?;
        request.encode(&mut frame, version)?;
        let mut response = tokio::time::timeout(TIMEOUT, self.exchange(&frame)).await??;
        kafka::ResponseHeader::decode(&mut response, R::Response::header_version(version))?;
        R::Response::decode(&mut response, version)
    }

    async fn exchange(&mut self, frame: &[u8]) -> Result<Bytes> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => TcpStream::connect((host::name(self.host), CLIENT_PORT)).await?,
        };
        connection
            .write_all(&[&u32::try_from(frame.len())?.to_be_bytes(), frame].concat())
            .await?;
        let mut response = vec![0; connection.read_u32().await? as usize];
        connection.read_exact(&mut response).await?;
        self.connection = Some(connection);
        Ok(response.into())
    }

    pub(crate) async fn create_topic(&mut self, partitions: i32, factor: i16) -> Result<()> {
        use kafka::create_topics_request::{CreatableTopic, CreatableTopicConfig};
        let config = |(name, value): (&'static str, u64)| {
            CreatableTopicConfig::default()
                .with_name(name.into())
                .with_value(Some(value.to_string().into()))
        };
        let configs = [
            ("segment.bytes", SEGMENT_BYTES),
            ("min.insync.replicas", 2),
            ("retention.ms", RETENTION_MS),
        ]
        .map(config);
        let new = CreatableTopic::default()
            .with_name(topic())
            .with_num_partitions(partitions)
            .with_replication_factor(factor)
            .with_configs(configs.into());
        let response = self
            .call(
                4,
                kafka::CreateTopicsRequest::default().with_topics(vec![new]),
            )
            .await?;
        let created = response.topics.first().context("no topic")?;
        ensure!(matches!(created.error_code, 0 | 36), "{created:?}");
        Ok(())
    }

    pub(crate) async fn producer_id(&mut self) -> Result<i64> {
        let response = self
            .call(
                1,
                kafka::InitProducerIdRequest::default().with_transactional_id(None),
            )
            .await?;
        check(response.error_code).map(|()| response.producer_id.0)
    }

    pub(crate) async fn produce(&mut self, partition: i32, batch: Bytes) -> Result<i64> {
        use kafka::produce_request::{PartitionProduceData, TopicProduceData};
        let data = PartitionProduceData::default()
            .with_index(partition)
            .with_records(Some(batch));
        let data = TopicProduceData::default()
            .with_name(topic())
            .with_partition_data(vec![data]);
        let request = kafka::ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(5000)
            .with_topic_data(vec![data]);
        let response = self.call(7, request).await?;
        let answer = response
            .responses
            .first()
            .and_then(|topic| topic.partition_responses.first())
            .context("no partition")?;
        check(answer.error_code).map(|()| answer.base_offset)
    }

    pub(crate) async fn fetch(&mut self, partition: i32, offset: i64) -> Result<Bytes> {
        use kafka::fetch_request::{FetchPartition, FetchTopic};
        let wanted = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(8192);
        let wanted = FetchTopic::default()
            .with_topic(topic())
            .with_partitions(vec![wanted]);
        let request = kafka::FetchRequest::default()
            .with_max_wait_ms(250)
            .with_min_bytes(1)
            .with_topics(vec![wanted]);
        let response = self.call(11, request).await?;
        let answer = response
            .responses
            .first()
            .and_then(|topic| topic.partitions.first())
            .context("no partition")?;
        check(answer.error_code).map(|()| answer.records.clone().unwrap_or_default())
    }

    pub(crate) async fn delete_records(&mut self, partition: i32, offset: i64) -> Result<()> {
        use kafka::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
        let wanted = DeleteRecordsPartition::default()
            .with_partition_index(partition)
            .with_offset(offset);
        let wanted = DeleteRecordsTopic::default()
            .with_name(topic())
            .with_partitions(vec![wanted]);
        let response = self
            .call(
                1,
                kafka::DeleteRecordsRequest::default()
                    .with_timeout_ms(5000)
                    .with_topics(vec![wanted]),
            )
            .await?;
        check(
            response
                .topics
                .first()
                .and_then(|topic| topic.partitions.first())
                .context("no partition")?
                .error_code,
        )
    }

    pub(crate) async fn find_coordinator(&mut self) -> Result<()> {
        check(
            self.call(
                1,
                kafka::FindCoordinatorRequest::default().with_key("group".into()),
            )
            .await?
            .error_code,
        )
    }

    pub(crate) async fn commit(&mut self, group: &str, offset: i64) -> Result<()> {
        use kafka::offset_commit_request::{
            OffsetCommitRequestPartition, OffsetCommitRequestTopic,
        };
        let commit = OffsetCommitRequestPartition::default().with_committed_offset(offset);
        let commit = OffsetCommitRequestTopic::default()
            .with_name(topic())
            .with_partitions(vec![commit]);
        let request = kafka::OffsetCommitRequest::default()
            .with_group_id(StrBytes::from(group.to_owned()).into())
            .with_topics(vec![commit]);
        let response = self.call(5, request).await?;
        check(
            response
                .topics
                .first()
                .and_then(|topic| topic.partitions.first())
                .context("no partition")?
                .error_code,
        )
    }

    pub(crate) async fn committed(&mut self, group: &str) -> Result<Option<i64>> {
        let request = kafka::OffsetFetchRequest::default()
            .with_group_id(StrBytes::from(group.to_owned()).into())
            .with_topics(None);
        let response = self.call(5, request).await?;
        check(response.error_code)?;
        Ok(response
            .topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .map(|partition| partition.committed_offset))
    }
}
