//! Kafka wire protocol framing and codecs.
//!
//! [`frame`] splits the stream. [`schema`] checks each request's lengths before [`request`] or
//! [`extended`] decodes it. [`response`] encodes responses without copying fetched batches.

pub use kafka_protocol::error::ResponseError;
pub use sq_protocol::compat::api::Api;
pub use sq_protocol::compat::request::{Checked, DecodeError, Request, RequestBody, decode};
pub use sq_protocol::compat::response::{ResponseBody, encode};
pub use sq_protocol::{
    DescribeRollsRequest, DescribeRollsResponse, Encoded, FetchResponse, FetchedPartition,
    FetchedTopic, FrameError, read_frame, write_frame,
};

/// The core APIs and their versions.
pub mod api {
    pub use sq_protocol::compat::api::Api;
}

/// The messages of `sq cluster`.
pub mod cluster_admin {
    pub use sq_protocol::cluster_admin::{ClusterAdminRequest, ClusterAdminResponse, JsonBody};
}

/// APIs beyond the core set.
pub mod extended {
    pub use sq_protocol::compat::extended::{
        CheckedFrame, CodecError, ExtendedApi, ExtendedRequest, ExtendedResponse, Header,
    };
}

/// Fetch responses.
pub mod fetch {
    pub use sq_protocol::fetch::{FetchResponse, FetchedPartition, FetchedTopic};
}

/// Length-prefixed frames.
pub mod frame {
    pub use sq_protocol::frame::{
        FrameError, LENGTH_PREFIX, READ_CHUNK, TRUST, Unsent, read_body, read_frame, read_length,
        read_part, take_body, write_frame,
    };
}

/// Request decoding for the core APIs.
pub mod request {
    pub use sq_protocol::compat::request::{Checked, DecodeError, Request, RequestBody, decode};
}

/// Response encoding for the core APIs.
pub mod response {
    pub use sq_protocol::compat::response::{
        EncodeError, ResponseBody, all_api_versions, api_versions, encode,
    };
    pub use sq_protocol::response::Encoded;
}

/// The messages of `DescribeRolls`.
pub mod rolls {
    pub use sq_protocol::rolls::{
        DescribeRollsRequest, DescribeRollsResponse, MOST_ROLLS, RollEntry, TRIGGERS,
    };
}

/// Checks of lengths and counts before decoding.
pub mod schema {
    pub use sq_protocol::compat::check_request;
    pub use sq_protocol::schema::{MAX_ITEMS, Problem, SchemaError};
}

/// Messages that must not be logged.
pub mod sensitive {
    pub use sq_protocol::sensitive::Sensitive;
}
