//! Shared byte budgets for zero-filled and recycled space.

mod holders;
mod tuner;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub(super) use self::holders::{Caller, Holder, Holders};
pub use self::holders::{Reclaimed, Shortage};
use self::tuner::ZeroFillTuner;

/// A small segment may use only the limit divided by this, so that many slow segments cannot starve a fast one.
const SHARE_OF_SMALL: u64 = 2;

/// A budget for bytes that are zero-filled but not yet written, including prepared successors. Clones
/// share it, and the measurement of whether zero-filling pays off, so use one per disk.
#[derive(Clone, Debug)]
pub struct Zeroing(Arc<Budget>);

#[derive(Debug)]
struct Budget {
    limit: u64,
    used: AtomicU64,
    tuner: Mutex<ZeroFillTuner>,
    holders: Holders,
}

impl Zeroing {
    /// Creates a budget of `limit_bytes`.
    pub fn new(limit_bytes: u64) -> Self {
        Self(Arc::new(Budget {
            limit: limit_bytes,
            used: AtomicU64::new(0),
            tuner: Mutex::default(),
            holders: Holders::default(),
        }))
    }

    /// Bytes reserved for zero-fill and not yet appended to.
    pub fn used_bytes(&self) -> u64 {
        self.0.used.load(Ordering::Acquire)
    }

    /// The logs that share this budget, and therefore a disk.
    pub(super) fn holders(&self) -> &Holders {
        &self.0.holders
    }

    pub(super) fn tuner(&self) -> MutexGuard<'_, ZeroFillTuner> {
        self.0.tuner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes up to `wanted` bytes, in multiples of `unit`.
    pub(super) fn take(&self, wanted: u64, unit: u64, is_small: bool) -> BudgetPermit {
        let limit = self.0.limit / if is_small { SHARE_OF_SMALL } else { 1 };
        let granted = |used: u64| {
            let left = limit.saturating_sub(used).min(wanted);
            left - left % unit.max(1)
        };
        let taken = self
            .0
            .used
            .try_update(Ordering::AcqRel, Ordering::Acquire, |used| {
                Some(used + granted(used)).filter(|&more| more > used)
            });
        BudgetPermit {
            budget: self.clone(),
            bytes: taken.map_or(0, granted),
        }
    }

    /// Whether `unit` bytes are available.
    pub(super) fn has_room(&self, unit: u64, is_small: bool) -> bool {
        let limit = self.0.limit / if is_small { SHARE_OF_SMALL } else { 1 };
        self.used_bytes().saturating_add(unit) <= limit
    }
}

impl Default for Zeroing {
    /// 256 MiB.
    fn default() -> Self {
        Self::new(256 << 20)
    }
}

/// A share of a budget, released on drop.
#[derive(Debug)]
pub(super) struct BudgetPermit {
    budget: Zeroing,
    bytes: u64,
}

impl BudgetPermit {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Releases all but `bytes`.
    pub(super) fn shrink_to(&mut self, bytes: u64) {
        let more = self.bytes.saturating_sub(bytes);
        self.bytes -= more;
        self.budget.0.used.fetch_sub(more, Ordering::AcqRel);
    }

    /// Moves all its bytes to a new permit.
    pub(super) fn split(&mut self) -> Self {
        Self {
            budget: self.budget.clone(),
            bytes: std::mem::take(&mut self.bytes),
        }
    }

    /// Merges in another permit of the same budget.
    pub(super) fn join(&mut self, mut other: Self) {
        self.bytes += std::mem::take(&mut other.bytes);
    }
}

impl Drop for BudgetPermit {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// A budget for deleted segment files that are kept for recycling. Clones share it.
///
/// Recycled files are cheaper to prepare and to append to. A log keeps as many as it
/// [prepared](crate::wal::WalWriter::preparation) in the last ten minutes, for up to ten minutes, in
/// addition to its retained data. Nothing is kept on a full disk, and a file with another hard link is
/// never recycled.
#[derive(Clone, Debug)]
pub struct Spares(Zeroing);

impl Spares {
    /// Creates a budget of `limit_bytes`. Files that do not fit are deleted.
    pub fn new(limit_bytes: u64) -> Self {
        Self(Zeroing::new(limit_bytes))
    }

    /// Disables recycling.
    pub fn none() -> Self {
        Self::new(0)
    }

    /// Total size of the files kept for reuse.
    pub fn used_bytes(&self) -> u64 {
        self.0.used_bytes()
    }

    pub(super) fn take(&self, len: u64) -> Option<BudgetPermit> {
        let held = self.0.take(len, len, false);
        (held.bytes() == len).then_some(held)
    }
}

impl Default for Spares {
    /// 2 GiB: two segments of the default size.
    fn default() -> Self {
        Self::new(2 << 30)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_never_exceeded_and_is_fully_released() {
        let zeroing = Zeroing::new(10_000);
        let small = zeroing.take(8_192, 4_096, true);
        assert_eq!(small.bytes(), 4_096, "half of it is for the others");
        assert_eq!(zeroing.take(4_096, 4_096, true).bytes(), 0);
        assert!(!zeroing.has_room(4_096, true) && zeroing.has_room(4_096, false));
        let mut large = zeroing.take(50_000, 4_096, false);
        assert_eq!(large.bytes(), 4_096);
        assert_eq!(zeroing.used_bytes(), 8_192);
        large.join(small);
        large.shrink_to(5_000);
        assert_eq!(zeroing.used_bytes(), 5_000);
        large.shrink_to(6_000);
        assert_eq!(large.bytes(), 5_000);
        drop(large);
        assert_eq!(zeroing.used_bytes(), 0);
    }

    #[test]
    fn concurrent_takes_do_not_exceed_the_budget() {
        let zeroing = Zeroing::new(100);
        let take = || {
            (0..1000)
                .map(|_| zeroing.take(3, 1, false))
                .collect::<Vec<_>>()
        };
        std::thread::scope(|scope| {
            let held: Vec<_> = (0..4).map(|_| scope.spawn(take)).collect();
            let held: Vec<_> = held.into_iter().flat_map(|h| h.join().unwrap()).collect();
            assert_eq!(held.iter().map(BudgetPermit::bytes).sum::<u64>(), 100);
        });
        assert_eq!(zeroing.used_bytes(), 0);
    }
}
