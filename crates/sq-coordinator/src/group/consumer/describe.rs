//! Builds the `ConsumerGroupDescribe` view of a group.

use std::collections::BTreeSet;

use kafka_protocol::messages::consumer_group_describe_response::{
    Assignment, DescribedGroup, Member, TopicPartitions,
};

use super::ConsumerGroup;
use super::member::by_topic;
use crate::group::context::{Catalog, TopicPartition, wire};
use crate::group::members::Indexed;

/// Member types (KIP-1099).
const CLASSIC_MEMBER: i8 = 0;
const CONSUMER_MEMBER: i8 = 1;

impl ConsumerGroup {
    pub(in crate::group) fn describe(&self, catalog: &dyn Catalog) -> DescribedGroup {
        let members = self.members.iter().map(|(id, member)| {
            let profile = &member.profile;
            let topics = profile.subscription.topics.iter();
            // A member owns a partition until it has revoked it.
            let held: BTreeSet<_> = member.held().collect();
            Member::default()
                .with_member_id(wire(id))
                .with_instance_id(member.instance_id().map(wire))
                .with_rack_id(profile.rack_id.as_deref().map(wire))
                .with_member_epoch(member.epoch)
                .with_client_id(wire(&profile.identity.client_id))
                .with_client_host(wire(&profile.identity.client_host))
                .with_subscribed_topic_names(topics.map(|name| wire(name).into()).collect())
                .with_subscribed_topic_regex(Some(wire(&profile.subscription.regex)))
                .with_assignment(assignment(catalog, held.into_iter()))
                .with_target_assignment(assignment(catalog, member.target.iter()))
                .with_member_type(if member.is_classic() {
                    CLASSIC_MEMBER
                } else {
                    CONSUMER_MEMBER
                })
        });
        DescribedGroup::default()
            .with_group_state(wire(self.state_name()))
            .with_group_epoch(self.epoch)
            .with_assignment_epoch(self.epoch)
            .with_assignor_name(wire(self.assignor().name()))
            .with_members(members.collect())
    }
}

fn assignment<'a>(
    catalog: &dyn Catalog,
    partitions: impl Iterator<Item = &'a TopicPartition>,
) -> Assignment {
    let topics = by_topic(partitions)
        .into_iter()
        .filter_map(|(id, indexes)| {
            let topic = TopicPartitions::default()
                .with_topic_id(id)
                .with_partitions(indexes);
            Some(topic.with_topic_name(wire(catalog.with_id(id)?.name).into()))
        });
    Assignment::default().with_topic_partitions(topics.collect())
}
