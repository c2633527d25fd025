//! Finds a group's own fetches of a partition.
//!
//! A fetch names no group, so it is matched by client id and host. Several applications may share both. The one that is
//! furthest behind is then taken, so that another's progress hides no lag.

use super::facts::Fetch;

/// A consumer that reads on asks for each partition far more often.
const ACTIVE_MS: u64 = 10_000;

impl Fetch {
    /// Whether the consumer still asks for the partition, or would without its quota.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_active() || self.is_throttled
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_open && self.at.idle_ms < ACTIVE_MS
    }
}

/// Chooses among the fetches that may be the group's.
pub(super) fn choose<'a>(
    candidates: impl Iterator<Item = &'a Fetch> + Clone,
    committed: Option<u64>,
) -> Option<&'a Fetch> {
    let next = |fetch: &&Fetch| fetch.at.next;
    if let Some(committed) = committed {
        // Also a paused one, which still has its records to work on.
        let open = candidates.filter(|fetch| fetch.is_open && fetch.at.next >= committed);
        return open.min_by_key(next);
    }
    // Without a commit, nothing else rules out the partition's former owners.
    let active = candidates.clone().filter(|fetch| fetch.is_active());
    (active.min_by_key(next)).or_else(|| candidates.min_by_key(|fetch| fetch.at.idle_ms))
}
