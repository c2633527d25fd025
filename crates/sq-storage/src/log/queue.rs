//! The submission queue between callers and the writer.

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use super::slots::{Answered, SlotId, Slots};

/// An entry that waits for a group commit.
#[derive(Debug)]
pub(super) struct Queued<E, J> {
    pub(super) slot: SlotId,
    /// The permits of queue capacity that it holds.
    pub(super) weight: u32,
    /// Its size toward the group commit limit.
    pub(super) bytes: usize,
    /// Its caller blocks a thread until the result is ready.
    pub(super) blocks: bool,
    pub(super) work: Work<E, J>,
}

#[derive(Debug)]
pub(super) enum Work<E, J> {
    Append(E),
    /// Runs alone, in queue order.
    Job(J),
}

/// A log's scheduling state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No group commit is scheduled.
    Idle,
    /// Scheduled on the executor.
    Scheduled,
    /// A group commit is being polled.
    Running {
        /// It was woken meanwhile and must be polled again.
        again: bool,
    },
    /// A group commit is waiting for I/O.
    Suspended,
}

#[derive(Debug)]
pub(super) struct SubmissionQueue<E, A, J> {
    pub(super) queue: VecDeque<Queued<E, J>>,
    /// The total `bytes` of the queued entries.
    queued_bytes: usize,
    queued_jobs: usize,
    pub(super) slots: Slots<A>,
    pub(super) phase: Phase,
    /// Callers that wait for capacity and could lead a group commit to free some.
    room_waiters: BTreeMap<u64, Waker>,
    next_room_waiter: u64,
    /// Appends are rejected.
    pub(super) closed: bool,
    /// A group commit panicked, so jobs are rejected too.
    pub(super) poisoned: bool,
}

impl<E, A, J> SubmissionQueue<E, A, J> {
    pub(super) fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            queued_bytes: 0,
            queued_jobs: 0,
            slots: Slots::new(),
            phase: Phase::Idle,
            room_waiters: BTreeMap::new(),
            next_room_waiter: 0,
            closed: false,
            poisoned: false,
        }
    }

    pub(super) fn push(&mut self, queued: Queued<E, J>) {
        self.queued_bytes += queued.bytes;
        self.queued_jobs += usize::from(matches!(queued.work, Work::Job(_)));
        self.queue.push_back(queued);
    }

    pub(super) fn pop(&mut self) -> Option<Queued<E, J>> {
        let queued = self.queue.pop_front()?;
        self.queued_bytes -= queued.bytes;
        self.queued_jobs -= usize::from(matches!(queued.work, Work::Job(_)));
        Some(queued)
    }

    /// Swaps the queue with `empty`, if it fits one group commit and has no job. This takes constant time, so
    /// submitters are not delayed.
    pub(super) fn take_all(
        &mut self,
        max_bytes: usize,
        max_entries: usize,
        empty: VecDeque<Queued<E, J>>,
    ) -> Option<VecDeque<Queued<E, J>>> {
        let fits = self.queued_jobs == 0
            && self.queued_bytes <= max_bytes
            && self.queue.len() <= max_entries;
        fits.then(|| {
            self.queued_bytes = 0;
            std::mem::replace(&mut self.queue, empty)
        })
    }

    /// Becomes the leader of the next group commit, if there is work and no leader.
    pub(super) fn lead(&mut self) -> bool {
        let free = match self.phase {
            Phase::Idle => !self.queue.is_empty(),
            Phase::Suspended => true,
            Phase::Scheduled | Phase::Running { .. } => false,
        };
        if free {
            self.phase = Phase::Running { again: false };
        }
        free
    }

    /// The callers to wake as the next leader: the first blocking one, or else all, since an async caller may never be
    /// polled again.
    pub(super) fn next_leaders(&mut self) -> Vec<Waker> {
        if self.queue.is_empty() && self.phase != Phase::Suspended {
            return Vec::new();
        }
        let mut blocked = self.queue.iter().filter(|q| q.blocks);
        match blocked.find_map(|q| self.slots.waker(q.slot)) {
            Some(waker) => vec![waker.clone()],
            None => self.all_waiters(),
        }
    }

    /// All callers that could resume a suspended group commit.
    pub(super) fn all_waiters(&mut self) -> Vec<Waker> {
        let mut all: Vec<_> = self.slots.wakers().cloned().collect();
        all.extend(self.take_room_waiters());
        all
    }

    /// Allocates an id for a caller that waits for capacity.
    pub(super) fn room_waiter(&mut self) -> u64 {
        self.next_room_waiter += 1;
        self.next_room_waiter
    }

    pub(super) fn wait_for_room(&mut self, who: u64, waker: &Waker) {
        self.room_waiters.insert(who, waker.clone());
    }

    pub(super) fn leave_room(&mut self, who: u64) -> Option<Waker> {
        self.room_waiters.remove(&who)
    }

    /// Takes the wakers of callers that wait for capacity.
    pub(super) fn take_room_waiters(&mut self) -> impl Iterator<Item = Waker> + use<E, A, J> {
        std::mem::take(&mut self.room_waiters).into_values()
    }

    /// Fails all pending entries and returns their wakers.
    pub(super) fn poison(&mut self, mut closed: impl FnMut() -> A) -> Vec<Waker> {
        (self.closed, self.poisoned) = (true, true);
        self.phase = Phase::Idle;
        let mut wakers: Vec<_> = self.take_room_waiters().collect();
        while let Some(queued) = self.pop() {
            let answer = match queued.work {
                Work::Append(_) => Answered::Append(closed()),
                Work::Job(_) => Answered::Closed,
            };
            wakers.extend(self.slots.answer(queued.slot, answer));
        }
        for slot in self.slots.unanswered() {
            wakers.extend(self.slots.answer(slot, Answered::Closed));
        }
        wakers
    }
}
