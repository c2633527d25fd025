//! Decides which admitted connection a full broker closes for another.
//!
//! 1. An idle one, of the same address or of one that has more connections.
//! 2. Otherwise any of the address, or else the user, that has the most, if it has far more than the new one's.
//!
//! So one address or user can have every slot that nobody else wants, but cannot keep others out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sq_sim::Instant;
use tokio::task::AbortHandle;

/// The time without a request after which a connection gives way.
pub(super) const IDLE: Duration = Duration::from_secs(10);

/// Bound the work for one new connection.
const SEARCHED_OWNERS: usize = 8;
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
    /// The name and version of its client library.
    pub(crate) software: OnceLock<Box<[String; 2]>>,
}

impl Activity {
    pub(crate) fn new(now: Instant) -> Arc<Self> {
        Arc::new(Self {
            opened: now,
            idle_since: AtomicU64::new(0),
            task: OnceLock::new(),
            software: OnceLock::new(),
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
    pub(super) fn idle_time(&self, now: Instant) -> Option<Duration> {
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

#[derive(Debug, Default)]
struct Owner {
    connections: BTreeMap<u64, Arc<Activity>>,
    /// Where the next search begins.
    cursor: u64,
}

/// The numbers of connections, by their address or their user.
#[derive(Debug)]
pub(super) struct Connections<K> {
    owners: BTreeMap<K, Owner>,
    by_count: BTreeSet<(usize, K)>,
    total: usize,
}

impl<K> Default for Connections<K> {
    fn default() -> Self {
        Self {
            owners: BTreeMap::new(),
            by_count: BTreeSet::new(),
            total: 0,
        }
    }
}

impl<K: Clone + Ord> Connections<K> {
    pub(super) fn len(&self) -> usize {
        self.total
    }

    pub(super) fn count(&self, owner: &K) -> usize {
        self.owners.get(owner).map_or(0, |o| o.connections.len())
    }

    /// An idle connection of `owner`, or of one that has more.
    pub(super) fn idle(&mut self, owner: &K, now: Instant) -> Option<u64> {
        let own = self.count(owner);
        let larger = self.largest().take_while(|(_, count)| *count > own);
        let larger = larger.take(SEARCHED_OWNERS).map(|(other, _)| other);
        let candidates: Vec<_> = larger.chain([owner]).cloned().collect();
        candidates.iter().find_map(|other| {
            let (number, idle_time) = self.idlest(other, now)?;
            (idle_time >= Some(IDLE)).then_some(number)
        })
    }

    /// A connection of the owner that has the most, if it has far more than `owner`.
    pub(super) fn surplus(&mut self, owner: &K, now: Instant) -> Option<u64> {
        let (count, other) = self.by_count.last()?.clone();
        // The margin keeps two busy owners from taking turns.
        if count <= 2 * (self.count(owner) + 1) {
            return None;
        }
        self.idlest(&other, now).map(|(number, _)| number)
    }

    /// The connection that has been idle the longest, among the next few.
    fn idlest(&mut self, owner: &K, now: Instant) -> Option<(u64, Option<Duration>)> {
        let Owner {
            connections,
            cursor,
        } = self.owners.get_mut(owner)?;
        let next = connections
            .range(*cursor..)
            .chain(connections.range(..*cursor));
        let times = next.take(SEARCHED_CONNECTIONS).map(|(number, activity)| {
            *cursor = number + 1;
            (*number, activity.idle_time(now))
        });
        times.max_by_key(|(_, time)| *time)
    }

    pub(super) fn insert(&mut self, owner: &K, number: u64, activity: &Arc<Activity>) {
        self.edit(owner, |all| drop(all.insert(number, Arc::clone(activity))));
    }

    pub(super) fn remove(&mut self, owner: &K, number: u64) {
        self.edit(owner, |all| drop(all.remove(&number)));
    }

    fn edit(&mut self, owner: &K, edit: impl FnOnce(&mut BTreeMap<u64, Arc<Activity>>)) {
        let connections = &mut self.owners.entry(owner.clone()).or_default().connections;
        let before = connections.len();
        edit(connections);
        let after = connections.len();
        self.total = self.total + after - before;
        self.by_count.remove(&(before, owner.clone()));
        if after == 0 {
            self.owners.remove(owner);
        } else {
            self.by_count.insert((after, owner.clone()));
        }
    }

    /// The owners and their numbers of connections, the largest first.
    pub(super) fn largest(&self) -> impl Iterator<Item = (&K, usize)> {
        self.by_count.iter().rev().map(|(count, key)| (key, *count))
    }
}
