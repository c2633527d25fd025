//! A bounded map of what connections share. An entry outlives its connections, so that reconnecting
//! changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sq_sim::Instant;

/// A sweep visits every entry.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Registry<K, V> {
    entries: BTreeMap<K, Arc<V>>,
    capacity: usize,
    /// The key of the entry that a new key shares, once the capacity is reached.
    shared: fn(K) -> K,
    /// Whether an entry without connections may go.
    is_idle: fn(&V, Instant) -> bool,
    swept_at: Option<Instant>,
}

impl<K: Ord, V> Registry<K, V> {
    pub(super) fn new(
        capacity: usize,
        shared: fn(K) -> K,
        is_idle: fn(&V, Instant) -> bool,
    ) -> Self {
        Self {
            entries: BTreeMap::new(),
            capacity,
            shared,
            is_idle,
            swept_at: None,
        }
    }

    pub(super) fn get(&mut self, mut key: K, now: Instant, new: impl FnOnce() -> V) -> Arc<V> {
        self.sweep(now);
        if self.entries.len() >= self.capacity && !self.entries.contains_key(&key) {
            key = (self.shared)(key);
        }
        Arc::clone(self.entries.entry(key).or_insert_with(|| Arc::new(new())))
    }

    pub(super) fn all(&mut self, now: Instant) -> impl Iterator<Item = (&K, &Arc<V>)> {
        self.sweep(now);
        self.entries.iter()
    }

    fn sweep(&mut self, now: Instant) {
        if self.swept_at.is_none_or(|at| now >= at + SWEEP_INTERVAL) {
            self.swept_at = Some(now);
            let is_idle = self.is_idle;
            self.entries
                .retain(|_, entry| Arc::strong_count(entry) > 1 || !is_idle(entry, now));
        }
    }
}
