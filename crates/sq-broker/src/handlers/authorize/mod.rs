//! The authorization layer between a connection and the handlers.
//!
//! Each API has a rule. A rule answers the request itself, or removes the denied resources from it
//! and adds their errors to the handler's response. The match here has no default arm, so an API
//! without a rule does not compile.

/// A [`Verdict::Filter`] that edits the response of one API.
macro_rules! filter {
    ($variant:path, |$response:ident| $edit:expr) => {
        Verdict::Filter(Box::new(move |body| {
            if let $variant($response) = body {
                $edit;
            }
        }))
    };
}

mod cluster;
mod groups;
mod offsets;
mod records;
mod share;
mod topics;
mod transactions;

use kafka_protocol::messages as kafka;

use sq_protocol::table::{AnyRequest, AnyResponse, ApiId};
use sq_security::Operation::{self, Describe, DescribeConfigs, Read, Write};
use sq_security::Resource::{Cluster, Group, Topic, TransactionalId};

use super::authorizer::{Authorizer, Denied};
use crate::broker::Broker;

/// Edits a handler's response.
pub(crate) type ResponseFilter = Box<dyn FnOnce(&mut AnyResponse) + Send>;

pub(crate) enum Verdict {
    Allow,
    /// Send this response instead of running the handler.
    Deny(AnyResponse),
    /// Run the handler on what is left of the request, then edit its response.
    Filter(ResponseFilter),
}

/// The verdict on a request that is allowed or denied as a whole.
fn require<T: Into<AnyResponse>>(
    check: Result<(), Denied>,
    response: impl FnOnce(Denied) -> T,
) -> Verdict {
    check.err().map_or(Verdict::Allow, |denied| {
        Verdict::Deny(response(denied).into())
    })
}

/// Removes the items that fail `check` and returns an error entry for each.
fn remove_denied<T, D, E>(
    items: &mut Vec<T>,
    check: impl Fn(&T) -> Result<(), D>,
    entry: impl Fn(&T, D) -> E,
) -> Vec<E> {
    let mut errors = Vec::new();
    items.retain(|item| {
        check(item)
            .map_err(|denied| errors.push(entry(item, denied)))
            .is_ok()
    });
    errors
}

/// The check of a topic for an API whose newest versions have [topic ids](super::topic_ids). An unknown id
/// passes, because clients retry `UNKNOWN_TOPIC_ID` but give up on a denial.
fn topic_rule(
    auth: &Authorizer,
    operation: Operation,
    api: ApiId,
    version: i16,
) -> impl Fn(&str) -> Result<(), Denied> {
    move |name| match name {
        "" if api.has_topic_ids(version) => Ok(()),
        name => auth.check(operation, Topic(name)),
    }
}

