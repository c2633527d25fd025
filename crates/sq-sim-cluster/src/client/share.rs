//! The requests of share groups. Each group has the name of the topic that it reads.

use anyhow::{Context, Result};
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::DescribeShareGroupOffsetsRequest;
use kafka_protocol::protocol::StrBytes;
use sq_client::request;
use sq_client::share::ShareSession;
use sq_coordinator::share::PartitionStatus;
use sq_protocol::batch::{Record, records, split};
use sq_protocol::share::STATUS_TAG;
use uuid::Uuid;

use super::{Client, TopicPartition, check};

const GROUP_RESOURCE: i8 = 32;

fn group(partition: TopicPartition) -> kafka::GroupId {
    StrBytes::from_static_str(partition.topic).into()
}

impl Client {
    pub(crate) async fn configure_group(
        &mut self,
        partition: TopicPartition,
        key: &str,
        value: &str,
    ) -> Result<()> {
        let mut request = request::alter_topic(partition.topic, key, value);
        for resource in &mut request.resources {
            resource.resource_type = GROUP_RESOURCE;
        }
        let response = self.call(1, request).await?;
        check(response.responses.first().context("no group")?.error_code)
    }

    /// Joins the group and returns its topic's id, or leaves it.
    pub(crate) async fn share_heartbeat(
        &mut self,
        partition: TopicPartition,
        member: &str,
        joins: bool,
    ) -> Result<Uuid> {
        let request = kafka::ShareGroupHeartbeatRequest::default()
            .with_group_id(group(partition))
            .with_member_id(request::text(member))
            .with_member_epoch(if joins { 0 } else { -1 })
            .with_subscribed_topic_names(Some(vec![partition.name()]));
        let response = self.call(1, request).await?;
        check(response.error_code)?;
        let topics = response.assignment.unwrap_or_default().topic_partitions;
        let id = topics.first().map(|topic| topic.topic_id);
        id.or((!joins).then(Uuid::nil)).context("no assignment")
    }

    /// Returns the locked records, each with its delivery count.
    pub(crate) async fn share_fetch(
        &mut self,
        session: &mut ShareSession,
        partition: (Uuid, i32),
        max_records: i32,
    ) -> Result<Vec<(Record, i16)>> {
        let mut request = session.fetch(&[partition].into(), max_records, 250);
        request.share_acquire_mode = i8::from(max_records % 2 == 0);
        let response = self.call(2, request).await?;
        check(response.error_code)?;
        let mut locked = Vec::new();
        for data in response
            .responses
            .into_iter()
            .flat_map(|topic| topic.partitions)
        {
            check(data.error_code)?;
            let mut all = Vec::new();
            for batch in split(data.records.unwrap_or_default()) {
                all.extend(records(&batch, usize::MAX)?.collect::<Result<Vec<_>, _>>()?);
            }
            for run in data.acquired_records {
                for offset in run.first_offset..=run.last_offset {
                    let record = all.iter().find(|record| record.offset == offset);
                    let record = record.with_context(|| {
                        format!("safety: offset {offset} was locked without a record")
                    })?;
                    locked.push((record.clone(), run.delivery_count));
                }
            }
        }
        Ok(locked)
    }

    pub(crate) async fn share_acknowledge(&mut self, session: &mut ShareSession) -> Result<()> {
        let response = self.call(2, session.commit(false)).await?;
        check(response.error_code)?;
        let mut partitions = response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions);
        check(partitions.next().context("no partition")?.error_code)
    }

    /// Closes the connection, as the crash of a consumer would.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    pub(crate) async fn share_status(
        &mut self,
        partition: TopicPartition,
    ) -> Result<PartitionStatus> {
        let asked = kafka::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup::default();
        let request = DescribeShareGroupOffsetsRequest::default()
            .with_groups(vec![
                asked.with_group_id(group(partition)).with_topics(None),
            ])
            .with_unknown_tagged_fields([(STATUS_TAG, bytes::Bytes::new())].into());
        let found = self
            .call(1, request)
            .await?
            .groups
            .pop()
            .context("no group")?;
        check(found.error_code)?;
        let mut all = found.topics.iter().flat_map(|topic| &topic.partitions);
        let own = all.find(|own| own.partition_index == partition.index);
        let json = own
            .and_then(|own| own.unknown_tagged_fields.get(&STATUS_TAG))
            .context("no progress")?;
        Ok(serde_json::from_slice(json)?)
    }

    pub(crate) async fn reset_share_group(
        &mut self,
        partition: TopicPartition,
        offset: i64,
    ) -> Result<()> {
        use kafka::alter_share_group_offsets_request as altered;
        let start = altered::AlterShareGroupOffsetsRequestPartition::default()
            .with_partition_index(partition.index)
            .with_start_offset(offset);
        let topic = altered::AlterShareGroupOffsetsRequestTopic::default()
            .with_topic_name(partition.name());
        let request = kafka::AlterShareGroupOffsetsRequest::default()
            .with_group_id(group(partition))
            .with_topics(vec![topic.with_partitions(vec![start])]);
        let response = self.call(0, request).await?;
        check(response.error_code)?;
        let mut partitions = response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions);
        check(partitions.next().context("no partition")?.error_code)
    }

    pub(crate) async fn delete_group(&mut self, partition: TopicPartition) -> Result<()> {
        let request =
            kafka::DeleteGroupsRequest::default().with_groups_names(vec![group(partition)]);
        check(
            self.call(2, request)
                .await?
                .results
                .first()
                .context("no group")?
                .error_code,
        )
    }
}
