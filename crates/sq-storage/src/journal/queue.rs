//! The entries that wait for a commit, in arrival order.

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
const ENTRY_OVERHEAD: u64 = 128;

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
    pub(super) data: SmallVec<[Bytes; 2]>,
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

/// A file has at most one entry here, so releases may overtake appends.
#[derive(Debug, Default)]
pub(super) struct Queue {
    releases: VecDeque<Queued>,
    appends: VecDeque<Queued>,
    /// How many of the first appends were counted as stalled.
    stalled: usize,
}

impl Queue {
    /// Returns whether the commit task may not know that there is work.
    pub(super) fn push(&mut self, queued: Queued) -> bool {
        let queue = match queued.request.append {
            Some(_) => &mut self.appends,
            None => &mut self.releases,
        };
        queue.push_back(queued);
        queue.len() == 1
    }

    /// Takes entries until they cost `max_bytes`. Releases come first, and need no `room`.
    pub(super) fn pop(&mut self, room: u64, max_bytes: u64) -> Group {
        let (mut group, waiting) = (Group::default(), self.appends.len());
        for (queue, limit) in [
            (&mut self.releases, max_bytes),
            (&mut self.appends, max_bytes.min(room)),
        ] {
            while group.cost < limit
                && let Some(queued) = queue.pop_front()
            {
                group.cost += queued.request.cost();
                group.entries.push(queued);
            }
        }
        self.stalled = self.stalled.saturating_sub(waiting - self.appends.len());
        group
    }

    /// Marks the waiting appends as stalled, and returns how many of them were not yet.
    pub(super) fn stall(&mut self) -> u64 {
        let before = std::mem::replace(&mut self.stalled, self.appends.len());
        (self.stalled - before) as u64
    }

    pub(super) fn take_appends(&mut self) -> VecDeque<Queued> {
        self.stalled = 0;
        std::mem::take(&mut self.appends)
    }
}