/// Applies the rule of the request's API.
pub(crate) async fn check(
    broker: &Broker,
    auth: Authorizer,
    version: i16,
    request: &mut AnyRequest,
) -> Verdict {
    use AnyRequest as R;
    // For responses with a top-level error code.
    macro_rules! needs {
        ($operation:expr, $resource:expr, $response:ident) => {
            require(auth.check($operation, $resource), |denied| {
                kafka::$response::default().with_error_code(denied.code())
            })
        };
    }
    match request {
        R::ApiVersions(_) | R::SaslHandshake(_) | R::SaslAuthenticate(_) => Verdict::Allow,
        R::Produce(r) => records::produce(&auth, version, r),
        R::Fetch(r) => records::fetch(&auth, &broker.topics.current(), version, r),
        R::ListOffsets(r) => records::list_offsets(&auth, r),
        R::OffsetForLeaderEpoch(r) => records::offset_for_leader_epoch(&auth, r),
        R::DeleteRecords(r) => records::delete(&auth, r),
        R::InitProducerId(r) => records::init_producer_id(&auth, r),
        R::AddPartitionsToTxn(r) => {
            transactions::add_partitions(&auth, &broker.topics.current(), r)
        }
        R::AddOffsetsToTxn(r) => transactions::add_offsets(&auth, r),
        R::TxnOffsetCommit(r) => transactions::commit_offsets(&auth, version, r),
        R::EndTxn(r) => needs!(Write, TransactionalId(&r.transactional_id), EndTxnResponse),
        R::WriteTxnMarkers(r) => transactions::abort(&auth, r),
        R::DescribeProducers(r) => transactions::describe_producers(&auth, r),
        R::DescribeTransactions(r) => transactions::describe(auth, r),
        R::ListTransactions(_) => transactions::list(auth),
        R::Metadata(r) => {
            let creates = broker.setting(|settings| settings.auto_create_topics);
            topics::metadata(auth, creates, version, r)
        }
        R::CreateTopics(r) => topics::create(auth, r),
        R::DeleteTopics(r) => {
            // An id may belong to a topic that another broker has just created.
            broker.topics.catch_up().await;
            topics::delete(&auth, &broker.topics.current(), r)
        }
        R::DescribeConfigs(r) => topics::describe_configs(&auth, r),
        R::DescribeRolls(r) => topics::describe_rolls(&auth, r),
        R::FindCoordinator(r) => groups::find_coordinator(&auth, version, r),
        // Like Metadata, it lists the brokers to everyone.
        R::DescribeCluster(_) => filter!(AnyResponse::DescribeCluster, |response| {
            auth.restrict(&mut response.cluster_authorized_operations, Cluster);
        }),
        R::CreatePartitions(r) => topics::create_partitions(&auth, r),
        R::AlterConfigs(r) => topics::alter_configs(&auth, r),
        R::IncrementalAlterConfigs(r) => topics::incremental_alter_configs(&auth, r),
        R::DescribeTopicPartitions(_) => topics::describe_partitions(auth),
        R::JoinGroup(r) => groups::join(&auth, r),
        R::SyncGroup(r) => needs!(Read, Group(&r.group_id), SyncGroupResponse),
        R::Heartbeat(r) => needs!(Read, Group(&r.group_id), HeartbeatResponse),
        R::LeaveGroup(r) => needs!(Read, Group(&r.group_id), LeaveGroupResponse),
        R::ConsumerGroupHeartbeat(r) => groups::consumer_heartbeat(&auth, r),
        R::ListGroups(_) => groups::list(auth),
        R::DescribeGroups(r) => groups::describe(auth, r),
        R::ConsumerGroupDescribe(r) => groups::consumer_describe(auth, r),
        R::DeleteGroups(r) => groups::delete(&auth, r),
        R::OffsetCommit(r) => offsets::commit(&auth, version, r),
        R::OffsetFetch(r) => offsets::fetch(auth, version, r),
        R::OffsetDelete(r) => offsets::delete(&auth, r),
        R::ShareFetch(r) => share::fetch(&auth, r),
        R::ShareAcknowledge(r) => share::acknowledge(&auth, r),
        R::ShareGroupHeartbeat(r) => share::heartbeat(&auth, r),
        R::ShareGroupDescribe(r) => share::describe(auth, r),
        R::DescribeShareGroupOffsets(r) => share::describe_offsets(auth, r),
        R::AlterShareGroupOffsets(r) => share::alter_offsets(&auth, r),
        R::DeleteShareGroupOffsets(r) => share::delete_offsets(&auth, r),
        R::DescribeLogDirs(_) => needs!(Describe, Cluster, DescribeLogDirsResponse),
        R::DescribeQuorum(_) => needs!(Describe, Cluster, DescribeQuorumResponse),
        R::DescribeClientQuotas(_) => cluster::describe_quotas(&auth),
        R::AlterClientQuotas(r) => cluster::alter_quotas(&auth, r),
        R::ListConfigResources(_) => needs!(DescribeConfigs, Cluster, ListConfigResourcesResponse),
        R::ListPartitionReassignments(_) => {
            needs!(Describe, Cluster, ListPartitionReassignmentsResponse)
        }
        R::DescribeAcls(_) => needs!(Describe, Cluster, DescribeAclsResponse),
        R::DescribeUserScramCredentials(_) => {
            needs!(Describe, Cluster, DescribeUserScramCredentialsResponse)
        }
        R::CreateAcls(r) => cluster::create_acls(&auth, r),
        R::DeleteAcls(r) => cluster::delete_acls(&auth, r),
        R::AlterUserScramCredentials(r) => cluster::alter_credentials(&auth, &r.0),
        R::AlterPartitionReassignments(r) => cluster::reassign(&auth, r),
        R::AlterReplicaLogDirs(r) => cluster::alter_log_dirs(&auth, r),
        R::ElectLeaders(r) => cluster::elect_leaders(&auth, version, r),
        R::ClusterAdmin(r) => cluster::admin(auth, r),
    }
}
