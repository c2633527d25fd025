//! Write stalls and pacing of successor preparation.

use std::time::Duration;

use async_trait::async_trait;
use sq_sim::FileSystem;
use sq_storage::Pace;

use super::shared::{Core, DriverState, Shared};
use crate::State;

/// Why appends wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stall {
    /// The segment is at its hard limit.
    Full,
    /// The segment accepts no more writes.
    Ended,
}

impl<F: FileSystem> Shared<F> {
    /// Waits for the stall to end. Returns `false` on giving up.
    pub(super) async fn wait(&self, stall: Stall) -> bool {
        let began = self.node.now();
        loop {
            let relief = self.relief.notified();
            {
                let mut core = self.core.lock();
                let is_relieved = stall.is_over(&core);
                if is_relieved || self.gives_up(&mut core) {
                    let waited = self.node.now().saturating_sub(began);
                    let is_switching = core.switch.is_some();
                    core.history.waited(waited, is_switching);
                    return is_relieved;
                }
                self.wake_driver_in_time(&core);
            }
            relief.await;
        }
    }

    /// Whether the stall timed out, the log closed or the driver stopped.
    fn gives_up(&self, core: &mut Core<F>) -> bool {
        let now = self.node.now();
        let since = *core.stalled_since.get_or_insert(now);
        core.is_closed
            || core.driver == DriverState::Gone
            || now.saturating_sub(since) >= self.settings.longest_wait
    }
}

/// The longest pause in a preparation. An append that overlaps a chunk is slower, but hundreds run undisturbed between
/// two chunks.
const LONGEST_PAUSE: Duration = Duration::from_millis(40);

/// The shortest pause, which is the timer resolution.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

/// Pauses may use one part in this many of the time left. The slack is twice the unpaced preparation time, and the
/// write rate may rise.
const PART_IN_PAUSES: u32 = 4;

/// The pause between `pieces` chunks if the successor is needed in `left`, or `None` if there is no time to pause.
fn pause(left: Duration, pieces: u64) -> Option<Duration> {
    let pieces = u32::try_from(pieces.max(1)).unwrap_or(u32::MAX);
    let pause = left / PART_IN_PAUSES / pieces;
    (pause >= SHORTEST_PAUSE).then_some(pause.min(LONGEST_PAUSE))
}

#[async_trait]
impl<F: FileSystem> Pace for Shared<F> {
    /// Ends early if the successor is needed or another log is waiting for a permit.
    async fn pause(&self, pieces: u64) {
        let hurry = self.hurry.notified();
        let due = self.due(&self.core.lock());
        let began = self.node.now();
        let Some(pause) = pause(due.saturating_sub(began), pieces) else {
            return;
        };
        tokio::select! {
            biased;
            () = hurry => {}
            () = self.node.crowded() => {}
            () = self.node.clock().sleep(pause) => {}
        }
        self.core.lock().paused += self.node.now().saturating_sub(began);
    }
}

impl Stall {
    fn is_over<F: FileSystem>(self, core: &Core<F>) -> bool {
        core.switch.is_some()
            || match (self, core.roll.state()) {
                (_, State::Stopped) => true,
                (Self::Full, state) => state != State::Backpressure,
                (Self::Ended, _) => false,
            }
    }
}
