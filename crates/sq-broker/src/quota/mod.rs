//! Quotas (KIP-13, KIP-124, KIP-599, KIP-612), connection limits, and the use that they apply to.
//!
//! The metadata has the rates. Each broker keeps its own balances, in memory.
//!
//! 1. A **connection** has a [`Meter`] for its user and client id, which names its balances.
//! 2. A request waits while a balance is in debt, before its body is read. Then it is charged, at
//!    whatever size: no batch is refused for a quota. A fetch waits and is charged in its handler.
//! 3. The response leaves at once, and tells the **client** how long the debt will last (KIP-219).
//!
//! Invariant: a waiting request holds no memory that other connections share.

mod balance;
mod bucket;
mod connections;
mod entity;
mod logins;
mod meter;
mod registry;
mod slots;
mod steady;
#[cfg(test)]
mod tests;
mod usage;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_config::{QuotaKind, Settings};
use sq_meta::{MetaState, Overrides, TableVersion};
use sq_security::Principal;
use sq_sim::Clock;
use sq_util::quote::quote;
use sq_util::work_timer::WorkTimer;
use tokio::sync::watch;

pub(crate) use balance::Balance;
use bucket::Bucket;
pub(crate) use connections::Closure;
use entity::BucketKey;
pub(crate) use logins::{Stage, oldest_of_largest};
pub(crate) use meter::Meter;
use registry::Registry;
pub(crate) use slots::Slot;
use slots::Slots;
use usage::Usage;
pub(crate) use usage::{Amounts, ClientReport};

/// Beyond these, a user's further client ids share a balance, or a row of the reports.
const MAX_BUCKETS: usize = 100_000;
const MAX_CLIENTS: usize = 10_000;

/// A connection that would have to wait longer for its address's rate is closed.
const CONNECTION_WAIT: Duration = Duration::from_secs(1);

type Clients = Registry<(String, Option<String>), Mutex<Usage>>;

#[derive(Debug)]
pub(crate) struct Quotas {
    state: watch::Receiver<Arc<MetaState>>,
    clock: Arc<dyn Clock>,
    version: Mutex<TableVersion>,
    /// Outdates all meters.
    changes: watch::Sender<()>,
    buckets: Mutex<Registry<BucketKey, Bucket>>,
    clients: Mutex<Clients>,
    slots: Arc<Slots>,
}

impl Quotas {
    pub(crate) fn new(state: watch::Receiver<Arc<MetaState>>, clock: Arc<dyn Clock>) -> Arc<Self> {
        let version = state.borrow().overrides().quotas_version();
        let is_paid = |bucket: &Bucket, now| bucket.balance.lock().is_full(now);
        let is_gone = |usage: &Mutex<Usage>, now| usage.lock().is_idle(now);
        Arc::new(Self {
            state,
            slots: Slots::new(Arc::clone(&clock)),
            clock,
            version: Mutex::new(version),
            changes: watch::Sender::default(),
            buckets: Mutex::new(Registry::new(MAX_BUCKETS, BucketKey::shared, is_paid)),
            clients: Mutex::new(Registry::new(
                MAX_CLIENTS,
                |(user, _)| (user, None),
                is_gone,
            )),
        })
    }

    /// Takes in the current metadata.
    pub(crate) fn refresh(&self) {
        let mut seen = self.version.lock();
        let version = self.state.borrow().overrides().quotas_version();
        if *seen != version {
            *seen = version;
            self.changes.send_replace(());
        }
    }

    fn bucket(&self, find: impl FnOnce(&Overrides) -> Option<BucketKey>) -> Option<Arc<Bucket>> {
        let key = {
            let state = self.state.borrow();
            find(Some(state.overrides()).filter(|all| !all.quotas().is_empty())?)?
        };
        let (now, per_second) = (self.clock.now(), key.per_second());
        let new = || Bucket::new(per_second, now);
        Some(self.buckets.lock().get(key, now, new))
    }

    pub(crate) fn meter(&self, principal: &Principal, client_id: &[u8]) -> Arc<Meter> {
        // First, so that a change during the lookups outdates the meter.
        let changes = self.changes.subscribe();
        let (principal, now) = (principal.as_str(), self.clock.now());
        let user = principal.strip_prefix("User:").unwrap_or(principal);
        let id = String::from_utf8_lossy(client_id);
        let buckets = QuotaKind::OF_CLIENTS
            .map(|kind| self.bucket(|all| BucketKey::of_client(all, kind, (user, &id))));
        let [_, _, request_time, _] = &buckets;
        let timer = request_time
            .as_ref()
            .map(|_| WorkTimer::new(Arc::clone(&self.clock)));
        let (key, new) = ((quote(user), Some(quote(&id))), || Usage::new(now).into());
        Arc::new(Meter {
            client_id: client_id.into(),
            buckets,
            usage: self.clients.lock().get(key, now, new),
            timer,
            changes,
            throttled_until: Mutex::new(now),
            created_at: now,
            pacing: Mutex::new(steady::Pacing::new(now)),
            expected_fetch_bytes: 0.into(),
            clock: Arc::clone(&self.clock),
        })
    }

    /// The clients that have a connection, or had one lately.
    pub(crate) fn clients(&self) -> Vec<ClientReport> {
        let (now, mut clients) = (self.clock.now(), self.clients.lock());
        let reports = clients
            .all(now)
            .map(|(key, usage)| usage.lock().report(key, now));
        reports.collect()
    }
}

/// Connections.
impl Quotas {
    /// Finds a place for a new connection, if need be by closing one that has not logged in.
    pub(crate) fn open(&self, address: IpAddr, stage: Stage, settings: &Settings) -> Option<Slot> {
        let (address, now) = (address.to_canonical(), self.clock.now());
        let rate = self.bucket(|all| BucketKey::of_address(all, address));
        let delay = rate.as_ref().map_or(Duration::ZERO, |rate| rate.debt(now));
        if delay > CONNECTION_WAIT {
            self.slots.count(Closure::AddressRate, address);
            return None;
        }
        let mut slot = self.slots.open(address, stage, settings)?;
        rate.inspect(|rate| rate.charge(1.0, now));
        slot.delay = delay;
        Some(slot)
    }

    /// How many connections were closed for a reason.
    pub(crate) fn closures(&self, closure: Closure) -> u64 {
        self.slots.closures(closure)
    }

    /// The number of connections by the name and version of their client library.
    pub(crate) fn software(&self) -> std::collections::BTreeMap<[String; 2], u64> {
        self.slots.software()
    }

    /// The addresses with the most connections.
    pub(crate) fn addresses(&self, limit: usize) -> Vec<(IpAddr, usize)> {
        self.slots.addresses().into_iter().take(limit).collect()
    }
}
