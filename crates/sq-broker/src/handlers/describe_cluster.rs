//! `DescribeCluster` (KIP-700, KIP-919).

use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};
use sq_protocol::ResponseError;

use super::{operations, text};
use crate::broker::Broker;

const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

pub(super) fn handle(
    broker: &Broker,
    listener: Option<&str>,
    request: &DescribeClusterRequest,
) -> DescribeClusterResponse {
    let response = DescribeClusterResponse::default();
    if request.endpoint_type != BROKERS {
        let (error, message) = match request.endpoint_type {
            CONTROLLERS => (
                ResponseError::MismatchedEndpointType,
                "this endpoint is a broker, not a controller",
            ),
            _ => (
                ResponseError::UnsupportedEndpointType,
                "unknown endpoint type",
            ),
        };
        return response
            .with_error_code(error.code())
            .with_error_message(Some(text(message)));
    }
    let identity = &broker.identity;
    let controller = broker.meta.controller().map_or(-1, |id| id.0.cast_signed());
    let operations = operations::with_cluster(request.include_cluster_authorized_operations);
    response
        .with_cluster_id(text(&identity.cluster_id))
        .with_controller_id(BrokerId(controller))
        .with_brokers(brokers(broker, listener, request.include_fenced_brokers))
        .with_cluster_authorized_operations(operations)
}

/// Dead brokers are reported as fenced (KIP-1073).
fn brokers(
    broker: &Broker,
    listener: Option<&str>,
    include_fenced: bool,
) -> Vec<DescribeClusterBroker> {
    let describe = |registered: &sq_meta::Broker| {
        let id = registered.id.0.cast_signed();
        broker.advertised_address(id, listener).map(|address| {
            DescribeClusterBroker::default()
                .with_broker_id(BrokerId(id))
                .with_host(text(&address.host))
                .with_port(address.port.into())
                .with_rack(registered.rack.as_deref().map(text))
        })
    };
    let Some(cluster) = broker.cluster() else {
        return Vec::from_iter(describe(broker.meta.registration()));
    };
    let (state, liveness) = (cluster.applied(), cluster.liveness().borrow().clone());
    state
        .brokers()
        .filter(|broker| !state.is_removed(broker.id))
        .filter_map(|b| Some(describe(b)?.with_is_fenced(!liveness.alive.contains(&b.id))))
        .filter(|broker| include_fenced || !broker.is_fenced)
        .collect()
}
