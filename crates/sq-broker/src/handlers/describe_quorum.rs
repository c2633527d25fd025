//! `DescribeQuorum` (KIP-595, KIP-853): the metadata Raft group. Learners appear as observers.

use kafka_protocol::messages::describe_quorum_response::{
    Listener, Node, PartitionData, ReplicaState, TopicData,
};
use kafka_protocol::messages::{
    BrokerId, DescribeQuorumRequest, DescribeQuorumResponse, TopicName,
};
use sq_config::HostPort;
use sq_meta::Member;
use sq_protocol::ResponseError;

use super::text;
use crate::broker::Broker;

const METADATA_TOPIC: &str = "__cluster_metadata";

pub(super) async fn handle(
    broker: &Broker,
    version: i16,
    request: &DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let response = DescribeQuorumResponse::default();
    let is_metadata = matches!(&request.topics[..], [topic] if topic.topic_name.as_str() == METADATA_TOPIC
        && matches!(&topic.partitions[..], [only] if only.partition_index == 0));
    if !is_metadata {
        return response.with_topics(all_unknown(request));
    }
    let Some(quorum) = broker.meta.quorum().await else {
        return response.with_error_code(ResponseError::NotLeaderOrFollower.code());
    };
    let state = broker.meta.applied();
    // Directory ids and listeners exist from version 2 on.
    let member = |id| state.member(sq_meta::BrokerId(id)).filter(|_| version >= 2);
    let nodes = |is_voter| {
        quorum
            .nodes
            .iter()
            .filter(move |node| node.is_voter == is_voter)
    };
    let replicas = |is_voter| {
        nodes(is_voter)
            .map(|node| {
                ReplicaState::default()
                    .with_replica_id(BrokerId(node.id.cast_signed()))
                    .with_replica_directory_id(
                        member(node.id).map_or_default(|member| member.directory),
                    )
                    .with_log_end_offset(node.log_end.map_or(-1, u64::cast_signed))
            })
            .collect()
    };
    let partition = PartitionData::default()
        .with_leader_id(BrokerId(quorum.leader.cast_signed()))
        .with_leader_epoch(quorum.term.try_into().unwrap_or(i32::MAX))
        .with_high_watermark(quorum.high_watermark.cast_signed())
        .with_current_voters(replicas(true))
        .with_observers(replicas(false));
    let topic = TopicData::default()
        .with_topic_name(TopicName(text(METADATA_TOPIC)))
        .with_partitions(vec![partition]);
    response.with_topics(vec![topic]).with_nodes(
        nodes(true)
            .filter_map(|node| endpoint(member(node.id)?))
            .collect(),
    )
}

fn all_unknown(request: &DescribeQuorumRequest) -> Vec<TopicData> {
    let unknown =
        PartitionData::default().with_error_code(ResponseError::UnknownTopicOrPartition.code());
    let topics = request.topics.iter().map(|topic| {
        let indexes = topic.partitions.iter().map(|asked| asked.partition_index);
        TopicData::default()
            .with_topic_name(topic.topic_name.clone())
            .with_partitions(
                indexes
                    .map(|index| unknown.clone().with_partition_index(index))
                    .collect(),
            )
    });
    topics.collect()
}

fn endpoint(member: &Member) -> Option<Node> {
    let address: HostPort = member.peer_address.parse().ok()?;
    let listener = Listener::default()
        .with_name(text("PEER"))
        .with_host(text(&address.host))
        .with_port(address.port);
    Some(
        Node::default()
            .with_node_id(BrokerId(member.id.0.cast_signed()))
            .with_listeners(vec![listener]),
    )
}
