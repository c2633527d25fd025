//! Control-plane messages, encoded as protobuf.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::{Message, Oneof};
use sq_meta::{BrokerId, QuorumStatus};

use super::upgrade::Release;
use crate::model::delay::Timings;
use crate::model::slow::Slowness;
use crate::model::slow::links::LinkVerdict;
use crate::model::usage::Usage;
use crate::peer::{Channel, Endpoint, PeerError};

#[derive(Message)]
pub(super) struct RequestEnvelope {
    #[prost(
        oneof = "Request",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 20, 21"
    )]
    pub(super) request: Option<Request>,
}

#[derive(Clone, Oneof)]
pub(super) enum Request {
    #[prost(bytes = "bytes", tag = "1")]
    Raft(Bytes),
    #[prost(message, tag = "2")]
    Forward(Forward),
    #[prost(message, tag = "3")]
    Heartbeat(Heartbeat),
    /// If true the response is delayed, so that the caller notices a broken connection at once.
    #[prost(bool, tag = "4")]
    Probe(bool),
    #[prost(message, tag = "5")]
    Join(Join),
    #[prost(message, tag = "6")]
    DescribeQuorum(()),
    /// Asks for the feature level of the receiver's directory.
    #[prost(message, tag = "7")]
    FeatureLevel(()),
    #[prost(message, tag = "20")]
    Release(()),
    /// Raises the receiver's directory to this feature level.
    #[prost(uint32, tag = "21")]
    RaiseDirectory(u32),
    /// Gives the sender's peer address, and asks for those of the other members.
    #[prost(string, tag = "8")]
    Addresses(String),
    /// A probe that tells the receiver to end its session, because its heartbeats do not arrive.
    #[prost(message, tag = "9")]
    CutOff(()),
    /// Asks the controller whether the sender, which is stopping, should wait for a change of voters.
    #[prost(message, tag = "10")]
    NeedsVote(()),
    /// The sender works, but its answers on the data lanes are late.
    #[prost(message, tag = "11")]
    Busy(()),
    /// Asks for the voters in the receiver's log. A broker sends it only to itself.
    #[prost(message, tag = "12")]
    OwnQuorum(()),
}

#[derive(Clone, Message)]
pub(super) struct Forward {
    #[prost(fixed64, tag = "1")]
    pub(super) session: u64,
    #[prost(uint64, tag = "2")]
    pub(super) sequence: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) operation: Bytes,
}

/// A long poll: the controller answers as soon as its view differs from `known_version`.
#[derive(Clone, Message)]
pub(super) struct Heartbeat {
    #[prost(uint64, tag = "1")]
    pub(super) known_version: u64,
    #[prost(bool, tag = "2")]
    pub(super) stopping: bool,
    #[prost(bool, tag = "3")]
    pub(super) stalled: bool,
    #[prost(message, optional, tag = "4")]
    pub(super) usage: Option<Usage>,
    #[prost(message, optional, boxed, tag = "5")]
    pub(super) timings: Option<Box<Timings>>,
}

#[derive(Clone, Message)]
pub(super) struct Join {
    #[prost(bytes, tag = "1")]
    pub(super) directory: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(super) address: String,
    #[prost(uint32, tag = "3")]
    pub(super) feature_level: u32,
    #[prost(uint32, tag = "4")]
    pub(super) protection: u32,
    #[prost(bool, tag = "5")]
    pub(super) force_protection: bool,
}

#[derive(Message)]
pub(super) struct ResponseEnvelope {
    #[prost(oneof = "Response", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 20")]
    pub(super) response: Option<Response>,
}

#[derive(Oneof)]
pub(super) enum Response {
    #[prost(message, tag = "1")]
    Done(()),
    /// A failure that a retry may fix.
    #[prost(string, tag = "2")]
    Failed(String),
    #[prost(string, tag = "3")]
    Rejected(String),
    #[prost(bytes = "bytes", tag = "4")]
    Raft(Bytes),
    #[prost(message, tag = "5")]
    View(View),
    #[prost(message, tag = "6")]
    Joined(Joined),
    #[prost(message, tag = "7")]
    Quorum(Quorum),
    /// The sender was decommissioned.
    #[prost(message, tag = "8")]
    Removed(()),
    #[prost(uint32, tag = "9")]
    FeatureLevel(u32),
    #[prost(message, tag = "20")]
    Release(Release),
    #[prost(message, tag = "10")]
    Addresses(Addresses),
    #[prost(bool, tag = "11")]
    NeedsVote(bool),
}

