//! What a session's connections say about its member: whether it is there, and what the broker did to it.
//!
//! A lock measures the member's own time, so queues add the time for which the broker held the member back.
//!
//! Rules:
//! - Only the member's own time and acts end a delivery, because deliveries are limited. A new wait or closure in the
//!   broker must be noted here.
//!   Checked by `only_a_connection_that_the_client_closed_uses_up_a_delivery` and
//!   `a_throttled_worker_has_its_whole_lock_duration`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sq_sim::{Clock, Instant};
use tokio::sync::Notify;

/// How long a member may be without a connection before it counts as absent.
pub(super) const RECONNECT_TIME: Duration = Duration::from_secs(1);

/// A client that gets no response for this long may give up its connection, so such a wait is an interruption.
pub(super) const LONG_WAIT_MS: u64 = 5_000;

pub(crate) struct Presence {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// Signals the end of a connection.
    pub(super) disconnected: Notify,
}

struct State {
    connections: usize,
    disconnected_at: Instant,
    interruptions: u64,
    pauses: usize,
    throttled_until: Instant,
    /// The time for which the member was paused or throttled, up to `counted_to`.
    delay: Duration,
    counted_to: Instant,
}

#[derive(Clone, Copy)]
pub(super) struct Report {
    /// These two are totals since the session began.
    pub(super) delay_ms: u64,
    pub(super) interruptions: u64,
    pub(super) is_connected: bool,
    pub(super) is_absent: bool,
}

/// Stops the time of a session's locks until it is dropped.
pub(crate) struct Pause {
    presence: Arc<Presence>,
    began: Instant,
}

impl Presence {
    pub(super) fn new(clock: &Arc<dyn Clock>) -> Arc<Self> {
        let now = clock.now();
        Arc::new(Self {
            clock: Arc::clone(clock),
            state: Mutex::new(State {
                connections: 0,
                disconnected_at: now,
                interruptions: 0,
                pauses: 0,
                throttled_until: now,
                delay: Duration::ZERO,
                counted_to: now,
            }),
            disconnected: Notify::new(),
        })
    }

    fn update<T>(&self, change: impl FnOnce(&mut State, Instant) -> T) -> T {
        let state = &mut *self.state.lock();
        let now = self.clock.now();
        let delayed_to = if state.pauses > 0 {
            now
        } else {
            state.throttled_until.min(now)
        };
        state.delay += delayed_to.saturating_duration_since(state.counted_to);
        state.counted_to = now;
        change(state, now)
    }

    pub(super) fn report(&self) -> Report {
        self.update(|state, now| Report {
            delay_ms: state.delay.as_millis().try_into().unwrap_or(u64::MAX),
            interruptions: state.interruptions,
            is_connected: state.connections > 0,
            is_absent: state.connections == 0 && now >= state.disconnected_at + RECONNECT_TIME,
        })
    }

    pub(super) fn connect(&self) {
        self.update(|state, _| state.connections += 1);
    }

    pub(super) fn disconnect(&self, is_by_broker: bool) {
        self.update(|state, now| {
            state.connections -= 1;
            state.disconnected_at = now;
            state.interruptions += u64::from(is_by_broker);
        });
        self.disconnected.notify_one();
    }

    /// The member was told to send nothing for this long.
    pub(super) fn throttle(&self, time: Duration) {
        self.update(|state, now| state.throttled_until = state.throttled_until.max(now + time));
    }

    pub(crate) fn pause(self: &Arc<Self>) -> Pause {
        self.update(|state, began| {
            state.pauses += 1;
            let presence = Arc::clone(self);
            Pause { presence, began }
        })
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.presence.update(|state, now| {
            state.pauses -= 1;
            let is_long = now >= self.began + Duration::from_millis(LONG_WAIT_MS);
            state.interruptions += u64::from(is_long);
        });
    }
}
