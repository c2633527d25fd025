//! `CreateAcls`, `DescribeAcls` and `DeleteAcls` (KIP-140, KIP-290, KIP-1276).

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_acls_response::AclCreationResult;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter as Filter;
use kafka_protocol::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use sq_meta::{AccessChange, AccessControl, Acl};
use sq_protocol::ResponseError;
use sq_security::acl::code::{ALLOW, ANY, DENY, LITERAL, MATCH, PREFIXED};
use sq_security::acl::{CLUSTER_NAME, ResourceType, WILDCARD, host_range};
use sq_security::{Operation, Session};

use super::{catch_up, check_capacity, check_length, commit};
use crate::broker::Broker;
use crate::handlers::admin::{Refusal, error_fields, invalid_request};
use crate::handlers::text;

fn check_enabled(broker: &Broker) -> Result<(), Refusal> {
    if broker.settings.security.authorization {
        return Ok(());
    }
    Err((
        ResponseError::SecurityDisabled,
        "authorization is off; set security.authorization = true once clients log in, as in sq/docs/security.md".into(),
    ))
}

pub(crate) async fn create(
    broker: &Broker,
    by: &Session,
    request: &kafka::CreateAclsRequest,
) -> kafka::CreateAclsResponse {
    let parse = |creation| -> Result<Acl, Refusal> {
        check_enabled(broker)?;
        validate(creation).map_err(invalid_request)
    };
    let acls: Vec<_> = request.creations.iter().map(parse).collect();
    let changes: Vec<_> = acls
        .iter()
        .flatten()
        .cloned()
        .map(AccessChange::AddAcl)
        .collect();
    let count = broker.security.access().acl_count() + changes.len();
    let committed = match check_capacity("ACLs", count) {
        Ok(()) => commit(broker, changes).await,
        full => full,
    };
    let results = acls.into_iter().map(|acl| {
        let outcome = acl.and_then(|acl| {
            committed
                .clone()
                .inspect(|()| audit(by, &acl, "added an ACL"))
        });
        let (code, message) = error_fields(outcome);
        AclCreationResult::default()
            .with_error_code(code)
            .with_error_message(message)
    });
    kafka::CreateAclsResponse::default().with_results(results.collect())
}

/// Logs a change, with the names that the log of denials uses.
fn audit(by: &Session, acl: &Acl, change: &str) {
    fn name_of<T: ValueEnum + Copy + std::fmt::Debug>(code: i8, code_of: fn(T) -> i8) -> String {
        let known = T::value_variants().iter().find(|v| code_of(**v) == code);
        known.map_or_else(|| code.to_string(), |value| format!("{value:?}"))
    }
    let mut kinds = ResourceType::value_variants().iter();
    let kind = kinds.find(|kind| **kind as i8 == acl.resource_type);
    sq_security::audit!(
        info, by, "ok", change,
        resource = sq_security::audit_resource(kind.map_or("unknown", |kind| kind.audit_name()), &acl.name),
        pattern = %if acl.is_prefix { "Prefixed" } else { "Literal" },
        principal = acl.principal,
        permission = %if acl.allows { "Allow" } else { "Deny" },
        operation = %name_of(acl.operation, |operation: Operation| operation as i8),
        host = acl.host
    );
}

fn validate(new: &AclCreation) -> Result<Acl, String> {
    let ensure = |holds: bool, message| holds.then_some(()).ok_or(message);
    check_length("resource name", new.resource_name.len())?;
    check_length("principal", new.principal.len())?;
    let acl = Acl {
        principal: new.principal.to_string(),
        name: new.resource_name.to_string(),
        is_prefix: new.resource_pattern_type == PREFIXED,
        resource_type: new.resource_type,
        host: new.host.to_string(),
        operation: new.operation,
        allows: new.permission_type == ALLOW,
    };
    ensure(
        (ResourceType::Topic as i8..=ResourceType::TransactionalId as i8)
            .contains(&acl.resource_type),
        "the resource must be a topic, a group, the cluster or a transactional id",
    )?;
    ensure(
        acl.resource_type != ResourceType::Cluster as i8 || acl.name == CLUSTER_NAME,
        "the cluster resource must be named kafka-cluster",
    )?;
    ensure(
        pattern_type(&acl) == new.resource_pattern_type,
        "the pattern type must be literal or prefixed",
    )?;
    ensure(
        permission_type(&acl) == new.permission_type,
        "the permission type must be allow or deny",
    )?;
    ensure(
        (Operation::All as i8..=Operation::IdempotentWrite as i8).contains(&acl.operation),
        "unsupported operation",
    )?;
    ensure(
        acl.principal
            .split_once(':')
            .is_some_and(|(kind, name)| !kind.is_empty() && !name.is_empty()),
        "the principal must have the form User:NAME",
    )?;
    // Anything else would never match, which makes a deny rule silently useless.
    ensure(
        acl.principal
            .split_once(':')
            .is_some_and(|(kind, _)| kind == "User" || !kind.trim().eq_ignore_ascii_case("User")),
        "the principal type is case-sensitive; write User:NAME",
    )?;
    if acl.host != WILDCARD {
        host_range(&acl.host)?;
    }
    Ok(acl)
}

