//! The membership of the Raft group.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::BrokerId;

/// The Raft group as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumStatus {
    /// The current term.
    pub term: u64,
    /// The number of entries applied here.
    pub applied: u64,
    /// The voters; during a change, the new set.
    pub voters: BTreeSet<BrokerId>,
    /// Whether a change of voters is in its joint phase. Setting `voters` again completes it.
    pub is_changing: bool,
    /// Voters and learners. On the leader, each with the number of entries it has acknowledged.
    pub nodes: BTreeMap<BrokerId, Option<u64>>,
}

/// A change to the Raft group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumChange {
    /// Starts replicating to these brokers.
    AddLearners(BTreeSet<BrokerId>),
    /// Stops replicating to these learners.
    RemoveLearners(BTreeSet<BrokerId>),
    /// Replaces the voters by joint consensus. New ones must be learners; old ones become learners.
    SetVoters(BTreeSet<BrokerId>),
}
