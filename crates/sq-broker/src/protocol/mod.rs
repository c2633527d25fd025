//! Kafka wire protocol framing and codecs.
//!
//! [`frame`] splits the stream. `table` lists the APIs. [`schema`] checks each request's lengths,
//! which `kafka-protocol` trusts, before `message` decodes it and encodes its response.
//!
//! [`api`], [`request`], [`response`] and [`extended`] hold the released views of the table. They
//! convert at the edge, and no new API is added to them.

pub mod api;
mod chunks;
pub mod cluster_admin;
pub mod extended;
pub mod fetch;
mod fit;
pub mod frame;
mod legacy;
pub(crate) mod message;
pub mod request;
pub mod response;
pub mod rolls;
pub mod schema;
mod schemas;
pub mod sensitive;
pub(crate) mod table;

pub use api::Api;
pub use fetch::{FetchResponse, FetchedPartition, FetchedTopic};
pub use frame::{FrameError, read_frame, write_frame};
pub use kafka_protocol::error::ResponseError;
pub use request::{Checked, DecodeError, Request, RequestBody, decode};
pub use response::{Encoded, ResponseBody, encode};
pub use rolls::{DescribeRollsRequest, DescribeRollsResponse};
