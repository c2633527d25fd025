//! What a fetch has found in its partitions, so that a wake-up reads only those that may have more.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use sq_protocol::ResponseError;
use sq_protocol::fetch::AbortedTransaction;
use sq_sim::FileSystem;

use super::request::Fetch;
use crate::partition::state::leader_epochs::EpochEnd;
use crate::partition::{Partition, WaitGuard, Wakeups};

/// The result for one partition.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) start: i64,
    pub(super) end: i64,
    pub(super) stable: i64,
    pub(super) aborted: Vec<AbortedTransaction>,
    /// Set if the client has read records that the log no longer has.
    pub(super) diverging: Option<EpochEnd>,
    pub(super) records: Vec<Bytes>,
}

const UNREAD: Result<Read, ResponseError> = Err(ResponseError::UnknownServerError);

/// A partition's counters, from before it was read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seen {
    version: u64,
    appended_bytes: u64,
}

impl Seen {
    pub(super) fn of<F: FileSystem>(partition: &Partition<F>) -> Self {
        Self {
            // First, so that it misses no change that the bytes miss.
            version: partition.version(),
            appended_bytes: partition.appended_bytes(),
        }
    }
}

/// Partitions are named by their index in the request.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) outcomes: Vec<Result<Read, ResponseError>>,
    seen: Vec<Seen>,
    /// The partitions that the next pass must read: the client is not known to be at their end.
    due: Vec<usize>,
}

impl Findings {
    /// Nothing is known of any of `count` partitions.
    pub(super) fn none(count: usize) -> Self {
        Self {
            outcomes: (0..count).map(|_| UNREAD).collect(),
            seen: vec![Seen::default(); count],
            due: (0..count).collect(),
        }
    }

    /// The partitions that are due, from index `start` on and then from the first.
    pub(super) fn take_due(&mut self, start: usize) -> Vec<usize> {
        let mut due = std::mem::take(&mut self.due);
        due.sort_unstable();
        due.dedup();
        let before = due.partition_point(|at| *at < start);
        due.rotate_left(before);
        due
    }

    /// Records the outcome of a read at `offset`.
    pub(super) fn record(
        &mut self,
        (at, offset): (usize, i64),
        seen: Seen,
        outcome: Result<Read, ResponseError>,
    ) {
        if !outcome.as_ref().is_ok_and(|read| read.end == offset) {
            self.due.push(at);
        }
        if let Some(slots) = self.outcomes.get_mut(at).zip(self.seen.get_mut(at)) {
            (*slots.0, *slots.1) = (outcome, seen);
        }
    }

    /// Drops the batches, which a waiting fetch has no memory for.
    pub(super) fn without_batches(mut self) -> Self {
        for at in &self.due {
            if let Some(outcome) = self.outcomes.get_mut(*at) {
                *outcome = UNREAD;
            }
        }
        self
    }

    /// Reports every change of a partition since it was read.
    pub(super) fn watch<'a, F: FileSystem>(
        &self,
        fetch: &'a Fetch<F>,
        wakeups: &Arc<Wakeups>,
    ) -> Vec<WaitGuard<'a>> {
        let all = fetch.wanted.iter().zip(&self.seen).enumerate();
        let guards = all.filter_map(|(at, (wanted, seen))| {
            Some(wanted.partition()?.watch(seen.version, wakeups, at))
        });
        guards.collect()
    }

    /// Makes the `changed` partitions due. Returns the bytes appended to them since they were last
    /// read or counted here.
    pub(super) fn add_changes<F: FileSystem>(
        &mut self,
        fetch: &Fetch<F>,
        changed: &BTreeSet<usize>,
    ) -> usize {
        let appended = changed.iter().filter_map(|at| {
            let now = fetch.partition(*at)?.appended_bytes();
            let before = std::mem::replace(&mut self.seen.get_mut(*at)?.appended_bytes, now);
            usize::try_from(now.wrapping_sub(before)).ok()
        });
        let bytes = appended.fold(0, usize::saturating_add);
        self.due.extend(changed);
        if self.due.len() > 2 * self.seen.len() {
            self.due = self.take_due(0);
        }
        bytes
    }

    /// Whether a partition that is due is still being opened.
    pub(super) fn is_any_opening<F: FileSystem>(&self, fetch: &Fetch<F>) -> bool {
        let mut due = self.due.iter().filter_map(|at| fetch.partition(*at));
        due.any(Partition::is_opening)
    }
}
