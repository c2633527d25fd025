//! The views of the API table that only released programs use. They convert at the edge, and no
//! new API is added to them.

pub mod api;
pub mod extended;
pub mod request;
pub mod response;

use std::ops::RangeInclusive;

use api::Api;
use bytes::Bytes;

use crate::ResponseError;
use crate::message::{RequestError, RequestFrame, RequestHead};
use crate::schema::{SchemaError, check_frame};
use crate::table::ApiId;

/// The versions in these views. Released programs encode each of them with `kafka-protocol`, so the
/// older and newer ones that the table has gained are left out.
const fn released_versions(api: ApiId) -> RangeInclusive<i16> {
    let oldest = match api {
        ApiId::CreateTopics | ApiId::OffsetForLeaderEpoch => 2,
        ApiId::ListOffsets
        | ApiId::DeleteTopics
        | ApiId::DescribeConfigs
        | ApiId::DescribeAcls
        | ApiId::CreateAcls
        | ApiId::DeleteAcls => 1,
        _ => *api.versions().start(),
    };
    let newest = match api {
        ApiId::Produce => 12,
        ApiId::Fetch => 17,
        ApiId::ListOffsets => 10,
        ApiId::OffsetCommit | ApiId::OffsetFetch => 9,
        ApiId::ApiVersions | ApiId::DescribeLogDirs => 4,
        ApiId::DeleteGroups => 2,
        _ => *api.versions().end(),
    };
    oldest..=newest
}

/// [`RequestHead::check`] for the released versions only.
fn check_released(head: RequestHead, frame: Bytes) -> Result<RequestFrame, RequestError> {
    let RequestHead { api, version, .. } = head;
    if api == ApiId::ApiVersions && !released_versions(api).contains(&version) {
        // The client retries with the newest version that the response lists.
        let body = response::all_api_versions(ResponseError::UnsupportedVersion.code());
        let oldest = RequestHead { version: 0, ..head };
        let answer = oldest.encode_response(body.into()).ok();
        return Err(RequestError::UnsupportedVersion { head, answer });
    }
    if api.versions().contains(&version) && !released_versions(api).contains(&version) {
        return Err(RequestError::UnsupportedVersion { head, answer: None });
    }
    head.check(frame)
}

/// Checks a whole request frame, header and body, against its API's table, and counts its array elements
/// and tagged fields.
///
/// `frame` excludes the length prefix. The version must be one that the table has: the served
/// ones, and Produce 0 to 2.
///
/// # Errors
/// [`SchemaError`]: the first thing that does not fit.
pub fn check_request(frame: &[u8], api: Api, version: i16) -> Result<usize, SchemaError> {
    check_frame(frame, api.id(), version)
}
