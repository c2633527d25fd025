//! The messages of a handover. Each is addressed to the partition in the old leader's epoch.

use bytes::Bytes;
use prost::Message;
use sq_meta::{BrokerId, NewSegment, ReplicaSet, SegmentId};

use super::committed::CommittedLog;
use super::entry::{Entry, StateSnapshot};

/// Asks a broker to prepare to lead in the next epoch.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Offer {
    #[prost(message, required, tag = "1")]
    pub(crate) snapshot: StateSnapshot,
    /// Appends come too often to start in the staging log.
    #[prost(bool, tag = "2")]
    pub(crate) needs_files: bool,
    #[prost(message, required, tag = "3")]
    pub(crate) committed: CommittedLog,
}

/// The segment with which the next leader will begin.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Placed {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint32, repeated, tag = "2")]
    replicas: Vec<u32>,
}

impl Placed {
    pub(crate) fn new(segment: &NewSegment) -> Self {
        Self {
            id: segment.id.0,
            replicas: segment.replicas.iter().map(|broker| broker.0).collect(),
        }
    }

    pub(crate) fn segment(&self) -> Option<NewSegment> {
        let replicas: Vec<_> = self.replicas.iter().copied().map(BrokerId).collect();
        Some(NewSegment {
            id: SegmentId(self.id),
            replicas: ReplicaSet::new(replicas).ok()?,
        })
    }
}

/// Says that the old leader has stopped for good, and asks the next one to commit its election.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct TakeOver {
    /// Its offset is the end of the log.
    #[prost(message, required, tag = "1")]
    pub(crate) snapshot: StateSnapshot,
    #[prost(message, required, tag = "2")]
    pub(crate) segment: Placed,
    #[prost(bool, tag = "3")]
    pub(crate) is_in_use: bool,
}

/// Appends that reached the old leader after it had stopped, in their order.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Forward {
    #[prost(message, repeated, tag = "1")]
    pub(crate) entries: Vec<Entry>,
    /// In the first call only.
    #[prost(message, optional, tag = "2")]
    pub(crate) timeline: Option<Timeline>,
    /// What the state machine needs to admit each entry. Version 0.1.4 sends none, and refuses the entries that would need one.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(crate) states: Vec<Bytes>,
}

/// What a handover took, for the roll log. Times count back from its end.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Timeline {
    #[prost(fixed64, tag = "1")]
    pub(crate) from: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) to: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) end: u64,
    /// The size of the old segment.
    #[prost(uint64, tag = "4")]
    pub(crate) bytes: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) offered_us: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) ready_us: u64,
    /// The arrival of the first append that had to wait, or 0.
    #[prost(uint64, tag = "7")]
    pub(crate) waited_us: u64,
}
