//! The consumer group APIs.
//!
//! Handlers that change a group queue the request and return a future of the response, so that a
//! connection's requests apply in order and pipelined commits share a sync.

mod admin;
mod membership;
pub(super) mod offsets;

pub(super) use admin::{consumer_describe, delete, describe, distinct, list};
pub(super) use membership::{client, consumer_heartbeat, heartbeat, join, leave, sync};
pub(super) use offsets::{committer, offset_commit, offset_delete, offset_fetch};
