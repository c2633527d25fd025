//! Encoded responses, and response encoding for the core APIs.

use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::api_versions_response::ApiVersion;

use super::Api;
use super::chunks::Chunks;
use super::fetch::FetchResponse;
use super::frame::LENGTH_PREFIX;
use super::message::RequestHead;
use super::rolls::DescribeRollsResponse;
use super::table::ApiId;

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

/// An encoded response, including its length prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded {
    chunks: Vec<Bytes>,
    len: usize,
}

impl Encoded {
    /// The buffers in order, none of them empty.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// The buffers in order, none of them empty.
    pub fn into_chunks(self) -> Vec<Bytes> {
        self.chunks
    }

    /// Total bytes, including the length prefix. Never 0.
    #[expect(clippy::len_without_is_empty, reason = "a response is never empty")]
    pub fn len(&self) -> usize {
        self.len
    }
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
    head.encode_response(body.into_table()).map_err(|error| {
        error
            .cause
            .downcast()
            .unwrap_or_else(|cause| EncodeError::Body {
                api,
                version,
                reason: format!("{cause:#}"),
            })
    })
}

/// Fills in the length and returns the buffers.
pub(super) fn finish(mut out: Chunks) -> Result<Encoded, EncodeError> {
    let len = out.len();
    let length = i32::try_from(len - LENGTH_PREFIX).map_err(|_| EncodeError::TooLarge {
        length: len - LENGTH_PREFIX,
    })?;
    if let Some(prefix) = out.own().first_chunk_mut::<LENGTH_PREFIX>() {
        *prefix = length.to_be_bytes();
    }
    Ok(Encoded {
        chunks: out.finish(),
        len,
    })
}

/// The broker's `ApiVersions` response.
pub fn all_api_versions(error_code: i16) -> kafka::ApiVersionsResponse {
    list_versions(ApiId::ALL, error_code)
}

/// An `ApiVersions` response that lists only [`Api`].
pub fn api_versions(error_code: i16) -> kafka::ApiVersionsResponse {
    list_versions(&Api::ALL.map(Api::id), error_code)
}

fn list_versions(apis: &[ApiId], error_code: i16) -> kafka::ApiVersionsResponse {
    let keys = apis.iter().filter(|api| api.is_advertised()).map(|api| {
        ApiVersion::default()
            .with_api_key(api.key())
            .with_min_version(*api.advertised().start())
            .with_max_version(*api.advertised().end())
    });
    kafka::ApiVersionsResponse::default()
        .with_error_code(error_code)
        .with_api_keys(keys.collect())
}
