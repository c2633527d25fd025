//! Keeps one client from filling a queue that all clients share.
//!
//! A client enters its own lane before it joins the shared queue. However much it asks for, it then has
//! only a lane's width ahead of any other client.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

#[derive(Debug)]
pub struct Lanes {
    width: usize,
    /// The lanes in use, by the hash of their client, each with the number of its entries.
    open: Mutex<BTreeMap<u64, (Arc<Semaphore>, usize)>>,
}

/// A place in a lane. Dropping it lets the client's next waiter in.
#[derive(Debug)]
pub struct LaneEntry<'a> {
    lanes: &'a Lanes,
    key: u64,
    permit: Option<OwnedSemaphorePermit>,
}

impl Lanes {
    pub fn new(width: usize) -> Self {
        let open = Mutex::default();
        Self { width, open }
    }

    /// Waits until the client has fewer entries than a lane's width.
    pub async fn enter(&self, client: impl Hash) -> LaneEntry<'_> {
        let mut hasher = DefaultHasher::new();
        client.hash(&mut hasher);
        let key = hasher.finish();
        let lane = {
            let mut open = self.open.lock();
            let new = || (Arc::new(Semaphore::new(self.width)), 0);
            let (lane, entries) = open.entry(key).or_insert_with(new);
            *entries += 1;
            Arc::clone(lane)
        };
        // Before the wait, so that a cancelled one is counted out too.
        let mut entry = LaneEntry {
            lanes: self,
            key,
            permit: None,
        };
        entry.permit = lane.acquire_owned().await.ok();
        entry
    }
}

impl Drop for LaneEntry<'_> {
    fn drop(&mut self) {
        let mut open = self.lanes.open.lock();
        match open.get_mut(&self.key) {
            Some((_, entries)) if *entries > 1 => *entries -= 1,
            _ => drop(open.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn try_enter<'a>(lanes: &'a Lanes, client: &str) -> Option<LaneEntry<'a>> {
        tokio::select! {
            biased;
            entry = lanes.enter(client) => Some(entry),
            () = std::future::ready(()) => None,
        }
    }

    #[tokio::test]
    async fn a_full_lane_stops_only_its_client_and_an_empty_one_is_forgotten() {
        let lanes = Lanes::new(2);
        let mut entries = Vec::new();
        for client in ["flood", "flood", "flood", "other"] {
            entries.push(try_enter(&lanes, client).await);
        }
        let entered: Vec<_> = entries.iter().map(Option::is_some).collect();
        assert_eq!(entered, [true, true, false, true]);
        entries.remove(0);
        assert!(try_enter(&lanes, "flood").await.is_some());
        drop(entries);
        assert!(lanes.open.lock().is_empty());
    }
}
