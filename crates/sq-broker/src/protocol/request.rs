//! Request decoding for the core APIs.

use bytes::{Buf, Bytes};
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Decodable, StrBytes};

use super::legacy;
use super::response::{self, Encoded, ResponseBody};
use super::rolls::DescribeRollsRequest;
use super::schema::{self, SchemaError};
use super::{Api, ResponseError};

/// A request, decoded. Its strings and records share the frame's memory.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The API.
    pub api: Api,
    /// The version, one of [`Api::served`].
    pub version: i16,
    /// The id that the response echoes.
    pub correlation_id: i32,
    /// The client id.
    pub client_id: Option<StrBytes>,
    /// The message.
    pub body: RequestBody,
}

impl Request {
    /// Whether the client expects a response: always, except for Produce with acks=0.
    pub fn wants_response(&self) -> bool {
        !matches!(&self.body, RequestBody::Produce(produce) if produce.acks == 0)
    }
}

/// The message of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestBody {
    /// Appends record batches.
    Produce(kafka::ProduceRequest),
    /// Reads record batches.
    Fetch(kafka::FetchRequest),
    /// Looks up offsets.
    ListOffsets(kafka::ListOffsetsRequest),
    /// Asks for brokers and topics.
    Metadata(kafka::MetadataRequest),
    /// Asks for a coordinator.
    FindCoordinator(kafka::FindCoordinatorRequest),
    /// Lists the supported APIs and versions.
    ApiVersions(kafka::ApiVersionsRequest),
    /// Creates topics.
    CreateTopics(kafka::CreateTopicsRequest),
    /// Deletes topics.
    DeleteTopics(kafka::DeleteTopicsRequest),
    /// Deletes records.
    DeleteRecords(kafka::DeleteRecordsRequest),
    /// Asks for a producer id.
    InitProducerId(kafka::InitProducerIdRequest),
    /// Asks where a leader epoch ends.
    OffsetForLeaderEpoch(kafka::OffsetForLeaderEpochRequest),
    /// Asks for settings.
    DescribeConfigs(kafka::DescribeConfigsRequest),
    /// Asks about the cluster.
    DescribeCluster(kafka::DescribeClusterRequest),
    /// Asks for a partition's recent rolls.
    DescribeRolls(DescribeRollsRequest),
}

/// A frame that is not a supported request.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The frame ends before its correlation id.
    #[error("a request of {length} bytes has no header")]
    NoHeader {
        /// Bytes of the frame.
        length: usize,
    },
    /// An unsupported API.
    #[error(
        "request {correlation_id} asks for API {key} (version {version}), which is not supported"
    )]
    UnknownApi {
        /// The API's key.
        key: i16,
        /// The version asked for.
        version: i16,
        /// The request's correlation id.
        correlation_id: i32,
    },
    /// A version that is not served.
    #[error("request {correlation_id} asks for {api} in version {version}, which is not supported")]
    UnsupportedVersion {
        /// The API.
        api: Api,
        /// The version asked for.
        version: i16,
        /// The request's correlation id.
        correlation_id: i32,
        /// An error response that the client can parse, if one exists.
        answer: Option<Encoded>,
    },
    /// A length or a count is wrong.
    #[error("{api} request {correlation_id} of version {version}: {source}")]
    Malformed {
        /// The API.
        api: Api,
        /// The version it is asked in.
        version: i16,
        /// The request's correlation id.
        correlation_id: i32,
        /// The cause.
        source: SchemaError,
    },
    /// The lengths are valid but the content is not: invalid UTF-8 or a misplaced tag.
    #[error("{api} request {correlation_id} of version {version}: {reason}")]
    Content {
        /// The API.
        api: Api,
        /// The version it is asked in.
        version: i16,
        /// The request's correlation id.
        correlation_id: i32,
        /// The cause.
        reason: String,
    },
}

impl DecodeError {
    /// The error response to send. `None` means that the connection must be closed.
    pub fn into_answer(self) -> Option<Encoded> {
        match self {
            Self::UnsupportedVersion { answer, .. } => answer,
            _ => None,
        }
    }
}

/// The estimated memory to decode and answer one request element, beyond its encoded bytes.
const ITEM_BYTES: usize = 256;

/// Requests with at most this many elements are not charged. Most have two or three.
const FEW_ITEMS: usize = 16;

/// A request frame, without its length prefix, with all lengths and counts validated.
#[derive(Debug)]
pub struct Checked {
    frame: Bytes,
    outcome: Result<Head, DecodeError>,
}

/// A frame's header fields and element count.
#[derive(Clone, Copy, Debug)]
struct Head {
    api: Api,
    version: i16,
    correlation_id: i32,
    items: usize,
}

impl Checked {
    /// Validates a frame. Allocates only for an `UNSUPPORTED_VERSION` response.
    pub fn new(frame: Bytes) -> Self {
        let outcome = check(&frame);
        Self { frame, outcome }
    }

