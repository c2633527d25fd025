//! The load of `sq dev --demo`: a few records a second on segments that roll every few seconds.

use std::time::Duration;

use anyhow::Result;
use clap::{Args, FromArgMatches};
use futures_util::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    CreateTopicsRequest, CreateTopicsResponse, OffsetCommitRequest, OffsetCommitResponse,
    ProduceRequest, ProduceResponse,
};
use sq_config::HostPort;
use sq_protocol::batch::BatchBuilder;
use sq_sim::{Clock, SystemClock};

use super::cluster_client::{Broker, ClusterClient, Route, check, text, topic_name};

pub const TOPIC: &str = "sq-demo";
const GROUP: &str = "sq-demo";
const CONFIGS: [(&str, &str); 2] = [("segment.bytes", "262144"), ("retention.bytes", "8388608")];
const RECORD_BYTES: usize = 2000;
/// The pause between records, for each partition.
const PAUSES_MS: [u64; 3] = [25, 100, 200];
const RECORDS_PER_COMMIT: usize = 100;
const RETRY_BACKOFF: Duration = Duration::from_secs(5);

/// One client for each partition.
pub struct Demo(Vec<ClusterClient>);

impl Demo {
    /// Creates the topic, unless an earlier run did.
    pub async fn prepare(address: &HostPort) -> Result<Self> {
        let command = Broker::augment_args(clap::Command::new("demo"));
        let flags = command.try_get_matches_from(["demo", "--bootstrap", &address.to_string()])?;
        let broker = Broker::from_arg_matches(&flags)?.without_profile();
        create_topic(&mut ClusterClient::connect(&broker).await?).await?;
        let mut clients = Vec::new();
        for _ in PAUSES_MS {
            clients.push(ClusterClient::connect(&broker).await?);
        }
        Ok(Self(clients))
    }

    /// Runs until dropped. It survives errors, so that users can kill brokers and watch.
    pub async fn run(self) {
        let loads = self.0.into_iter().zip(PAUSES_MS).zip(0..);
        join_all(loads.map(|((client, pause_ms), partition)| load(client, partition, pause_ms)))
            .await;
    }
}

async fn load(mut client: ClusterClient, partition: i32, pause_ms: u64) {
    loop {
        let round = async {
            for _ in 0..RECORDS_PER_COMMIT {
                produce(&mut client, partition).await?;
                SystemClock.sleep(Duration::from_millis(pause_ms)).await;
            }
            commit_end(&mut client, partition).await
        };
        if let Err(error) = round.await {
            tracing::warn!(partition, %error, "the demo load failed; retrying");
            SystemClock.sleep(RETRY_BACKOFF).await;
        }
    }
}

async fn create_topic(client: &mut ClusterClient) -> Result<()> {
    let configs = CONFIGS.map(|(name, value)| {
        CreatableTopicConfig::default()
            .with_name(text(name))
            .with_value(Some(text(value)))
    });
    let topic = CreatableTopic::default()
        .with_name(topic_name(TOPIC))
        .with_num_partitions(PAUSES_MS.len().try_into()?)
        .with_replication_factor(-1)
        .with_configs(configs.into());
    let request = CreateTopicsRequest::default()
        .with_topics(vec![topic])
        .with_timeout_ms(client.timeout_ms());
    let code = |r: &CreateTopicsResponse| r.topics.first().map_or(0, |topic| topic.error_code);
    match code(&client.call(Route::Controller, 7, &request, code).await?) {
        code if code == ResponseError::TopicAlreadyExists.code() => Ok(()),
        code => check(TOPIC, code, None),
    }
}

async fn produce(client: &mut ClusterClient, partition: i32) -> Result<()> {
    let (now_ms, mut batch) = (SystemClock.wall_ms(), BatchBuilder::new());
    let value = format!("{now_ms:.<RECORD_BYTES$}");
    batch.push(now_ms.cast_signed(), None, Some(value.as_bytes()), &[]);
    let data = PartitionProduceData::default()
        .with_index(partition)
        .with_records(Some(batch.finish()));
    let topic = TopicProduceData::default()
        .with_name(topic_name(TOPIC))
        .with_partition_data(vec![data]);
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_timeout_ms(client.timeout_ms())
        .with_topic_data(vec![topic]);
    let code = |r: &ProduceResponse| {
        r.responses
            .first()
            .and_then(|topic| topic.partition_responses.first())
            .map_or(0, |p| p.error_code)
    };
    let response = client
        .call(Route::Leader(TOPIC, partition), 9, &request, code)
        .await?;
    check(TOPIC, code(&response), None)
}

/// Gives the console a group whose lag rises and falls.
async fn commit_end(client: &mut ClusterClient, partition: i32) -> Result<()> {
    let end = client.list_offset(TOPIC, partition, -1).await?;
    let offset = OffsetCommitRequestPartition::default()
        .with_partition_index(partition)
        .with_committed_offset(end);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(topic_name(TOPIC))
        .with_partitions(vec![offset]);
    let request = OffsetCommitRequest::default()
        .with_group_id(text(GROUP).into())
        .with_topics(vec![topic]);
    let code = |r: &OffsetCommitResponse| {
        r.topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .map_or(0, |p| p.error_code)
    };
    let response = client
        .call(Route::Coordinator(GROUP), 8, &request, code)
        .await?;
    check(GROUP, code(&response), None)
}
