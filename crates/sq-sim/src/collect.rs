//! A way to fill a map that compiles faster.

use std::collections::BTreeMap;

/// `collect` compiles a sort for each place that fills a `BTreeMap`, while inserts compile once for each type of map.
pub trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Like `collect`, but slower for a large map.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}
