//! Clears response fields that the request's version lacks, which `kafka-protocol` would reject, and
//! chooses the error codes of that version.

use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::StrBytes;

use super::ResponseError;
use super::metadata::MetadataResponse;
use super::table::{AnyResponse, ApiId};
use super::txn_commit::TxnOffsetCommitResponse;

/// The value of an authorized-operations field that was not requested.
const NO_OPERATIONS: i32 = i32::MIN;

impl AnyResponse {
    /// Returns the body without the fields that `version` lacks.
    pub(super) fn fitted_to(self, version: i16) -> Self {
        match self {
            Self::Produce(mut body) => {
                let topics = body.responses.iter_mut();
                for partition in topics.flat_map(|topic| &mut topic.partition_responses) {
                    partition.error_code = known(partition.error_code, version >= 4);
                }
                Self::Produce(body)
            }
            Self::Fetch(mut body) => {
                let topics = body.topics.iter_mut();
                for partition in topics.flat_map(|topic| &mut topic.partitions) {
                    partition.error_code = known(partition.error_code, version >= 6);
                }
                Self::Fetch(body)
            }
            Self::OffsetCommit(body) if ApiId::OffsetCommit.has_topic_ids(version) => {
                Self::OffsetCommit(commit_by_id(body))
            }
            Self::TxnOffsetCommit(commit) if ApiId::TxnOffsetCommit.has_topic_ids(version) => {
                Self::TxnOffsetCommit(TxnOffsetCommitResponse(commit_by_id(commit.0)))
            }
            Self::OffsetFetch(body) if ApiId::OffsetFetch.has_topic_ids(version) => {
                Self::OffsetFetch(offsets_by_id(body))
            }
            Self::Metadata(body) => Self::Metadata(metadata(body, version)),
            Self::ListOffsets(body) => Self::ListOffsets(list_offsets(body, version)),
            Self::FindCoordinator(body) => Self::FindCoordinator(coordinator(body, version)),
            Self::DescribeCluster(body) => Self::DescribeCluster(cluster(body, version)),
            Self::InitProducerId(body) => Self::InitProducerId(
                body.with_ongoing_txn_producer_id((-1).into())
                    .with_ongoing_txn_producer_epoch(-1),
            ),
            Self::JoinGroup(body) => Self::JoinGroup(join_group(body, version)),
            Self::LeaveGroup(body) if version < 3 => Self::LeaveGroup(single_member(body)),
            Self::DescribeGroups(body) if version < 6 => {
                Self::DescribeGroups(groups(body, version))
            }
            Self::DeleteGroups(body) => Self::DeleteGroups(deleted_groups(body)),
            other => other,
        }
    }
}

/// Every other code has one cause, for which clients have their own text.
fn deleted_groups(mut body: kafka::DeleteGroupsResponse) -> kafka::DeleteGroupsResponse {
    const IN_USE: &str =
        "The group is not empty: it has members, or offsets in an open transaction.";
    for result in &mut body.results {
        let is_in_use = result.error_code == ResponseError::NonEmptyGroup.code();
        result.error_message = is_in_use.then(|| IN_USE.into());
    }
    body
}

/// The broker has named every topic whose id it knows.
fn commit_by_id(mut body: kafka::OffsetCommitResponse) -> kafka::OffsetCommitResponse {
    let unknown = body.topics.iter_mut().filter(|t| t.name.is_empty());
    for partition in unknown.flat_map(|topic| &mut topic.partitions) {
        if partition.error_code == ResponseError::UnknownTopicOrPartition.code() {
            partition.error_code = ResponseError::UnknownTopicId.code();
        }
    }
    body
}

/// An unknown name merely has no offsets, but an unknown id is an error.
fn offsets_by_id(mut body: kafka::OffsetFetchResponse) -> kafka::OffsetFetchResponse {
    let topics = body.groups.iter_mut().flat_map(|group| &mut group.topics);
    let unknown = topics.filter(|topic| topic.name.is_empty());
    for partition in unknown.flat_map(|topic| &mut topic.partitions) {
        partition.error_code = ResponseError::UnknownTopicId.code();
    }
    body
}

fn join_group(mut body: kafka::JoinGroupResponse, version: i16) -> kafka::JoinGroupResponse {
    body.skip_assignment &= version >= 9;
    if version < 7 {
        body.protocol_name.get_or_insert_default();
    }
    body
}

/// Old versions report the only member's error at the top level.
fn single_member(mut body: kafka::LeaveGroupResponse) -> kafka::LeaveGroupResponse {
    if let (0, Some(member)) = (body.error_code, body.members.first()) {
        body.error_code = member.error_code;
    }
    body.members.clear();
    body
}

fn groups(mut body: kafka::DescribeGroupsResponse, version: i16) -> kafka::DescribeGroupsResponse {
    for group in &mut body.groups {
        group.error_message = None;
        if version < 3 {
            group.authorized_operations = NO_OPERATIONS;
        }
    }
    body
}

/// Maps `KAFKA_STORAGE_ERROR` to `NOT_LEADER_OR_FOLLOWER` for old clients, which would treat it as fatal (KIP-112).
fn known(error_code: i16, knows_storage_errors: bool) -> i16 {
    if !knows_storage_errors && error_code == ResponseError::KafkaStorageError.code() {
        return ResponseError::NotLeaderOrFollower.code();
    }
    error_code
}

fn metadata(mut body: MetadataResponse, version: i16) -> MetadataResponse {
    if !(8..=10).contains(&version) {
        body.cluster_authorized_operations = NO_OPERATIONS;
    }
    for topic in &mut body.topics {
        if version < 8 {
            topic.topic_authorized_operations = NO_OPERATIONS;
        }
        if version < 12 && topic.name.is_none() {
            topic.name = Some(StrBytes::new().into());
        }
    }
    body
}

fn list_offsets(mut body: kafka::ListOffsetsResponse, version: i16) -> kafka::ListOffsetsResponse {
    if version < 4 {
        for partition in body
            .topics
            .iter_mut()
            .flat_map(|topic| &mut topic.partitions)
        {
            partition.leader_epoch = -1;
        }
    }
    body
}

/// Version 4 replaced the single result with a list. Handlers always fill in the list.
fn coordinator(
    mut body: kafka::FindCoordinatorResponse,
    version: i16,
) -> kafka::FindCoordinatorResponse {
    let list = std::mem::take(&mut body.coordinators);
    let fresh =
        kafka::FindCoordinatorResponse::default().with_throttle_time_ms(body.throttle_time_ms);
    if version >= 4 {
        return fresh.with_coordinators(list);
    }
    match list.into_iter().next() {
        None => body,
        Some(first) => fresh
            .with_error_code(first.error_code)
            .with_error_message(first.error_message)
            .with_node_id(first.node_id)
            .with_host(first.host)
            .with_port(first.port),
    }
}

fn cluster(
    mut body: kafka::DescribeClusterResponse,
    version: i16,
) -> kafka::DescribeClusterResponse {
    if version < 1 {
        body.endpoint_type = 1;
    }
    if version < 2 {
        for broker in &mut body.brokers {
            broker.is_fenced = false;
        }
    }
    body
}
