//! `DescribeTopicPartitions`: topic metadata in pages (KIP-966).

use std::collections::BTreeSet;

use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition as DescribedPartition,
    DescribeTopicPartitionsResponseTopic as DescribedTopic,
};
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::{DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse};
use sq_protocol::ResponseError;
use sq_security::{Operation, Resource, Session};
use sq_storage::TopicName;

use super::{metadata, operations, text};
use crate::broker::Broker;
use crate::topics::OFFSETS_VIEW;

/// Partitions per response: Kafka's `max.request.partition.size.limit`.
const MAX_PAGE: i32 = 2_000;

pub(super) async fn handle(
    broker: &Broker,
    session: &Session,
    request: &DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    if broker
        .topics
        .lacks_any(request.topics.iter().map(|topic| topic.name.as_str()))
    {
        broker.topics.catch_up().await;
    }
    if request
        .topics
        .iter()
        .any(|t| t.name.as_str() == OFFSETS_VIEW)
    {
        metadata::prepare_offsets_view(broker, session).await;
    }
    let topics = broker.topics.current();
    let mut response = DescribeTopicPartitionsResponse::default();
    let mut names: BTreeSet<&str> = request
        .topics
        .iter()
        .map(|topic| topic.name.as_str())
        .collect();
    let start = request
        .cursor
        .as_ref()
        .map_or(("", 0), |c| (c.topic_name.as_str(), c.partition_index));
    let is_cursor_listed = request.cursor.is_none() || names.is_empty() || names.contains(start.0);
    if start.1 < 0 || !is_cursor_listed {
        return response.with_topics(
            names
                .iter()
                .map(|name| failed(name, ResponseError::InvalidRequest))
                .collect(),
        );
    }
    if names.is_empty() {
        names.extend(topics.iter().map(|topic| topic.record.name.as_str()));
    }
    let mut room = request
        .response_partition_limit
        .clamp(1, MAX_PAGE)
        .unsigned_abs() as usize;
    for &name in names.range(start.0..) {
        if !broker.authorize(session, Operation::Describe, Resource::Topic(name)) {
            if !request.topics.is_empty() {
                response
                    .topics
                    .push(failed(name, ResponseError::TopicAuthorizationFailed));
            }
            continue;
        }
        if room == 0 {
            return response.with_next_cursor(Some(cursor(name, 0)));
        }
        let Some(topic) = topics.readable(name) else {
            let error = TopicName::new(name).map_or(ResponseError::InvalidTopicException, |_| {
                ResponseError::UnknownTopicOrPartition
            });
            let allowed = operations::with_topic(true);
            response
                .topics
                .push(failed(name, error).with_topic_authorized_operations(allowed));
            continue;
        };
        let described = metadata::describe(broker, topic);
        let mut rest = described
            .partitions
            .into_iter()
            .filter(|p| (name, p.partition_index) >= start);
        let page: Vec<_> = rest.by_ref().take(room).map(partition).collect();
        room -= page.len();
        response.topics.push(
            DescribedTopic::default()
                .with_name(described.name)
                .with_topic_id(described.topic_id)
                .with_is_internal(described.is_internal)
                .with_topic_authorized_operations(operations::with_topic(true))
                .with_partitions(page),
        );
        if let Some(next) = rest.next() {
            return response.with_next_cursor(Some(cursor(name, next.partition_index)));
        }
    }
    response
}

fn cursor(name: &str, partition: i32) -> Cursor {
    Cursor::default()
        .with_topic_name(text(name).into())
        .with_partition_index(partition)
}

fn failed(name: &str, error: ResponseError) -> DescribedTopic {
    DescribedTopic::default()
        .with_name(Some(text(name).into()))
        .with_error_code(error.code())
}

fn partition(metadata: MetadataResponsePartition) -> DescribedPartition {
    DescribedPartition::default()
        .with_partition_index(metadata.partition_index)
        .with_leader_id(metadata.leader_id)
        .with_leader_epoch(metadata.leader_epoch)
        .with_replica_nodes(metadata.replica_nodes)
        .with_isr_nodes(metadata.isr_nodes)
        .with_offline_replicas(metadata.offline_replicas)
        // The Java client does not expect null here.
        .with_eligible_leader_replicas(Some(Vec::new()))
        .with_last_known_elr(Some(Vec::new()))
}

#[test]
fn limits_match_the_manual() {
    sq_util::testing::assert_limit("Partitions per DescribeTopicPartitions response", MAX_PAGE);
}
