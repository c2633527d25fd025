//! Requests and responses as frames: a length, a header and a body.

use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{
    Decodable, Encodable, HeaderVersion, Message, Request, StrBytes, VersionRange,
};
use sq_protocol::frame::LENGTH_PREFIX;

/// The largest response that is read, in bytes.
pub(crate) const MAX_RESPONSE_BYTES: usize = 1 << 30;

/// The same from a broker that is not trusted. It holds the largest batch that a mirror copies.
pub(crate) const MAX_CHECKED_RESPONSE_BYTES: usize = 128 << 20;

/// An API, and the versions of it that this client can both encode and decode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Api {
    pub(crate) key: i16,
    pub(crate) versions: VersionRange,
}

impl Api {
    pub(crate) fn of<R: Request>() -> Self {
        let max = R::VERSIONS.max.min(<R::Response as Message>::VERSIONS.max);
        Self {
            key: R::KEY,
            versions: VersionRange { max, ..R::VERSIONS },
        }
    }
}

/// Encodes a request, with its length prefix.
pub fn encode<R: Request>(
    request: &R,
    version: i16,
    correlation_id: i32,
    client_id: &'static str,
) -> Result<BytesMut> {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(StrBytes::from_static_str(client_id)));
    frame(&header, R::header_version(version), &|frame| {
        request.encode(frame, version)
    })
}

fn frame(
    header: &RequestHeader,
    header_version: i16,
    encode_body: &dyn Fn(&mut BytesMut) -> Result<()>,
) -> Result<BytesMut> {
    let mut frame = BytesMut::zeroed(LENGTH_PREFIX);
    header.encode(&mut frame, header_version)?;
    encode_body(&mut frame)?;
    let length = i32::try_from(frame.len() - LENGTH_PREFIX)?;
    if let Some(prefix) = frame.first_chunk_mut::<LENGTH_PREFIX>() {
        *prefix = length.to_be_bytes();
    }
    Ok(frame)
}

/// Decodes the response to an `R`, given without its length prefix.
pub fn decode<R: Request>(
    mut response: Bytes,
    version: i16,
    correlation_id: i32,
) -> Result<R::Response> {
    let header_version = R::Response::header_version(version);
    check_header(&mut response, header_version, correlation_id)?;
    R::Response::decode(&mut response, version)
}

fn check_header(response: &mut Bytes, header_version: i16, correlation_id: i32) -> Result<()> {
    let header = ResponseHeader::decode(response, header_version)?;
    ensure!(
        header.correlation_id == correlation_id,
        "unexpected correlation id"
    );
    Ok(())
}

/// Pipelined requests of any one type, and the place for their responses.
pub(crate) trait Call: Send {
    fn api(&self) -> Api;

    /// Begins an attempt, and returns the number of requests.
    fn begin(&mut self) -> usize;

    fn encode(
        &self,
        index: usize,
        version: i16,
        correlation_id: i32,
        client_id: &'static str,
    ) -> Result<BytesMut>;

    /// Decodes and keeps the next response, and returns its error code.
    fn accept(&mut self, response: Bytes, version: i16, correlation_id: i32) -> Result<i16>;
}

pub(crate) struct TypedCall<'a, R: Request> {
    requests: &'a [R],
    error_code: &'a (dyn Fn(&R::Response) -> i16 + Sync),
    pub(crate) responses: Vec<R::Response>,
}

impl<'a, R: Request> TypedCall<'a, R> {
    pub(crate) fn new(
        requests: &'a [R],
        error_code: &'a (dyn Fn(&R::Response) -> i16 + Sync),
    ) -> Self {
        Self {
            requests,
            error_code,
            responses: Vec::new(),
        }
    }
}

impl<R: Request<Response: Send> + Sync> Call for TypedCall<'_, R> {
    fn api(&self) -> Api {
        Api::of::<R>()
    }

    fn begin(&mut self) -> usize {
        self.responses.clear();
        self.requests.len()
    }

    fn encode(
        &self,
        index: usize,
        version: i16,
        correlation_id: i32,
        client_id: &'static str,
    ) -> Result<BytesMut> {
        let request = self.requests.get(index).context("no such request")?;
        encode(request, version, correlation_id, client_id)
    }

    fn accept(&mut self, response: Bytes, version: i16, correlation_id: i32) -> Result<i16> {
        let response = decode::<R>(response, version, correlation_id)?;
        Ok((self.error_code)(self.responses.push_mut(response)))
    }
}
