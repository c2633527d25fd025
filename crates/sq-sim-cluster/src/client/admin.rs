//! The requests of an operator. Each takes "already done" for a success.

use anyhow::{Context, Result};
use kafka_protocol::ResponseError;
use kafka_protocol::messages as kafka;
use sq_client::request::{self, EARLIEST_LOCAL};
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest, ClusterAdminResponse};
use sq_protocol::admin::pins::Unpinned;

use super::{Client, TopicPartition, check};

fn check_unless(error_code: i16, is_done: ResponseError) -> Result<()> {
    check(if error_code == is_done.code() {
        0
    } else {
        error_code
    })
}

impl Client {
    pub(crate) async fn admin(&mut self, command: &AdminCommand) -> Result<ClusterAdminResponse> {
        self.call(0, ClusterAdminRequest::of(command)).await
    }

    pub(crate) async fn delete_topic(&mut self, topic: TopicPartition) -> Result<()> {
        let request = kafka::DeleteTopicsRequest::default()
            .with_timeout_ms(5000)
            .with_topic_names(vec![topic.name()]);
        let response = self.call(4, request).await?;
        let answer = response.responses.first().context("no topic")?;
        check_unless(answer.error_code, ResponseError::UnknownTopicOrPartition)
    }

    /// Asks for a topic as a producer does, which creates it. Without one, returns the names of all topics.
    pub(crate) async fn metadata(&mut self, topic: Option<TopicPartition>) -> Result<Vec<String>> {
        let asked = |topic: TopicPartition| {
            vec![
                kafka::metadata_request::MetadataRequestTopic::default()
                    .with_name(Some(topic.name())),
            ]
        };
        let request = kafka::MetadataRequest::default()
            .with_topics(topic.map(asked))
            .with_allow_auto_topic_creation(true);
        let topics = self.call(4, request).await?.topics;
        let names = topics.into_iter().filter_map(|topic| topic.name);
        Ok(names.map(|name| name.as_str().to_owned()).collect())
    }

    pub(crate) async fn create_partitions(
        &mut self,
        topic: TopicPartition,
        count: i32,
    ) -> Result<()> {
        let topic = kafka::create_partitions_request::CreatePartitionsTopic::default()
            .with_name(topic.name())
            .with_count(count)
            .with_assignments(None);
        let request = kafka::CreatePartitionsRequest::default()
            .with_timeout_ms(5000)
            .with_topics(vec![topic]);
        let response = self.call(2, request).await?;
        let answer = response.results.first().context("no topic")?;
        check_unless(answer.error_code, ResponseError::InvalidPartitions)
    }

    pub(crate) async fn alter_topic(
        &mut self,
        topic: TopicPartition,
        key: &'static str,
        value: &str,
    ) -> Result<()> {
        let request = request::alter_topic(topic.topic, key, value);
        let response = self.call(1, request).await?;
        check(response.responses.first().context("no topic")?.error_code)
    }

    /// Without a target, cancels the reassignment.
    pub(crate) async fn reassign(
        &mut self,
        partition: TopicPartition,
        target: Option<&[i32]>,
    ) -> Result<()> {
        let entry = kafka::alter_partition_reassignments_request::ReassignablePartition::default()
            .with_partition_index(partition.index)
            .with_replicas(target.map(|ids| ids.iter().copied().map(kafka::BrokerId).collect()));
        let topic = kafka::alter_partition_reassignments_request::ReassignableTopic::default()
            .with_name(partition.name())
            .with_partitions(vec![entry]);
        let request = kafka::AlterPartitionReassignmentsRequest::default()
            .with_timeout_ms(1000)
            .with_topics(vec![topic]);
        let response = self.call(1, request).await?;
        let topic = response.responses.first().context("no topic")?;
        let answer = topic.partitions.first().context("no partition")?;
        check_unless(answer.error_code, ResponseError::NoReassignmentInProgress)
    }

    pub(crate) async fn unpin(&mut self, partition: TopicPartition) -> Result<()> {
        let command = AdminCommand::Unpin {
            topic: partition.topic.to_owned(),
            partitions: [partition.index.cast_unsigned()].into(),
        };
        self.admin(&command).await?.result::<Unpinned>().map(drop)
    }

    /// The first offset that the brokers have.
    pub(crate) async fn local_start(&mut self, partition: TopicPartition) -> Result<i64> {
        let request = request::list_offsets(partition.topic, &[partition.index], EARLIEST_LOCAL);
        let response = self.call(8, request).await?;
        let answer = response
            .topics
            .first()
            .and_then(|topic| topic.partitions.first())
            .context("no partition")?;
        check(answer.error_code).map(|()| answer.offset)
    }
}
