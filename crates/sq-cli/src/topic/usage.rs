//! A topic's offsets, sizes and groups, gathered from every broker.

use std::collections::BTreeMap;

use anyhow::Result;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::DescribeLogDirsRequest;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use sq_client::request::{EARLIEST, LATEST};
use sq_protocol::admin::lag::GroupLag;

use crate::cluster_client::{ClusterClient, Route, TopicError, check, topic_name};
use crate::context::Context;
use crate::group::{lag, survey};
use crate::output::Table;

type ByPartition = BTreeMap<i32, i64>;

/// What is unknown, or hidden from the user, is absent.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) starts: ByPartition,
    pub(super) ends: ByPartition,
    /// The bytes of all replicas. A partition's segments may be on any broker.
    pub(super) sizes: ByPartition,
    /// The groups that have an offset or an assignment in the topic, without their other topics.
    groups: BTreeMap<String, GroupLag>,
}

impl Usage {
    /// A broker that fails does not hide what the others know.
    pub(super) async fn gather(
        client: &mut ClusterClient,
        context: &Context,
        topic: &str,
        partitions: &[MetadataResponsePartition],
    ) -> Result<Self, TopicError> {
        let (mut usage, mut is_complete) = (Self::default(), true);
        let all: Vec<_> = partitions.iter().map(|p| p.partition_index).collect();
        for (id, route) in client.every_broker().await? {
            let led = partitions.iter().filter(|p| p.leader_id.0 == id);
            let led: Vec<_> = led.map(|p| p.partition_index).collect();
            let asked = async {
                let starts = offsets(client, route, topic, &led, EARLIEST).await?;
                usage.starts.extend(starts);
                let ends = offsets(client, route, topic, &led, LATEST).await?;
                usage.ends.extend(ends);
                usage.add_sizes(client, route, topic, &all).await?;
                let groups = lag::of_broker(client, route, Some(topic)).await?;
                usage
                    .groups
                    .extend(groups.into_iter().map(|group| (group.id.clone(), group)));
                anyhow::Ok(())
            };
            if let Err(error) = asked.await {
                context.note(format_args!(
                    "broker {id}'s offsets, sizes or groups are missing: {error}"
                ));
                is_complete = false;
            }
        }
        if !is_complete {
            usage.sizes.clear();
        }
        Ok(usage)
    }

    async fn add_sizes(
        &mut self,
        client: &mut ClusterClient,
        route: Route<'_>,
        topic: &str,
        partitions: &[i32],
    ) -> Result<()> {
        let wanted = DescribableLogDirTopic::default()
            .with_topic(topic_name(topic))
            .with_partitions(partitions.to_vec());
        let request = DescribeLogDirsRequest::default().with_topics(Some(vec![wanted]));
        let response = client.call(route, 4, &request, |r| r.error_code).await?;
        if response.error_code != ResponseError::ClusterAuthorizationFailed.code() {
            check("sizes", response.error_code, None)?;
        }
        let topics = response.results.iter().flat_map(|dir| &dir.topics);
        for partition in topics.flat_map(|topic| &topic.partitions) {
            let size = self.sizes.entry(partition.partition_index).or_default();
            *size = size.saturating_add(partition.partition_size);
        }
        Ok(())
    }

    pub(super) fn has_groups(&self) -> bool {
        !self.groups.is_empty()
    }

    pub(super) fn group_table(&self) -> Table<3> {
        let rows = self.groups.iter().map(|(id, group)| {
            let lag = group.totals().lag;
            [id.as_str().into(), group.state.as_str().into(), lag.into()]
        });
        Table::new(["group", "state", "lag"]).with_rows(rows)
    }
}

/// Asks once: waiting for a partition that is unavailable would hold up the listing.
async fn offsets(
    client: &mut ClusterClient,
    route: Route<'_>,
    topic: &str,
    partitions: &[i32],
    timestamp: i64,
) -> Result<ByPartition> {
    let wanted = [(topic, partitions.to_vec())];
    let found = survey::offsets(client, route, &wanted, timestamp).await?;
    Ok(found.into_iter().map(|((_, p), at)| (p, at)).collect())
}
