//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::BTreeSet;
use std::sync::Arc;

use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchResponse,
};
use sq_coordinator::group::{self, failed_commit};
use sq_protocol::admin::undo::{PURPOSE_READ, PURPOSE_RESET, PURPOSE_TAG};
use sq_security::Principal;
use sq_util::budget::MemoryPermit;

use crate::coordinator::GroupCoordinator;
use crate::handlers::RequestContext;

/// The first `OffsetFetch` version with a top-level error code.
pub(crate) const TOP_LEVEL_ERROR_VERSION: i16 = 2;

/// The first `OffsetFetch` version with a list of groups (KIP-709).
pub(crate) const BATCHED_FETCH_VERSION: i16 = 8;

/// How the default client id of Java's admin client begins, which Kafka's tools use.
pub(crate) const ADMIN_CLIENT: &str = "adminclient-";

pub(crate) fn committer(
    client_id: &str,
    is_continuing: bool,
    request: &OffsetCommitRequest,
) -> group::Committer {
    match request
        .unknown_tagged_fields
        .get(&PURPOSE_TAG)
        .map(|value| &**value)
    {
        Some(PURPOSE_RESET) => group::Committer::Tool,
        Some(PURPOSE_READ) => group::Committer::Reader { is_continuing },
        _ if client_id.starts_with(ADMIN_CLIENT) => group::Committer::Tool,
        _ => group::Committer::Unknown { is_continuing },
    }
}

pub(crate) async fn offset_commit(
    coordinator: &GroupCoordinator,
    (user, committer): (&Principal, group::Committer),
    version: i16,
    request: Arc<OffsetCommitRequest>,
    memory: MemoryPermit,
) -> impl Future<Output = OffsetCommitResponse> + use<> {
    let shared = Arc::clone(&request);
    let queued = coordinator.submit_job_as(Some(user), &request.group_id, move |shard, reply| {
        shard.commit(version, &shared, committer, reply);
        drop(memory);
    });
    let queued = queued.await;
    async move {
        let failed = |error| failed_commit(&request, error);
        queued.response().await.unwrap_or_else(failed)
    }
}

pub(crate) async fn offset_delete(
    coordinator: &GroupCoordinator,
    request: OffsetDeleteRequest,
) -> impl Future<Output = OffsetDeleteResponse> + use<> {
    let id = request.group_id.clone();
    let queued = coordinator
        .submit(&id, move |groups, cx| groups.delete_offsets(cx, &request))
        .await;
    async move {
        match queued.response().await.flatten() {
            Ok(topics) => OffsetDeleteResponse::default().with_topics(topics),
            Err(error) => OffsetDeleteResponse::default().with_error_code(error.code()),
        }
    }
}

pub(crate) async fn offset_fetch(
    coordinator: &GroupCoordinator,
    context: &RequestContext,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    let mut response = OffsetFetchResponse::default();
    if context.version >= BATCHED_FETCH_VERSION {
        let mut seen = BTreeSet::new();
        for group in request.groups {
            if seen.insert(group.group_id.clone()) {
                response
                    .groups
                    .push(fetch_group(coordinator, group, request.require_stable).await);
            }
        }
        return response;
    }
    let topics = request
        .topics
        .as_ref()
        .map(|topics| topics.iter().map(batched).collect());
    let group = OffsetFetchRequestGroup::default()
        .with_group_id(request.group_id)
        .with_topics(topics);
    let fetched = fetch_group(coordinator, group, request.require_stable).await;
    response.topics = fetched.topics.into_iter().map(unbatched).collect();
    if context.version >= TOP_LEVEL_ERROR_VERSION {
        response.error_code = fetched.error_code;
    } else if fetched.error_code != 0 {
        let topics = request.topics.into_iter().flatten();
        response.topics = topics
            .map(|topic| failed(topic, fetched.error_code))
            .collect();
    }
    response
}

async fn fetch_group(
    coordinator: &GroupCoordinator,
    request: OffsetFetchRequestGroup,
    require_stable: bool,
) -> OffsetFetchResponseGroup {
    let id = request.group_id.clone();
    let queued = if require_stable {
        let queued = coordinator.submit_job(&id, move |shard, reply| {
            shard.read_stable(
                &request.group_id,
                |groups, cx| groups.fetch_stable_offsets(cx, &request),
                reply,
            );
        });
        queued.await
    } else {
        coordinator
            .submit(&id, move |groups, cx| groups.fetch_offsets(cx, &request))
            .await
    };
    let response = OffsetFetchResponseGroup::default().with_group_id(id);
    match queued.response().await.flatten() {
        Ok(topics) => response.with_topics(topics),
        Err(error) => response.with_error_code(error.code()),
    }
}

fn batched(topic: &OffsetFetchRequestTopic) -> OffsetFetchRequestTopics {
    OffsetFetchRequestTopics::default()
        .with_name(topic.name.clone())
        .with_partition_indexes(topic.partition_indexes.clone())
}

fn unbatched(topic: OffsetFetchResponseTopics) -> OffsetFetchResponseTopic {
    let partitions = topic.partitions.into_iter().map(|partition| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(partition.partition_index)
            .with_committed_offset(partition.committed_offset)
            .with_committed_leader_epoch(partition.committed_leader_epoch)
            .with_metadata(partition.metadata)
            .with_error_code(partition.error_code)
    });
    OffsetFetchResponseTopic::default()
        .with_name(topic.name)
        .with_partitions(partitions.collect())
}

pub(crate) fn failed(topic: OffsetFetchRequestTopic, error_code: i16) -> OffsetFetchResponseTopic {
    let partitions = topic.partition_indexes.into_iter().map(|index| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(index)
            .with_committed_offset(-1)
            .with_error_code(error_code)
    });
    OffsetFetchResponseTopic::default()
        .with_name(topic.name)
        .with_partitions(partitions.collect())
}
