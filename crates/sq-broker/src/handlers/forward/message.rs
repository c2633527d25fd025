//! The peer call that carries a client's request to its new coordinator.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use prost::{Message, Oneof};
use sq_meta::Feature;
use sq_protocol::table::AnyResponse as A;
use sq_protocol::txn_commit::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use sq_replication::peer::Lane;
use sq_replication::{Codec, Service};
use sq_security::Principal;
use uuid::Uuid;

use super::request::{Body, Request};

pub(super) static SERVICE: Service<Call, Outcome> = Service {
    tag: 72,
    lane: Lane::Control,
    feature: Some(Feature::ForwardedRequests),
    request: Codec::PROTOBUF,
    response: Codec::DELIMITED,
};

/// The versions of Kafka's encodings in a [`Call`], whatever the client's version.
const COMMIT_VERSION: i16 = 9;
const TRANSACTION_VERSION: i16 = 3;

/// A larger request would hold up other calls. This is a commit of about 14,000 partitions.
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// A request that the old coordinator has authorized.
#[derive(Clone, Message)]
pub(crate) struct Call {
    /// Of the new coordinator.
    #[prost(int32, tag = "1")]
    pub(super) epoch: i32,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
    #[prost(int32, tag = "3")]
    version: i32,
    #[prost(string, tag = "4")]
    user_name: String,
    #[prost(string, tag = "5")]
    client_id: String,
    #[prost(bool, tag = "6")]
    continues_commits: bool,
    #[prost(oneof = "Encoded", tags = "7, 8, 9, 10")]
    body: Option<Encoded>,
}

#[derive(Clone, Oneof)]
enum Encoded {
    #[prost(bytes, tag = "7")]
    AddPartitions(Bytes),
    #[prost(bytes, tag = "8")]
    AddOffsets(Bytes),
    #[prost(bytes, tag = "9")]
    End(Bytes),
    #[prost(message, tag = "10")]
    Commit(Commit),
}

/// No version of Kafka's request has both the names that were authorized and the ids.
#[derive(Clone, Message)]
struct Commit {
    #[prost(bytes = "bytes", tag = "1")]
    request: Bytes,
    #[prost(bytes = "vec", repeated, tag = "2")]
    topic_ids: Vec<Vec<u8>>,
    #[prost(string, optional, tag = "3")]
    transactional_id: Option<String>,
    #[prost(int64, tag = "4")]
    producer_id: i64,
    #[prost(int32, tag = "5")]
    producer_epoch: i32,
}

/// What a response has besides the names of its request.
#[derive(Clone, Message)]
pub(crate) struct Outcome {
    #[prost(sint32, repeated, tag = "1")]
    error_codes: Vec<i32>,
    #[prost(int64, tag = "2")]
    producer_id: i64,
    #[prost(int32, tag = "3")]
    producer_epoch: i32,
}

fn encode(request: &impl Encodable, version: i16) -> Option<Bytes> {
    let size = request.compute_size(version).ok()?;
    let mut out = (size <= MAX_REQUEST_BYTES).then(|| BytesMut::with_capacity(size))?;
    request.encode(&mut out, version).ok()?;
    Some(out.freeze())
}

fn decode<T: Decodable>(mut bytes: Bytes) -> Option<Arc<T>> {
    T::decode(&mut bytes, TRANSACTION_VERSION)
        .ok()
        .map(Arc::new)
}

impl Commit {
    fn new(request: &kafka::OffsetCommitRequest) -> Option<Self> {
        let ids = request.topics.iter().map(|topic| topic.topic_id.into());
        Some(Self {
            request: encode(request, COMMIT_VERSION)?,
            topic_ids: ids.collect(),
            ..Self::default()
        })
    }

    fn into_body(mut self) -> Option<Body> {
        let mut commit =
            kafka::OffsetCommitRequest::decode(&mut self.request, COMMIT_VERSION).ok()?;
        for (topic, id) in commit.topics.iter_mut().zip(&self.topic_ids) {
            topic.topic_id = Uuid::from_slice(id).ok()?;
        }
        Some(match self.transactional_id {
            None => Body::Commit(Arc::new(commit)),
            Some(id) => Body::CommitInTransaction(Arc::new(TxnOffsetCommitRequest {
                transactional_id: StrBytes::from_string(id),
                producer_id: self.producer_id,
                producer_epoch: self.producer_epoch.try_into().ok()?,
                commit,
            })),
        })
    }
}

