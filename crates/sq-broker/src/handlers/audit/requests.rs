//! What each API changes. The match has no default arm, so an API without a decision does not compile.

use std::collections::BTreeMap;

use sq_meta::TopicId;
use sq_protocol::table::AnyRequest as R;
use sq_security::Session;

use super::values::Aspect;
use super::{Change, commands};
use crate::broker::Broker;
use crate::handlers::admin::TOPIC;
use crate::handlers::cluster_admin;
use crate::handlers::group::offsets::ADMIN_CLIENT;

fn of<'a>(
    action: &'static str,
    aspect: Aspect,
    names: impl IntoIterator<Item = &'a str>,
) -> Change {
    let resources = names.into_iter().map(str::to_owned).collect();
    Change {
        action,
        resources,
        partitions: BTreeMap::new(),
        aspect,
        command: None,
    }
}

fn of_partitions<'a>(
    action: &'static str,
    aspect: Aspect,
    topics: impl Iterator<Item = (&'a str, Vec<i32>)>,
) -> Change {
    let mut change = of(action, aspect, []);
    for (name, partitions) in topics {
        change.resources.push(name.to_owned());
        change
            .partitions
            .entry(name.to_owned())
            .or_default()
            .extend(partitions);
    }
    change
}

fn in_handler(action: &'static str) -> Change {
    of(action, Aspect::InHandler, [""])
}

/// A request may mix topics with brokers and groups, whose handler writes their lines.
fn configs<'a>(resources: impl Iterator<Item = (i8, &'a str)>) -> Change {
    let topics: Vec<_> = resources
        .filter(|(kind, _)| *kind == TOPIC)
        .map(|(_, name)| name)
        .collect();
    if topics.is_empty() {
        return in_handler("change settings");
    }
    of("alter a topic", Aspect::Topic, topics)
}

