//! `ListGroups`, `DescribeGroups`, `ConsumerGroupDescribe` and `DeleteGroups`.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DeleteGroupsRequest,
    DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, GroupId,
    ListGroupsRequest, ListGroupsResponse, consumer_group_describe_response,
    describe_groups_response,
};
use kafka_protocol::protocol::StrBytes;
use sq_coordinator::group::error_code;

use crate::coordinator::GroupCoordinator;
use crate::handlers::{RequestContext, operations};

/// The first `DescribeGroups` version that reports a missing group as an error (KIP-1043).
const NOT_FOUND_VERSION: i16 = 6;

/// Repeating an id must not multiply a large group in the response.
pub(in crate::handlers) fn distinct(mut ids: Vec<GroupId>) -> Vec<GroupId> {
    let mut seen = BTreeSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    ids
}

/// A case-insensitive filter. An empty one accepts everything.
fn filter(names: &[StrBytes]) -> impl Fn(&str) -> bool {
    let names: BTreeSet<_> = names
        .iter()
        .map(|name| name.trim().to_lowercase())
        .collect();
    move |name| names.is_empty() || names.contains(&name.to_lowercase())
}

pub(crate) async fn list(
    coordinator: &GroupCoordinator,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    match coordinator.list().await {
        Ok(mut groups) => {
            let (has_state, has_type) = (
                filter(&request.states_filter),
                filter(&request.types_filter),
            );
            groups.retain(|group| has_state(&group.group_state) && has_type(&group.group_type));
            ListGroupsResponse::default().with_groups(groups)
        }
        Err(error) => ListGroupsResponse::default().with_error_code(error.code()),
    }
}

pub(crate) async fn describe(
    coordinator: &GroupCoordinator,
    context: &RequestContext,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let failed = |error: ResponseError| {
        let mut group = describe_groups_response::DescribedGroup::default();
        let is_missing = error == ResponseError::GroupIdNotFound;
        if is_missing {
            group.group_state = StrBytes::from_static_str("Dead");
        }
        if !is_missing || context.version >= NOT_FOUND_VERSION {
            group.error_code = error.code();
        }
        group
    };
    let is_asked = request.include_authorized_operations;
    let mut response = DescribeGroupsResponse::default();
    for id in distinct(request.groups) {
        let key = id.clone();
        let queued = coordinator
            .submit(&id, move |groups, _| groups.describe_classic(&key))
            .await;
        let group = queued.response().await.flatten().unwrap_or_else(failed);
        let operations = operations::with_group(is_asked && group.error_code == 0);
        response.groups.push(
            group
                .with_group_id(id)
                .with_authorized_operations(operations),
        );
    }
    response
}

pub(crate) async fn consumer_describe(
    coordinator: &GroupCoordinator,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let failed = |error: ResponseError| {
        consumer_group_describe_response::DescribedGroup::default().with_error_code(error.code())
    };
    let is_asked = request.include_authorized_operations;
    let mut response = ConsumerGroupDescribeResponse::default();
    for id in distinct(request.group_ids) {
        let key = id.clone();
        let queued = coordinator
            .submit(&id, move |groups, cx| groups.describe_consumer(cx, &key))
            .await;
        let group = queued.response().await.flatten().unwrap_or_else(failed);
        let operations = operations::with_group(is_asked && group.error_code == 0);
        response.groups.push(
            group
                .with_group_id(id)
                .with_authorized_operations(operations),
        );
    }
    response
}

pub(crate) async fn delete(
    coordinator: &GroupCoordinator,
    request: DeleteGroupsRequest,
) -> impl Future<Output = DeleteGroupsResponse> + use<> {
    let mut deletions = Vec::new();
    for id in distinct(request.groups_names) {
        let key = id.clone();
        deletions.push((
            coordinator
                .submit(&id, move |groups, cx| groups.delete(cx, &key))
                .await,
            id,
        ));
    }
    async move {
        let mut response = DeleteGroupsResponse::default();
        for (queued, id) in deletions {
            let code = error_code(queued.response().await.flatten());
            response.results.push(
                DeletableGroupResult::default()
                    .with_group_id(id)
                    .with_error_code(code),
            );
        }
        response
    }
}
