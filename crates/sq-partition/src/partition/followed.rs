//! The parts of a leader's answers that a follower reads by.

use std::sync::Arc;

use sq_replication::CommittedLog;

use super::state::transactions::AbortedRange;

/// The aborted transactions that overlap some offsets.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Outcomes {
    #[prost(message, repeated, tag = "1")]
    pub(super) aborted: Vec<AbortedRange>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Bounds {
    #[prost(uint64, tag = "1")]
    pub(super) start: u64,
    #[prost(uint64, tag = "2")]
    pub(super) stable: u64,
    /// No transaction with records from here up to `stable` has aborted or is in doubt.
    #[prost(uint64, tag = "3")]
    pub(super) clean_from: u64,
}

#[derive(Debug)]
pub(super) struct Followed {
    pub(super) log: Arc<CommittedLog>,
    pub(super) bounds: Bounds,
    pub(super) appended_bytes: u64,
}
