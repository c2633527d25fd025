//! Encoded responses, and the response to `ApiVersions`.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kafka_protocol::messages as kafka;
use kafka_protocol::messages::api_versions_response::ApiVersion;

use super::chunks::Chunks;
use super::frame::LENGTH_PREFIX;
use super::table::ApiId;

/// An encoded response, including its length prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encoded {
    chunks: Vec<Bytes>,
    len: usize,
}

impl Encoded {
    /// The buffers in order, none of them empty.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Like [`chunks`](Self::chunks), without a clone of each.
    pub fn into_chunks(self) -> Vec<Bytes> {
        self.chunks
    }

    /// Total bytes, including the length prefix. Never 0.
    #[expect(clippy::len_without_is_empty, reason = "a response is never empty")]
    pub fn len(&self) -> usize {
        self.len
    }
}

/// A length that exceeds the protocol's range.
#[derive(Debug, thiserror::Error)]
#[error("{length} bytes or elements exceed the protocol's limit")]
pub(super) struct TooLarge {
    pub(super) length: usize,
}

/// Fills in the length and returns the buffers.
pub(super) fn finish(mut out: Chunks) -> Result<Encoded, TooLarge> {
    let len = out.len();
    let length = i32::try_from(len - LENGTH_PREFIX).map_err(|_| TooLarge {
        length: len - LENGTH_PREFIX,
    })?;
    if let Some(prefix) = out.own().first_chunk_mut::<LENGTH_PREFIX>() {
        *prefix = length.to_be_bytes();
    }
    Ok(Encoded {
        chunks: out.finish(),
        len,
    })
}

/// The broker's `ApiVersions` response.
pub fn all_api_versions(error_code: i16) -> kafka::ApiVersionsResponse {
    let listed = ApiId::ALL.iter().filter(|api| api.is_advertised());
    let keys = listed.map(|api| entry(*api, &api.advertised()));
    kafka::ApiVersionsResponse::default()
        .with_error_code(error_code)
        .with_api_keys(keys.collect())
}

/// The entries that [`all_api_versions`] leaves out.
pub fn private_api_versions() -> impl Iterator<Item = ApiVersion> {
    let private = ApiId::ALL.iter().filter(|api| !api.is_advertised());
    private.map(|api| entry(*api, &api.versions()))
}

fn entry(api: ApiId, versions: &RangeInclusive<i16>) -> ApiVersion {
    ApiVersion::default()
        .with_api_key(api.key())
        .with_min_version(*versions.start())
        .with_max_version(*versions.end())
}
