//! The workloads' Kafka client. It stays with a broker until that fails it, like a client with stale
//! metadata, so it uses `sq-client`'s transport without its routing.

mod admin;
mod groups;
mod share;
mod transactions;

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Request, StrBytes};
use sq_client::request::{self, Isolation};
use sq_client::{Transport, codec};
use sq_config::HostPort;
use sq_protocol::admin::backup::{Backup, Uploads};
use sq_protocol::admin::cluster::AdminCommand;
use sq_sim::Clock;

pub(crate) use self::groups::{Member, Position};
pub(crate) use self::transactions::{Session, Version};
use crate::host::{self, CLIENT_PORT, Turmoil};

pub(crate) const TOPIC: &str = "events";
pub(crate) const SEGMENT_BYTES: u64 = 4096;
/// Far longer than a run, so only a wrong clock expires anything.
const RETENTION_MS: u64 = 86_400_000;
/// Shorter than a follower's eviction, so that retries meet their uncommitted originals.
const TIMEOUT: Duration = Duration::from_millis(400);
/// How often in a row a broker may ask to wait. A deposed coordinator may do so for ever.
const MAX_WAITS: u32 = 10;
/// The same for all requests, so that a retry has the bytes of its original.
const CORRELATION_ID: i32 = 0;

/// Repeats a request until some broker accepts it, or refuses it for good.
macro_rules! retry {
    ($client:ident . $($call:tt)+) => {
        loop {
            match $client.$($call)+.await {
                Ok(value) => break value,
                Err(error) => $client.recover(error).await?,
            }
        }
    };
}
pub(crate) use retry;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopicPartition {
    pub(crate) topic: &'static str,
    pub(crate) index: i32,
}

impl TopicPartition {
    pub(crate) const fn new(topic: &'static str, index: i32) -> Self {
        Self { topic, index }
    }

    fn name(self) -> kafka::TopicName {
        StrBytes::from_static_str(self.topic).into()
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.index)
    }
}

/// A partition of the topic that every scenario has.
pub(crate) const fn events(index: i32) -> TopicPartition {
    TopicPartition::new(TOPIC, index)
}

pub(crate) struct Client {
    hosts: usize,
    /// The index of its cluster's first host. `host` counts from there.
    pub(crate) first_host: usize,
    pub(crate) host: usize,
    /// Whether a request got no answer, and so may still take effect.
    pub(crate) has_unanswered: bool,
    pub(crate) timeout: Duration,
    /// Its `client.rack`, or nothing.
    rack: &'static str,
    /// The offset at which a leader last sent it to another replica.
    redirected_at: Option<i64>,
    connection: Option<Transport>,
    last_request: Bytes,
    timed_out: bool,
    waits: u32,
    moves: usize,
}

/// A request that reaches its broker late. Nobody waits for its answer.
pub(crate) struct LateRequest {
    client: Client,
    frame: Bytes,
}

impl LateRequest {
    pub(crate) async fn deliver(mut self) {
        tracing::info!("a late request reaches host{}", self.client.host);
        let _ = tokio::time::timeout(TIMEOUT, self.client.exchange(&self.frame)).await;
    }
}

fn topic() -> kafka::TopicName {
    events(0).name()
}

fn check(error_code: i16) -> Result<()> {
    Ok(ResponseError::try_from_code(error_code).map_or(Ok(()), Err)?)
}

/// Whether the error ends a transactional producer's session.
pub(crate) fn is_fenced(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(
            ResponseError::InvalidProducerEpoch
                | ResponseError::InvalidProducerIdMapping
                | ResponseError::InvalidTxnState
                | ResponseError::ProducerFenced
                | ResponseError::TransactionAbortable
        )
    )
}

fn encode<R: Request>(version: i16, request: &R) -> Result<Bytes> {
    Ok(codec::encode(request, version, CORRELATION_ID, "")?.freeze())
}

fn produce_request(partition: TopicPartition, batch: Bytes) -> kafka::ProduceRequest {
    request::produce(partition.topic, &[partition.index], batch).with_timeout_ms(5000)
}

impl Client {
    pub(crate) fn new(hosts: usize, host: usize) -> Self {
        Self {
            hosts,
            first_host: 0,
            host,
            has_unanswered: false,
            timeout: TIMEOUT,
            rack: "",
            redirected_at: None,
            connection: None,
            last_request: Bytes::new(),
            timed_out: false,
            waits: 0,
            moves: 0,
        }
    }

    /// Two partitions in three are read within a rack, if the cluster has racks.
    pub(crate) fn choose_rack(&mut self, partition: TopicPartition) {
        self.rack = match partition.index % 3 {
            0 => "b",
            1 => "a",
            _ => "",
        };
    }

