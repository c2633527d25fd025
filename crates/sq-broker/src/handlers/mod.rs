//! Request handlers, one file per API. A handler works on a snapshot of the topic map and holds no
//! lock while it waits. The server applies ACLs before [`begin`] and [`finish`].

mod admin;
mod alter_configs;
pub(crate) mod api_versions;
pub(crate) mod authorize;
pub(crate) mod cluster_admin;
mod create_partitions;
mod create_topics;
mod delete_records;
mod delete_topics;
mod describe_cluster;
mod describe_configs;
mod describe_log_dirs;
mod describe_quorum;
mod describe_rolls;
mod describe_topic_partitions;
mod dispatch;
mod elect_leaders;
mod fetch;
mod find_coordinator;
mod group;
mod init_producer_id;
mod list_offsets;
mod metadata;
mod offset_for_leader_epoch;
mod operations;
mod produce;
mod security;

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use kafka_protocol::protocol::StrBytes;
use sq_sim::FileSystem;
use tokio::sync::watch;

pub(crate) use dispatch::{RequestContext, ResponseFuture, dispatch};
pub use fetch::{FetchCursor, ReadAhead};
pub use produce::{ProduceFailed, Produced};

use crate::broker::Broker;
use crate::partition::{Partition, Unavailable};
use crate::protocol::{Request, RequestBody, ResponseBody, ResponseError};
use crate::security::Session;
use crate::util::budget::MemoryPermit;

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub struct Sender {
    /// The client address.
    pub peer: SocketAddr,
    /// Whether the client waits for each response before its next request.
    pub waits: bool,
}

/// The connection state available to handlers.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Turns true when the client disconnects or the broker stops: respond without further waiting.
    pub hurry: watch::Receiver<bool>,
    /// Becomes true once all earlier responses are written.
    pub turn: watch::Receiver<bool>,
    /// Where the connection's next fetch begins.
    pub cursor: Arc<Mutex<FetchCursor>>,
    /// Batches read ahead for the connection's next fetch.
    pub ahead: Arc<ReadAhead>,
}

impl Caller {
    /// Waits until all earlier responses are written.
    async fn turn(&self) {
        // An error means that the connection is closed.
        let _ = self.turn.clone().wait_for(|turn| *turn).await;
    }
}

/// A response and its memory reservation.
#[derive(Debug)]
pub struct Answer {
    /// The response's body.
    pub body: ResponseBody,
    /// Fetch memory reserved for the batches.
    pub memory: MemoryPermit,
}

/// The result of [`begin`].
#[derive(Debug)]
pub enum Begun<F: FileSystem> {
    /// A produce request whose batches are queued.
    Produce(Produced<F>),
    /// Any other request, not yet started.
    Later(Box<Request>, MemoryPermit),
}

/// Queues a produce request's batches, which must happen in arrival order. It waits only for a full
/// queue or an opening partition, and refuses the remaining batches once `stop` is true.
///
/// `memory` is released when the request has executed, even if its response is still queued.
pub async fn begin<F: FileSystem>(
    broker: &Broker<F>,
    sender: Sender,
    request: Request,
    memory: MemoryPermit,
    stop: &mut watch::Receiver<bool>,
) -> Begun<F> {
    match request.body {
        RequestBody::Produce(produce) => {
            let waits = sender.waits && produce::is_one_batch(&produce);
            let now = broker.clock.now();
            let here = broker.in_place.leave(sender.peer, now, waits);
            let version = request.version;
            Begun::Produce(produce::begin(broker, version, produce, memory, here, stop).await)
        }
        body => Begun::Later(Box::new(Request { body, ..request }), memory),
    }
}

/// Executes a request. `memory` is released as in [`begin`]; a fetch releases it before waiting.
pub async fn finish<F: FileSystem>(
    broker: &Broker<F>,
    caller: &Caller,
    request: Request,
    memory: MemoryPermit,
) -> Answer {
    let session = Session::anonymous(([0, 0, 0, 0], 0).into());
    execute(broker, &session, caller, request, memory).await
}