impl Call {
    /// `None` if the request is too large.
    pub(super) fn new(request: &Request, epoch: i32, number: u64) -> Option<Self> {
        let body = match &request.body {
            Body::AddPartitions(r) => Encoded::AddPartitions(encode(&**r, TRANSACTION_VERSION)?),
            Body::AddOffsets(r) => Encoded::AddOffsets(encode(&**r, TRANSACTION_VERSION)?),
            Body::End(r) => Encoded::End(encode(&**r, TRANSACTION_VERSION)?),
            Body::Commit(r) => Encoded::Commit(Commit::new(r)?),
            Body::CommitInTransaction(r) => Encoded::Commit(Commit {
                transactional_id: Some(r.transactional_id.to_string()),
                producer_id: r.producer_id,
                producer_epoch: r.producer_epoch.into(),
                ..Commit::new(&r.commit)?
            }),
        };
        Some(Self {
            epoch,
            number,
            version: request.version.into(),
            user_name: request.user.name().to_owned(),
            client_id: request.client_id.to_string(),
            continues_commits: request.continues_commits,
            body: Some(body),
        })
    }

    pub(super) fn user(&self) -> Principal {
        Principal::user(&self.user_name)
    }

    pub(super) fn into_request(self) -> Option<Request> {
        Some(Request {
            user: self.user(),
            body: match self.body? {
                Encoded::AddPartitions(bytes) => Body::AddPartitions(decode(bytes)?),
                Encoded::AddOffsets(bytes) => Body::AddOffsets(decode(bytes)?),
                Encoded::End(bytes) => Body::End(decode(bytes)?),
                Encoded::Commit(commit) => commit.into_body()?,
            },
            version: self.version.try_into().ok()?,
            client_id: StrBytes::from_string(self.client_id),
            continues_commits: self.continues_commits,
        })
    }
}

/// In the order of the request.
pub(super) fn error_codes(response: &mut A) -> Box<dyn Iterator<Item = &mut i16> + '_> {
    match response {
        A::AddPartitionsToTxn(r) => Box::new(
            (r.results_by_topic_v3_and_below.iter_mut())
                .flat_map(|topic| &mut topic.results_by_partition)
                .map(|partition| &mut partition.partition_error_code),
        ),
        A::AddOffsetsToTxn(r) => Box::new(std::iter::once(&mut r.error_code)),
        A::EndTxn(r) => Box::new(std::iter::once(&mut r.error_code)),
        A::OffsetCommit(r) | A::TxnOffsetCommit(TxnOffsetCommitResponse(r)) => Box::new(
            (r.topics.iter_mut())
                .flat_map(|topic| &mut topic.partitions)
                .map(|partition| &mut partition.error_code),
        ),
        _ => Box::new(std::iter::empty()),
    }
}

impl Outcome {
    pub(super) fn of(mut response: A) -> Self {
        let (producer_id, producer_epoch) = match &response {
            A::EndTxn(end) => (end.producer_id.0, end.producer_epoch.into()),
            _ => (0, 0),
        };
        let codes = error_codes(&mut response);
        Self {
            error_codes: codes.map(|code| (*code).into()).collect(),
            producer_id,
            producer_epoch,
        }
    }

    /// Replaces the old coordinator's refusal. Leaves it if the outcome is for other partitions.
    pub(super) fn fill(self, refusal: &mut A) -> Option<()> {
        let codes = self.error_codes.into_iter().map(i16::try_from);
        let codes = codes.collect::<Result<Vec<_>, _>>().ok()?;
        let epoch = self.producer_epoch.try_into().ok()?;
        let places =
            Some(Vec::from_iter(error_codes(refusal))).filter(|all| all.len() == codes.len())?;
        for (place, code) in places.into_iter().zip(codes) {
            *place = code;
        }
        if let A::EndTxn(end) = refusal {
            (end.producer_id, end.producer_epoch) = (self.producer_id.into(), epoch);
        }
        Some(())
    }
}
