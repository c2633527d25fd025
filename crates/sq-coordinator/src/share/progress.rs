//! What is stored of a share group's work on one partition, as Protocol Buffers.

use std::ops::Range;

use prost::Message;
use serde::{Deserialize, Serialize};

/// Every offset below `next` is finished, unless `unfinished` lists it.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub struct Progress {
    #[prost(uint64, tag = "1")]
    pub(super) next: u64,
    /// In order.
    #[prost(message, repeated, tag = "2")]
    pub(super) unfinished: Vec<Unfinished>,
    /// The newest last.
    #[prost(message, repeated, tag = "3")]
    pub exhausted: Vec<Exhausted>,
    #[prost(message, required, tag = "4")]
    pub counts: Counts,
    /// The leader epoch of the log that the offsets refer to. `None` after a reset.
    #[prost(int32, optional, tag = "5")]
    pub leader_epoch: Option<i32>,
    /// Whether the leader had stopped delivering when it stored this.
    #[prost(bool, tag = "6")]
    pub is_final: bool,
}

#[derive(Clone, Copy, PartialEq, Message, Serialize, Deserialize)]
pub(super) struct Unfinished {
    #[prost(uint64, tag = "1")]
    pub(super) start: u64,
    #[prost(uint64, tag = "2")]
    pub(super) end: u64,
    /// The deliveries that have ended.
    #[prost(uint32, tag = "3")]
    pub(super) deliveries: u32,
    /// Whether only their dead letters are missing.
    #[prost(bool, tag = "4")]
    #[serde(default)]
    pub(super) is_given_up: bool,
    /// Whether a consumer gave them up, rather than the delivery limit.
    #[prost(bool, tag = "5")]
    #[serde(default)]
    pub(super) is_rejected: bool,
}

/// Records that reached the delivery limit.
#[derive(Clone, Copy, PartialEq, Message, Serialize, Deserialize)]
pub struct Exhausted {
    #[prost(uint64, tag = "1")]
    pub first: u64,
    #[prost(uint64, tag = "2")]
    pub last: u64,
    /// Unix time.
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
}

/// Totals since the group first read the partition.
#[derive(Clone, Copy, PartialEq, Message, Serialize, Deserialize)]
pub struct Counts {
    #[prost(uint64, tag = "1")]
    pub accepted: u64,
    #[prost(uint64, tag = "2")]
    pub rejected: u64,
    #[prost(uint64, tag = "3")]
    pub exhausted: u64,
    /// Offsets that retention, compaction or an operator removed before the group finished them.
    #[prost(uint64, tag = "4")]
    pub deleted: u64,
    /// Transaction markers, and the aborted records that a `read_committed` group passed.
    #[prost(uint64, tag = "5")]
    pub skipped: u64,
    /// Deliveries after a record's first.
    #[prost(uint64, tag = "6")]
    pub redeliveries: u64,
}

impl Counts {
    /// The finished offsets, by the name of their outcome.
    pub fn outcomes(&self) -> [(&'static str, u64); 5] {
        [
            ("accepted", self.accepted),
            ("rejected", self.rejected),
            ("exhausted", self.exhausted),
            ("deleted", self.deleted),
            ("skipped", self.skipped),
        ]
    }
}

impl Progress {
    /// The first offset that is not finished.
    pub fn start(&self) -> u64 {
        self.unfinished.first().map_or(self.next, |run| run.start)
    }

    /// The offset after the last one that was delivered or finished.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Makes `offset` the start. The history stays.
    pub fn reset(&mut self, offset: u64) {
        (self.next, self.leader_epoch) = (offset, None);
        self.unfinished.clear();
    }

    /// Forgets the offsets from `end` on, which a log that has lost its tail gives to other records.
    /// Returns whether there were any.
    pub fn truncate(&mut self, end: u64) -> bool {
        self.unfinished.retain_mut(|run| {
            run.end = run.end.min(end);
            run.start < run.end
        });
        let next = self.next.min(end);
        std::mem::replace(&mut self.next, next) > end
    }

    /// The unfinished offsets of a log that holds `log`.
    pub fn backlog(&self, log: &Range<u64>) -> u64 {
        let delivered = self.unfinished.iter().map(|run| (run.start, run.end));
        let all = delivered.chain([(self.next, log.end)]);
        let counts = all.map(|(start, end)| end.min(log.end).saturating_sub(start.max(log.start)));
        counts.fold(0, u64::saturating_add)
    }

    /// The number of records that wait for their dead letters.
    pub fn dead_letters(&self) -> u64 {
        let runs = self.unfinished.iter().filter(|run| run.is_given_up);
        let counts = runs.map(|run| run.end.saturating_sub(run.start));
        counts.fold(0, u64::saturating_add)
    }

    /// Estimated memory use.
    pub fn bytes(&self) -> usize {
        size_of_val(&*self.unfinished) + size_of_val(&*self.exhausted)
    }
}
