//! The time axis of all samples and windows, and waits that Ctrl-C ends.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result};
use sq_sim::Instant;

use crate::interrupt;
use crate::librdkafka::CLIENT_TIMEOUT;
use crate::time::{now, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A span of [`seconds`].
pub(super) type Window = Range<f64>;

/// The seconds since this process first asked.
pub(super) fn seconds() -> f64 {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(now);
    let origin = *ORIGIN;
    now().duration_since(origin).as_secs_f64()
}

pub(super) fn length(window: &Window) -> f64 {
    window.end - window.start
}

pub(super) fn pause(duration: Duration) -> Result<()> {
    wait_for(duration, || Ok(false)).map(drop)
}

/// Returns whether the condition came true within the limit.
pub(super) fn wait_for(limit: Duration, mut is_met: impl FnMut() -> Result<bool>) -> Result<bool> {
    let deadline = now() + limit;
    while !is_met()? {
        interrupt::check()?;
        if now() >= deadline {
            return Ok(false);
        }
        sleep(POLL_INTERVAL.min(deadline.saturating_duration_since(now())));
    }
    Ok(true)
}

/// Repeats a step until it succeeds, and returns its last error after a minute.
pub(super) fn persist<T>(goal: &str, mut step: impl FnMut() -> Result<T>) -> Result<T> {
    let mut result = step();
    if result.is_err() {
        wait_for(CLIENT_TIMEOUT, || {
            result = step();
            Ok(result.is_ok())
        })?;
    }
    result.with_context(|| format!("cannot {goal}"))
}
