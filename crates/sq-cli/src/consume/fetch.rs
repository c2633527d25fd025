//! One fetch from the leader of some partitions.

use anyhow::Result;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{FetchRequest, FetchResponse};

use crate::cluster_client::{
    ClusterClient, Isolation, Route, check, first, is_transient, topic_name,
};

pub(super) struct Fetch<'a> {
    pub(super) topic: &'a str,
    pub(super) isolation: Isolation,
    pub(super) partition_max_bytes: i32,
    pub(super) wait_ms: i32,
}

impl Fetch<'_> {
    /// Retries for the first partition, and leaves out the others if their error is transient.
    pub(super) async fn send(
        &self,
        client: &mut ClusterClient,
        positions: &[(i32, i64)],
    ) -> Result<Vec<PartitionData>> {
        let topic = self.topic;
        let &(routed, _) = first(topic, positions)?;
        let partitions = positions.iter().map(|&(partition, offset)| {
            FetchPartition::default()
                .with_partition(partition)
                .with_fetch_offset(offset)
                .with_partition_max_bytes(self.partition_max_bytes)
        });
        let wanted = FetchTopic::default()
            .with_topic(topic_name(topic))
            .with_partitions(partitions.collect());
        let request = FetchRequest::default()
            .with_max_wait_ms(self.wait_ms.min(client.timeout_ms() / 2))
            .with_min_bytes(1)
            .with_isolation_level(self.isolation as i8)
            .with_max_bytes(16 << 20)
            .with_topics(vec![wanted]);
        let code = |response: &FetchResponse| {
            let mut all = response
                .responses
                .iter()
                .flat_map(|topic| &topic.partitions);
            all.find(|p| p.partition_index == routed)
                .map_or(response.error_code, |p| p.error_code)
        };
        let response = client
            .call(Route::Leader(topic, routed), 12, &request, code)
            .await?;
        if is_transient(code(&response)) || response.error_code != 0 {
            check(&format!("{topic}/{routed}"), code(&response), None)?;
        }
        let mut partitions = first(topic, response.responses)?.partitions;
        partitions.retain(|data| !is_transient(data.error_code));
        Ok(partitions)
    }
}
