//! Wakes an idle worker when the one that polls the sockets is blocked in a call.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::time::Instant;

/// Each poll costs a wake-up. A timer for each call would cost more.
const POLL_INTERVAL: Duration = Duration::from_millis(4);
const BLOCKED_AFTER: Duration = Duration::from_millis(1);

#[expect(
    clippy::disallowed_methods,
    reason = "threads take real time, whatever the broker's clock"
)]
pub(super) fn now() -> Instant {
    Instant::now()
}

/// Spawns an empty task.
pub(super) fn nudge(runtime: &Handle) {
    drop(runtime.spawn(std::future::ready(())));
}

/// Dropping it ends its thread.
pub(super) struct Watchdog(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    news: Condvar,
}

#[derive(Default)]
struct State {
    /// The start of the call that is under way.
    began: Option<Instant>,
    has_seen_call: bool,
    is_asleep: bool,
    is_stopped: bool,
}

/// A call that is under way.
pub(super) struct Watched<'a>(&'a Shared);

impl Watchdog {
    pub(super) fn start(runtime: Handle) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let own = Arc::clone(&shared);
        let builder = thread::Builder::new().name("sq-watchdog".to_owned());
        builder.spawn(move || own.run(&runtime))?;
        Ok(Self(shared))
    }

    /// Only one call is watched at a time.
    pub(super) fn watch(&self, began: Instant) -> Watched<'_> {
        let mut state = self.0.state.lock();
        (state.began, state.has_seen_call) = (Some(began), true);
        if std::mem::take(&mut state.is_asleep) {
            self.0.news.notify_one();
        }
        Watched(&self.0)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.0.state.lock().is_stopped = true;
        self.0.news.notify_one();
    }
}

impl Drop for Watched<'_> {
    fn drop(&mut self) {
        self.0.state.lock().began = None;
    }
}

impl Shared {
    fn run(&self, runtime: &Handle) {
        let mut state = self.state.lock();
        while !state.is_stopped {
            if (state.began).is_some_and(|at| now() >= at + BLOCKED_AFTER) {
                // After running this empty task, the worker parks and polls the sockets if no other does.
                nudge(runtime);
            }
            if std::mem::take(&mut state.has_seen_call) || state.began.is_some() {
                self.news.wait_for(&mut state, POLL_INTERVAL);
            } else {
                state.is_asleep = true;
                self.news.wait(&mut state);
            }
        }
    }
}
