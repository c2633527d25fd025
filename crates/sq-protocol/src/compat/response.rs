//! Response encoding for the core APIs.

use kafka_protocol::messages as kafka;

use super::api::Api;
use crate::fetch::FetchResponse;
use crate::message::RequestHead;
use crate::response::{Encoded, TooLarge, list_versions};
use crate::rolls::DescribeRollsResponse;
use crate::table::ApiId;

/// The body of a response.
#[derive(Clone, Debug, PartialEq)]
pub enum ResponseBody {
    /// Answers Produce.
    Produce(kafka::ProduceResponse),
    /// Answers Fetch.
    Fetch(FetchResponse),
    /// Answers `ListOffsets`.
    ListOffsets(kafka::ListOffsetsResponse),
    /// Answers Metadata.
    Metadata(kafka::MetadataResponse),
    /// Answers `FindCoordinator`.
    FindCoordinator(kafka::FindCoordinatorResponse),
    /// Answers `ApiVersions`.
    ApiVersions(kafka::ApiVersionsResponse),
    /// Answers `CreateTopics`.
    CreateTopics(kafka::CreateTopicsResponse),
    /// Answers `DeleteTopics`.
    DeleteTopics(kafka::DeleteTopicsResponse),
    /// Answers `DeleteRecords`.
    DeleteRecords(kafka::DeleteRecordsResponse),
    /// Answers `InitProducerId`.
    InitProducerId(kafka::InitProducerIdResponse),
    /// Answers `OffsetForLeaderEpoch`.
    OffsetForLeaderEpoch(kafka::OffsetForLeaderEpochResponse),
    /// Answers `DescribeConfigs`.
    DescribeConfigs(kafka::DescribeConfigsResponse),
    /// Answers `DescribeCluster`.
    DescribeCluster(kafka::DescribeClusterResponse),
    /// Answers `DescribeRolls`.
    DescribeRolls(DescribeRollsResponse),
}

/// A response that cannot be encoded. This is a broker bug and closes the connection.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// A length exceeds the protocol's range.
    #[error("{length} bytes or elements exceed the protocol's limit")]
    TooLarge {
        /// Bytes or elements.
        length: usize,
    },
    /// The body sets a field that its version lacks.
    #[error("{api} response of version {version}: {reason}")]
    Body {
        /// The API.
        api: Api,
        /// The version it is answered in.
        version: i16,
        /// The cause.
        reason: String,
    },
}

/// Encodes a response in the version of its request: length, header and body.
///
/// Fields that the version does not have are left out, so a handler may set them regardless. A
/// fetched batch's bytes become a chunk of the result as they are.
///
/// # Errors
/// [`EncodeError`] for a body that can't be expressed in this version.
pub fn encode(
    version: i16,
    correlation_id: i32,
    body: ResponseBody,
) -> Result<Encoded, EncodeError> {
    let api = body.api();
    let head = RequestHead {
        api: api.id(),
        version,
        correlation_id,
    };
    let encoded = head.encode_response(body.into_table());
    encoded.map_err(|error| match error.cause.downcast() {
        Ok(TooLarge { length }) => EncodeError::TooLarge { length },
        Err(cause) => EncodeError::Body {
            api,
            version,
            reason: format!("{cause:#}"),
        },
    })
}

/// An `ApiVersions` response that lists only [`Api`].
pub fn api_versions(error_code: i16) -> kafka::ApiVersionsResponse {
    let apis = Api::ALL.map(|api| (api.id(), api.advertised()));
    list_versions(apis.into_iter(), error_code)
}

/// An `ApiVersions` response that lists all of the broker's APIs. It leaves out the versions that
/// are newer than [`decode`](super::request::decode) and [`Header`](super::extended::Header) accept.
pub fn all_api_versions(error_code: i16) -> kafka::ApiVersionsResponse {
    let versions = |api: ApiId| *api.advertised().start()..=*super::released_versions(api).end();
    list_versions(
        ApiId::ALL.iter().map(|&api| (api, versions(api))),
        error_code,
    )
}
