//! `ListConfigResources` (KIP-1142). Version 0 lists only client metrics, which sq does not have.

use std::collections::BTreeSet;

use kafka_protocol::messages::list_config_resources_response::ConfigResource;
use kafka_protocol::messages::{ListConfigResourcesRequest, ListConfigResourcesResponse};
use sq_config::dynamic::RETENTION_KEYS;
use sq_meta::Scope;
use sq_protocol::ResponseError;

use super::admin::{BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC};
use super::text;
use crate::broker::Broker;

pub(super) async fn handle(
    broker: &Broker,
    version: i16,
    request: &ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let mut types: BTreeSet<_> = request.resource_types.iter().copied().collect();
    if version >= 1 && types.is_empty() {
        types.extend([TOPIC, BROKER, BROKER_LOGGER, GROUP]);
    }
    broker.topics.catch_up().await;
    let (state, topics) = (broker.meta.applied(), broker.topics.current());
    let mut response = ListConfigResourcesResponse::default();
    for kind in types {
        let names: Vec<_> = match kind {
            TOPIC => topics.iter().map(|t| text(&t.record.name)).collect(),
            BROKER | BROKER_LOGGER => {
                let ids = state.brokers().map(|b| b.id).chain([broker.meta.broker()]);
                // A removed broker's retention still counts, so the operator must be able to find it.
                let has_retention = |id| {
                    let own = state.overrides().of(&Scope::Broker(id));
                    RETENTION_KEYS.iter().any(|key| own.contains_key(*key))
                };
                let ids: BTreeSet<_> = ids
                    .filter(|id| !state.is_removed(*id) || has_retention(*id))
                    .collect();
                ids.into_iter().map(text).collect()
            }
            GROUP => {
                let scopes = state.overrides().settings().keys();
                let groups = scopes.filter_map(|scope| match scope {
                    Scope::Group(id) => Some(text(id)),
                    _ => None,
                });
                groups.collect()
            }
            CLIENT_METRICS => Vec::new(),
            _ => {
                let code = ResponseError::UnsupportedVersion.code();
                return ListConfigResourcesResponse::default().with_error_code(code);
            }
        };
        let resource = ConfigResource::default().with_resource_type(kind);
        let resources = names
            .into_iter()
            .map(|name| resource.clone().with_resource_name(name));
        response.config_resources.extend(resources);
    }
    response
}
