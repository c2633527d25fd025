//! Tells when the requests that found a topic writable have ended, after it has begun to refuse them.

use std::sync::{Arc, Weak};

use sq_meta::TopicId;

use super::Topics;

/// Held by a request from before it looks up its topics until it has its results.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteGuard(Arc<()>);

#[derive(Debug, Default)]
pub(super) struct Writes {
    current: WriteGuard,
    /// The guards from before a topic became read-only.
    earlier: Vec<Weak<()>>,
}

impl Topics {
    pub(crate) fn begin_write(&self) -> WriteGuard {
        self.writes.lock().current.clone()
    }

    /// Runs a change of the map that makes a topic read-only. A request with a later guard sees it.
    pub(super) fn end_writes(&self, change: impl FnOnce()) {
        let writes = &mut *self.writes.lock();
        change();
        let guard = Arc::downgrade(&std::mem::take(&mut writes.current).0);
        writes.earlier.push(guard);
        writes.earlier.retain(|guard| guard.strong_count() > 0);
    }

    /// Whether the topic refuses producers, and no request that it accepted is still under way here.
    pub(crate) fn has_no_writes(&self, id: TopicId) -> bool {
        let writes = self.writes.lock();
        self.current().by_id(id).is_some_and(|t| t.mirror.is_some())
            && writes.earlier.iter().all(|guard| guard.strong_count() == 0)
    }
}
