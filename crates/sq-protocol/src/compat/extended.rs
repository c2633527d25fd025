//! The APIs of release 0.1.0 beyond the set in [`Api`](super::api::Api).

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages as kafka;

use crate::cluster_admin;
use crate::message::{RequestError, RequestFrame, RequestHead};
use crate::response::Encoded;
use crate::sensitive::Sensitive;
use crate::table::{AnyRequest, AnyResponse, ApiId};

macro_rules! apis {
    ($($name:ident = $key:literal, $request:ty => $response:ty;)*) => {
        /// An API. The discriminant is its key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        #[repr(i16)]
        pub enum ExtendedApi {
            $(#[doc = stringify!($name)] $name = $key,)*
        }

        /// A request body. Its strings and bytes share the frame's memory.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub enum ExtendedRequest {
            $(#[doc = stringify!($name)] $name($request),)*
        }

        /// A response body.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub enum ExtendedResponse {
            $(#[doc = stringify!($name)] $name($response),)*
        }

        $(impl From<$response> for ExtendedResponse {
            fn from(body: $response) -> Self {
                Self::$name(body)
            }
        })*

        impl ExtendedApi {
            /// Every API.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            const fn id(self) -> ApiId {
                match self { $(Self::$name => ApiId::$name,)* }
            }
        }

        impl ExtendedRequest {
            fn from_table(request: AnyRequest) -> Option<Self> {
                match request { $(AnyRequest::$name(body) => Some(Self::$name(body)),)* _ => None }
            }
        }

        impl ExtendedResponse {
            fn into_table(self) -> AnyResponse {
                match self { $(Self::$name(body) => AnyResponse::from(body),)* }
            }
        }
    };
}

apis! {
    OffsetCommit = 8, kafka::OffsetCommitRequest => kafka::OffsetCommitResponse;
    OffsetFetch = 9, kafka::OffsetFetchRequest => kafka::OffsetFetchResponse;
    JoinGroup = 11, kafka::JoinGroupRequest => kafka::JoinGroupResponse;
    Heartbeat = 12, kafka::HeartbeatRequest => kafka::HeartbeatResponse;
    LeaveGroup = 13, kafka::LeaveGroupRequest => kafka::LeaveGroupResponse;
    SyncGroup = 14, kafka::SyncGroupRequest => kafka::SyncGroupResponse;
    DescribeGroups = 15, kafka::DescribeGroupsRequest => kafka::DescribeGroupsResponse;
    ListGroups = 16, kafka::ListGroupsRequest => kafka::ListGroupsResponse;
    SaslHandshake = 17, kafka::SaslHandshakeRequest => kafka::SaslHandshakeResponse;
    DescribeAcls = 29, kafka::DescribeAclsRequest => kafka::DescribeAclsResponse;
    CreateAcls = 30, kafka::CreateAclsRequest => kafka::CreateAclsResponse;
    DeleteAcls = 31, kafka::DeleteAclsRequest => kafka::DeleteAclsResponse;
    AlterConfigs = 33, kafka::AlterConfigsRequest => kafka::AlterConfigsResponse;
    DescribeLogDirs = 35, kafka::DescribeLogDirsRequest => kafka::DescribeLogDirsResponse;
    SaslAuthenticate = 36, Sensitive<kafka::SaslAuthenticateRequest> => kafka::SaslAuthenticateResponse;
    CreatePartitions = 37, kafka::CreatePartitionsRequest => kafka::CreatePartitionsResponse;
    DeleteGroups = 42, kafka::DeleteGroupsRequest => kafka::DeleteGroupsResponse;
    ElectLeaders = 43, kafka::ElectLeadersRequest => kafka::ElectLeadersResponse;
    IncrementalAlterConfigs = 44, kafka::IncrementalAlterConfigsRequest => kafka::IncrementalAlterConfigsResponse;
    OffsetDelete = 47, kafka::OffsetDeleteRequest => kafka::OffsetDeleteResponse;
    DescribeUserScramCredentials = 50, kafka::DescribeUserScramCredentialsRequest =>
        kafka::DescribeUserScramCredentialsResponse;
    AlterUserScramCredentials = 51, Sensitive<kafka::AlterUserScramCredentialsRequest> =>
        kafka::AlterUserScramCredentialsResponse;
    DescribeQuorum = 55, kafka::DescribeQuorumRequest => kafka::DescribeQuorumResponse;
    ConsumerGroupHeartbeat = 68, kafka::ConsumerGroupHeartbeatRequest => kafka::ConsumerGroupHeartbeatResponse;
    ConsumerGroupDescribe = 69, kafka::ConsumerGroupDescribeRequest => kafka::ConsumerGroupDescribeResponse;
    DescribeTopicPartitions = 75, kafka::DescribeTopicPartitionsRequest => kafka::DescribeTopicPartitionsResponse;
    ClusterAdmin = 29554, cluster_admin::ClusterAdminRequest => cluster_admin::ClusterAdminResponse;
}

