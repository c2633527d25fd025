//! The entries that wait for a commit. Small appends go first, so that they wait for no backlog of large ones.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;
use sq_sim::FileHandle;
use tokio::sync::oneshot;

use super::file::{File, Gate};
use super::format::NewEntry;
use super::linger::History;

/// Charged per entry, for its bookkeeping in memory and its frame header on disk.
pub(super) const ENTRY_OVERHEAD: u64 = 128;
/// The cost up to which an append is small. It is half of the default batch size of Java's producer.
pub(super) const SMALL_BYTES: u64 = 8 << 10;
/// Small appends pass large ones by this many bytes. Beyond that, both kinds get an equal share.
const MAX_LEAD_BYTES: u64 = 64 << 10;

/// An append to a file, or its release.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) file: Arc<File>,
    pub(super) name: Arc<str>,
    pub(super) gate: Gate,
    pub(super) append: Option<Append>,
}

#[derive(Debug)]
pub(super) struct Append {
    /// The handle that it came through.
    pub(super) handle: Arc<dyn FileHandle>,
    pub(super) position: u64,
    pub(super) data: SmallVec<Bytes, 2>,
    pub(super) padding: u16,
    pub(super) history: History,
}

impl Request {
    pub(super) fn entry(&self) -> NewEntry<'_> {
        match &self.append {
            Some(a) => NewEntry::write(&self.name, a.position, &a.data, a.padding),
            None => NewEntry::release(&self.name),
        }
    }

    /// The bytes that count against the journal's size.
    fn cost(&self) -> u64 {
        self.entry().len() as u64 + ENTRY_OVERHEAD
    }
}

#[derive(Debug)]
pub(super) struct Queued {
    pub(super) request: Request,
    pub(super) done: oneshot::Sender<io::Result<bool>>,
}

/// The entries of one commit.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) entries: Vec<Queued>,
    pub(super) cost: u64,
}

/// Appends of one kind with their costs, in arrival order.
#[derive(Debug, Default)]
struct Lane {
    appends: VecDeque<(Queued, u64)>,
    /// How many of the first were counted as stalled.
    stalled: usize,
}

impl Lane {
    /// Moves the first append to `group`, and returns its cost.
    fn pop_into(&mut self, group: &mut Group) -> u64 {
        let Some((queued, cost)) = self.appends.pop_front() else {
            return 0;
        };
        self.stalled = self.stalled.saturating_sub(1);
        group.cost += cost;
        group.entries.push(queued);
        cost
    }

    fn stall(&mut self) -> u64 {
        let before = std::mem::replace(&mut self.stalled, self.appends.len());
        (self.stalled - before) as u64
    }
}

/// A file has at most one entry here, so any entry may overtake another.
#[derive(Debug, Default)]
pub(super) struct Queue {
    releases: VecDeque<Queued>,
    small: Lane,
    large: Lane,
    /// How far small appends are ahead of the large ones that they passed.
    lead_bytes: u64,
    /// The last commit has left appends behind.
    has_backlog: bool,
}

impl Queue {
    /// Returns whether the commit task may not know that there is work.
    pub(super) fn push(&mut self, queued: Queued) -> bool {
        if queued.request.append.is_none() {
            self.releases.push_back(queued);
            return self.releases.len() == 1;
        }
        let cost = queued.request.cost();
        let lane = if cost <= SMALL_BYTES {
            &mut self.small
        } else {
            &mut self.large
        };
        lane.appends.push_back((queued, cost));
        self.small.appends.len() + self.large.appends.len() == 1
    }

    pub(super) fn has_small_append(&self) -> bool {
        !self.small.appends.is_empty()
    }

    /// Takes entries until they cost `max_bytes`, and large appends until those cost `max_large_bytes`.
    /// Releases come first, and need no `room`.
    pub(super) fn pop(&mut self, room: u64, max_bytes: u64, max_large_bytes: u64) -> Group {
        let mut group = Group::default();
        while group.cost < max_bytes
            && let Some(queued) = self.releases.pop_front()
        {
            group.cost += queued.request.cost();
            group.entries.push(queued);
        }
        let mut large_bytes = 0;
        while group.cost < max_bytes.min(room) {
            let has_large = !self.large.appends.is_empty() && large_bytes < max_large_bytes;
            if self.has_small_append() && !(has_large && self.lead_bytes >= MAX_LEAD_BYTES) {
                self.lead_bytes += self.small.pop_into(&mut group) * u64::from(has_large);
            } else if has_large {
                let cost = self.large.pop_into(&mut group);
                large_bytes += cost;
                self.lead_bytes = self.lead_bytes.saturating_sub(cost);
            } else {
                break;
            }
        }
        self.has_backlog = self.has_small_append() || !self.large.appends.is_empty();
        group
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.has_backlog
    }

    /// Marks the waiting appends as stalled, and returns how many of them were not yet.
    pub(super) fn stall(&mut self) -> u64 {
        self.small.stall() + self.large.stall()
    }

    pub(super) fn take_appends(&mut self) -> Vec<Queued> {
        let lanes = [&mut self.small, &mut self.large].map(std::mem::take);
        let appends = lanes.into_iter().flat_map(|lane| lane.appends);
        appends.map(|(queued, _)| queued).collect()
    }
}
