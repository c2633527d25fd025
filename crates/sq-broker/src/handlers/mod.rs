//! Request handlers, one file per API. A handler works on a snapshot of the topic map and holds no
//! lock while it waits. The server applies ACLs, and `dispatch` routes the request.

pub(crate) mod admin;
mod alter_configs;
mod alter_replica_log_dirs;
pub(crate) mod api_versions;
pub(crate) mod audit;
pub(crate) mod authorize;
mod authorizer;
pub(crate) mod cluster_admin;
mod context;
mod create_partitions;
mod create_topics;
pub(crate) mod delete_records;
mod delete_topics;
mod describe_cluster;
pub(crate) mod describe_configs;
mod describe_log_dirs;
mod describe_quorum;
pub(crate) mod describe_rolls;
mod describe_topic_partitions;
mod dispatch;
mod dynamic_configs;
mod elect_leaders;
pub(crate) mod fetch;
mod find_coordinator;
mod forward;
mod group;
mod leader_hints;
mod list_config_resources;
pub(crate) mod list_offsets;
mod listing;
pub(crate) mod metadata;
pub(crate) mod offset_for_leader_epoch;
mod operations;
mod overrides;
mod produce;
mod quotas;
pub(crate) mod reassignments;
pub(crate) mod security;
mod share;
pub(crate) mod topic_ids;
pub(crate) mod transaction;

use std::fmt::Display;
use std::sync::{Arc, Mutex};

use kafka_protocol::protocol::StrBytes;
use sq_partition::{Partition, Unavailable};
use tokio::sync::watch;

pub(crate) use authorizer::Authorizer;
pub(crate) use context::RequestContext;
pub(crate) use dispatch::{Answering, Started, dispatch, is_served_in_isolation};
pub(crate) use fetch::{FetchCursor, ReadAhead};
pub use forward::serve_forwarded;
pub(crate) use listing::{as_listing, releases_request_early};
#[cfg(test)]
pub(crate) use produce::begin as queue_batches;
pub(crate) use produce::{ProduceFailed, Produced};

use sq_protocol::ResponseError;

/// The isolation level that ends at the last stable offset.
const READ_COMMITTED: i8 = 1;

/// The connection state available to handlers.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    /// Turns true when the client disconnects or the broker stops: respond without further waiting.
    pub hurry: watch::Receiver<bool>,
    /// Where the connection's next fetch begins.
    pub cursor: Arc<Mutex<FetchCursor>>,
    /// Batches read ahead for the connection's next fetch.
    pub ahead: Arc<ReadAhead>,
}

impl Caller {
    /// Notes that the consumer validates a position or looks for its coordinator, which must not wait for its long poll.
    pub(crate) fn end_long_poll(&self, now: sq_sim::Instant) {
        self.ahead.short_polls.begin(now);
    }
}

/// Formats a protocol string.
pub(crate) fn text(text: impl Display) -> StrBytes {
    StrBytes::from_string(text.to_string())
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
fn check_leader_epoch(partition: &Partition, believed: i32) -> Result<(), ResponseError> {
    let current = partition.leader_epoch();
    match believed {
        -1 => Ok(()),
        older if older < current => Err(ResponseError::FencedLeaderEpoch),
        // Another broker may have told the client of an election that this one is about to see.
        next if next - 1 == current && partition.is_taking_over() => Ok(()),
        newer if newer > current => Err(ResponseError::UnknownLeaderEpoch),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod epoch_tests;
#[cfg(test)]
mod opening_tests;
#[cfg(test)]
mod testing;
