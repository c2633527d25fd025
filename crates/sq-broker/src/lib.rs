//! The sq broker: the Kafka protocol on top of `sq-storage`.
//!
//! - [`server`] accepts connections, [`protocol`] decodes requests and [`handlers`] executes them.
//! - [`security`] encrypts connections, authenticates clients and evaluates ACLs.
//! - [`batch`] parses and validates Kafka record batches.
//! - [`topics`] maps topic metadata to open [`partition`]s.
//! - `coordinator` runs consumer groups; `background` runs retention and scrub.
//! - `quota` limits clients, `dynamic` has the settings in force, and `rack` lets followers serve consumers.
//! - [`cluster`] holds the metadata log; [`data_dir`] locks and identifies the data directory.
//! - `rollout` decides whether the broker is ready, and whether a broker can stop.
//! - `metrics` records measurements; `http` serves them with health checks and the console.
//! - [`config`] parses `sq.toml` and topic settings; [`cli`] implements the `sq` commands.

mod append_admission;
mod background;
pub mod batch;
pub mod broker;
pub mod cli;
pub mod cluster;
#[cfg(test)]
mod cluster_tests;
mod compaction;
mod compat;
pub mod config;
mod coordinator;
pub mod data_dir;
mod disk_monitor;
mod dynamic;
pub mod handlers;
mod http;
mod large_reads;
mod metrics;
mod mirror;
mod old_clients;
pub mod partition;
pub mod protocol;
mod quota;
mod rack;
mod retrying_fs;
mod rollout;
pub mod security;
pub mod server;
mod share;
#[cfg(test)]
mod testing;
mod tiering;
pub mod topics;
mod turns;
mod undo;
pub mod util;
#[cfg(test)]
mod wire_testing;

#[cfg(fuzzing)]
pub use sq_coordinator::fuzz::{fuzz_group_parsers, fuzz_subscription_pattern};
#[cfg(fuzzing)]
pub use sq_partition::data_dir::end_offset_record::fuzz_end_offset_record;
#[cfg(fuzzing)]
pub use sq_partition::fuzz::fuzz_partition_state;
#[cfg(fuzzing)]
pub use sq_security::oauth::fuzz::fuzz_token_parsers;
#[cfg(fuzzing)]
pub use sq_security::sasl::fuzz::fuzz_sasl_parsers;

#[doc(hidden)]
pub use tiering::restore::{Restore, Restored};

// Former paths.
pub use compat::{
    atomic_file, budget, decoding, in_place, leader_epochs, meta, producer_ids, producers,
    request_memory, seldom,
};