#[expect(clippy::too_many_lines, reason = "one arm for each API")]
pub(super) fn change(
    broker: &Broker,
    session: &Session,
    continues_commits: bool,
    request: &R,
) -> Option<Change> {
    let is_tool = || session.client_id().starts_with(ADMIN_CLIENT);
    // The names of a request's list.
    macro_rules! names {
        ($list:expr, $name:ident) => {
            $list.iter().map(|item| item.$name.as_str())
        };
    }
    macro_rules! partitions {
        ($topics:expr) => {
            $topics.iter().map(|topic| {
                let indexes = topic.partitions.iter().map(|p| p.partition_index);
                (topic.name.as_str(), indexes.collect())
            })
        };
    }
    Some(match request {
        R::CreateTopics(r) if r.validate_only => return None,
        R::CreatePartitions(r) if r.validate_only => return None,
        R::AlterConfigs(r) if r.validate_only => return None,
        R::IncrementalAlterConfigs(r) if r.validate_only => return None,
        R::AlterClientQuotas(r) if r.validate_only => return None,

        R::CreateTopics(r) => of("create a topic", Aspect::Topic, names!(r.topics, name)),
        R::CreatePartitions(r) => of("add partitions", Aspect::Topic, names!(r.topics, name)),
        R::DeleteTopics(r) => {
            let current = broker.topics.current();
            let by_id = r.topics.iter().filter_map(|topic| {
                let found = current.by_id(TopicId::from_uuid(topic.topic_id));
                let name = found.map(|found| found.record.name.as_str());
                name.or(topic.name.as_ref().map(|name| name.as_str()))
            });
            let by_name = r.topic_names.iter().map(|name| name.as_str());
            of("delete a topic", Aspect::Topic, by_id.chain(by_name))
        }
        R::AlterConfigs(r) => {
            configs(r.resources.iter().map(|r| (r.resource_type, r.resource_name.as_str())))
        }
        R::IncrementalAlterConfigs(r) => {
            configs(r.resources.iter().map(|r| (r.resource_type, r.resource_name.as_str())))
        }
        R::DeleteRecords(r) => of_partitions("delete records", Aspect::Starts, partitions!(r.topics)),
        R::AlterPartitionReassignments(r) => {
            of_partitions("reassign partitions", Aspect::Replicas, partitions!(r.topics))
        }
        R::ElectLeaders(r) => match &r.topic_partitions {
            Some(topics) => {
                let named = topics.iter().map(|t| (t.topic.as_str(), t.partitions.clone()));
                of_partitions("elect leaders", Aspect::Leaders, named)
            }
            None => of("elect leaders", Aspect::Other("cluster"), [""]),
        },
        R::WriteTxnMarkers(r) => {
            let topics = r.markers.iter().flat_map(|marker| names!(marker.topics, name));
            of("abort a transaction", Aspect::Other("topic"), topics)
        }

        R::OffsetCommit(r) => {
            if r.generation_id_or_member_epoch >= 0 || continues_commits && !is_tool() {
                return None;
            }
            of("set a group's offsets", Aspect::Group, [r.group_id.as_str()])
        }
        R::AlterShareGroupOffsets(r) => of("set a group's offsets", Aspect::Group, [r.group_id.as_str()]),
        R::OffsetDelete(r) => of("delete a group's offsets", Aspect::Group, [r.group_id.as_str()]),
        R::DeleteShareGroupOffsets(r) => of("delete a group's offsets", Aspect::Group, [r.group_id.as_str()]),
        R::DeleteGroups(r) => of("delete a group", Aspect::Group, r.groups_names.iter().map(|id| id.as_str())),
        R::LeaveGroup(r) if !continues_commits => of("remove members", Aspect::Other("group"), [r.group_id.as_str()]),
        // A producer that raises its own epoch names itself.
        R::InitProducerId(r) if r.producer_id.0 < 0 => {
            let id = r.transactional_id.as_ref()?.as_str();
            if is_tool() {
                of("fence a producer", Aspect::Other("transactional-id"), [id])
            } else {
                of("abort a transaction", Aspect::OpenTransaction, [id])
            }
        }

        R::CreateAcls(_) => in_handler("add ACLs"),
        R::DeleteAcls(_) => in_handler("remove ACLs"),
        R::AlterUserScramCredentials(_) => in_handler("change credentials"),
        R::AlterClientQuotas(_) => in_handler("change quotas"),
        R::ClusterAdmin(r) => commands::change(&cluster_admin::parse(r).ok()?)?,

        // The handler logs a topic that it creates. Many clients may ask for it at once.
        R::Metadata(_)
        // The work of applications.
        | R::Produce(_)
        | R::InitProducerId(_)
        | R::AddPartitionsToTxn(_)
        | R::AddOffsetsToTxn(_)
        | R::TxnOffsetCommit(_)
        | R::EndTxn(_)
        | R::JoinGroup(_)
        | R::SyncGroup(_)
        | R::Heartbeat(_)
        | R::LeaveGroup(_)
        | R::ConsumerGroupHeartbeat(_)
        | R::ShareGroupHeartbeat(_)
        | R::ShareFetch(_)
        | R::ShareAcknowledge(_)
        | R::SaslHandshake(_)
        | R::SaslAuthenticate(_)
        // It moves nothing.
        | R::AlterReplicaLogDirs(_)
        // Reads.
        | R::Fetch(_)
        | R::ListOffsets(_)
        | R::OffsetForLeaderEpoch(_)
        | R::OffsetFetch(_)
        | R::ApiVersions(_)
        | R::FindCoordinator(_)
        | R::DescribeCluster(_)
        | R::DescribeQuorum(_)
        | R::DescribeLogDirs(_)
        | R::DescribeRolls(_)
        | R::DescribeConfigs(_)
        | R::ListConfigResources(_)
        | R::DescribeTopicPartitions(_)
        | R::ListPartitionReassignments(_)
        | R::DescribeProducers(_)
        | R::DescribeTransactions(_)
        | R::ListTransactions(_)
        | R::DescribeGroups(_)
        | R::ListGroups(_)
        | R::ConsumerGroupDescribe(_)
        | R::ShareGroupDescribe(_)
        | R::DescribeShareGroupOffsets(_)
        | R::DescribeAcls(_)
        | R::DescribeUserScramCredentials(_)
        | R::DescribeClientQuotas(_) => return None,
    })
}
