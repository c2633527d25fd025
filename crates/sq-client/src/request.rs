//! The requests that several callers send. Callers set the other fields.

use bytes::Bytes;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    CreateTopicsRequest, FetchRequest, IncrementalAlterConfigsRequest, ListOffsetsRequest,
    ProduceRequest, TopicName,
};
use kafka_protocol::protocol::StrBytes;

/// The timestamps that ask for a partition's start and end offsets.
pub const EARLIEST: i64 = -2;
pub const LATEST: i64 = -1;
/// The timestamp that asks for the offset below which only the bucket has a partition's records.
pub const EARLIEST_LOCAL: i64 = -4;

const TOPIC_RESOURCE: i8 = 2;

/// Kafka's isolation levels, with their codes in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum Isolation {
    ReadUncommitted = 0,
    ReadCommitted = 1,
}

pub fn topic_name(name: &str) -> TopicName {
    TopicName(text(name))
}

pub fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub fn list_offsets(topic: &str, partitions: &[i32], timestamp: i64) -> ListOffsetsRequest {
    list_offsets_in(&[(topic, partitions.to_vec())], timestamp)
}

/// Like [`list_offsets`], for the partitions of several topics.
pub fn list_offsets_in(topics: &[(&str, Vec<i32>)], timestamp: i64) -> ListOffsetsRequest {
    let wanted = topics.iter().map(|(topic, partitions)| {
        let wanted = partitions.iter().map(|index| {
            ListOffsetsPartition::default()
                .with_partition_index(*index)
                .with_timestamp(timestamp)
        });
        ListOffsetsTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(wanted.collect())
    });
    ListOffsetsRequest::default()
        .with_replica_id((-1).into())
        .with_topics(wanted.collect())
}

/// Fetches each partition from its offset, and asks for a response as soon as there is a record.
pub fn fetch(
    topic: &str,
    offsets: impl IntoIterator<Item = (i32, i64)>,
    partition_max_bytes: i32,
    isolation: Isolation,
) -> FetchRequest {
    let wanted = offsets.into_iter().map(|(partition, offset)| {
        FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(offset)
            .with_partition_max_bytes(partition_max_bytes)
    });
    let wanted = FetchTopic::default()
        .with_topic(topic_name(topic))
        .with_partitions(wanted.collect());
    FetchRequest::default()
        .with_min_bytes(1)
        .with_isolation_level(isolation as i8)
        .with_topics(vec![wanted])
}

/// Writes the same batch to each of `partitions`, acknowledged by all replicas.
pub fn produce(topic: &str, partitions: &[i32], batch: Bytes) -> ProduceRequest {
    let data = PartitionProduceData::default().with_records(Some(batch));
    let data = partitions
        .iter()
        .map(|index| data.clone().with_index(*index));
    let data = TopicProduceData::default()
        .with_name(topic_name(topic))
        .with_partition_data(data.collect());
    ProduceRequest::default()
        .with_acks(-1)
        .with_topic_data(vec![data])
}

pub fn create_topic(
    topic: &str,
    partitions: i32,
    replicas: i16,
    settings: &[(&str, String)],
) -> CreateTopicsRequest {
    let configs = settings.iter().map(|(key, value)| {
        CreatableTopicConfig::default()
            .with_name(text(key))
            .with_value(Some(text(value)))
    });
    let topic = CreatableTopic::default()
        .with_name(topic_name(topic))
        .with_num_partitions(partitions)
        .with_replication_factor(replicas)
        .with_configs(configs.collect());
    CreateTopicsRequest::default().with_topics(vec![topic])
}

/// Changes one setting of a topic.
pub fn alter_topic(topic: &str, key: &str, value: &str) -> IncrementalAlterConfigsRequest {
    let config = AlterableConfig::default()
        .with_name(text(key))
        .with_value(Some(text(value)));
    let resource = AlterConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(text(topic))
        .with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}
