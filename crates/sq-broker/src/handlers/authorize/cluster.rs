//! Rules for cluster, user and ACL administration.

use kafka_protocol::messages as kafka;
use kafka_protocol::messages::alter_user_scram_credentials_response::AlterUserScramCredentialsResult;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_response::DeleteAclsFilterResult;
use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use sq_protocol::admin::cluster::{
    AdminCommand, ClusterAdminRequest, ClusterAdminResponse, ClusterStatus, TopicViolation, admin,
};
use sq_protocol::admin::command::Command;
use sq_protocol::admin::failure::{Failure, Kind};
use sq_protocol::admin::lag::GroupLag;
use sq_protocol::admin::undo::{Held, UndoCommand, undo_command};
use sq_protocol::table::AnyResponse;
use sq_security::Operation::{Alter, AlterConfigs, Describe, DescribeConfigs};
use sq_security::Resource::{Cluster, Group, Topic};

use super::{Authorizer, Verdict, require};
use crate::handlers::{cluster_admin, quotas, reassignments};

pub(super) fn create_acls(auth: &Authorizer, request: &kafka::CreateAclsRequest) -> Verdict {
    require(auth.check(Alter, Cluster), |denied| {
        let error = AclCreationResult::default()
            .with_error_code(denied.code())
            .with_error_message(denied.message());
        kafka::CreateAclsResponse::default().with_results(vec![error; request.creations.len()])
    })
}

pub(super) fn delete_acls(auth: &Authorizer, request: &kafka::DeleteAclsRequest) -> Verdict {
    require(auth.check(Alter, Cluster), |denied| {
        let error = DeleteAclsFilterResult::default()
            .with_error_code(denied.code())
            .with_error_message(denied.message());
        kafka::DeleteAclsResponse::default().with_filter_results(vec![error; request.filters.len()])
    })
}

pub(super) fn alter_credentials(
    auth: &Authorizer,
    request: &kafka::AlterUserScramCredentialsRequest,
) -> Verdict {
    require(auth.check(Alter, Cluster), |denied| {
        let error = AlterUserScramCredentialsResult::default()
            .with_error_code(denied.code())
            .with_error_message(denied.message());
        let deleted = request.deletions.iter().map(|deletion| &deletion.name);
        let users: std::collections::BTreeSet<_> = deleted
            .chain(request.upsertions.iter().map(|u| &u.name))
            .collect();
        let results = users
            .into_iter()
            .map(|user| error.clone().with_user(user.clone()));
        kafka::AlterUserScramCredentialsResponse::default().with_results(results.collect())
    })
}

pub(super) fn describe_quotas(auth: &Authorizer) -> Verdict {
    require(auth.check(DescribeConfigs, Cluster), |denied| {
        kafka::DescribeClientQuotasResponse::default()
            .with_error_code(denied.code())
            .with_entries(None)
    })
}

pub(super) fn alter_quotas(
    auth: &Authorizer,
    request: &kafka::AlterClientQuotasRequest,
) -> Verdict {
    require(auth.check(AlterConfigs, Cluster), |denied| {
        let result = |entry| quotas::result(entry, (denied.code(), denied.message()));
        let entries = request.entries.iter().map(result);
        kafka::AlterClientQuotasResponse::default().with_entries(entries.collect())
    })
}

pub(super) fn reassign(
    auth: &Authorizer,
    request: &kafka::AlterPartitionReassignmentsRequest,
) -> Verdict {
    require(auth.check(Alter, Cluster), |denied| {
        let message = denied.message();
        reassignments::respond(request, |_| (denied.code(), message.clone()))
            .with_error_code(denied.code())
            .with_error_message(message)
    })
}

pub(super) fn alter_log_dirs(
    auth: &Authorizer,
    request: &kafka::AlterReplicaLogDirsRequest,
) -> Verdict {
    require(auth.check(Alter, Cluster), |denied| {
        crate::handlers::alter_replica_log_dirs::respond(request, |_, _, _| denied.code())
    })
}

pub(super) fn elect_leaders(
    auth: &Authorizer,
    version: i16,
    request: &kafka::ElectLeadersRequest,
) -> Verdict {
    require(auth.check(Alter, Cluster), |denied| {
        let error = PartitionResult::default().with_error_code(denied.code());
        let topics = request.topic_partitions.iter().flatten().map(|topic| {
            let partitions = topic
                .partitions
                .iter()
                .map(|id| error.clone().with_partition_id(*id));
            ReplicaElectionResult::default()
                .with_topic(topic.topic.clone())
                .with_partition_result(partitions.collect())
        });
        kafka::ElectLeadersResponse::default()
            .with_error_code(if version == 0 { 0 } else { denied.code() })
            .with_replica_election_results(topics.collect())
    })
}

pub(super) fn admin(auth: Authorizer, request: &ClusterAdminRequest) -> Verdict {
    let command = cluster_admin::parse(request).ok();
    if let Some((operation, resource)) = cluster_admin::required(command.as_ref())
        && let Err(denied) = auth.check(operation, resource)
    {
        let failure = Failure::new(Kind::NotAuthorized, denied.to_string());
        return Verdict::Deny(ClusterAdminResponse::failed(&failure).into());
    }
    match command {
        Some(AdminCommand::Status) => filter!(AnyResponse::ClusterAdmin, |response| {
            if let Ok(mut status) = response.result::<ClusterStatus>() {
                status.hide_topics(|name| auth.allows(Describe, Topic(name)));
                *response = admin::Status::reply(status);
            }
        }),
        Some(AdminCommand::TopicViolations) => filter!(AnyResponse::ClusterAdmin, |response| {
            if let Ok(mut all) = response.result::<Vec<TopicViolation>>() {
                all.retain(|one| auth.allows(Describe, Topic(&one.topic)));
                *response = admin::TopicViolations::reply(all);
            }
        }),
        Some(AdminCommand::Undo(UndoCommand::List { .. })) => {
            filter!(AnyResponse::ClusterAdmin, |response| {
                if let Ok(mut all) = response.result::<Vec<Held>>() {
                    all.retain(|held| auth.allows(Describe, Topic(&held.topic)));
                    *response = undo_command::List::reply(all);
                }
            })
        }
        Some(AdminCommand::Lag { .. }) => filter!(AnyResponse::ClusterAdmin, |response| {
            if let Ok(mut all) = response.result::<Vec<GroupLag>>() {
                all.retain_mut(|group| {
                    group
                        .topics
                        .retain(|topic, _| auth.allows(Describe, Topic(topic)));
                    auth.allows(Describe, Group(&group.id))
                });
                *response = admin::Lag::reply(all);
            }
        }),
        _ => Verdict::Allow,
    }
}
