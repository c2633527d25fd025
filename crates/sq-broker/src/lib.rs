//! The sq broker: its server, handlers and background work, and the commands that run it.
//!
//! The code map in `sq/docs/contributing/architecture.md` describes each module.

// The futures of the cluster tests nest deeper than the default allows.
#![cfg_attr(test, recursion_limit = "256")]

mod append_admission;
mod background;
pub mod broker;
pub mod cli;
mod cluster;
#[cfg(test)]
mod cluster_tests;
mod compaction;
mod coordinator;
mod disk_monitor;
mod dynamic;
mod handlers;
mod http;
mod lag;
mod large_reads;
mod metrics;
mod mirror;
mod old_clients;
mod quota;
mod rack;
mod retrying_fs;
mod rollout;
pub mod server;
mod share;
#[cfg(test)]
mod testing;
mod tiering;
pub mod topics;
mod turns;
mod undo;
mod wakeups;
#[cfg(test)]
mod wire_testing;

pub use tiering::restore::{Restore, Restored};
