//! Limits how many replicas are created at once.
//!
//! A leader evicts a follower that stays silent. Hundreds of concurrent creations would all finish late,
//! and in a single queue one leader's burst would hold up every answer to the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sq_meta::BrokerId;
use tokio::sync::Semaphore;

const RUNNING: usize = 16;
/// One leader's creations that run or wait in the shared queue.
const PER_LEADER: usize = 8;

#[derive(Debug)]
pub(super) struct Throttle {
    leaders: Mutex<BTreeMap<BrokerId, Arc<Semaphore>>>,
    running: Semaphore,
}

impl Throttle {
    pub(super) fn new() -> Self {
        Self {
            leaders: Mutex::default(),
            running: Semaphore::new(RUNNING),
        }
    }

    /// Waits for a permit to give a staged replica its files.
    pub(super) async fn acquire_for_unstaging(&self) -> impl Send {
        self.running.acquire().await
    }

    /// Waits for a permit to create one replica for `leader`.
    pub(super) async fn acquire(&self, leader: BrokerId) -> impl Send {
        let new = || Arc::new(Semaphore::new(PER_LEADER));
        let own = Arc::clone(self.leaders.lock().entry(leader).or_insert_with(new));
        (own.acquire_owned().await, self.running.acquire().await)
    }
}