/// Like [`finish`], for the client of `session`.
pub(crate) async fn execute<F: FileSystem>(
    broker: &Broker<F>,
    session: &Session,
    caller: &Caller,
    request: Request,
    memory: MemoryPermit,
) -> Answer {
    let version = request.version;
    if waits_for_its_turn(&request.body) {
        caller.turn().await;
    }
    let listener = session.listener.as_deref();
    let body = match request.body {
        RequestBody::Fetch(body) => {
            return fetch::handle(broker, caller, version, body, memory).await;
        }
        RequestBody::Produce(body) => {
            let mut stop = caller.hurry.clone();
            let produced = produce::begin(
                broker,
                version,
                body,
                MemoryPermit::nothing(),
                None,
                &mut stop,
            )
            .await;
            ResponseBody::Produce(produced.finish().await.response)
        }
        RequestBody::ListOffsets(body) => {
            ResponseBody::ListOffsets(list_offsets::handle(broker, version, body).await)
        }
        RequestBody::OffsetForLeaderEpoch(body) => {
            let response = offset_for_leader_epoch::handle(broker, body).await;
            ResponseBody::OffsetForLeaderEpoch(response)
        }
        RequestBody::Metadata(body) => {
            ResponseBody::Metadata(metadata::handle(broker, session, version, body).await)
        }
        RequestBody::FindCoordinator(body) => ResponseBody::FindCoordinator(
            find_coordinator::handle(broker, listener, version, body).await,
        ),
        RequestBody::ApiVersions(body) => {
            ResponseBody::ApiVersions(api_versions::handle(version, &body))
        }
        RequestBody::CreateTopics(body) => {
            ResponseBody::CreateTopics(create_topics::handle(broker, body).await)
        }
        RequestBody::DeleteTopics(body) => {
            ResponseBody::DeleteTopics(delete_topics::handle(broker, version, body).await)
        }
        RequestBody::DeleteRecords(body) => {
            ResponseBody::DeleteRecords(delete_records::handle(broker, body).await)
        }
        RequestBody::InitProducerId(body) => {
            ResponseBody::InitProducerId(init_producer_id::handle(broker, &body).await)
        }
        RequestBody::DescribeConfigs(body) => {
            ResponseBody::DescribeConfigs(describe_configs::handle(broker, body).await)
        }
        RequestBody::DescribeCluster(body) => {
            ResponseBody::DescribeCluster(describe_cluster::handle(broker, listener, &body))
        }
        RequestBody::DescribeRolls(body) => {
            ResponseBody::DescribeRolls(describe_rolls::handle(broker, &body).await)
        }
    };
    Answer {
        body,
        memory: MemoryPermit::nothing(),
    }
}

/// Whether a request must complete before the next one on its connection starts. Otherwise a batch
/// for a recreated topic could go to the deleted one.
pub const fn is_a_change(request: &RequestBody) -> bool {
    matches!(
        request,
        RequestBody::CreateTopics(_) | RequestBody::DeleteTopics(_) | RequestBody::DeleteRecords(_)
    )
}

/// Whether a request runs only after all earlier ones are answered. Offset lookups must see earlier
/// produce requests. The others can have huge responses, so a connection holds one at a time.
const fn waits_for_its_turn(request: &RequestBody) -> bool {
    matches!(
        request,
        RequestBody::ListOffsets(_)
            | RequestBody::OffsetForLeaderEpoch(_)
            | RequestBody::Metadata(_)
            | RequestBody::DescribeConfigs(_)
            | RequestBody::DescribeRolls(_)
    )
}

/// Formats a protocol string.
fn text(text: impl Display) -> StrBytes {
    StrBytes::from_string(format!("{text}"))
}

/// The maximum size of an error message in bytes. A protocol string holds up to 32,767.
const MOST_MESSAGE_BYTES: usize = 1_000;

/// Formats an error message, cutting out the middle if it is too long.
fn short(message: impl Display) -> StrBytes {
    let mut message = message.to_string();
    if message.len() > MOST_MESSAGE_BYTES {
        let kept = MOST_MESSAGE_BYTES / 2;
        let from = message.floor_char_boundary(kept);
        let to = message.ceil_char_boundary(message.len() - kept);
        message.replace_range(from..to, " ... ");
    }
    StrBytes::from_string(message)
}

/// Converts an offset for the wire. No log exceeds 63 bits.
fn wire_offset(offset: u64) -> i64 {
    i64::try_from(offset).unwrap_or(i64::MAX)
}

/// The error for a partition that can't be read.
fn unavailable(why: &Unavailable) -> ResponseError {
    match why {
        Unavailable::Failed(_) => ResponseError::KafkaStorageError,
        // The topic is deleted, the broker is stopping or the log is opening: the client must refresh its metadata.
        // `LEADER_NOT_AVAILABLE` would fit an opening log better, but the Java consumer throws on it in a fetch.
        Unavailable::Closed | Unavailable::Opening => ResponseError::NotLeaderOrFollower,
    }
}

/// Checks the client's current leader epoch; −1 skips the check (KIP-320). A mismatch makes the
/// client refresh its metadata and check for truncation.
fn check_leader_epoch<F: FileSystem>(
    partition: &Partition<F>,
    believed: i32,
) -> Result<(), ResponseError> {
    let current = partition.leader_epoch();
    match believed {
        -1 => Ok(()),
        older if older < current => Err(ResponseError::FencedLeaderEpoch),
        newer if newer > current => Err(ResponseError::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod epoch_tests;
#[cfg(test)]
mod opening_tests;
