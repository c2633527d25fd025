//! Cluster membership, peer RPC and segment replication. Contains no Kafka types.
//!
//! A broker starts a [`membership::Cluster`], opens a [`Replicator`] on it, and gets a
//! [`ReplicatedLog`] for each partition. Every segment of a log has its own replica set, and an
//! append is acknowledged once all replicas of its segment have synced it.

mod archive;
mod backlog;
mod context;
#[doc(hidden)]
pub mod internal;
mod log;
pub mod membership;
mod model;
#[cfg(feature = "mutants")]
pub mod mutants;
pub mod peer;
mod pools;
mod progress;
mod reads;
mod replica;
mod replicator;
mod repoll;

pub use log::api::{AppendError, LogConfig, LogError, Role, StateMachine, Status};
pub use log::{PendingAppend, ReplicatedLog};
pub use model::entry::Entry;
pub use model::messages::ReplicaError;
pub use replica::envelope::{ENVELOPE_LEN, decode_envelope};
pub use replicator::{Replicator, ReplicatorConfig};
