//! Shared memory budgets.

use std::fmt::Debug;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::accounts::{Account, Accounts, Charge};

/// A shared byte budget. Waiters are served in order.
#[derive(Clone, Debug)]
pub struct Budget {
    free: Arc<Semaphore>,
    total: u32,
    /// The size of the pool that the headroom is a part of.
    pool_bytes: usize,
    waiting: Arc<AtomicUsize>,
    accounts: Arc<Accounts>,
    /// The user that this handle takes memory for.
    user: Option<Arc<Account>>,
}

/// Bytes taken from a [`Budget`], released on drop.
#[derive(Debug)]
pub struct MemoryPermit {
    /// All but the headroom.
    permit: Option<OwnedSemaphorePermit>,
    charge: Charge,
    /// Is only ever dropped.
    companion: Option<AssertUnwindSafe<Box<dyn Debug + Send + Sync>>>,
}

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
            pool_bytes: permits,
            waiting: Arc::default(),
            accounts: Arc::default(),
            user: None,
        }
    }

    /// Gives this part of a pool the headroom of the whole pool.
    pub(crate) fn part_of(self, pool_bytes: usize) -> Self {
        Self { pool_bytes, ..self }
    }

    /// The same budget for one user, who may also take headroom while others fill it.
    #[must_use]
    pub fn of(&self, user: &str) -> Self {
        Self {
            user: Some(self.accounts.of(user)),
            ..self.clone()
        }
    }

    /// Takes `bytes`, capped at the total, waiting until they are free.
    pub async fn take(&self, bytes: usize) -> MemoryPermit {
        if let Some(held) = self.try_take(bytes) {
            return held;
        }
        let permits = self.permits(bytes);
        let _waiting = Waiting::new(&self.waiting);
        tokio::select! {
            biased;
            // The semaphore is never closed.
            permit = Arc::clone(&self.free).acquire_many_owned(permits) => {
                permit.map_or(MemoryPermit::nothing(), |permit| self.charged(permit))
            }
            Some(held) = Box::pin(self.take_headroom(bytes)) => held,
        }
    }

    /// Reserves `bytes` without waiting.
    pub fn try_take(&self, bytes: usize) -> Option<MemoryPermit> {
        match Arc::clone(&self.free).try_acquire_many_owned(self.permits(bytes)) {
            Ok(permit) => Some(self.charged(permit)),
            Err(_) => self.try_take_headroom(bytes),
        }
    }

    /// Reserves `bytes` without waiting, if at least `rest` would remain free.
    pub fn try_take_leaving(&self, bytes: usize, rest: usize) -> Option<MemoryPermit> {
        if self.free.available_permits() >= bytes.saturating_add(rest) {
            self.try_take(bytes)
        } else {
            self.try_take_headroom(bytes)
        }
    }

    /// Makes `held` cover `bytes`, or the whole budget if that is less. Fails rather than waits.
    pub fn try_resize(&self, held: &mut MemoryPermit, bytes: usize) -> bool {
        held.shrink_to(bytes);
        match bytes.min(self.total_bytes()).saturating_sub(held.bytes()) {
            0 => true,
            missing => self
                .try_take(missing)
                .map(|more| held.merge(more))
                .is_some(),
        }
    }

    /// The total size.
    pub fn total_bytes(&self) -> usize {
        usize::try_from(self.total).unwrap_or(usize::MAX)
    }

    /// The free bytes; zero while there are waiters.
    pub fn free_bytes(&self) -> usize {
        let allowance = self.user.as_ref().map_or(0, |user| {
            user.allowance(self.pool_bytes, self.accounts.used_headroom_bytes())
        });
        self.free.available_permits().max(allowance)
    }

    /// The bytes in use, with those of the headroom.
    pub fn used_bytes(&self) -> usize {
        self.total_bytes() - self.free.available_permits() + self.accounts.used_headroom_bytes()
    }

    /// Whether there are waiters.
    pub fn is_wanted(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    fn charged(&self, permit: OwnedSemaphorePermit) -> MemoryPermit {
        MemoryPermit {
            charge: Charge::new(self.user.as_ref(), permit.num_permits()),
            permit: Some(permit),
            companion: None,
        }
    }

    fn try_take_headroom(&self, bytes: usize) -> Option<MemoryPermit> {
        let charge = self.user.as_ref()?.take_headroom(self.pool_bytes, bytes)?;
        Some(MemoryPermit {
            permit: None,
            charge,
            companion: None,
        })
    }

    /// A user's further requests wait for its own headroom, rather than only behind everybody else.
    async fn take_headroom(&self, bytes: usize) -> Option<MemoryPermit> {
        let wake = &self.user.as_ref()?.wake;
        loop {
            wake.notified().await;
            if let Some(held) = self.try_take_headroom(bytes) {
                wake.notify_one();
                return Some(held);
            }
        }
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
        Self {
            permit: None,
            charge: Charge::NONE,
            companion: None,
        }
    }

    /// Keeps `companion` for as long as this permit.
    pub fn attach(&mut self, companion: impl Debug + Send + Sync + 'static) {
        self.companion = Some(AssertUnwindSafe(Box::new(companion)));
    }

    /// The size of the permit.
    pub fn bytes(&self) -> usize {
        self.charge.bytes()
    }

    /// Releases all but `bytes`.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.charge.resize(self.bytes().min(bytes));
        let kept = self.bytes() - self.charge.headroom_bytes();
        if let Some(permit) = &mut self.permit {
            drop(permit.split(permit.num_permits() - kept));
        }
    }

    /// Whether the permit belongs to `budget`.
    pub fn is_of(&self, budget: &Budget) -> bool {
        let of = |permit: &OwnedSemaphorePermit| Arc::ptr_eq(permit.semaphore(), &budget.free);
        self.permit.as_ref().is_some_and(of)
    }

    /// Merges a permit of the same budget into this one.
    pub fn merge(&mut self, other: Self) {
        self.charge.merge(other.charge);
        match (&mut self.permit, other.permit) {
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
    fn a_full_budget_has_headroom_only_for_other_users() {
        let budget = Budget::new(800);
        let [large, first, second] = ["large", "first", "second"].map(|user| budget.of(user));
        let mut small = first.try_take(10).unwrap();
        let rest = large.try_take(790).unwrap();
        assert!(large.try_take(1).is_none() && budget.try_take(1).is_none());
        assert!(first.try_take(46).is_none());
        small.merge(first.try_take_leaving(45, 100).unwrap());
        assert_eq!(
            (first.free_bytes(), second.free_bytes(), budget.used_bytes()),
            (0, 27, 845)
        );
        small.shrink_to(5);
        assert_eq!((budget.free_bytes(), budget.used_bytes()), (5, 795));
        drop((small, rest));
        assert_eq!((budget.used_bytes(), budget.accounts.held_bytes()), (0, 0));
        assert_eq!(large.try_take(800).unwrap().bytes(), 800);
    }

    #[test]
    fn a_waiter_takes_the_headroom_that_its_user_returns() {
        let budget = Budget::new(800);
        let [large, small] = ["large", "small"].map(|user| budget.of(user));
        let (_all, first) = (large.try_take(800), small.try_take(50));
        let (mut earlier, mut later) = (Box::pin(large.take(1)), Box::pin(small.take(50)));
        let cx = &mut std::task::Context::from_waker(std::task::Waker::noop());
        assert!(earlier.as_mut().poll(cx).is_pending() && later.as_mut().poll(cx).is_pending());
        drop(first);
        assert!(earlier.as_mut().poll(cx).is_pending() && later.as_mut().poll(cx).is_ready());
    }

    #[test]
    fn budgets_keep_their_auto_traits() {
        use std::panic::{RefUnwindSafe, UnwindSafe};
        fn check<T: RefUnwindSafe + UnwindSafe + Send + Sync + Unpin>() {}
        check::<(Budget, MemoryPermit, crate::request_memory::RequestMemory)>();
    }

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
