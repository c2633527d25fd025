//! A topic's offsets, sizes and groups, gathered from every broker.

use std::collections::BTreeMap;

use anyhow::Result;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{
    DescribeLogDirsRequest, ListGroupsRequest, ListOffsetsRequest, OffsetFetchRequest,
    OffsetFetchResponse,
};

use super::{EARLIEST, LATEST};
use crate::cluster_client::{ClusterClient, Route, TopicError, check, topic_name};
use crate::output::{Table, note};

const GROUPS_PER_REQUEST: usize = 100;

type ByPartition = BTreeMap<i32, i64>;

/// What is unknown, or hidden from the user, is absent.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) starts: ByPartition,
    pub(super) ends: ByPartition,
    /// The bytes of all replicas. A partition's segments may be on any broker.
    pub(super) sizes: ByPartition,
    /// The state and committed offsets of each group that has some.
    groups: BTreeMap<String, (String, ByPartition)>,
}

impl Usage {
    /// A broker that fails does not hide what the others know.
    pub(super) async fn gather(
        client: &mut ClusterClient,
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
                usage.add_groups(client, route, topic).await
            };
            if let Err(error) = asked.await {
                note(format_args!(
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

    async fn add_groups(
        &mut self,
        client: &mut ClusterClient,
        route: Route<'_>,
        topic: &str,
    ) -> Result<()> {
        let request = ListGroupsRequest::default();
        let listed = client.call(route, 5, &request, |r| r.error_code).await?;
        check("groups", listed.error_code, None)?;
        for groups in listed.groups.chunks(GROUPS_PER_REQUEST) {
            let wanted = groups.iter().map(|group| {
                OffsetFetchRequestGroup::default()
                    .with_group_id(group.group_id.clone())
                    .with_topics(None)
            });
            let request = OffsetFetchRequest::default().with_groups(wanted.collect());
            let code = |r: &OffsetFetchResponse| {
                let mut codes = r.groups.iter().map(|group| group.error_code);
                codes.find(|code| *code != 0).unwrap_or(0)
            };
            let response = client.call(route, 8, &request, code).await?;
            check("groups", code(&response), None)?;
            for fetched in response.groups {
                let topics = fetched.topics.iter().filter(|t| t.name.as_str() == topic);
                let offsets: ByPartition = topics
                    .flat_map(|topic| &topic.partitions)
                    .filter(|p| p.committed_offset >= 0)
                    .map(|p| (p.partition_index, p.committed_offset))
                    .collect();
                let group = groups.iter().find(|g| g.group_id == fetched.group_id);
                if let Some(group) = group.filter(|_| !offsets.is_empty()) {
                    let state = group.group_state.to_string();
                    self.groups
                        .insert(group.group_id.to_string(), (state, offsets));
                }
            }
        }
        Ok(())
    }

    pub(super) fn has_groups(&self) -> bool {
        !self.groups.is_empty()
    }

    pub(super) fn group_table(&self) -> Table<3> {
        let rows = self.groups.iter().map(|(id, (state, offsets))| {
            let lag = offsets.iter().try_fold(0_i64, |total, (index, committed)| {
                let next = self.starts.get(index)?.max(committed);
                Some(total.saturating_add(self.ends.get(index)?.saturating_sub(*next).max(0)))
            });
            [id.as_str().into(), state.as_str().into(), lag.into()]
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
    let wanted = partitions.iter().map(|index| {
        ListOffsetsPartition::default()
            .with_partition_index(*index)
            .with_timestamp(timestamp)
    });
    let wanted = ListOffsetsTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(wanted.collect());
    let request = ListOffsetsRequest::default()
        .with_replica_id((-1).into())
        .with_topics(vec![wanted]);
    let response = client.call(route, 7, &request, |_| 0).await?;
    let all = response.topics.iter().flat_map(|topic| &topic.partitions);
    let found = all.filter(|p| p.error_code == 0);
    Ok(found.map(|p| (p.partition_index, p.offset)).collect())
}
