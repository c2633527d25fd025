//! Encoders of the newest response versions.

use anyhow::Result;
use bytes::BytesMut;
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::buf::ByteBufMut;
use kafka_protocol::protocol::{Encodable, StrBytes};

use crate::ResponseError;
use crate::newest::{DescribeLogDirsResponse, Extended};
use crate::table::AnyResponse as R;
use crate::wire::{Tags, Wire, put_varint};

macro_rules! put {
    ($out:ident: $($field:expr),+) => {
        $(Wire::put(&$field, $out, 0)?;)+
    };
}

/// `None` for a version whose layout `kafka-protocol` knows.
pub(crate) fn encode(response: &R, out: &mut BytesMut, version: i16) -> Option<Result<()>> {
    Some(match (response, version) {
        // Each in the `OffsetCommit` version that has the same layout.
        (R::TxnOffsetCommit(commit), ..3) => commit.body.encode(out, 3),
        (R::TxnOffsetCommit(commit), 3..6) => commit.body.encode(out, 8),
        (R::TxnOffsetCommit(commit), 6..) => commit.body.encode(out, 10),
        (R::DescribeLogDirs(body), 5) => describe_log_dirs(body, out),
        (R::DeleteGroups(body), 3) => delete_groups(body, out),
        _ => return None,
    })
}

fn describe_log_dirs(response: &DescribeLogDirsResponse, out: &mut BytesMut) -> Result<()> {
    put!(out: response.throttle_time_ms, response.error_code);
    put_varint(out, response.results.len() + 1)?;
    for dir in &response.results {
        put!(out: dir.error_code, dir.log_dir, dir.topics, dir.total_bytes, dir.usable_bytes);
        put!(out: response.extra, Tags::new());
    }
    Tags::new().put(out, 0)
}

fn delete_groups(response: &kafka::DeleteGroupsResponse, out: &mut BytesMut) -> Result<()> {
    const IN_USE: &str =
        "The group is not empty: it has members, or offsets in an open transaction.";
    put!(out: response.throttle_time_ms);
    put_varint(out, response.results.len() + 1)?;
    for result in &response.results {
        // Every other code has one cause, for which clients have their own text.
        let is_in_use = result.error_code == ResponseError::NonEmptyGroup.code();
        let message = is_in_use.then(|| StrBytes::from_static_str(IN_USE));
        put!(out: result.group_id.0, result.error_code, message, Tags::new());
    }
    Tags::new().put(out, 0)
}

/// For the versions without the extra fields.
impl<M: Encodable, X> Encodable for Extended<M, X> {
    fn encode<B: ByteBufMut>(&self, out: &mut B, version: i16) -> Result<()> {
        self.body.encode(out, version)
    }

    fn compute_size(&self, version: i16) -> Result<usize> {
        self.body.compute_size(version)
    }
}

impl From<kafka::DescribeLogDirsResponse> for R {
    fn from(body: kafka::DescribeLogDirsResponse) -> Self {
        Self::DescribeLogDirs(body.into())
    }
}
