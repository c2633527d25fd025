//! `ApiVersions`: version negotiation (KIP-35, KIP-511).

use kafka_protocol::messages::{ApiVersionsRequest, ApiVersionsResponse};
use sq_protocol::{ResponseError, response};

/// The first version with the client's software name and version.
const SOFTWARE_NAME_SINCE: i16 = 3;

pub(crate) fn handle(version: i16, request: &ApiVersionsRequest) -> ApiVersionsResponse {
    let named = [
        &request.client_software_name,
        &request.client_software_version,
    ];
    if version >= SOFTWARE_NAME_SINCE && !named.iter().all(|text| is_software_name(text)) {
        return response::all_api_versions(ResponseError::InvalidRequest.code());
    }
    response::all_api_versions(0)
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