pub(crate) async fn describe(
    broker: &Broker,
    request: kafka::DescribeAclsRequest,
) -> kafka::DescribeAclsResponse {
    broker.topics.catch_up().await;
    let filter = Filter::default()
        .with_resource_type_filter(request.resource_type_filter)
        .with_resource_name_filter(request.resource_name_filter)
        .with_pattern_type_filter(request.pattern_type_filter)
        .with_principal_filter(request.principal_filter)
        .with_host_filter(request.host_filter)
        .with_operation(request.operation)
        .with_permission_type(request.permission_type);
    let access = broker.security.access();
    let found = check_enabled(broker).and_then(|()| select(&access, &filter));
    let mut resources = BTreeMap::<_, Vec<_>>::new();
    for &acl in found.iter().flatten() {
        let entry = AclDescription::default()
            .with_principal(text(&acl.principal))
            .with_host(text(&acl.host))
            .with_operation(acl.operation)
            .with_permission_type(permission_type(acl));
        resources
            .entry((acl.resource_type, &acl.name, pattern_type(acl)))
            .or_default()
            .push(entry);
    }
    let resources = resources
        .into_iter()
        .map(|((resource_type, name, pattern), acls)| {
            DescribeAclsResource::default()
                .with_resource_type(resource_type)
                .with_resource_name(text(name))
                .with_pattern_type(pattern)
                .with_acls(acls)
        });
    let mut response = kafka::DescribeAclsResponse::default().with_resources(resources.collect());
    (response.error_code, response.error_message) = error_fields(found.map(drop));
    response
}

pub(crate) async fn delete(
    broker: &Broker,
    by: &Session,
    request: &kafka::DeleteAclsRequest,
) -> kafka::DeleteAclsResponse {
    let ready = async {
        check_enabled(broker)?;
        catch_up(broker).await
    }
    .await;
    let access = broker.security.access();
    let (mut removed, mut outcomes) = (BTreeSet::new(), Vec::new());
    for filter in &request.filters {
        sq_sim::rounds::yield_now().await;
        let mut found = ready.clone().and_then(|()| select(&access, filter));
        if let Ok(acls) = &mut found {
            // Each ACL is reported once, so that repeated filters cannot inflate the response.
            acls.retain(|acl| removed.insert(*acl));
        }
        outcomes.push(found.map(|acls| acls.into_iter().cloned().collect::<Vec<_>>()));
    }
    let changes = removed
        .into_iter()
        .cloned()
        .map(AccessChange::RemoveAcl)
        .collect();
    // While it is held, the commit would copy the ACLs.
    drop(access);
    let committed = commit(broker, changes).await;
    let results = outcomes.into_iter().map(|found| {
        let found = found.and_then(|acls| committed.clone().map(|()| acls));
        let mut result = DeleteAclsFilterResult::default();
        for acl in found.iter().flatten() {
            audit(by, acl, "removed an ACL");
            result.matching_acls.push(deleted(acl));
        }
        (result.error_code, result.error_message) = error_fields(found.map(drop));
        result
    });
    kafka::DeleteAclsResponse::default().with_filter_results(results.collect())
}

fn deleted(acl: &Acl) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_error_message(None)
        .with_resource_type(acl.resource_type)
        .with_resource_name(text(&acl.name))
        .with_pattern_type(pattern_type(acl))
        .with_principal(text(&acl.principal))
        .with_host(text(&acl.host))
        .with_operation(acl.operation)
        .with_permission_type(permission_type(acl))
}

fn select<'a>(access: &'a AccessControl, filter: &'a Filter) -> Result<Vec<&'a Acl>, Refusal> {
    let codes = [
        filter.resource_type_filter,
        filter.pattern_type_filter,
        filter.operation,
        filter.permission_type,
    ];
    if codes.iter().any(|code| *code < ANY) {
        return Err(invalid_request(
            "the filter has an unknown type or operation",
        ));
    }
    let is_match = |acl: &&Acl| is_match(filter, acl);
    let name = filter.resource_name_filter.as_deref();
    let exact_name = name.filter(|_| filter.pattern_type_filter != MATCH);
    Ok(match (filter.principal_filter.as_deref(), exact_name) {
        (Some(who), Some(name)) => access.acls_covering(who, name).filter(is_match).collect(),
        (Some(who), None) => access.acls_of(who).filter(is_match).collect(),
        (None, _) => access.acls().filter(is_match).collect(),
    })
}

fn is_match(filter: &Filter, acl: &Acl) -> bool {
    let has_code = |wanted, code| wanted == ANY || wanted == code;
    let has_text = |wanted: Option<&str>, text: &str| wanted.is_none_or(|wanted| wanted == text);
    let has_pattern = match (
        filter.pattern_type_filter,
        filter.resource_name_filter.as_deref(),
    ) {
        (MATCH, Some(name)) if acl.is_prefix => name.starts_with(&acl.name),
        (MATCH, name) => has_text(name, &acl.name) || acl.name == WILDCARD,
        (pattern, name) => has_code(pattern, pattern_type(acl)) && has_text(name, &acl.name),
    };
    has_pattern
        && has_code(filter.resource_type_filter, acl.resource_type)
        && has_code(filter.operation, acl.operation)
        && has_code(filter.permission_type, permission_type(acl))
        && has_text(filter.principal_filter.as_deref(), &acl.principal)
        && has_text(filter.host_filter.as_deref(), &acl.host)
}

fn pattern_type(acl: &Acl) -> i8 {
    if acl.is_prefix { PREFIXED } else { LITERAL }
}

fn permission_type(acl: &Acl) -> i8 {
    if acl.allows { ALLOW } else { DENY }
}
