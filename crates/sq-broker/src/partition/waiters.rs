//! Wakes waiting fetches after an append.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The waiters of one partition. A fetch registers the same [`Notify`] with all its partitions.
#[derive(Debug, Default)]
pub(super) struct Waiters(Mutex<Registered>);

#[derive(Debug, Default)]
struct Registered {
    next: u64,
    waiters: BTreeMap<u64, Arc<Notify>>,
}

/// Unregisters the waiter on drop.
#[derive(Debug)]
pub struct WaitGuard<'a> {
    waiters: &'a Waiters,
    key: u64,
}

impl Waiters {
    pub(super) fn register(&self, waiter: &Arc<Notify>) -> WaitGuard<'_> {
        let mut registered = self.0.lock();
        let key = registered.next;
        registered.next += 1;
        registered.waiters.insert(key, Arc::clone(waiter));
        WaitGuard { waiters: self, key }
    }

    pub(super) fn wake(&self) {
        for waiter in self.0.lock().waiters.values() {
            waiter.notify_one();
        }
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.waiters.0.lock().waiters.remove(&self.key);
    }
}
