//! A group's offsets for `sq consume --group`.
//!
//! The command never joins the group, which would take partitions from its members.
//! 1. It refuses a group that has members, and reads the committed offsets.
//! 2. After each flush of its output, it commits as a non-member. The coordinator accepts that only
//!    from an empty group, so a member that joins later keeps its offsets.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribeGroupsRequest,
    DescribeGroupsResponse, OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest,
    OffsetFetchResponse,
};
use sq_protocol::admin::undo::{PURPOSE_READ, PURPOSE_TAG};

use super::Partition;
use crate::cluster_client::{ClusterClient, Route, check, text, topic_name};
use crate::group::share;

pub(super) struct Group<'a> {
    pub(super) id: &'a str,
    /// The committed offsets.
    pub(super) offsets: BTreeMap<Partition<'a>, i64>,
}

impl<'a> Group<'a> {
    pub(super) async fn open(client: &mut ClusterClient, id: &'a str) -> Result<Self> {
        let group = Self {
            id,
            offsets: BTreeMap::new(),
        };
        if share::find(client, id).await?.is_some() {
            bail!("group {id:?} is a share group; join it with --share-group");
        }
        if group.has_members(client).await? {
            bail!("group {id:?} has members; stop its consumers first, or read without --group");
        }
        Ok(group)
    }

    async fn has_members(&self, client: &mut ClusterClient) -> Result<bool> {
        let (route, ids) = (Route::Coordinator(self.id), vec![text(self.id).into()]);
        let not_found = ResponseError::GroupIdNotFound.code();
        let request = DescribeGroupsRequest::default().with_groups(ids.clone());
        let code = |r: &DescribeGroupsResponse| r.groups.first().map_or(0, |g| g.error_code);
        let classic = client.call(route, 6, &request, code).await?;
        if code(&classic) != not_found {
            self.check(code(&classic))?;
            return Ok(classic.groups.iter().any(|g| !g.members.is_empty()));
        }
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(ids);
        let code = |r: &ConsumerGroupDescribeResponse| r.groups.first().map_or(0, |g| g.error_code);
        let consumer = client.call(route, 1, &request, code).await?;
        match ResponseError::try_from_code(code(&consumer)) {
            Some(ResponseError::GroupIdNotFound) => return Ok(false),
            // A member reads a topic that this user may not see.
            Some(ResponseError::TopicAuthorizationFailed) => return Ok(true),
            _ => self.check(code(&consumer))?,
        }
        Ok(consumer.groups.iter().any(|g| !g.members.is_empty()))
    }

    /// Reads the committed offsets of `partitions`, once no transaction is about to change them.
    pub(super) async fn load(
        &mut self,
        client: &mut ClusterClient,
        partitions: &[Partition<'a>],
    ) -> Result<()> {
        let mut wanted = BTreeMap::<&str, Vec<_>>::new();
        for &(topic, index) in partitions {
            wanted.entry(topic).or_default().push(index);
        }
        let mut topics = Vec::new();
        for (topic, indexes) in &wanted {
            let topic = OffsetFetchRequestTopic::default().with_name(topic_name(topic));
            topics.push(topic.with_partition_indexes(indexes.clone()));
        }
        let request = OffsetFetchRequest::default()
            .with_group_id(text(self.id).into())
            .with_topics(Some(topics))
            .with_require_stable(true);
        let code = |r: &OffsetFetchResponse| {
            let all = r.topics.iter().flat_map(|topic| &topic.partitions);
            first_error(all.map(|p| p.error_code).chain([r.error_code]))
        };
        let route = Route::Coordinator(self.id);
        let response = client.call(route, 7, &request, code).await?;
        self.check(code(&response))?;
        for topic in &response.topics {
            if let Some((&name, _)) = wanted.get_key_value(topic.name.as_str()) {
                let committed = topic.partitions.iter().filter(|p| p.committed_offset >= 0);
                self.offsets
                    .extend(committed.map(|p| ((name, p.partition_index), p.committed_offset)));
            }
        }
        Ok(())
    }

    /// Commits the positions that changed.
    pub(super) async fn commit(
        &mut self,
        client: &mut ClusterClient,
        mut positions: Vec<(Partition<'a>, i64)>,
    ) -> Result<()> {
        positions.retain(|(partition, offset)| self.offsets.get(partition) != Some(offset));
        if positions.is_empty() {
            return Ok(());
        }
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for &((topic, index), offset) in &positions {
            let partition = OffsetCommitRequestPartition::default()
                .with_partition_index(index)
                .with_committed_offset(offset);
            by_topic.entry(topic).or_default().push(partition);
        }
        let mut topics = Vec::new();
        for (topic, partitions) in by_topic {
            let topic = OffsetCommitRequestTopic::default().with_name(topic_name(topic));
            topics.push(topic.with_partitions(partitions));
        }
        let request = OffsetCommitRequest::default()
            .with_group_id(text(self.id).into())
            .with_topics(topics)
            .with_unknown_tagged_field(PURPOSE_TAG, PURPOSE_READ.into());
        let code = |r: &OffsetCommitResponse| {
            let all = r.topics.iter().flat_map(|topic| &topic.partitions);
            first_error(all.map(|p| p.error_code))
        };
        let route = Route::Coordinator(self.id);
        let code = code(&client.call(route, 8, &request, code).await?);
        if code == ResponseError::UnknownMemberId.code() {
            bail!(
                "group {:?} now has members, so the last records printed were not committed",
                self.id
            );
        }
        self.check(code)?;
        self.offsets.extend(positions);
        Ok(())
    }

    fn check(&self, code: i16) -> Result<()> {
        check(&format!("group {:?}", self.id), code, None)
    }
}

fn first_error(mut codes: impl Iterator<Item = i16>) -> i16 {
    codes.find(|code| *code != 0).unwrap_or(0)
}
