//! A balance that connections share, and the queue of those that wait for it.

use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant};

use super::balance::Balance;

/// While one is held, no other waiter passes.
pub(crate) type Turn<'a> = tokio::sync::MutexGuard<'a, ()>;

#[derive(Debug)]
pub(super) struct Bucket {
    pub(super) balance: Mutex<Balance>,
    /// What [steady](super::steady) producers owe.
    pub(super) steady: Mutex<Balance>,
    queue: tokio::sync::Mutex<()>,
}

impl Bucket {
    pub(super) fn new(per_second: f64, now: Instant) -> Self {
        Self {
            balance: Mutex::new(Balance::full(per_second, now)),
            steady: Mutex::new(Balance::full(per_second, now)),
            queue: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn debt(&self, now: Instant) -> Duration {
        self.balance.lock().debt(0.0, now)
    }

    pub(super) fn charge(&self, amount: f64, now: Instant) {
        self.balance.lock().charge(amount, now);
    }

    /// Charges any amount, unless there is a debt.
    pub(super) fn try_charge(&self, amount: f64, now: Instant) -> bool {
        let mut balance = self.balance.lock();
        let is_paid = balance.debt(amount, now).is_zero();
        if is_paid {
            balance.charge(amount, now);
        }
        is_paid
    }

    /// Waits until `amount` may be charged. Waiters pass one by one, so that each sees the charge of the last.
    pub(super) async fn turn(&self, amount: f64, clock: &dyn Clock) -> Turn<'_> {
        let turn = self.queue.lock().await;
        loop {
            let debt = self.balance.lock().debt(amount, clock.now());
            match debt {
                Duration::ZERO => return turn,
                debt => clock.sleep(debt).await,
            }
        }
    }
}
