//! Routes every request to its handler, and says when the handler runs.

use std::pin::Pin;
use std::sync::Arc;

use sq_protocol::table::{AnyRequest as R, AnyResponse, ApiId};
use sq_util::budget::MemoryPermit;
use tokio::sync::watch;

use super::forward::{self, Body};
use super::security::{self, acls, users};
use super::transaction::{self, init_producer_id};
use super::{
    Caller, Produced, RequestContext, alter_configs, api_versions, cluster_admin,
    create_partitions, create_topics, delete_records, delete_topics, describe_cluster,
    describe_configs, describe_log_dirs, describe_quorum, describe_rolls,
    describe_topic_partitions, elect_leaders, fetch, find_coordinator, group,
    list_config_resources, list_offsets, metadata, offset_for_leader_epoch, produce, quotas,
    reassignments, share,
};
use crate::broker::Broker;

pub(crate) type ResponseFuture<'a, T = AnyResponse> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What is left to do for a request before the connection can answer it.
pub(crate) enum Started {
    Ready(AnyResponse),
    /// A produce request whose batches are queued.
    Queued(Produced),
    /// To be awaited once all earlier responses are written.
    Deferred(Answering),
    /// To be run as a task at once.
    Concurrent(Answering),
}

/// It also returns the fetch memory that the response holds.
pub(crate) type Answering = ResponseFuture<'static, (AnyResponse, MemoryPermit)>;

