//! Decides which connections a broker keeps.
//!
//! A full broker makes room for a new connection by closing another one:
//!
//! 1. An idle one, of the same address or of one that has more connections.
//! 2. Otherwise any of the address that has the most, if it has far more than the new one's.
//!
//! So one address can use every slot that nobody else wants, but cannot keep others out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sq_config::Settings;
use sq_sim::Instant;
use tokio::task::AbortHandle;

/// The time without a request after which a connection gives way.
pub(super) const IDLE: Duration = Duration::from_secs(10);

/// Bound the work for one new connection.
const SEARCHED_ADDRESSES: usize = 8;
const SEARCHED_CONNECTIONS: usize = 64;

/// The states of a busy connection: a request is arriving, or responses may be pending.
const READING: u64 = u64::MAX;
const ANSWERING: u64 = READING - 1;

/// Since when a connection has had nothing to do.
#[derive(Debug)]
pub(crate) struct Activity {
    opened: Instant,
    /// Milliseconds after `opened`.
    idle_since: AtomicU64,
    /// The task that serves it.
    pub(crate) task: OnceLock<AbortHandle>,
}

impl Activity {
    pub(crate) fn new(now: Instant) -> Arc<Self> {
        Arc::new(Self {
            opened: now,
            idle_since: AtomicU64::new(0),
            task: OnceLock::new(),
        })
    }

    pub(crate) fn set_reading(&self) {
        self.idle_since.store(READING, Relaxed);
    }

    pub(crate) fn set_answering(&self) {
        self.idle_since.store(ANSWERING, Relaxed);
    }

    /// Records that no response is pending.
    pub(crate) fn settle(&self, now: impl FnOnce() -> Instant) {
        if self.idle_since.load(Relaxed) == ANSWERING {
            let ms = now().saturating_duration_since(self.opened).as_millis();
            self.idle_since.store(ms.try_into().unwrap_or(0), Relaxed);
        }
    }

    /// `None` while it is busy.
    fn idle_time(&self, now: Instant) -> Option<Duration> {
        let since = Some(self.idle_since.load(Relaxed)).filter(|ms| *ms < ANSWERING)?;
        Some(now.saturating_duration_since(self.opened + Duration::from_millis(since)))
    }
}

/// Why the broker closed a connection for a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Closure {
    #[error("connection refused: limits.max_connections is reached")]
    Full,
    #[error("connection refused: its address has reached limits.max_connections_per_ip")]
    AddressFull,
    #[error("connection refused: its address is over its connection_creation_rate")]
    AddressRate,
    #[error("connection closed to make room for another: limits.max_connections is reached")]
    Displaced,
}

impl Closure {
    pub(crate) const ALL: [Self; 4] = [
        Self::Full,
        Self::AddressFull,
        Self::AddressRate,
        Self::Displaced,
    ];

    /// For metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Full => "max_connections",
            Self::AddressFull => "per_ip",
            Self::AddressRate => "rate",
            Self::Displaced => "displaced",
        }
    }
}

/// A connection's address and number.
pub(super) type SlotId = (IpAddr, u64);

#[derive(Debug, Default)]
struct Address {
    connections: BTreeMap<u64, Arc<Activity>>,
    /// Where the next search begins.
    cursor: u64,
}

#[derive(Debug, Default)]
pub(super) struct Connections {
    addresses: BTreeMap<IpAddr, Address>,
    by_count: BTreeSet<(usize, IpAddr)>,
    total: usize,
    last_number: u64,
}

impl Connections {
    /// Returns the connection that must be closed before one from `address` is [added](Self::add).
    pub(super) fn make_room(
        &mut self,
        address: IpAddr,
        settings: &Settings,
        now: Instant,
    ) -> Result<Option<SlotId>, Closure> {
        let own = self
            .addresses
            .get(&address)
            .map_or(0, |a| a.connections.len());
        if own >= settings.connections.limit_of(address) {
            return Err(Closure::AddressFull);
        }
        if self.total < settings.config.limits.max_connections {
            return Ok(None);
        }
        let larger = self.largest().take_while(|(_, count)| *count > own);
        let mut candidates: Vec<_> = larger.take(SEARCHED_ADDRESSES).collect();
        candidates.push((address, own));
        let mut fallback = None;
        for (other, count) in candidates {
            let Some((number, idle_time)) = self.idlest(other, now) else {
                continue;
            };
            if idle_time >= Some(IDLE) {
                return Ok(Some((other, number)));
            }
            // The margin keeps two busy addresses from taking turns.
            fallback = fallback.or((count > 2 * (own + 1)).then_some((other, number)));
        }
        fallback.map(Some).ok_or(Closure::Full)
    }

    /// The connection that has been idle the longest, among the next few.
    fn idlest(&mut self, address: IpAddr, now: Instant) -> Option<(u64, Option<Duration>)> {
        let Address {
            connections,
            cursor,
        } = self.addresses.get_mut(&address)?;
        let next = connections
            .range(*cursor..)
            .chain(connections.range(..*cursor));
        let times = next.take(SEARCHED_CONNECTIONS).map(|(number, activity)| {
            *cursor = number + 1;
            (*number, activity.idle_time(now))
        });
        times.max_by_key(|(_, time)| *time)
    }

    pub(super) fn add(&mut self, address: IpAddr, activity: Arc<Activity>) -> SlotId {
        self.last_number += 1;
        let number = self.last_number;
        self.edit(address, |all| all.insert(number, activity));
        (address, number)
    }

    pub(super) fn remove(&mut self, (address, number): SlotId) -> Option<Arc<Activity>> {
        self.edit(address, |all| all.remove(&number))
    }

    fn edit<T>(
        &mut self,
        address: IpAddr,
        edit: impl FnOnce(&mut BTreeMap<u64, Arc<Activity>>) -> T,
    ) -> T {
        let connections = &mut self.addresses.entry(address).or_default().connections;
        let before = connections.len();
        let output = edit(connections);
        let after = connections.len();
        self.total = self.total + after - before;
        self.by_count.remove(&(before, address));
        if after == 0 {
            self.addresses.remove(&address);
        } else {
            self.by_count.insert((after, address));
        }
        output
    }

    /// The addresses and their numbers of connections, the largest first.
    pub(super) fn largest(&self) -> impl Iterator<Item = (IpAddr, usize)> {
        self.by_count.iter().rev().map(|(count, ip)| (*ip, *count))
    }
}
