//! Tells when the requests that found a topic writable have ended, after it has begun to refuse them.

use std::sync::{Arc, Weak};

use sq_meta::TopicId;

use super::{TopicMap, Topics};

/// Held by a request from when it looks up its topics until it has its results.
#[derive(Debug)]
pub(crate) struct WriteGuard {
    _generation: Option<Arc<()>>,
}

/// A generation of requests ends whenever a topic becomes read-only. The map has a weak reference to its own.
#[derive(Debug, Default)]
pub(super) struct Generations {
    current: Arc<()>,
    earlier: Vec<Weak<()>>,
}

impl Topics {
    /// Like [`current`](Self::current), for a request that may write.
    pub(crate) fn begin_write(&self) -> (Arc<TopicMap>, WriteGuard) {
        // The generation outlives its map's time as the current one, which cannot end under this lock.
        let current = self.current.read();
        let guard = WriteGuard {
            _generation: current.generation.upgrade(),
        };
        (Arc::clone(&current), guard)
    }

    /// Edits the map, and begins a generation of requests that see the change.
    pub(super) fn edit_and_fence(&self, change: impl FnOnce(&mut TopicMap)) {
        let (generations, next) = (&mut *self.generations.lock(), Arc::new(()));
        self.edit(|map| {
            change(map);
            map.generation = Arc::downgrade(&next);
        });
        let last = Arc::downgrade(&std::mem::replace(&mut generations.current, next));
        generations.earlier.push(last);
        generations.earlier.retain(|each| each.strong_count() > 0);
    }

    /// Whether the topic refuses producers, and no request that it accepted is still under way here.
    pub(crate) fn has_no_writes(&self, id: TopicId) -> bool {
        let generations = self.generations.lock();
        self.current().by_id(id).is_some_and(|t| t.mirror.is_some())
            && generations
                .earlier
                .iter()
                .all(|each| each.strong_count() == 0)
    }
}
