//! `JoinGroup`, `SyncGroup`, `Heartbeat`, `LeaveGroup` and `ConsumerGroupHeartbeat`.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, HeartbeatRequest,
    HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use sq_coordinator::group::{Client, HeartbeatError, error_code, join_error, sync_error};
use tokio::sync::watch;

use crate::coordinator::{GroupCoordinator, Queued};
use crate::handlers::RequestContext;

/// The first `JoinGroup` version in which an error has a null protocol name (KIP-559).
const NULL_PROTOCOL_VERSION: i16 = 7;

/// The first `LeaveGroup` version with a list of members.
const BATCHED_LEAVE_VERSION: i16 = 3;

pub(in crate::handlers) fn client(context: &RequestContext) -> Client {
    Client {
        id: context.client_id.to_string(),
        host: Client::host_of(context.session.peer.ip()),
        version: context.version,
        principal: context.session.principal.as_str().to_owned(),
    }
}

/// Waits for a response that may take a whole rebalance, unless the connection is closing.
async fn held<T>(
    queued: Queued<T>,
    mut respond_now: watch::Receiver<bool>,
) -> Result<T, ResponseError> {
    tokio::select! {
        biased;
        response = queued.response() => response,
        _ = respond_now.wait_for(|respond_now| *respond_now) => Err(ResponseError::NotCoordinator),
    }
}

/// Clients do not expect `COORDINATOR_LOAD_IN_PROGRESS` from every API.
fn while_loading(error: ResponseError, instead: ResponseError) -> ResponseError {
    if error == ResponseError::CoordinatorLoadInProgress {
        instead
    } else {
        error
    }
}

pub(crate) async fn join(
    coordinator: &GroupCoordinator,
    context: &RequestContext,
    request: JoinGroupRequest,
) -> impl Future<Output = JoinGroupResponse> + use<> {
    let (id, member_id, client) = (
        request.group_id.clone(),
        request.member_id.to_string(),
        client(context),
    );
    let queued = coordinator.submit_job_as(Some(context.user()), &id, move |shard, reply| {
        shard.join(&client, &request, reply);
    });
    let response = held(queued.await, context.respond_now.clone());
    let version = context.version;
    async move {
        let mut response = response
            .await
            .unwrap_or_else(|error| join_error(&member_id, error));
        if response.error_code != 0 && version >= NULL_PROTOCOL_VERSION {
            response.protocol_name = None;
        }
        response
    }
}

pub(crate) async fn sync(
    coordinator: &GroupCoordinator,
    context: &RequestContext,
    request: SyncGroupRequest,
) -> impl Future<Output = SyncGroupResponse> + use<> {
    let id = request.group_id.clone();
    let queued = coordinator.submit_job(&id, move |shard, reply| shard.sync(&request, reply));
    let response = held(queued.await, context.respond_now.clone());
    let failed = |error| sync_error(while_loading(error, ResponseError::RebalanceInProgress));
    async move { response.await.unwrap_or_else(failed) }
}

pub(crate) async fn heartbeat(
    coordinator: &GroupCoordinator,
    request: HeartbeatRequest,
) -> impl Future<Output = HeartbeatResponse> + use<> {
    let id = request.group_id.clone();
    // Promises nothing durable, so it does not wait for other members' commits.
    let queued = coordinator.submit_job(&id, move |shard, reply| {
        if let Some(result) = shard.transition(|groups, cx| groups.heartbeat(cx, &request)) {
            let _ = reply.send(result);
        }
    });
    let queued = queued.await;
    async move {
        match queued.response().await.flatten() {
            // Every member gets a new session when the load ends.
            Err(ResponseError::CoordinatorLoadInProgress) => HeartbeatResponse::default(),
            result => HeartbeatResponse::default().with_error_code(error_code(result)),
        }
    }
}

pub(crate) async fn leave(
    coordinator: &GroupCoordinator,
    version: i16,
    mut request: LeaveGroupRequest,
) -> impl Future<Output = LeaveGroupResponse> + use<> {
    if version < BATCHED_LEAVE_VERSION {
        request.members = vec![MemberIdentity::default().with_member_id(request.member_id.clone())];
    }
    let id = request.group_id.clone();
    let queued = coordinator.submit(&id, move |groups, cx| {
        let ids = request
            .members
            .iter()
            .map(|m| (m.member_id.as_str(), m.group_instance_id.as_deref()));
        let results = groups.leave(cx, &request.group_id, ids)?;
        if version < BATCHED_LEAVE_VERSION {
            return results
                .into_iter()
                .collect::<Result<(), _>>()
                .map(|()| Vec::new());
        }
        let members = request
            .members
            .into_iter()
            .zip(results)
            .map(|(member, result)| {
                MemberResponse::default()
                    .with_member_id(member.member_id)
                    .with_group_instance_id(member.group_instance_id)
                    .with_error_code(error_code(result))
            });
        Ok(members.collect())
    });
    let queued = queued.await;
    async move {
        match queued.response().await.flatten() {
            Ok(members) => LeaveGroupResponse::default().with_members(members),
            Err(error) => LeaveGroupResponse::default().with_error_code(error.code()),
        }
    }
}

pub(crate) async fn consumer_heartbeat(
    coordinator: &GroupCoordinator,
    context: &RequestContext,
    request: ConsumerGroupHeartbeatRequest,
) -> impl Future<Output = ConsumerGroupHeartbeatResponse> + use<> {
    let (id, client) = (request.group_id.clone(), client(context));
    let pattern = request.subscribed_topic_regex.as_deref();
    let pattern = coordinator.check_pattern(pattern).await;
    let queued = coordinator.submit_as(context.user(), &id, move |groups, cx| {
        groups.consumer_heartbeat(cx, &client, &request, &pattern)
    });
    let queued = queued.await;
    async move {
        let result = queued.response().await.map_err(HeartbeatError::from);
        result.flatten().unwrap_or_else(Into::into)
    }
}
