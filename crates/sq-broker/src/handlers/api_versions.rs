//! `ApiVersions`: version negotiation (KIP-35, KIP-511).

use kafka_protocol::messages::api_versions_response::{FinalizedFeatureKey, SupportedFeatureKey};
use kafka_protocol::messages::{ApiVersionsRequest, ApiVersionsResponse};
use kafka_protocol::protocol::StrBytes;
use sq_config::kafka_names::METADATA_VERSION;
use sq_protocol::table::PRIVATE_APIS_TAG;
use sq_protocol::{ResponseError, response};

use crate::broker::Identity;

/// The first version with the client's software name and version.
const SOFTWARE_NAME_SINCE: i16 = 3;
/// The first version whose clients accept a feature with a minimum of zero.
const ZERO_MINIMUM_SINCE: i16 = 4;

pub(crate) fn handle(version: i16, request: &ApiVersionsRequest) -> ApiVersionsResponse {
    let named = [
        &request.client_software_name,
        &request.client_software_version,
    ];
    let is_named = version < SOFTWARE_NAME_SINCE || named.iter().all(|text| is_software_name(text));
    if !is_named || request.cluster_id.is_some() != (request.node_id != -1) {
        return response::all_api_versions(ResponseError::InvalidRequest.code());
    }
    let mut versions = response::all_api_versions(0);
    if request
        .unknown_tagged_fields
        .contains_key(&PRIVATE_APIS_TAG)
    {
        versions.api_keys.extend(response::private_api_versions());
    }
    versions
}

/// Sends a client back to its bootstrap servers if it expects another broker at this address (KIP-1242).
/// As in Kafka, a SASL listener checks this only after the login.
pub(super) fn check_target(
    response: ApiVersionsResponse,
    request: &ApiVersionsRequest,
    own: &Identity,
) -> ApiVersionsResponse {
    let expected = request
        .cluster_id
        .as_deref()
        .map(|id| (id, request.node_id));
    let is_other = expected.is_some_and(|ids| ids != (own.cluster_id.as_str(), own.broker_id));
    if is_other && response.error_code == 0 {
        return response.with_error_code(ResponseError::RebootstrapRequired.code());
    }
    response
}

/// Kafka's features (KIP-584), each with the lowest supported version and the one in force.
const FEATURES: [(&str, i16, i16); 3] = [
    ("transaction.version", 0, 2),
    ("share.version", 0, 2),
    // Tools read the release from it. Clients choose no protocol by it.
    ("metadata.version", METADATA_VERSION, METADATA_VERSION),
];

pub(super) fn with_features(
    mut response: ApiVersionsResponse,
    version: i16,
    level: u32,
) -> ApiVersionsResponse {
    for (name, lowest, newest) in FEATURES {
        let name = StrBytes::from_static_str(name);
        if version >= ZERO_MINIMUM_SINCE || version >= SOFTWARE_NAME_SINCE && lowest > 0 {
            let supported = SupportedFeatureKey::default().with_name(name.clone());
            response
                .supported_features
                .push(supported.with_min_version(lowest).with_max_version(newest));
        }
        if version >= SOFTWARE_NAME_SINCE {
            let finalized = FinalizedFeatureKey::default().with_name(name);
            response.finalized_features.push(
                finalized
                    .with_min_version_level(newest)
                    .with_max_version_level(newest),
            );
            response.finalized_features_epoch = level.into();
        }
    }
    response
}

/// Kafka's rule: letters, digits, hyphens and dots, a letter or digit at both ends.
fn is_software_name(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(plain)
        && text.ends_with(plain)
        && text.chars().all(|c| plain(c) || matches!(c, '-' | '.'))
}

#[cfg(test)]
mod tests {
    use super::is_software_name;

    #[test]
    fn software_names_follow_kafkas_rule() {
        for name in [
            "librdkafka",
            "2.0.2",
            "a",
            "kafka-python",
            "apache-kafka-java",
        ] {
            assert!(is_software_name(name), "{name}");
        }
        for name in ["", "-a", "a-", ".", "a b", "a_b", "ä"] {
            assert!(!is_software_name(name), "{name}");
        }
    }
}
