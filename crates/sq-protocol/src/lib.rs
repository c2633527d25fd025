//! Kafka wire protocol framing and codecs, and record [`batch`]es.
//!
//! [`frame`] splits the stream. [`table`] lists the APIs. [`schema`] checks each request's lengths,
//! which `kafka-protocol` trusts, before [`message`] decodes it and encodes its response.
//!
//! [`api`], [`request`], [`response`] and [`extended`] hold the released views of the table. They
//! convert at the edge, and no new API is added to them.
//!
//! This crate is internal. Only the items that `sq-broker` re-exports are stable.

#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "most items are public only for other sq crates"
)]

pub mod api;
#[doc(hidden)]
pub mod backup;
pub mod batch;
mod chunks;
pub mod cluster_admin;
#[doc(hidden)]
pub mod damage;
pub mod extended;
pub mod fetch;
mod fit;
pub mod frame;
mod legacy;
pub mod message;
pub mod request;
pub mod response;
#[doc(hidden)]
pub mod restore;
pub mod rolls;
pub mod schema;
mod schemas;
pub mod sensitive;
pub mod table;

pub use api::Api;
pub use fetch::{FetchResponse, FetchedPartition, FetchedTopic};
pub use frame::{FrameError, read_frame, write_frame};
pub use kafka_protocol::error::ResponseError;
pub use request::{Checked, DecodeError, Request, RequestBody, decode};
pub use response::{Encoded, ResponseBody, encode};
pub use rolls::{DescribeRollsRequest, DescribeRollsResponse};
