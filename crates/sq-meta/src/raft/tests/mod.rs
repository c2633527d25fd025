//! Tests of the Raft storage and node.

mod clients;
mod crashes;
mod faults;
mod lives;
mod messages;
mod reopening;
mod runtime;
mod suite;
mod support;
mod voters;
