//! Copies the topics and group offsets of another cluster, the *source*, with every record at its own offset.
//!
//! - The **controller** creates the topics, and follows their partitions and settings (`topics`). It watches the source of
//!   promoted topics (`watch`), and follows users, ACLs and quotas (`access`).
//! - Each partition's **leader** fetches from the source as a `read_uncommitted` consumer, and appends the batches
//!   (`copy`). The log end is its only record of progress.
//! - Each **group coordinator** copies the offsets of its groups (`groups`).
//! - **Any broker** takes the operator's commands (`admin`). sq-meta's `state/mirror.rs` has the steps of a promotion, and
//!   sq-protocol's `admin/switch.rs` those of a `switch`.
//!
//! Invariants: an offset holds the source's batch or a gap. Only the copy writes to a mirrored topic, and never past its
//! final end. Records are deleted only below the start offset that the source reports.

mod access;
mod admin;
mod certificates;
mod context;
mod copy;
mod file;
mod filter;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod groups;
mod host;
mod peers;
mod promotion;
mod reconcile;
mod service;
mod settings;
mod setup;
mod source;
mod status;
mod switch;
mod topics;
mod watch;

pub use file::read_config;
pub use host::{GroupFilter, Host, Log, NewTopic, Position, Shards};
pub use peers::Query;
pub use service::Mirrors;
pub use settings::check_edit;
pub use status::Gauges;
pub use switch::is_reserved;
