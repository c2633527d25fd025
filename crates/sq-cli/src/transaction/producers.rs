//! What a partition's leader knows about its producers, checked against the coordinators.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::describe_producers_response::{PartitionResponse, ProducerState};
use kafka_protocol::messages::{
    DescribeProducersRequest, DescribeProducersResponse, ListTransactionsRequest,
};

use super::coordinator::{self, Listed};
use crate::cluster_client::{ClusterClient, Route, check, is_transient, topic_name};

/// Each may have thousands of producers.
const PARTITIONS_PER_REQUEST: usize = 64;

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
    let result = send(client, topic, vec![partition]).await?.pop();
    producers_in(topic, result.context("empty DescribeProducers response")?)
}

/// Like [`describe`], with few requests for many partitions.
pub(super) async fn describe_all(
    client: &mut ClusterClient,
    topic: &str,
    partitions: &[i32],
) -> Result<Vec<Producer>> {
    let named = Vec::from_iter(partitions.iter().map(|index| (topic, *index)));
    let (mut answered, mut all) = (BTreeMap::new(), Vec::new());
    for group in client.by_leader(&named, PARTITIONS_PER_REQUEST).await {
        let indexes = group.into_iter().map(|(_, index)| index);
        let results = send(client, topic, indexes.collect()).await?;
        let results = results.into_iter().filter(|p| !is_transient(p.error_code));
        answered.extend(results.map(|result| (result.partition_index, result)));
    }
    for partition in partitions {
        all.extend(match answered.remove(partition) {
            Some(result) => producers_in(topic, result)?,
            None => describe(client, topic, *partition).await?,
        });
    }
    Ok(all)
}

/// The request is routed and retried for the first partition.
async fn send(
    client: &mut ClusterClient,
    topic: &str,
    partitions: Vec<i32>,
) -> Result<Vec<PartitionResponse>> {
    let routed = partitions.first().copied().unwrap_or(0);
    let wanted = TopicRequest::default()
        .with_name(topic_name(topic))
        .with_partition_indexes(partitions);
    let request = DescribeProducersRequest::default().with_topics(vec![wanted]);
    let code = |r: &DescribeProducersResponse| {
        let mut results = r.topics.iter().flat_map(|topic| &topic.partitions);
        let result = results.find(|p| p.partition_index == routed);
        result.map_or(0, |partition| partition.error_code)
    };
    let mut response = client
        .call(Route::Leader(topic, routed), 0, &request, code)
        .await?;
    Ok(response.topics.pop().map_or_default(|t| t.partitions))
}

fn producers_in(topic: &str, mut result: PartitionResponse) -> Result<Vec<Producer>> {
    let partition = result.partition_index;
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
