//! `DescribeCluster` (KIP-700, KIP-919).

use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};
use sq_sim::FileSystem;

use super::{operations, text};
use crate::broker::Broker;
use crate::protocol::ResponseError;

const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

pub(super) fn handle<F: FileSystem>(
    broker: &Broker<F>,
    request: &DescribeClusterRequest,
) -> DescribeClusterResponse {
    let identity = &broker.identity;
    let response = DescribeClusterResponse::default()
        .with_cluster_id(text(&identity.cluster_id))
        .with_controller_id(BrokerId(identity.broker_id))
        .with_endpoint_type(request.endpoint_type);
    let operations = operations::with_cluster(request.include_cluster_authorized_operations);
    let refusal = match request.endpoint_type {
        BROKERS => {
            let this = DescribeClusterBroker::default()
                .with_broker_id(BrokerId(identity.broker_id))
                .with_host(text(&identity.advertised.host))
                .with_port(identity.advertised.port.into());
            return response
                .with_brokers(vec![this])
                .with_cluster_authorized_operations(operations);
        }
        CONTROLLERS => (
            ResponseError::MismatchedEndpointType,
            "this endpoint is a broker, not a controller",
        ),
        _ => (
            ResponseError::UnsupportedEndpointType,
            "unknown endpoint type",
        ),
    };
    let (error, message) = refusal;
    response
        .with_error_code(error.code())
        .with_error_message(Some(text(message)))
}
