//! A least-recently-used map bounded by the total weight of its values.

use lru::LruCache;

#[derive(Debug)]
pub(super) struct Lru<V> {
    max_weight: usize,
    weight: usize,
    entries: LruCache<u64, (V, usize)>,
}

impl<V: Clone> Lru<V> {
    pub(super) fn new(max_weight: usize) -> Self {
        Self {
            max_weight,
            weight: 0,
            entries: LruCache::unbounded(),
        }
    }

    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn get(&mut self, key: u64) -> Option<V> {
        self.entries.get(&key).map(|(value, _)| value.clone())
    }

    /// Returns the evicted values, so that the caller can drop them outside its lock.
    #[must_use]
    pub(super) fn put(&mut self, key: u64, value: V, weight: usize) -> Vec<V> {
        let mut evicted = Vec::from_iter(self.remove(key));
        self.weight += weight;
        self.entries.put(key, (value, weight));
        while self.weight > self.max_weight
            && let Some((_, (value, weight))) = self.entries.pop_lru()
        {
            self.weight -= weight;
            evicted.push(value);
        }
        evicted
    }

    pub(super) fn remove(&mut self, key: u64) -> Option<V> {
        let (value, weight) = self.entries.pop(&key)?;
        self.weight -= weight;
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn evicts_least_recently_used_entries(
            steps in proptest::collection::vec((0..3_u8, 0..8_u64, 0..5_usize), 0..100), max in 0..12_usize,
        ) {
            let mut lru = Lru::new(max);
            // Keys and weights, least recently used first.
            let mut expected: Vec<(u64, usize)> = Vec::new();
            for (step, key, weight) in steps {
                let at = expected.iter().position(|(k, _)| *k == key);
                let known = at.map(|at| expected.remove(at));
                match step {
                    0 => {
                        prop_assert_eq!(lru.get(key), known);
                        expected.extend(known);
                    }
                    1 => prop_assert_eq!(lru.remove(key), known),
                    _ => {
                        let mut gone: Vec<_> = known.into_iter().collect();
                        expected.push((key, weight));
                        while expected.iter().map(|(_, w)| w).sum::<usize>() > max {
                            gone.push(expected.remove(0));
                        }
                        prop_assert_eq!(lru.put(key, (key, weight), weight), gone);
                    }
                }
                prop_assert_eq!(lru.weight(), expected.iter().map(|(_, w)| w).sum::<usize>());
                prop_assert_eq!(lru.entries.len(), expected.len());
            }
        }
    }
}
