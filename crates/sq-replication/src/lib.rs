//! Cluster membership, peer RPC and segment replication. Contains no Kafka types.
//!
//! A broker starts a [`membership::Cluster`], opens a [`Replicator`] on it, and gets a
//! [`ReplicatedLog`] for each partition. Every segment of a log has its own replica set, and an
//! append is acknowledged once all replicas of its segment have synced it.

mod archive;
mod backlog;
mod context;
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

pub use archive::{ArchiveStore, Sweeper};
pub use log::api::{AppendError, LogConfig, LogError, Role, StateMachine, Status};
pub use log::reader::LiveSegment;
pub use log::recovery::{Recovery, RecoveryError};
pub use log::{PendingAppend, ReplicatedLog};
pub use membership::admission::Exclusion;
pub use membership::incidents::Incidents;
pub use membership::old_log::newer_logs;
pub use membership::recovery::{QuorumRecoveryError, RecoveryPlan};
pub use membership::stall::{
    JOURNAL_PROBE_FILE, PROBE_BYTES, PROBE_FILE, PendingWrite, Writes, write_probe_of,
};
pub use membership::upgrade::{DirectoryLevel, FinalizeError, Release, Unversioned};
pub use membership::watchdog::Stall;
pub use model::committed::CommittedLog;
pub use model::entry::Entry;
pub use model::messages::ReplicaError;
pub use model::racks::Racks;
pub use model::reassignment::Obstacle;
pub use model::slow::{Slowness, Stage};
pub use model::usage::Shortfall;
pub use model::usage::{Copying, Reason, Usage};
pub use replica::envelope::{ENVELOPE_LEN, decode_envelope};
pub use replica::staging::staged_offsets;
pub use replica::unlisted::{Pending, count_set_aside, set_aside_unassigned, unlisted_replicas};
pub use replicator::BackgroundRates;
pub use replicator::services::{Codec, Service, Services, Unanswered};
pub use replicator::{Replicator, ReplicatorConfig};
