//! Wakes waiting fetches after an append or a change of the partition's state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The waiters of one partition.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    registered: Mutex<Registered>,
    /// The number of wake-ups. It changes only under the lock.
    version: AtomicU64,
}

#[derive(Debug, Default)]
struct Registered {
    next: u64,
    waiters: BTreeMap<u64, Waiter>,
}

#[derive(Debug)]
pub(super) enum Waiter {
    Plain(Arc<Notify>),
    /// With the number by which the waiter knows the partition.
    Numbered(Arc<Wakeups>, usize),
}

impl Waiter {
    fn wake(&self) {
        match self {
            Self::Plain(notify) => notify.notify_one(),
            Self::Numbered(wakeups, number) => {
                wakeups.numbers.lock().insert(*number);
                wakeups.notify.notify_one();
            }
        }
    }
}

/// Tells a waiter on many partitions which of them have changed.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    numbers: Mutex<BTreeSet<usize>>,
    notify: Notify,
}

impl Wakeups {
    /// The numbers of the partitions that have changed since the last call.
    pub(crate) fn take(&self) -> BTreeSet<usize> {
        std::mem::take(&mut self.numbers.lock())
    }

    /// Returns when there may be something to [`take`](Self::take).
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
    }
}

/// Unregisters the waiter on drop.
#[derive(Debug)]
pub struct WaitGuard<'a> {
    waiters: &'a Waiters,
    key: u64,
}

impl Waiters {
    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Wakes the waiter at once if it has `seen` an earlier [`version`](Self::version).
    pub(super) fn register(&self, waiter: Waiter, seen: Option<u64>) -> WaitGuard<'_> {
        let mut registered = self.registered.lock();
        if seen.is_some_and(|seen| seen != self.version()) {
            waiter.wake();
        }
        let key = registered.next;
        registered.next += 1;
        registered.waiters.insert(key, waiter);
        WaitGuard { waiters: self, key }
    }

    pub(super) fn wake(&self) {
        let registered = self.registered.lock();
        self.version.fetch_add(1, Ordering::Release);
        registered.waiters.values().for_each(Waiter::wake);
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.waiters.registered.lock().waiters.remove(&self.key);
    }
}

#[test]
fn a_change_before_the_registration_is_not_missed() {
    let (all, wakeups) = (<[Waiters; 3]>::default(), Arc::<Wakeups>::default());
    let seen = all.each_ref().map(Waiters::version);
    all[0].wake();
    let _guards = [0, 1, 2].map(|n| {
        let waiter = Waiter::Numbered(Arc::clone(&wakeups), n);
        all[n].register(waiter, Some(seen[n]))
    });
    all[2].wake();
    assert_eq!(wakeups.take(), [0, 2].into());
    assert!(wakeups.take().is_empty());
}
