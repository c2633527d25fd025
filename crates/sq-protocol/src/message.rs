//! Checks and decodes the requests of the [`table`](super::table), and encodes their responses.

use std::fmt;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::Decodable;

use super::chunks::Chunks;
use super::response::{self, Encoded};
use super::schema::{self, SchemaError};
use super::sensitive::Sensitive;
use super::table::{AnyRequest, AnyResponse, ApiId};
use super::{ResponseError, legacy};

/// The estimated memory to decode and answer one request element, beyond its encoded bytes.
const ITEM_BYTES: usize = 256;

/// Requests with at most this many elements are not charged. Most have two or three.
const FEW_ITEMS: usize = 16;

/// Holds the header and most bodies without growing.
const RESPONSE_CAPACITY: usize = 256;

/// A frame that is not a supported request.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("a request of {length} bytes has no header")]
    NoHeader { length: usize },
    #[error(
        "request {correlation_id} asks for API {key} (version {version}), which is not supported"
    )]
    UnknownApi {
        key: i16,
        version: i16,
        correlation_id: i32,
    },
    #[error(
        "request {} asks for {:?} in version {}, which is not supported; only versions {:?} are",
        head.correlation_id, head.api, head.version, head.api.versions()
    )]
    UnsupportedVersion {
        head: RequestHead,
        /// An error response that the client can parse, if one exists.
        answer: Option<Encoded>,
    },
    /// A length or a count is wrong.
    #[error("{head}: {source}")]
    Malformed {
        head: RequestHead,
        source: SchemaError,
    },
    /// The lengths are valid but the content is not: invalid UTF-8 or a misplaced tag.
    #[error("{head}: {reason}")]
    Content { head: RequestHead, reason: String },
}

impl RequestError {
    /// See [`RequestHead::is_too_old`].
    pub fn is_too_old(&self) -> bool {
        matches!(self, Self::UnsupportedVersion { head, .. } if head.is_too_old())
    }

    /// The error response to send. `None` means that the connection must be closed.
    pub fn answer(&self) -> Option<Encoded> {
        match self {
            Self::UnsupportedVersion { answer, .. } => answer.clone(),
            _ => None,
        }
    }
}

/// A response that cannot be encoded. This is a broker bug and closes the connection.
#[derive(Debug, thiserror::Error)]
#[error("cannot encode the response to {head}: {cause:#}")]
pub struct UnencodableResponse {
    head: RequestHead,
    cause: anyhow::Error,
}

/// The fixed-size start of a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestHead {
    pub api: ApiId,
    pub version: i16,
    pub correlation_id: i32,
}

impl fmt::Display for RequestHead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            api,
            version,
            correlation_id,
        } = self;
        write!(f, "{api:?} request {correlation_id} of version {version}")
    }
}

impl RequestHead {
    /// Reads the start of a frame, which excludes the length prefix.
    pub fn parse(mut frame: &[u8]) -> Result<Self, RequestError> {
        if frame.len() < 8 {
            return Err(RequestError::NoHeader {
                length: frame.len(),
            });
        }
        let (key, version, correlation_id) = (frame.get_i16(), frame.get_i16(), frame.get_i32());
        match ApiId::from_key(key) {
            Some(api) => Ok(Self {
                api,
                version,
                correlation_id,
            }),
            None => Err(RequestError::UnknownApi {
                key,
                version,
                correlation_id,
            }),
        }
    }

    /// The client id at the start of a frame. Empty if there is none, or it is cut off.
    pub fn client_id(frame: &[u8]) -> &[u8] {
        let id = frame.get(8..).and_then(|rest| {
            let (length, rest) = rest.split_first_chunk()?;
            rest.get(..usize::try_from(i16::from_be_bytes(*length)).ok()?)
        });
        id.unwrap_or_default()
    }

    /// Whether Kafka once had this version, and sq serves only later ones.
    pub fn is_too_old(self) -> bool {
        (0..*self.api.versions().start()).contains(&self.version)
    }

    /// Checks every length and count in the frame. Allocates only for an `UNSUPPORTED_VERSION` response.
    pub fn check(self, frame: Bytes) -> Result<RequestFrame, RequestError> {
        let (head, Self { api, version, .. }) = (self, self);
        if !api.versions().contains(&version) {
            let answer = self.answer_to_unsupported(&frame);
            return Err(RequestError::UnsupportedVersion { head, answer });
        }
        let items = schema::check_frame(&frame, api, version)
            .map_err(|source| RequestError::Malformed { head, source })?;
        Ok(RequestFrame {
            head,
            frame: Sensitive(frame),
            items,
        })
    }

    /// Builds an `UNSUPPORTED_VERSION` response for the APIs whose clients can parse one.
    fn answer_to_unsupported(self, frame: &Bytes) -> Option<Encoded> {
        let unsupported = ResponseError::UnsupportedVersion.code();
        match self.api {
            // KIP-511: always respond in version 0, and the client retries.
            ApiId::ApiVersions => {
                let body = response::all_api_versions(unsupported);
                Self { version: 0, ..self }
                    .encode_response(body.into())
                    .ok()
            }
            ApiId::Produce if (0..=2).contains(&self.version) => {
                legacy::refuse_produce(frame, self.version, self.correlation_id, unsupported)
            }
            _ => None,
        }
    }

    /// Encodes the response to this request. Fields that its version lacks are left out, so a handler
    /// may set them regardless.
    pub fn encode_response(self, body: AnyResponse) -> Result<Encoded, UnencodableResponse> {
        let mut start = BytesMut::with_capacity(RESPONSE_CAPACITY);
        start.put_i32(0);
        start.put_i32(self.correlation_id);
        if self.api.has_flexible_response_header(self.version) {
            start.put_u8(0);
        }
        let mut out = Chunks::new(start);
        body.fitted_to(self.version)
            .append_to(&mut out, self.version)
            .and_then(|()| Ok(response::finish(out)?))
            .map_err(|cause| UnencodableResponse { head: self, cause })
    }
}

/// A frame that passed [`RequestHead::check`].
#[derive(Clone, Debug)]
pub struct RequestFrame {
    head: RequestHead,
    frame: Sensitive<Bytes>,
    items: usize,
}

impl RequestFrame {
    /// Parses and checks a frame.
    pub fn new(frame: Bytes) -> Result<Self, RequestError> {
        RequestHead::parse(&frame)?.check(frame)
    }

    pub fn head(&self) -> RequestHead {
        self.head
    }

    /// The estimated bytes needed to decode and answer the request, beyond its frame. A list of short
    /// names can expand fiftyfold.
    pub fn weight(&self) -> usize {
        if self.items > FEW_ITEMS {
            self.items * ITEM_BYTES
        } else {
            0
        }
    }

    /// Decodes the request, allocating in proportion to the frame's actual size.
    pub fn decode(self) -> Result<(kafka::RequestHeader, AnyRequest), RequestError> {
        let (head, mut frame) = (self.head, self.frame.0);
        let header_version = 1 + i16::from(head.api.is_flexible(head.version));
        kafka::RequestHeader::decode(&mut frame, header_version)
            .and_then(|header| Ok((header, head.api.decode(&mut frame, head.version)?)))
            .map_err(|error| RequestError::Content {
                head,
                reason: format!("{error:#}"),
            })
    }
}
