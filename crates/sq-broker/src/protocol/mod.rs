//! Kafka wire protocol framing and codecs.
//!
//! [`frame`] splits the stream. [`schema`] checks each request's lengths, which `kafka-protocol`
//! trusts, before [`request`] or [`extended`] decodes it. [`response`] encodes responses without
//! copying fetched batches.

pub mod api;
mod chunks;
pub mod cluster_admin;
pub mod extended;
pub mod fetch;
mod fit;
pub mod frame;
mod legacy;
pub mod request;
pub mod response;
pub mod rolls;
pub mod schema;
mod schemas;
pub mod sensitive;

pub use api::Api;
pub use fetch::{FetchResponse, FetchedPartition, FetchedTopic};
pub use frame::{FrameError, read_frame, write_frame};
pub use kafka_protocol::error::ResponseError;
pub use request::{Checked, DecodeError, Request, RequestBody, decode};
pub use response::{Encoded, ResponseBody, encode};
pub use rolls::{DescribeRollsRequest, DescribeRollsResponse};
