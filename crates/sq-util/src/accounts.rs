//! What each user holds of a memory pool.
//!
//! One user may fill a pool. So that this stops no other, the pool has *headroom* on top of its limit.
//! A user gets some only while it holds less than the others together, and no more than it leaves free.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

/// The headroom of a pool with this limit.
pub const fn headroom_bytes(limit_bytes: usize) -> usize {
    limit_bytes / 8
}

/// How much of the free headroom a user may take that holds `own_bytes` of the pool's `used_bytes`.
pub fn allowance(free_bytes: usize, own_bytes: usize, used_bytes: usize) -> usize {
    if used_bytes.saturating_sub(own_bytes) <= own_bytes {
        return 0;
    }
    free_bytes.saturating_sub(own_bytes) / 2
}

/// The accounts of one pool.
#[derive(Debug, Default)]
pub struct Accounts {
    /// A standard mutex, because public types must stay `RefUnwindSafe`.
    users: Mutex<Users>,
    totals: Arc<Totals>,
}

#[derive(Debug, Default)]
struct Users {
    by_name: BTreeMap<String, Arc<Account>>,
    /// Unused accounts are removed when there are this many in all.
    prune_at: usize,
}

#[derive(Debug, Default)]
struct Totals {
    held_bytes: AtomicUsize,
    headroom_bytes: AtomicUsize,
}

/// One user's part of a pool.
#[derive(Debug, Default)]
pub struct Account {
    totals: Arc<Totals>,
    held_bytes: AtomicUsize,
    /// Wakes one of the user's waiters when headroom may be free.
    pub(crate) wake: Notify,
}

/// Bytes that count toward an account, if there is one, until this is dropped.
#[derive(Debug, Default)]
pub struct Charge {
    account: Option<Arc<Account>>,
    bytes: usize,
    /// The part that a budget granted from its headroom.
    headroom_bytes: usize,
}

impl Accounts {
    fn users(&self) -> MutexGuard<'_, Users> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn of(&self, user: &str) -> Arc<Account> {
        let Users { by_name, prune_at } = &mut *self.users();
        if let Some(account) = by_name.get(user) {
            return Arc::clone(account);
        }
        if by_name.len() >= *prune_at {
            by_name.retain(|_, account| Arc::strong_count(account) > 1);
            *prune_at = 2 * by_name.len() + 16;
        }
        let account = Arc::new(Account {
            totals: Arc::clone(&self.totals),
            ..Account::default()
        });
        by_name.insert(user.to_owned(), Arc::clone(&account));
        account
    }

    /// What all users hold.
    pub fn held_bytes(&self) -> usize {
        self.totals.held_bytes.load(Relaxed)
    }

    /// What the users with at most `max_bytes` each hold together.
    pub fn held_by_small_users(&self, max_bytes: usize) -> usize {
        let users = self.users();
        let held = users.by_name.values().map(|account| account.held_bytes());
        held.filter(|bytes| *bytes <= max_bytes).sum()
    }

    pub(crate) fn used_headroom_bytes(&self) -> usize {
        self.totals.headroom_bytes.load(Relaxed)
    }
}

impl Account {
    pub fn held_bytes(&self) -> usize {
        self.held_bytes.load(Relaxed)
    }

    /// Its [`allowance`] in a budget of which `taken_bytes` of headroom are in use.
    pub(crate) fn allowance(&self, limit_bytes: usize, taken_bytes: usize) -> usize {
        let free = headroom_bytes(limit_bytes).saturating_sub(taken_bytes);
        allowance(
            free,
            self.held_bytes(),
            self.totals.held_bytes.load(Relaxed),
        )
    }

    pub(crate) fn take_headroom(
        self: &Arc<Self>,
        limit_bytes: usize,
        bytes: usize,
    ) -> Option<Charge> {
        let take = |taken| (bytes <= self.allowance(limit_bytes, taken)).then(|| taken + bytes);
        self.totals
            .headroom_bytes
            .try_update(Relaxed, Relaxed, take)
            .ok()?;
        let mut charge = Charge::new(Some(self), bytes);
        charge.headroom_bytes = bytes;
        Some(charge)
    }
}

impl Charge {
    pub(crate) const NONE: Self = Self {
        account: None,
        bytes: 0,
        headroom_bytes: 0,
    };

    pub fn new(account: Option<&Arc<Account>>, bytes: usize) -> Self {
        let mut charge = Self::NONE;
        charge.account = account.cloned();
        charge.resize(bytes);
        charge
    }

    pub fn account(&self) -> Option<&Arc<Account>> {
        self.account.as_ref()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn headroom_bytes(&self) -> usize {
        self.headroom_bytes
    }

    /// Headroom is returned first.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let Some(account) = self.account.as_ref().filter(|_| bytes != before) else {
            return;
        };
        for held in [&account.held_bytes, &account.totals.held_bytes] {
            held.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
        if let returned @ 1.. = before.saturating_sub(bytes).min(self.headroom_bytes) {
            self.headroom_bytes -= returned;
            account.totals.headroom_bytes.fetch_sub(returned, Relaxed);
            account.wake.notify_one();
        }
    }

    /// Takes over another charge of the same pool.
    pub(crate) fn merge(&mut self, mut other: Self) {
        if self.account.is_none() {
            std::mem::swap(self, &mut other);
        }
        self.headroom_bytes += std::mem::take(&mut other.headroom_bytes);
        self.resize(self.bytes + other.bytes);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[test]
fn only_unused_accounts_are_forgotten() {
    let accounts = Accounts::default();
    let _charge = Charge::new(Some(&accounts.of("kept")), 7);
    for number in 0..1_000 {
        accounts.of(&number.to_string());
    }
    assert!(accounts.users().by_name.len() < 20);
    assert_eq!(accounts.of("kept").held_bytes(), 7);
}
