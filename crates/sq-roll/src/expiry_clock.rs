//! The time by which stored data expires.
//!
//! The wall clock can jump, and one broker's can be wrong from the start. So each broker advances the
//! wall time of its start with the monotonic clock, and a cluster takes the median of those times.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant};

/// Unix time in milliseconds that no single wrong clock advances. Clones share the peers' readings.
#[derive(Clone, Debug)]
pub struct ExpiryClock(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    clock: Arc<dyn Clock>,
    started_at: Instant,
    started_ms: u64,
    /// The time of this process's start on each peer's clock.
    peers: Mutex<BTreeMap<u32, u64>>,
}

impl ExpiryClock {
    /// Starts from the current wall time.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self(Arc::new(Shared {
            started_at: clock.now(),
            started_ms: clock.wall_ms(),
            peers: Mutex::default(),
            clock,
        }))
    }

    /// The time without jumps. Of an even number of brokers, the earlier median counts.
    pub fn steady_ms(&self) -> u64 {
        self.median_ms(false)
    }

    fn median_ms(&self, is_later: bool) -> u64 {
        let mut starts: Vec<_> = self.0.peers.lock().values().copied().collect();
        let started_ms = if starts.is_empty() {
            self.0.started_ms
        } else {
            let median = starts.len().midpoint(is_later.into());
            starts.push(self.0.started_ms);
            *starts.select_nth_unstable(median).1
        };
        started_ms.saturating_add(self.elapsed_ms())
    }

    /// The earliest that it can be now. Compare stored times with this.
    pub fn earliest_ms(&self) -> u64 {
        self.steady_ms().min(self.0.clock.wall_ms())
    }

    /// The latest that it can be now. Store this as the time of an event.
    pub fn latest_ms(&self) -> u64 {
        self.median_ms(true).max(self.0.clock.wall_ms())
    }

    /// This broker's reading, for its peers.
    pub fn own_ms(&self) -> u64 {
        self.0.started_ms.saturating_add(self.elapsed_ms())
    }

    /// Records a peer's [`own_ms`](Self::own_ms). `None` forgets the peer.
    pub fn set_peer(&self, peer: u32, now_ms: Option<u64>) {
        let started_ms = now_ms.map(|ms| ms.saturating_sub(self.elapsed_ms()));
        let mut peers = self.0.peers.lock();
        match started_ms {
            Some(ms) => peers.insert(peer, ms),
            None => peers.remove(&peer),
        };
    }

    fn elapsed_ms(&self) -> u64 {
        let now = self.0.clock.now();
        let elapsed = now.saturating_duration_since(self.0.started_at);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sq_sim::VirtualClock;

    use super::*;

    #[test]
    fn jumps_and_a_minority_of_wrong_clocks_do_not_move_the_time() {
        let wall = VirtualClock::new();
        wall.set_wall_ms(5_000);
        let clock = ExpiryClock::new(Arc::new(wall.clone()));
        wall.advance(Duration::from_secs(1));
        for (wall_ms, bounds) in [(9_000, (6_000, 9_000)), (1_000, (1_000, 6_000))] {
            wall.set_wall_ms(wall_ms);
            assert_eq!((clock.earliest_ms(), clock.latest_ms()), bounds);
        }
        for (peer, now_ms, steady_ms) in [
            (1, Some(90_000), 6_000),
            (2, Some(2_000), 6_000),
            (1, Some(3_000), 3_000),
            (1, None, 2_000),
        ] {
            clock.set_peer(peer, now_ms);
            assert_eq!(clock.steady_ms(), steady_ms);
        }
        // Either of two clocks may be the wrong one, and a third can move the median to the later.
        assert_eq!(clock.latest_ms(), 6_000);
    }
}
