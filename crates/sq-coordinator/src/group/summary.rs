//! Read-only copies of groups, for metrics, the console and the command line.

use std::collections::BTreeMap;

use kafka_protocol::messages::{consumer_group_describe_response, describe_groups_response};
use kafka_protocol::protocol::StrBytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::embedded::{CONSUMER, assigned_partitions};
use super::{Catalog, Context, Group, Groups, Membership, Missed};
use crate::share::PartitionStatus;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct GroupSummary {
    pub id: String,
    pub state: String,
    pub protocol: String,
    /// Member id, client id and host.
    pub members: Vec<[String; 3]>,
    /// Partitions, in order, and their committed offsets, by topic.
    pub offsets: BTreeMap<String, Vec<(u32, u64)>>,
    /// Assigned partitions, in order, and indexes into `members`, by topic.
    pub owners: BTreeMap<String, Vec<(u32, usize)>>,
    /// Whether consumers join or joined the group, rather than only store offsets in it.
    pub subscribes: bool,
    /// The partitions of a share group. Its `offsets` are those at which a consumer group would lag as much.
    pub shares: Vec<PartitionStatus>,
    /// What only the coordinator knows of `offsets`, by topic id and partition.
    #[serde(skip)]
    pub commits: BTreeMap<(Uuid, i32), Commit>,
}

#[derive(Debug, Default)]
pub struct Commit {
    pub time_ms: u64,
    pub is_copied: bool,
    pub is_without_membership: bool,
    pub missed: Missed,
}

impl GroupSummary {
    /// Sets the members of a classic group. Its leader may assign anything, so only the partitions
    /// that pass `exists` are kept.
    pub fn set_classic_members(
        &mut self,
        group: &describe_groups_response::DescribedGroup,
        exists: impl Fn(&str, i32) -> bool,
    ) {
        self.subscribes = group.protocol_type.as_str() == CONSUMER;
        for member in &group.members {
            let assigned = assigned_partitions(&member.member_assignment);
            let assigned = assigned.filter(|_| self.subscribes).unwrap_or_default();
            let assigned = assigned.into_iter().filter(|(topic, p)| exists(topic, *p));
            self.add_member(
                [&member.member_id, &member.client_id, &member.client_host],
                assigned,
            );
        }
        self.sort_owners();
    }

    /// Sets the members of a KIP-848 group.
    pub fn set_consumer_members(
        &mut self,
        group: &consumer_group_describe_response::DescribedGroup,
    ) {
        self.subscribes = true;
        for member in &group.members {
            let topics = member.assignment.topic_partitions.iter();
            let assigned =
                topics.flat_map(|t| t.partitions.iter().map(|p| (t.topic_name.as_str(), *p)));
            self.add_member(
                [&member.member_id, &member.client_id, &member.client_host],
                assigned,
            );
        }
        self.sort_owners();
    }

    /// Sets the partitions of a share group, which are in order.
    pub fn set_shares(&mut self, shares: Vec<PartitionStatus>) {
        for share in &shares {
            let next = share.progress.next();
            let offset = next.saturating_sub(share.progress.backlog(&(0..next)));
            push(
                &mut self.offsets,
                &share.topic,
                (share.partition.cast_unsigned(), offset),
            );
        }
        self.shares = shares;
    }

    fn add_member<'a>(
        &mut self,
        names: [&StrBytes; 3],
        assigned: impl Iterator<Item = (&'a str, i32)>,
    ) {
        for (topic, partition) in assigned {
            if let Ok(partition) = u32::try_from(partition) {
                push(&mut self.owners, topic, (partition, self.members.len()));
            }
        }
        self.members.push(names.map(ToString::to_string));
    }

    fn sort_owners(&mut self) {
        for owners in self.owners.values_mut() {
            owners.sort_unstable();
            owners.dedup_by_key(|(partition, _)| *partition);
        }
    }
}

/// Copies a topic's name only once.
fn push<T>(by_topic: &mut BTreeMap<String, Vec<T>>, topic: &str, item: T) {
    match by_topic.get_mut(topic) {
        Some(items) => items.push(item),
        None => drop(by_topic.insert(topic.to_owned(), vec![item])),
    }
}

impl Groups {
    pub fn ids(&self) -> Vec<String> {
        self.by_id.keys().cloned().collect()
    }

    /// The groups that have an offset or an assignment in a topic.
    pub fn ids_reading(&self, cx: &Context<'_>, topic: &str) -> Vec<String> {
        let Some(topic) = cx.topics.named(topic) else {
            return Vec::new();
        };
        let found = self.by_id.iter().filter(|(_, group)| {
            let mut offsets = group.offsets.range((topic.id, 0)..=(topic.id, i32::MAX));
            offsets.any(|(_, committed)| committed.offset >= 0)
                || group.shares_of(topic.id).next().is_some()
                || group.members(cx.topics).owners.contains_key(topic.name)
        });
        found.map(|(id, _)| id.clone()).collect()
    }

    /// Summarizes those of `ids` that exist here, or all groups.
    pub fn summarize(&self, cx: &Context<'_>, ids: Option<&[String]>) -> Vec<GroupSummary> {
        let summarize = |(id, group): (&String, &Group)| group.summarize(cx, id);
        match ids {
            Some(ids) => ids
                .iter()
                .filter_map(|id| self.by_id.get_key_value(id))
                .map(summarize)
                .collect(),
            None => self.by_id.iter().map(summarize).collect(),
        }
    }
}

impl Group {
    /// A summary that has only the members and their partitions.
    pub(super) fn members(&self, topics: &dyn Catalog) -> GroupSummary {
        let mut summary = GroupSummary::default();
        match &self.membership {
            Membership::Classic(group) => {
                summary.set_classic_members(&group.describe(), |name, partition| {
                    topics.named(name).is_some_and(|t| partition < t.partitions)
                });
            }
            Membership::Consumer(group) => summary.set_consumer_members(&group.describe(topics)),
            Membership::Share(group) => summary.members = group.identities(),
        }
        summary
    }

    fn summarize(&self, cx: &Context<'_>, id: &str) -> GroupSummary {
        let (mut offsets, mut commits) = (BTreeMap::new(), BTreeMap::new());
        for (key @ (topic, partition), committed) in &self.offsets {
            if let Some(topic) = cx.topics.with_id(*topic)
                && let Ok(offset) = u64::try_from(committed.offset)
            {
                push(
                    &mut offsets,
                    topic.name,
                    (partition.cast_unsigned(), offset),
                );
                let commit = Commit {
                    time_ms: committed.timestamp_ms,
                    is_copied: committed.is_copied,
                    is_without_membership: committed.is_without_membership,
                    missed: committed.missed.as_deref().cloned().unwrap_or_default(),
                };
                commits.insert(*key, commit);
            }
        }
        let mut summary = GroupSummary {
            id: id.to_owned(),
            state: self.membership.state_name().to_owned(),
            protocol: self.membership.type_name().to_owned(),
            offsets,
            commits,
            ..self.members(cx.topics)
        };
        summary.set_shares(self.share_status(cx, id));
        summary
    }
}