    /// Backs off and moves to the next broker, except after a first timeout or a request to wait.
    /// Returns the errors that no retry can cure.
    pub(crate) async fn recover(&mut self, error: anyhow::Error) -> Result<()> {
        tracing::debug!("request to host{} failed: {error}", self.host);
        match error.downcast_ref() {
            Some(
                ResponseError::OutOfOrderSequenceNumber
                | ResponseError::DuplicateSequenceNumber
                | ResponseError::PolicyViolation,
            ) => return Err(error),
            Some(ResponseError::ConcurrentTransactions | ResponseError::UnstableOffsetCommit)
                if self.waits < MAX_WAITS =>
            {
                self.waits += 1;
                Turmoil.sleep(Duration::from_millis(15) * self.waits).await;
                return Ok(());
            }
            _ if is_fenced(&error) => return Err(error),
            _ => {}
        }
        self.timed_out = !self.timed_out && error.is::<tokio::time::error::Elapsed>();
        if !self.timed_out {
            self.host = (self.host + 1) % self.hosts;
            self.connection = None;
            self.waits = 0;
            self.moves += 1;
            // The first round stands in for a metadata request.
            if self.moves >= self.hosts {
                Turmoil.sleep(Duration::from_millis(80)).await;
            }
        }
        Ok(())
    }

    /// A duplicate of the last request, as a retry on another connection leaves behind.
    pub(crate) fn duplicate(&self) -> LateRequest {
        self.delay(self.last_request.clone())
    }

    /// Another client of the same broker.
    pub(crate) fn beside(&self) -> Self {
        Self {
            first_host: self.first_host,
            ..Self::new(self.hosts, self.host)
        }
    }

    fn delay(&self, frame: Bytes) -> LateRequest {
        let client = self.beside();
        LateRequest { client, frame }
    }

    async fn call<R: Request>(&mut self, version: i16, request: R) -> Result<R::Response> {
        let frame = encode(version, &request)?;
        if frame != self.last_request {
            self.waits = 0;
        }
        let response = tokio::time::timeout(self.timeout, self.exchange(&frame)).await;
        self.last_request = frame;
        self.has_unanswered |= !matches!(response, Ok(Ok(_)));
        codec::decode::<R>(response??, version, CORRELATION_ID)
    }

    async fn exchange(&mut self, frame: &[u8]) -> Result<Bytes> {
        let address = HostPort::new(host::name(self.first_host + self.host), CLIENT_PORT);
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Transport::open(&Turmoil, &address, None).await?,
        };
        connection.write(frame).await?;
        let response = connection.read().await?;
        self.connection = Some(connection);
        Ok(response)
    }

    pub(crate) async fn create_topic(
        &mut self,
        name: &'static str,
        partitions: i32,
        factor: i16,
        configs: &[(&'static str, String)],
    ) -> Result<()> {
        let common = [
            ("min.insync.replicas", "2".to_owned()),
            ("retention.ms", RETENTION_MS.to_string()),
        ];
        let configs = [configs, &common].concat();
        self.create_topic_with(name, partitions, factor, &configs)
            .await
    }

    /// Creates a topic that has only these settings.
    pub(crate) async fn create_topic_with(
        &mut self,
        name: &'static str,
        partitions: i32,
        factor: i16,
        configs: &[(&'static str, String)],
    ) -> Result<()> {
        let request = request::create_topic(name, partitions, factor, configs);
        let response = self.call(4, request).await?;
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

    pub(crate) async fn produce(&mut self, partition: TopicPartition, batch: Bytes) -> Result<i64> {
        self.send_batch(7, produce_request(partition, batch)).await
    }

    async fn send_batch(&mut self, version: i16, request: kafka::ProduceRequest) -> Result<i64> {
        let response = self.call(version, request).await?;
        let answer = response
            .responses
            .first()
            .and_then(|topic| topic.partition_responses.first())
            .context("no partition")?;
        check(answer.error_code).map(|()| answer.base_offset)
    }

    /// Fetches with `read_uncommitted`.
    pub(crate) async fn fetch(&mut self, partition: TopicPartition, offset: i64) -> Result<Bytes> {
        let answer = self
            .fetch_with(Isolation::ReadUncommitted, partition, offset, 8192)
            .await?;
        Ok(answer.records.unwrap_or_default())
    }

    async fn fetch_with(
        &mut self,
        isolation: Isolation,
        partition: TopicPartition,
        offset: i64,
        max_bytes: i32,
    ) -> Result<kafka::fetch_response::PartitionData> {
        let offsets = [(partition.index, offset)];
        let request = request::fetch(partition.topic, offsets, max_bytes, isolation)
            .with_max_wait_ms(250)
            .with_rack_id(self.rack.into());
        for _ in 0..2 {
            let mut response = self.call(11, request.clone()).await?;
            let answer = response
                .responses
                .pop()
                .and_then(|mut topic| topic.partitions.pop())
                .context("no partition")?;
            if answer.preferred_read_replica.0 < 0 {
                return check(answer.error_code).map(|()| answer);
            }
            // It looks for the replica among the other hosts. Back here, it asks the leader again.
            if self.redirected_at.replace(offset) != Some(offset) {
                break;
            }
        }
        Err(ResponseError::NotLeaderOrFollower.into())
    }

    pub(crate) async fn delete_records(
        &mut self,
        partition: TopicPartition,
        offset: i64,
    ) -> Result<()> {
        use kafka::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
        let wanted = DeleteRecordsPartition::default()
            .with_partition_index(partition.index)
            .with_offset(offset);
        let wanted = DeleteRecordsTopic::default()
            .with_name(partition.name())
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

    pub(crate) async fn upload(&mut self, request: u64) -> Result<Uploads> {
        self.admin(&AdminCommand::Upload { request })
            .await?
            .result()
    }

    pub(crate) async fn write_manifest(&mut self) -> Result<Backup> {
        self.admin(&AdminCommand::WriteManifest { take_over: false })
            .await?
            .result()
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
