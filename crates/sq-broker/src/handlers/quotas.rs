//! `AlterClientQuotas` and `DescribeClientQuotas` (KIP-546).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kafka_protocol::messages::alter_client_quotas_request::EntryData;
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, alter_client_quotas_response as altered,
    describe_client_quotas_response as described,
};
use kafka_protocol::protocol::StrBytes;
use sq_config::{QuotaError, QuotaKind};
use sq_meta::{EntityName, OverrideChange, Scope};
use sq_security::Session;
use sq_util::quote::quote;

use super::admin::{Refusal, error_fields, invalid_request};
use super::{overrides, text};
use crate::broker::Broker;

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";

pub(super) async fn alter(
    broker: &Broker,
    by: &Session,
    request: &AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    overrides::catch_up(broker).await;
    let planned: Vec<_> = request.entries.iter().map(plan).collect();
    let mut counts = BTreeMap::<_, usize>::new();
    for change in planned.iter().flatten() {
        *counts.entry(change.scope.clone()).or_default() += 1;
    }
    let planned = planned.into_iter().map(|change| match change {
        Ok(change) if counts.get(&change.scope) != Some(&1) => {
            Err(invalid_request("named more than once in the request"))
        }
        change => change,
    });
    let planned: Vec<_> = planned.collect();
    let changes: Vec<_> = planned.iter().flatten().cloned().collect();
    let mut outcome = overrides::check(broker, &changes);
    if outcome.is_ok() && !request.validate_only {
        outcome = overrides::commit(broker, by, changes).await;
    }
    let entries = request.entries.iter().zip(planned);
    let entries = entries.map(|(entry, own)| result(entry, error_fields(own.and(outcome.clone()))));
    AlterClientQuotasResponse::default().with_entries(entries.collect())
}

pub(super) fn result(
    entry: &EntryData,
    (code, message): (i16, Option<StrBytes>),
) -> altered::EntryData {
    let entity = entry.entity.iter().map(|part| {
        altered::EntityData::default()
            .with_entity_type(part.entity_type.clone())
            .with_entity_name(part.entity_name.clone())
    });
    altered::EntryData::default()
        .with_entity(entity.collect())
        .with_error_code(code)
        .with_error_message(message)
}

fn plan(entry: &EntryData) -> Result<OverrideChange, Refusal> {
    let (mut change, mut seen) = (OverrideChange::new(scope(entry)?), BTreeSet::new());
    let invalid = |error: QuotaError| invalid_request(error.to_string());
    for operation in &entry.ops {
        let name = operation.key.as_str();
        if !seen.insert(name) {
            return Err(invalid_request(format!("duplicate quota {}", quote(name))));
        }
        let kind: QuotaKind = name.parse().map_err(invalid)?;
        if operation.remove {
            change.unset.insert(name.to_owned());
            continue;
        }
        if (kind == QuotaKind::Connections) != matches!(change.scope, Scope::Address(_)) {
            return Err(invalid_request(format!(
                "{name} does not apply to this entity: an ip has connection_creation_rate, and users and client ids have the others"
            )));
        }
        let value = kind.check(operation.value).map_err(invalid)?;
        change.set.insert(name.to_owned(), format!("{value:?}"));
    }
    Ok(change)
}

fn scope(entry: &EntryData) -> Result<Scope, Refusal> {
    let (mut user, mut client_id, mut address) = (None, None, None);
    for part in &entry.entity {
        let slot = match part.entity_type.as_str() {
            USER => &mut user,
            CLIENT_ID => &mut client_id,
            IP => &mut address,
            other => {
                let other = quote(other);
                let message =
                    format!("unknown entity type {other:?}; expected user, client-id or ip");
                return Err(invalid_request(message));
            }
        };
        let name = part
            .entity_name
            .as_deref()
            .map(overrides::check_name)
            .transpose()?;
        if slot
            .replace(name.map_or(EntityName::Default, EntityName::Named))
            .is_some()
        {
            return Err(invalid_request("an entity has each type at most once"));
        }
    }
    match (user, client_id, address) {
        (None, None, None) => Err(invalid_request("the entity is empty")),
        (user, client_id, None) => Ok(Scope::Client(user, client_id)),
        (None, None, Some(EntityName::Named(name))) => canonical_address(&name)
            .map(|address| Scope::Address(EntityName::Named(address)))
            .ok_or_else(|| invalid_request(format!("{:?} is not an IP address", quote(&name)))),
        (None, None, Some(default)) => Ok(Scope::Address(default)),
        _ => Err(invalid_request(
            "an ip cannot be combined with a user or a client id",
        )),
    }
}

fn canonical_address(name: &str) -> Option<String> {
    Some(name.parse::<IpAddr>().ok()?.to_canonical().to_string())
}

/// The types and names of an entity; a default has no name.
fn parts(scope: &Scope) -> impl Iterator<Item = (&'static str, Option<&str>)> {
    let parts = match scope {
        Scope::Client(user, client_id) => [(USER, user.as_ref()), (CLIENT_ID, client_id.as_ref())],
        Scope::Address(address) => [(IP, Some(address)), (IP, None)],
        Scope::Cluster | Scope::Broker(_) | Scope::Group(_) => [(IP, None); 2],
    };
    parts.into_iter().filter_map(|(kind, name)| match name? {
        EntityName::Default => Some((kind, None)),
        EntityName::Named(name) => Some((kind, Some(name.as_str()))),
    })
}

fn is_match(component: &ComponentData, (kind, name): (&str, Option<&str>)) -> bool {
    const EXACT: i8 = 0;
    const DEFAULT: i8 = 1;
    const ANY: i8 = 2;
    let wanted = component._match.as_deref();
    component.entity_type.as_str() == kind
        && match (component.match_type, wanted) {
            (EXACT, Some(wanted)) if kind == IP => {
                name.is_some() && name == canonical_address(wanted).as_deref()
            }
            (EXACT, Some(_)) => name == wanted,
            (DEFAULT, None) => name.is_none(),
            (ANY, None) => true,
            _ => false,
        }
}

/// A filter that Kafka would refuse matches nothing.
pub(super) async fn describe(
    broker: &Broker,
    request: &DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    overrides::catch_up(broker).await;
    let (state, filter) = (broker.meta.applied(), &request.components);
    let is_selected = |scope: &Scope| {
        let count = parts(scope).count();
        (count == filter.len() || count > filter.len() && !request.strict)
            && (filter.iter()).all(|wanted| parts(scope).any(|part| is_match(wanted, part)))
    };
    let selected = state
        .overrides()
        .quotas()
        .iter()
        .filter(|(scope, _)| is_selected(scope));
    let entries = selected.map(|(scope, values)| {
        let entity = parts(scope).map(|(kind, name)| {
            described::EntityData::default()
                .with_entity_type(kind.into())
                .with_entity_name(name.map(text))
        });
        let values = values.iter().filter_map(|(key, value)| {
            let described = described::ValueData::default().with_key(text(key));
            Some(described.with_value(value.parse().ok()?))
        });
        described::EntryData::default()
            .with_entity(entity.collect())
            .with_values(values.collect())
    });
    DescribeClientQuotasResponse::default()
        .with_error_message(None)
        .with_entries(Some(entries.collect()))
}
