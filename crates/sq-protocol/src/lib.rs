//! Kafka wire protocol framing and codecs, and record [`batch`]es.
//!
//! [`frame`] splits the stream. [`table`] lists the APIs. [`schema`] checks each request's lengths,
//! which `kafka-protocol` trusts, before [`message`] decodes it and encodes its response.
//!
//! [`compat`] holds the views of the table that only released programs use.
//!
//! This crate is internal. Only the items that `sq-broker` re-exports are stable.

#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "most items are public only for other sq crates"
)]

#[doc(hidden)]
pub mod admin_command;
#[doc(hidden)]
pub mod admin_failure;
#[doc(hidden)]
pub mod backup;
pub mod batch;
mod chunks;
pub mod cluster_admin;
pub mod compat;
#[doc(hidden)]
pub mod damage;
pub mod fetch;
mod fit;
pub mod frame;
mod legacy;
mod legacy_requests;
mod legacy_responses;
pub mod message;
#[doc(hidden)]
pub mod mirror;
pub mod newest;
mod newest_requests;
mod newest_responses;
#[doc(hidden)]
pub mod pins;
mod released;
pub mod response;
mod response_schemas;
#[doc(hidden)]
pub mod restore;
pub mod rolls;
pub mod schema;
mod schemas;
pub mod sensitive;
pub mod share;
pub mod table;
mod throttle;
pub mod undo;
mod wire;

pub use fetch::{FetchResponse, FetchedPartition, FetchedTopic};
pub use frame::{FrameError, read_frame, write_frame};
pub use kafka_protocol::error::ResponseError;
pub use response::Encoded;
pub use rolls::{DescribeRollsRequest, DescribeRollsResponse};
