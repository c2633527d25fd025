//! The memory of the batches that queues have read.
//!
//! A queue keeps what it has read for later fetches. Queues therefore get only half of the fetch memory, and
//! wait for that half in a line of their own.

use sq_util::budget::{Budget, MemoryPermit};

use super::read_size::MIN_READ_BYTES;

/// The largest read, which serves many fetches.
const READ_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(super) struct ReadMemory {
    fetches: Budget,
    /// The part of `fetches` that queues may hold.
    queues: Budget,
    /// Limits the running reads whose first batch may be far larger than their reservation.
    oversized: Budget,
    /// The part of `fetches` that dead letters may hold.
    dead_letters: Budget,
}

/// The same bytes of both budgets.
pub(super) struct Reservation {
    pub(super) fetches: MemoryPermit,
    part: MemoryPermit,
}

impl Reservation {
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        self.fetches.shrink_to(bytes);
        self.part.shrink_to(bytes);
    }
}

impl ReadMemory {
    pub(super) fn new(fetches: &Budget) -> Self {
        Self {
            fetches: fetches.clone(),
            queues: Budget::new(fetches.total_bytes() / 2),
            oversized: Budget::new(fetches.total_bytes() / 4),
            dead_letters: Budget::new(fetches.total_bytes() / 8),
        }
    }

    pub(super) fn of(&self, user: &str) -> Self {
        Self {
            fetches: self.fetches.of(user),
            queues: self.queues.of(user),
            oversized: self.oversized.clone(),
            dead_letters: self.dead_letters.of(user),
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.fetches.is_wanted() || self.queues.is_wanted()
    }

    pub(super) fn is_short(&self) -> bool {
        let is_short = |budget: &Budget| budget.free_bytes() < budget.total_bytes() / 2;
        is_short(&self.fetches) || is_short(&self.queues)
    }

    /// What a read reserves. A smaller read needs as much, because its first batch comes whole.
    pub(super) fn full_read_bytes(&self) -> usize {
        (self.queues.total_bytes() / 16).clamp(1, READ_BYTES)
    }

    /// The byte limit of the next read.
    pub(super) fn read_bytes(&self) -> usize {
        if !self.is_short() {
            return self.full_read_bytes();
        }
        let free = self.fetches.free_bytes().min(self.queues.free_bytes());
        (free / 1_024)
            .max(MIN_READ_BYTES)
            .min(self.full_read_bytes())
    }

    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        Reservation {
            part: self.queues.take(bytes).await,
            fetches: self.fetches.take(bytes).await,
        }
    }

    pub(super) async fn reserve_for_dead_letters(&self, bytes: usize) -> Reservation {
        let part = self.dead_letters.take(bytes).await;
        Reservation {
            fetches: self.fetches.take(part.bytes()).await,
            part,
        }
    }

    pub(super) fn try_resize(&self, held: &mut Reservation, bytes: usize) -> bool {
        self.queues.try_resize(&mut held.part, bytes)
            && self.fetches.try_resize(&mut held.fetches, bytes)
    }

    /// Waits until a read may run that could find a batch of this size. At least four run at once.
    pub(super) async fn admit(&self, held: &Reservation, max_batch_bytes: usize) -> MemoryPermit {
        if max_batch_bytes / 2 <= held.fetches.bytes() {
            return MemoryPermit::nothing();
        }
        let bytes = max_batch_bytes.min(self.oversized.total_bytes() / 4);
        self.oversized.take(bytes).await
    }
}