/// Starts a request. Whatever an arm awaits runs in arrival order, before the connection reads its
/// next request. That suits changes: otherwise a batch for a recreated topic could go to the deleted
/// one. Long waits belong in the future that the arm returns.
///
/// `turn` is called only for a [`Started::Concurrent`] request. Its result turns true once all earlier responses are written.
#[expect(clippy::too_many_lines, reason = "one arm for each API")]
pub(crate) async fn dispatch(
    broker: Arc<Broker>,
    context: RequestContext,
    request: R,
    caller: impl FnOnce() -> Caller,
    turn: impl FnOnce() -> watch::Receiver<bool>,
    stop: &mut watch::Receiver<bool>,
) -> Started {
    // Boxed, so that a connection does not hold the state of the largest handler. Without the erased
    // type, a program that spawns `serve_connection` would exceed the compiler's recursion limit.
    macro_rules! in_order {
        ($handler:expr) => {{
            let handler: ResponseFuture<'_, _> = Box::pin($handler);
            ready(handler.await)
        }};
    }
    // Borrowing the whole context moves its memory permit into the future.
    macro_rules! later {
        ($handler:expr) => {
            deferred(async move {
                let _held = &context;
                $handler.await
            })
        };
    }
    macro_rules! forwardable {
        ($body:expr) => {
            deferred(forward::start(broker, context, $body).await)
        };
    }
    macro_rules! concurrent {
        ($handler:expr) => {
            Started::Concurrent(Box::pin(async move {
                let _held = &context;
                ($handler.await.into(), MemoryPermit::nothing())
            }))
        };
    }
    // Offset lookups must see earlier produce requests, and a connection holds one huge response at a time.
    macro_rules! in_turn {
        ($handler:expr) => {{
            let turn = wait_for(turn());
            concurrent!(async {
                turn.await;
                $handler.await
            })
        }};
    }
    let (version, by) = (context.version, &*context.session);
    let groups = &*broker.coordinator;
    match request {
        // Records.
        R::Produce(r) => {
            Started::Queued(produce::begin(&broker, version, r, context.memory, stop).await)
        }
        R::Fetch(r) => {
            let (caller, mut context) = (caller(), context);
            let memory = std::mem::replace(&mut context.memory, MemoryPermit::nothing());
            let mut fetch = fetch::Queued::new(&broker, client(&context), (version, r), memory);
            Started::Deferred(Box::pin(async move {
                let (response, memory) = fetch.answer(&broker, &caller, client(&context)).await;
                (response.into(), memory)
            }))
        }
        R::ListOffsets(r) => {
            let turn = wait_for(turn());
            concurrent!(list_offsets::handle(&broker, turn, version, r))
        }
        R::OffsetForLeaderEpoch(r) => {
            caller().end_long_poll(broker.clock.now());
            later!(offset_for_leader_epoch::handle(&broker, r))
        }
        R::InitProducerId(r) => concurrent!(init_producer_id::handle(
            &broker,
            context.user(),
            version,
            &r
        )),
        R::DeleteRecords(r) => in_order!(delete_records::handle(&broker, r)),

        // Transactions. A decision follows the connection's earlier writes.
        R::AddPartitionsToTxn(r) => forwardable!(Body::AddPartitions(Arc::new(r))),
        R::AddOffsetsToTxn(r) => forwardable!(Body::AddOffsets(Arc::new(r))),
        R::TxnOffsetCommit(r) => forwardable!(Body::CommitInTransaction(Arc::new(r))),
        R::EndTxn(r) => forwardable!(Body::End(Arc::new(r))),
        R::WriteTxnMarkers(r) => later!(transaction::admin::abort(&broker, &context.session, r)),
        R::DescribeProducers(r) => later!(transaction::admin::describe_producers(&broker, r)),
        R::DescribeTransactions(r) => later!(transaction::admin::describe(&broker, r)),
        R::ListTransactions(r) => later!(transaction::admin::list(&broker, r)),

        // Discovery.
        R::ApiVersions(r) => {
            let (response, level) = (
                api_versions::handle(version, &r),
                broker.meta.feature_level(),
            );
            let response = api_versions::check_target(response, &r, &broker.identity);
            ready(api_versions::with_features(response, version, level))
        }
        R::Metadata(r) => in_turn!({
            let quota = context.mutations(ApiId::Metadata);
            metadata::handle(&broker, &context.session, version, r, quota)
        }),
        R::FindCoordinator(r) => {
            // A consumer commits nothing until this is answered, and may have asked behind a long poll.
            caller().end_long_poll(broker.clock.now());
            concurrent!(find_coordinator::handle(
                &broker,
                context.listener(),
                version,
                r
            ))
        }
        R::DescribeCluster(r) => ready(describe_cluster::handle(&broker, context.listener(), &r)),

        // Security.
        R::SaslHandshake(_) => ready(security::unexpected_handshake()),
        R::SaslAuthenticate(_) => ready(security::unexpected_authenticate()),
        R::AlterUserScramCredentials(r) => in_order!(users::alter(&broker, by, &r.0)),
        R::CreateAcls(r) => in_order!(acls::create(&broker, by, &r)),
        R::DeleteAcls(r) => in_order!(acls::delete(&broker, by, &r)),
        R::DescribeUserScramCredentials(r) => later!(users::describe(&broker, &r)),
        R::DescribeAcls(r) => later!(acls::describe(&broker, r)),

        // Cluster administration.
        R::DescribeQuorum(r) => in_order!(describe_quorum::handle(&broker, version, &r)),
        R::DescribeClientQuotas(r) => later!(quotas::describe(&broker, &r)),
        R::AlterClientQuotas(r) => in_order!(quotas::alter(&broker, by, &r)),
        R::AlterPartitionReassignments(r) => in_order!(reassignments::alter(&broker, &r)),
        R::ListPartitionReassignments(r) => later!(reassignments::list(&broker, &r)),
        R::ClusterAdmin(r) => {
            let by = by.principal.clone();
            later!(cluster_admin::handle(&broker, &by, &r))
        }

        // Topic administration.
        R::CreateTopics(r) => {
            let quota = context.mutations(ApiId::CreateTopics);
            in_order!(create_topics::handle(
                &broker,
                broker.requester(by),
                r,
                quota
            ))
        }
        R::DeleteTopics(r) => {
            let quota = context.mutations(ApiId::DeleteTopics);
            in_order!(delete_topics::handle(&broker, version, r, quota))
        }
        R::CreatePartitions(r) => {
            let quota = context.mutations(ApiId::CreatePartitions);
            in_order!(create_partitions::handle(
                &broker,
                broker.requester(by),
                r,
                quota
            ))
        }
        R::AlterConfigs(r) => in_order!(alter_configs::replace(&broker, &context.session, r)),
        R::IncrementalAlterConfigs(r) => {
            in_order!(alter_configs::incremental(&broker, &context.session, r))
        }
        R::DescribeConfigs(r) => in_turn!(describe_configs::handle(&broker, r)),
        R::ListConfigResources(r) => later!(list_config_resources::handle(&broker, version, &r)),
        R::DescribeRolls(r) => in_turn!(describe_rolls::handle(&broker, &r)),
        R::ElectLeaders(r) => later!(elect_leaders::handle(&broker, &context, r)),
        R::AlterReplicaLogDirs(r) => later!(super::alter_replica_log_dirs::handle(&broker, r)),
        R::DescribeLogDirs(r) => later!(describe_log_dirs::handle(&broker, r)),
        R::DescribeTopicPartitions(r) => later!(describe_topic_partitions::handle(
            &broker,
            &context.session,
            &r
        )),

        // Consumer groups. Changes are queued on their shard in arrival order.
        R::JoinGroup(r) => deferred(group::join(groups, &context, r).await),
        R::SyncGroup(r) => deferred(group::sync(groups, &context, r).await),
        R::Heartbeat(r) => deferred(group::heartbeat(groups, r).await),
        R::LeaveGroup(r) => deferred(group::leave(groups, version, r).await),
        R::ConsumerGroupHeartbeat(r) => {
            deferred(group::consumer_heartbeat(groups, &context, r).await)
        }
        R::OffsetCommit(r) => forwardable!(Body::Commit(Arc::new(r))),
        R::OffsetDelete(r) => deferred(group::offset_delete(groups, r).await),
        R::DeleteGroups(r) => deferred(group::delete(groups, r).await),
        R::OffsetFetch(r) => later!(group::offset_fetch(&broker.coordinator, &context, r)),
        R::DescribeGroups(r) => later!(group::describe(&broker.coordinator, &context, r)),
        R::ListGroups(r) => later!(group::list(&broker.coordinator, r)),
        R::ConsumerGroupDescribe(r) => later!(group::consumer_describe(&broker.coordinator, r)),

        // Share groups. A session serves one request at a time.
        R::ShareFetch(r) => {
            let mut context = context;
            Started::Deferred(Box::pin(async move {
                let (response, memory) = share::records::fetch(&broker, &mut context, r).await;
                (response.into(), memory)
            }))
        }
        R::ShareAcknowledge(r) => {
            let mut context = context;
            deferred(async move { share::records::acknowledge(&broker, &mut context, r).await })
        }
        R::ShareGroupHeartbeat(r) => later!(share::admin::heartbeat(&broker, &context, r)),
        R::ShareGroupDescribe(r) => later!(share::admin::describe(&broker, r)),
        R::DescribeShareGroupOffsets(r) => later!(share::admin::describe_offsets(&broker, r)),
        R::AlterShareGroupOffsets(r) => later!(share::admin::alter_offsets(&broker, &context, r)),
        R::DeleteShareGroupOffsets(r) => later!(share::admin::delete_offsets(&broker, r)),
    }
}

