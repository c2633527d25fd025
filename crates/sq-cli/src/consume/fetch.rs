//! One fetch from the leader of some partitions.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context, Result, ensure};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{FetchRequest, FetchResponse};

use super::Partition;
use crate::cluster_client::{ClusterClient, Isolation, Route, check, is_transient, topic_name};

/// Where to fetch each partition that has unread offsets.
pub(super) fn positions_by_leader<'a, 'r>(
    client: &ClusterClient,
    unread: impl Iterator<Item = (Partition<'a>, &'r Range<i64>)>,
) -> Vec<Vec<(Partition<'a>, i64)>> {
    let mut by_leader = BTreeMap::<_, Vec<_>>::new();
    for ((topic, index), unread) in unread.filter(|(_, unread)| !unread.is_empty()) {
        let leader = client.cached_leader(topic, index);
        let positions = by_leader.entry(leader).or_default();
        positions.push(((topic, index), unread.start));
    }
    by_leader.into_values().collect()
}

pub(super) struct Fetch {
    pub(super) isolation: Isolation,
    pub(super) partition_max_bytes: i32,
    pub(super) wait_ms: i32,
}

impl Fetch {
    pub(super) fn records(isolation: Isolation, wait_ms: i32) -> Self {
        Self {
            isolation,
            partition_max_bytes: 1 << 20,
            wait_ms,
        }
    }

    /// Retries for the first partition, and leaves out the others if their error is transient.
    /// Returns each partition's data with its topic.
    pub(super) async fn send<'a>(
        &self,
        client: &mut ClusterClient,
        positions: &[(Partition<'a>, i64)],
    ) -> Result<Vec<(&'a str, PartitionData)>> {
        let &((topic, routed), _) = positions.first().context("no partition to fetch")?;
        let (mut topics, mut places) = (Vec::new(), BTreeMap::new());
        for &((name, index), offset) in positions {
            let place = *places.entry(name).or_insert_with(|| {
                topics.push(FetchTopic::default().with_topic(topic_name(name)));
                topics.len() - 1
            });
            let partition = FetchPartition::default()
                .with_partition(index)
                .with_fetch_offset(offset)
                .with_partition_max_bytes(self.partition_max_bytes);
            if let Some(wanted) = topics.get_mut(place) {
                wanted.partitions.push(partition);
            }
        }
        let request = FetchRequest::default()
            .with_max_wait_ms(self.wait_ms.min(client.timeout_ms() / 2))
            .with_min_bytes(1)
            .with_isolation_level(self.isolation as i8)
            .with_max_bytes(16 << 20)
            .with_topics(topics);
        let code = |response: &FetchResponse| {
            let own = response
                .responses
                .iter()
                .filter(|t| t.topic.as_str() == topic);
            own.flat_map(|topic| &topic.partitions)
                .find(|p| p.partition_index == routed)
                .map_or(response.error_code, |p| p.error_code)
        };
        let response = client
            .call(Route::Leader(topic, routed), 12, &request, code)
            .await?;
        client.allow_for_throttle(response.throttle_time_ms);
        if is_transient(code(&response)) || response.error_code != 0 {
            check(&format!("{topic}/{routed}"), code(&response), None)?;
        }
        ensure!(
            !response.responses.is_empty(),
            "{topic}: missing from the broker's response"
        );
        let mut all = Vec::new();
        for fetched in response.responses {
            if let Some((&name, _)) = places.get_key_value(fetched.topic.as_str()) {
                all.extend(fetched.partitions.into_iter().map(|data| (name, data)));
            }
        }
        all.retain(|(_, data)| !is_transient(data.error_code));
        Ok(all)
    }
}
