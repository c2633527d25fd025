//! Routes the APIs of [`protocol::extended`](crate::protocol::extended) to their handlers.

use std::pin::Pin;
use std::sync::Arc;

use kafka_protocol::messages::{DescribeClientQuotasResponse, ListPartitionReassignmentsResponse};
use kafka_protocol::protocol::StrBytes;
use sq_sim::FileSystem;
use tokio::sync::watch;

use super::authorize::{self, Authorizer, Verdict};
use super::security::{self, acls, users};
use super::{
    alter_configs, create_partitions, describe_log_dirs, describe_topic_partitions, elect_leaders,
    group,
};
use crate::broker::Broker;
use crate::protocol::extended::{ExtendedRequest as R, ExtendedResponse};
use crate::security::Session;
use crate::util::budget::MemoryPermit;

/// The header fields of a request and the connection it arrived on.
#[derive(Debug)]
pub(crate) struct RequestContext {
    pub(crate) version: i16,
    /// Empty if the client sent none.
    pub(crate) client_id: StrBytes,
    pub(crate) session: Arc<Session>,
    /// Turns true when the client disconnects or the broker stops: respond without further waiting.
    pub(crate) hurry: watch::Receiver<bool>,
    /// The request's share of the node's request memory.
    pub(crate) _memory: MemoryPermit,
}

pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = ExtendedResponse> + Send>>;

/// Authorizes and starts a request.
pub(crate) async fn dispatch<F: FileSystem>(
    broker: Arc<Broker<F>>,
    context: RequestContext,
    mut request: R,
) -> ResponseFuture {
    let auth = Authorizer::new(&broker.security, &context.session);
    match auth.map_or(Verdict::Allow, |auth| {
        authorize::extended(auth, context.version, &mut request)
    }) {
        Verdict::Allow => start(broker, context, request).await,
        Verdict::Deny(response) => ready(response),
        Verdict::Filter(filter) => {
            let response = start(broker, context, request).await;
            deferred(async {
                let mut response = response.await;
                filter(&mut response);
                response
            })
        }
    }
}

/// Starts a request. Whatever an arm awaits runs in arrival order, before the connection reads its
/// next request, so long waits belong in [`deferred`].
async fn start<F: FileSystem>(
    broker: Arc<Broker<F>>,
    context: RequestContext,
    request: R,
) -> ResponseFuture {
    let by = &context.session.principal;
    match request {
        // Security.
        R::SaslHandshake(_) => ready(security::unexpected_handshake()),
        R::SaslAuthenticate(_) => ready(security::unexpected_authenticate()),
        R::AlterUserScramCredentials(r) => ready(users::alter(&broker, by, &r.0).await),
        R::CreateAcls(r) => ready(acls::create(&broker, by, &r).await),
        R::DeleteAcls(r) => ready(acls::delete(&broker, by, &r).await),
        R::DescribeUserScramCredentials(r) => deferred(async move {
            let _memory = context;
            users::describe(&broker, &r).await
        }),
        R::DescribeAcls(r) => deferred(async move {
            let _memory = context;
            acls::describe(&broker, r).await
        }),

        // Cluster administration.
        R::DescribeQuorum(r) => {
            ready(super::describe_quorum::handle(&broker, context.version, &r).await)
        }
        // sq has no quotas, and it moves segments rather than partitions.
        R::DescribeClientQuotas(_) => ready(
            DescribeClientQuotasResponse::default()
                .with_error_message(None)
                .with_entries(Some(Vec::new())),
        ),
        R::ListPartitionReassignments(_) => {
            ready(ListPartitionReassignmentsResponse::default().with_error_message(None))
        }
        R::ClusterAdmin(r) => deferred(async move {
            let _memory = context;
            super::cluster_admin::handle(&broker, &r).await
        }),

        // Topic administration.
        R::CreatePartitions(r) => ready(create_partitions::handle(&broker, r).await),
        R::AlterConfigs(r) => ready(alter_configs::replace(&broker, r).await),
        R::IncrementalAlterConfigs(r) => ready(alter_configs::incremental(&broker, r).await),
        R::ElectLeaders(r) => {
            deferred(async move { elect_leaders::handle(&broker, &context, r).await })
        }
        R::DescribeLogDirs(r) => deferred(async move {
            let _memory = context;
            describe_log_dirs::handle(&broker, r).await
        }),
        R::DescribeTopicPartitions(r) => deferred(async move {
            let context = &context;
            describe_topic_partitions::handle(&broker, &context.session, &r).await
        }),

        // Consumer groups.
        R::JoinGroup(r) => deferred(group::join(&broker.coordinator, &context, r).await),
        R::SyncGroup(r) => deferred(group::sync(&broker.coordinator, &context, r).await),
        R::Heartbeat(r) => deferred(group::heartbeat(&broker.coordinator, r).await),
        R::LeaveGroup(r) => deferred(group::leave(&broker.coordinator, context.version, r).await),
        R::ConsumerGroupHeartbeat(r) => {
            deferred(group::consumer_heartbeat(&broker.coordinator, &context, r).await)
        }
        R::OffsetCommit(r) => deferred(group::offset_commit(&broker, context, r).await),
        R::OffsetDelete(r) => deferred(group::offset_delete(&broker.coordinator, r).await),
        R::DeleteGroups(r) => deferred(group::delete(&broker.coordinator, r).await),
        R::OffsetFetch(r) => {
            deferred(async move { group::offset_fetch(&broker.coordinator, &context, r).await })
        }
        R::DescribeGroups(r) => {
            deferred(async move { group::describe(&broker.coordinator, &context, r).await })
        }
        R::ListGroups(r) => deferred(async move {
            let _memory = context;
            group::list(&broker.coordinator, r).await
        }),
        R::ConsumerGroupDescribe(r) => deferred(async move {
            let _memory = context;
            group::consumer_describe(&broker.coordinator, r).await
        }),
    }
}

fn ready(response: impl Into<ExtendedResponse>) -> ResponseFuture {
    Box::pin(std::future::ready(response.into()))
}

/// Runs `response` once all earlier responses on the connection have been written.
fn deferred<T: Into<ExtendedResponse>>(
    response: impl Future<Output = T> + Send + 'static,
) -> ResponseFuture {
    Box::pin(async move { response.await.into() })
}