    /// The estimated bytes needed to decode and answer the request, beyond its frame. A list of short
    /// names can expand fiftyfold. An invalid request weighs nothing.
    pub fn weight(&self) -> usize {
        self.outcome.as_ref().map_or(0, |head| weight(head.items))
    }

    /// Decodes the request, allocating in proportion to the frame's actual size.
    ///
    /// # Errors
    /// [`DecodeError`], which may carry a response.
    pub fn decode(self) -> Result<Request, DecodeError> {
        let Head {
            api,
            version,
            correlation_id,
            ..
        } = self.outcome?;
        let decoded = decode_checked(self.frame, api, version);
        let (client_id, body) = decoded.map_err(|reason| DecodeError::Content {
            api,
            version,
            correlation_id,
            reason,
        })?;
        Ok(Request {
            api,
            version,
            correlation_id,
            client_id,
            body,
        })
    }
}

/// Validates and decodes a frame. See [`Checked`].
///
/// # Errors
/// As for [`Checked::decode`].
pub fn decode(frame: Bytes) -> Result<Request, DecodeError> {
    Checked::new(frame).decode()
}

pub(super) fn weight(items: usize) -> usize {
    if items > FEW_ITEMS {
        items * ITEM_BYTES
    } else {
        0
    }
}

/// The API key, version and correlation id of a frame.
pub(crate) fn peek_header(mut frame: &[u8]) -> Option<(i16, i16, i32)> {
    (frame.len() >= 8).then(|| (frame.get_i16(), frame.get_i16(), frame.get_i32()))
}

fn check(frame: &Bytes) -> Result<Head, DecodeError> {
    let Some((key, version, correlation_id)) = peek_header(frame) else {
        return Err(DecodeError::NoHeader {
            length: frame.len(),
        });
    };
    let Some(api) = Api::from_key(key) else {
        return Err(DecodeError::UnknownApi {
            key,
            version,
            correlation_id,
        });
    };
    if !api.served().contains(&version) {
        let answer = answer_to_unsupported(frame, api, version, correlation_id);
        return Err(DecodeError::UnsupportedVersion {
            api,
            version,
            correlation_id,
            answer,
        });
    }
    let items = schema::check_request(frame, api, version);
    let items = items.map_err(|source| DecodeError::Malformed {
        api,
        version,
        correlation_id,
        source,
    })?;
    Ok(Head {
        api,
        version,
        correlation_id,
        items,
    })
}

/// Builds an `UNSUPPORTED_VERSION` response for the APIs whose clients can parse one.
fn answer_to_unsupported(
    frame: &Bytes,
    api: Api,
    version: i16,
    correlation_id: i32,
) -> Option<Encoded> {
    let unsupported = ResponseError::UnsupportedVersion.code();
    match api {
        // KIP-511: always respond in version 0, and the client retries.
        Api::ApiVersions => {
            let body = ResponseBody::ApiVersions(response::all_api_versions(unsupported));
            response::encode(0, correlation_id, body).ok()
        }
        Api::Produce if (0..=2).contains(&version) => {
            legacy::refuse_produce(frame, version, correlation_id, unsupported)
        }
        _ => None,
    }
}

fn decode_checked(
    mut frame: Bytes,
    api: Api,
    version: i16,
) -> Result<(Option<StrBytes>, RequestBody), String> {
    let header_version = if api.flexible_request_header(version) {
        2
    } else {
        1
    };
    let header = message::<kafka::RequestHeader>(&mut frame, header_version)?;
    let from = &mut frame;
    let body = match api {
        Api::Produce => RequestBody::Produce(message(from, version)?),
        Api::Fetch => RequestBody::Fetch(message(from, version)?),
        Api::ListOffsets => RequestBody::ListOffsets(message(from, version)?),
        Api::Metadata => RequestBody::Metadata(message(from, version)?),
        Api::FindCoordinator => RequestBody::FindCoordinator(message(from, version)?),
        Api::ApiVersions => RequestBody::ApiVersions(message(from, version)?),
        Api::CreateTopics => RequestBody::CreateTopics(message(from, version)?),
        Api::DeleteTopics => RequestBody::DeleteTopics(message(from, version)?),
        Api::DeleteRecords => RequestBody::DeleteRecords(message(from, version)?),
        Api::InitProducerId => RequestBody::InitProducerId(message(from, version)?),
        Api::OffsetForLeaderEpoch => RequestBody::OffsetForLeaderEpoch(message(from, version)?),
        Api::DescribeConfigs => RequestBody::DescribeConfigs(message(from, version)?),
        Api::DescribeCluster => RequestBody::DescribeCluster(message(from, version)?),
        Api::DescribeRolls => RequestBody::DescribeRolls(message(from, version)?),
    };
    Ok((header.client_id, body))
}

fn message<M: Decodable>(frame: &mut Bytes, version: i16) -> Result<M, String> {
    M::decode(frame, version).map_err(|e| format!("{e:#}"))
}
