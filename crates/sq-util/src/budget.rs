//! Shared memory budgets.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A shared byte budget. Waiters are served in order.
#[derive(Clone, Debug)]
pub struct Budget {
    free: Arc<Semaphore>,
    total: u32,
    waiting: Arc<AtomicUsize>,
}

/// Bytes taken from a [`Budget`], released on drop.
#[derive(Debug)]
pub struct MemoryPermit(Option<OwnedSemaphorePermit>);

impl Budget {
    /// A budget of `bytes`, at most 4 GiB less one byte.
    pub fn new(bytes: usize) -> Self {
        let total = u32::try_from(bytes).unwrap_or(u32::MAX).max(1);
        let permits = usize::try_from(total)
            .unwrap_or(usize::MAX)
            .min(Semaphore::MAX_PERMITS);
        Self {
            free: Arc::new(Semaphore::new(permits)),
            total,
            waiting: Arc::default(),
        }
    }

    /// Takes `bytes`, capped at the total, waiting until they are free.
    pub async fn take(&self, bytes: usize) -> MemoryPermit {
        if let Some(held) = self.try_take(bytes) {
            return held;
        }
        let permits = self.permits(bytes);
        let _waiting = Waiting::new(&self.waiting);
        // The semaphore is never closed.
        MemoryPermit(
            Arc::clone(&self.free)
                .acquire_many_owned(permits)
                .await
                .ok(),
        )
    }

    /// Reserves `bytes` without waiting.
    pub fn try_take(&self, bytes: usize) -> Option<MemoryPermit> {
        let permits = self.permits(bytes);
        Arc::clone(&self.free)
            .try_acquire_many_owned(permits)
            .ok()
            .map(|permit| MemoryPermit(Some(permit)))
    }

    /// Reserves `bytes` without waiting, if at least `rest` would remain free.
    pub fn try_take_leaving(&self, bytes: usize, rest: usize) -> Option<MemoryPermit> {
        (self.free_bytes() >= bytes.saturating_add(rest))
            .then(|| self.try_take(bytes))
            .flatten()
    }

    /// The total size.
    pub fn total_bytes(&self) -> usize {
        usize::try_from(self.total).unwrap_or(usize::MAX)
    }

    /// The free bytes; zero while there are waiters.
    pub fn free_bytes(&self) -> usize {
        self.free.available_permits()
    }

    /// Whether there are waiters.
    pub fn is_wanted(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes).unwrap_or(u32::MAX).min(self.total)
    }
}

/// Counts one waiter until dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl MemoryPermit {
    /// An empty permit.
    pub const fn nothing() -> Self {
        Self(None)
    }

    /// The size of the permit.
    pub fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Releases all but `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        let excess = self.bytes().saturating_sub(bytes);
        if let Some(permit) = &mut self.0 {
            drop(permit.split(excess));
        }
    }

    /// Whether the permit belongs to `budget`.
    pub fn is_of(&self, budget: &Budget) -> bool {
        let of = |permit: &OwnedSemaphorePermit| Arc::ptr_eq(permit.semaphore(), &budget.free);
        self.0.as_ref().is_some_and(of)
    }

    /// Merges a permit of the same budget into this one.
    pub fn merge(&mut self, other: Self) {
        match (&mut self.0, other.0) {
            (Some(mine), Some(theirs)) => mine.merge(theirs),
            (mine @ None, theirs) => *mine = theirs,
            (Some(_), None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Budget, MemoryPermit};

    #[test]
    fn permits_shrink_merge_and_are_released_on_drop() {
        let budget = Budget::new(100);
        let mut first = budget.try_take(60).unwrap();
        assert!(budget.try_take(41).is_none());
        first.shrink_to(10);
        assert_eq!(first.bytes(), 10);
        first.merge(budget.try_take(90).unwrap());
        assert!(budget.try_take(1).is_none());
        drop(first);
        assert_eq!(
            budget.try_take(1_000_000).unwrap().bytes(),
            100,
            "never more than there is"
        );
        let mut nothing = MemoryPermit::nothing();
        nothing.merge(budget.try_take(7).unwrap());
        assert_eq!(nothing.bytes(), 7);
    }
}
