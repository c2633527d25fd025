//! Detects a burst of new replicas that were not prepared, as after a broker's failure.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant};

const WINDOW: Duration = Duration::from_secs(1);
/// A burst is over after this long without an excess replica. Clients retry within that time.
const QUIET: Duration = Duration::from_secs(2);
/// Background work yields to one burst for at most this long.
const LONGEST_YIELD: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Burst {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    window_end: Instant,
    /// The new replicas in this window and in the one before.
    count: u32,
    previous: u32,
    began: Instant,
    ends: Instant,
}

impl Burst {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let now = clock.now();
        let state = State {
            window_end: now,
            count: 0,
            previous: 0,
            began: now,
            ends: now,
        };
        Self {
            clock,
            state: Mutex::new(state),
        }
    }

    /// Counts a new replica. Those that come faster than `per_second` are a burst.
    pub(super) fn record(&self, per_second: u32) {
        let (now, state) = (self.clock.now(), &mut *self.state.lock());
        if now >= state.window_end {
            let is_adjacent = now < state.window_end + WINDOW;
            state.previous = if is_adjacent { state.count } else { 0 };
            (state.window_end, state.count) = (now + WINDOW, 0);
        }
        state.count += 1;
        if state.count.max(state.previous) > per_second {
            if now >= state.ends {
                state.began = now;
            }
            state.ends = now + QUIET;
        }
    }

    /// How much longer background work should leave the disk to the burst.
    pub(super) fn remaining(&self) -> Duration {
        let state = self.state.lock();
        let end = state.ends.min(state.began + LONGEST_YIELD);
        end.saturating_duration_since(self.clock.now())
    }
}