/// Whether a broker that has lost contact with its cluster takes the request. Otherwise it
/// disconnects, which makes the client try another broker.
pub(crate) const fn is_served_in_isolation(api: ApiId) -> bool {
    use ApiId as A;
    match api {
        A::Produce
        | A::Fetch
        | A::ListOffsets
        | A::OffsetForLeaderEpoch
        | A::InitProducerId
        | A::DeleteRecords
        | A::AddPartitionsToTxn
        | A::AddOffsetsToTxn
        | A::EndTxn
        | A::WriteTxnMarkers
        | A::TxnOffsetCommit
        | A::DescribeProducers
        | A::DescribeTransactions
        | A::ListTransactions
        | A::Metadata
        | A::FindCoordinator
        | A::DescribeCluster
        | A::CreateTopics
        | A::DeleteTopics
        | A::DescribeConfigs
        | A::ShareFetch
        | A::ShareAcknowledge
        | A::DescribeRolls => false,
        A::OffsetCommit
        | A::OffsetFetch
        | A::JoinGroup
        | A::Heartbeat
        | A::LeaveGroup
        | A::SyncGroup
        | A::DescribeGroups
        | A::ListGroups
        | A::SaslHandshake
        | A::ApiVersions
        | A::DescribeAcls
        | A::CreateAcls
        | A::DeleteAcls
        | A::AlterConfigs
        | A::AlterReplicaLogDirs
        | A::DescribeLogDirs
        | A::SaslAuthenticate
        | A::CreatePartitions
        | A::DeleteGroups
        | A::ElectLeaders
        | A::IncrementalAlterConfigs
        | A::AlterPartitionReassignments
        | A::ListPartitionReassignments
        | A::OffsetDelete
        | A::DescribeClientQuotas
        | A::AlterClientQuotas
        | A::ListConfigResources
        | A::DescribeUserScramCredentials
        | A::AlterUserScramCredentials
        | A::DescribeQuorum
        | A::ConsumerGroupHeartbeat
        | A::ConsumerGroupDescribe
        | A::DescribeTopicPartitions
        | A::ShareGroupHeartbeat
        | A::ShareGroupDescribe
        | A::DescribeShareGroupOffsets
        | A::AlterShareGroupOffsets
        | A::DeleteShareGroupOffsets
        | A::ClusterAdmin => true,
    }
}

fn ready(response: impl Into<AnyResponse>) -> Started {
    Started::Ready(response.into())
}

fn deferred<T: Into<AnyResponse>>(response: impl Future<Output = T> + Send + 'static) -> Started {
    Started::Deferred(Box::pin(async move {
        (response.await.into(), MemoryPermit::nothing())
    }))
}

async fn wait_for(mut turn: watch::Receiver<bool>) {
    // An error means that the connection is closed.
    let _ = turn.wait_for(|turn| *turn).await;
}

fn client(context: &RequestContext) -> fetch::Client<'_> {
    fetch::Client {
        user: context.session.principal.as_str(),
        meter: context.meter.as_ref(),
        session: Some(&context.session),
    }
}
