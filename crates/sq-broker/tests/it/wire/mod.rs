//! The protocol layer against `kafka-protocol`'s own encoders, and against malformed input.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    reason = "test values are small"
)]

mod batches;
mod frames;
mod hostile;
mod lookups;
mod make;
mod requests;
mod responses;
mod segment_commands;
mod topic_commands;

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages::ApiKey;
use sq_protocol::Encoded;
use sq_protocol::message::{RequestError, RequestFrame, RequestHead};
use sq_protocol::table::{AnyRequest, AnyResponse, ApiId};

/// The served versions that `kafka-protocol` has too. `old_versions.rs` has the others.
pub(crate) fn encodable(api: ApiId) -> RangeInclusive<i16> {
    let oldest = ApiKey::try_from(api.key()).map_or(0, |key| key.valid_versions().min);
    oldest.max(*api.versions().start())..=*api.versions().end()
}

pub(crate) fn decode(frame: Bytes) -> Result<(RequestHead, AnyRequest), RequestError> {
    let frame = RequestFrame::new(frame)?;
    Ok((frame.head(), frame.decode()?.1))
}

/// The response to request 77.
pub(crate) fn encode(api: ApiId, version: i16, body: impl Into<AnyResponse>) -> Encoded {
    let head = RequestHead {
        api,
        version,
        correlation_id: 77,
    };
    head.encode_response(body.into()).unwrap()
}
