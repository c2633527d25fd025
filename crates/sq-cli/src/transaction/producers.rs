//! What a partition's leader knows about its producers, checked against the coordinators.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::describe_producers_response::ProducerState;
use kafka_protocol::messages::{
    DescribeProducersRequest, DescribeProducersResponse, ListTransactionsRequest,
};

use super::coordinator::{self, Listed};
use crate::cluster_client::{ClusterClient, Route, check, topic_name};

/// A producer of one partition.
pub(super) struct Producer {
    pub(super) partition: i32,
    pub(super) state: ProducerState,
    /// Known only for a producer with an open transaction.
    pub(super) transactional_id: Option<String>,
    pub(super) is_hanging: bool,
}

impl Producer {
    /// The first offset of its open transaction.
    pub(super) fn start_offset(&self) -> Option<i64> {
        Some(self.state.current_txn_start_offset).filter(|offset| *offset >= 0)
    }
}

/// The producers of a partition, ordered by id. None is marked as hanging yet.
pub(super) async fn describe(
    client: &mut ClusterClient,
    topic: &str,
    partition: i32,
) -> Result<Vec<Producer>> {
    let wanted = TopicRequest::default()
        .with_name(topic_name(topic))
        .with_partition_indexes(vec![partition]);
    let request = DescribeProducersRequest::default().with_topics(vec![wanted]);
    let code = |r: &DescribeProducersResponse| {
        let result = r.topics.first().and_then(|topic| topic.partitions.first());
        result.map_or(0, |partition| partition.error_code)
    };
    let mut response = client
        .call(Route::Leader(topic, partition), 0, &request, code)
        .await?;
    let result = response.topics.pop().and_then(|mut t| t.partitions.pop());
    let mut result = result.context("empty DescribeProducers response")?;
    if result.error_code == ResponseError::TopicAuthorizationFailed.code() {
        bail!("not authorized: requires Read on topic {topic:?}");
    }
    let detail = result.error_message.as_deref();
    check(&format!("{topic}/{partition}"), result.error_code, detail)?;
    result.active_producers.sort_by_key(|p| p.producer_id);
    let producer = |state| Producer {
        partition,
        state,
        transactional_id: None,
        is_hanging: false,
    };
    Ok(result.active_producers.into_iter().map(producer).collect())
}

/// Looks up the open transactions of a topic's `producers`, and marks those that hang.
pub(super) async fn mark_hanging(
    client: &mut ClusterClient,
    topic: &str,
    producers: &mut [Producer],
) -> Result<()> {
    let open = producers.iter().filter(|p| p.start_offset().is_some());
    let ids: BTreeSet<_> = open.map(|p| p.state.producer_id).collect();
    if ids.is_empty() {
        return Ok(());
    }
    let request =
        ListTransactionsRequest::default().with_producer_id_filters(ids.into_iter().collect());
    let listed = coordinator::list(client, &request).await?;
    for producer in producers.iter_mut().filter(|p| p.start_offset().is_some()) {
        let id = producer.state.producer_id;
        let owner = listed.iter().find(|(_, listed)| listed.producer_id == id.0);
        producer.transactional_id = owner.map(|(id, _)| id.clone());
        if !owner.is_some_and(|(_, listed)| includes(listed, topic, producer.partition)) {
            // It may have ended since the leader was asked.
            let current = describe(client, topic, producer.partition).await?;
            producer.is_hanging = current.iter().any(|now| {
                now.state.producer_id == id && now.start_offset() == producer.start_offset()
            });
        }
    }
    if producers.iter().any(|producer| producer.is_hanging) {
        coordinator::check_all_online(client).await?;
    }
    Ok(())
}

/// Whether the coordinator has yet to end a transaction on the partition.
fn includes(listed: &Listed, topic: &str, partition: i32) -> bool {
    let mut topics = listed.description.iter().flat_map(|found| &found.topics);
    topics.any(|t| t.topic.as_str() == topic && t.partitions.contains(&partition))
}