#[derive(Message)]
pub(super) struct Addresses {
    #[prost(btree_map = "uint32, string", tag = "1")]
    pub(super) by_broker: BTreeMap<u32, String>,
}

#[derive(Clone, Message)]
pub(super) struct View {
    #[prost(uint64, tag = "1")]
    pub(super) version: u64,
    #[prost(uint32, repeated, tag = "2")]
    pub(super) alive: Vec<u32>,
    #[prost(uint32, repeated, tag = "3")]
    pub(super) stopping: Vec<u32>,
    /// The controller's metadata revision when it answered.
    #[prost(uint64, tag = "4")]
    pub(super) revision: u64,
    #[prost(uint32, repeated, tag = "5")]
    pub(super) stalled: Vec<u32>,
    /// By broker. A change here does not raise the version.
    #[prost(btree_map = "uint32, message", tag = "6")]
    pub(super) usage: BTreeMap<u32, Usage>,
    /// Likewise, for the brokers that are or recently were slow.
    #[prost(btree_map = "uint32, message", tag = "7")]
    pub(super) verdicts: BTreeMap<u32, Slowness>,
    /// The brokers that must end their sessions, because they are cut off in one direction.
    #[prost(uint32, repeated, tag = "8")]
    pub(super) cut_off: Vec<u32>,
    /// The links that are or recently were slow. A change here does not raise the version.
    #[prost(message, repeated, tag = "14")]
    pub(super) links: Vec<LinkVerdict>,
}

#[derive(Message)]
pub(super) struct Joined {
    #[prost(string, tag = "1")]
    pub(super) cluster_id: String,
    #[prost(uint32, tag = "2")]
    pub(super) id: u32,
    /// The level after the joiner was added. A later rise needs its answer.
    #[prost(uint32, tag = "3")]
    pub(super) feature_level: u32,
}

/// The state of the metadata Raft group, as seen by its leader.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Quorum {
    /// The leader's broker id.
    #[prost(uint32, tag = "1")]
    pub leader: u32,
    /// The Raft term.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The number of committed and applied entries.
    #[prost(uint64, tag = "3")]
    pub high_watermark: u64,
    /// Voters and learners, by id.
    #[prost(message, repeated, tag = "4")]
    pub nodes: Vec<QuorumNode>,
}

impl Quorum {
    /// Converts the status of the leader's log.
    pub fn new(leader: BrokerId, status: &QuorumStatus) -> Self {
        let nodes = status.nodes.iter().map(|(id, log_end)| QuorumNode {
            id: id.0,
            is_voter: status.voters.contains(id),
            log_end: *log_end,
        });
        Self {
            leader: leader.0,
            term: status.term,
            high_watermark: status.applied,
            nodes: nodes.collect(),
        }
    }
}

/// A voter or learner.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct QuorumNode {
    /// Its broker id.
    #[prost(uint32, tag = "1")]
    pub id: u32,
    /// Whether it votes.
    #[prost(bool, tag = "2")]
    pub is_voter: bool,
    /// The number of entries it has acknowledged to this leader, if any.
    #[prost(uint64, optional, tag = "3")]
    pub log_end: Option<u64>,
}

pub(super) fn broker_ids(ids: &[u32]) -> BTreeSet<BrokerId> {
    ids.iter().copied().map(BrokerId).collect()
}

pub(super) async fn ask(
    endpoint: &Arc<Endpoint>,
    to: BrokerId,
    request: Request,
) -> Result<Response, PeerError> {
    let channel = match request {
        Request::Heartbeat(_)
        | Request::Probe(_)
        | Request::CutOff(())
        | Request::Busy(())
        | Request::FeatureLevel(())
        | Request::Release(())
        | Request::Addresses(_) => Channel::Heartbeat,
        _ => Channel::Raft,
    };
    let request = RequestEnvelope {
        request: Some(request),
    }
    .encode_to_vec();
    let response = endpoint.call(to, channel, vec![request.into()]).await?;
    let response = ResponseEnvelope::decode(response)
        .ok()
        .and_then(|envelope| envelope.response);
    Ok(response.unwrap_or_else(|| Response::Failed("malformed response".to_owned())))
}