impl ExtendedApi {
    /// The API key.
    pub const fn key(self) -> i16 {
        self as i16
    }

    /// The versions that [`Header::check`] accepts. The broker also takes older and newer versions of some APIs.
    pub const fn versions(self) -> RangeInclusive<i16> {
        super::released_versions(self.id())
    }

    /// Whether `ApiVersions` lists the API.
    pub const fn is_advertised(self) -> bool {
        self.id().is_advertised()
    }
}

/// A request that cannot be decoded or a response that cannot be encoded. Closes the connection.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", header.head)]
pub struct CodecError {
    header: Header,
    reason: String,
}

/// The fixed-size start of a request.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    api: ExtendedApi,
    head: RequestHead,
}

impl Header {
    /// Reads the header of a frame. Returns `None` unless its API is an [`ExtendedApi`].
    pub fn peek(frame: &[u8]) -> Option<Self> {
        let head = RequestHead::parse(frame).ok()?;
        let api = *ExtendedApi::ALL.iter().find(|api| api.id() == head.api)?;
        Some(Self { api, head })
    }

    /// The API of the request.
    pub fn api(self) -> ExtendedApi {
        self.api
    }

    /// Checks every length and count in the frame, without allocating.
    ///
    /// # Errors
    /// The version is unsupported or the frame is malformed.
    pub fn check(self, frame: Bytes) -> Result<CheckedFrame, CodecError> {
        let frame = super::check_released(self.head, frame).map_err(|e| self.request_error(e))?;
        Ok(CheckedFrame {
            header: self,
            frame,
        })
    }

    /// Encodes the response to this request, omitting fields that its version lacks.
    ///
    /// # Errors
    /// The body cannot be expressed in this version.
    pub fn encode_response(self, body: ExtendedResponse) -> Result<Encoded, CodecError> {
        let version = self.head.version.max(*self.api.versions().start());
        let encoded = RequestHead {
            version,
            ..self.head
        }
        .encode_response(body.into_table());
        encoded.map_err(|error| self.error(error.cause))
    }

    fn request_error(self, error: RequestError) -> CodecError {
        match error {
            RequestError::UnsupportedVersion { .. } => self.error(format_args!(
                "only versions {:?} are supported",
                self.api.versions()
            )),
            RequestError::Malformed { source, .. } => self.error(source),
            RequestError::Content { reason, .. } => self.error(reason),
            other => self.error(other),
        }
    }

    fn error(self, reason: impl std::fmt::Display) -> CodecError {
        CodecError {
            header: self,
            reason: format!("{reason:#}"),
        }
    }
}

/// A frame that passed [`Header::check`].
#[derive(Debug)]
pub struct CheckedFrame {
    header: Header,
    frame: RequestFrame,
}

impl CheckedFrame {
    /// The frame's header.
    pub fn header(&self) -> Header {
        self.header
    }

    /// See [`Checked::weight`](super::request::Checked::weight).
    pub fn weight(&self) -> usize {
        self.frame.weight()
    }

    /// Decodes the request.
    ///
    /// # Errors
    /// A string is not UTF-8.
    pub fn decode(self) -> Result<(kafka::RequestHeader, ExtendedRequest), CodecError> {
        let Self { header, frame } = self;
        let (fields, body) = frame.decode().map_err(|e| header.request_error(e))?;
        let body = ExtendedRequest::from_table(body);
        Ok((
            fields,
            body.ok_or_else(|| header.error("not an extended API"))?,
        ))
    }
}

#[test]
fn keys_match_the_table() {
    for api in ExtendedApi::ALL {
        assert_eq!(api.key(), api.id().key(), "{api:?}");
    }
}
