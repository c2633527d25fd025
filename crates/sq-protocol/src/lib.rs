//! Kafka wire protocol framing and codecs, and record [`batch`]es.
//!
//! [`frame`] splits the stream. [`table`] lists the APIs. [`schema`] checks each request's lengths,
//! which `kafka-protocol` trusts, before [`message`] decodes it and encodes its response.

pub mod admin;
pub mod batch;
mod chunks;
mod error_codes;
pub mod fetch;
mod fit;
pub mod frame;
mod legacy;
mod legacy_requests;
mod legacy_responses;
pub mod message;
pub mod metadata;
pub mod response;
mod response_schemas;
pub mod schema;
mod schemas;
pub mod sensitive;
pub mod share;
pub mod table;
mod throttle_time;
pub mod txn_commit;

pub use admin::rolls::{DescribeRollsRequest, DescribeRollsResponse};
pub use fetch::{FetchResponse, FetchedPartition, FetchedTopic};
pub use frame::{FrameError, read_frame, write_frame};
pub use kafka_protocol::error::ResponseError;
pub use response::Encoded;
