//! Integration tests of the metadata state machine and log.
#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test stops where something is not as it must be"
)]

mod access;
mod archive;
mod bytes;
mod defaults;
mod election;
mod failover;
mod features;
mod feed;
mod histories;
mod log;
mod metadata;
mod mirror;
// sq-roll's model checker, run here against the real metadata state machine.
#[path = "../../../sq-roll/tests/it/model/mod.rs"]
mod model;
mod operations;
mod oracle;
mod overrides;
mod placement;
mod quorum;
mod reassignment;
mod roll;
mod support;
mod tier;
mod topics;
mod undo;
