//! Logs with virtual timestamps, so that two runs of a seed print the same bytes.

use std::cell::Cell;
use std::fmt;
use std::time::Duration;

use tracing_subscriber::fmt::format::Writer;

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

pub(crate) fn install(filter: &str) {
    let timer: fn(&mut Writer<'_>) -> fmt::Result =
        |out| write!(out, "{:8.3}", now().as_secs_f64());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(timer)
        .with_ansi(false)
        .init();
}

pub(crate) fn now() -> Duration {
    NOW.get()
}

pub(crate) fn set_now(now: Duration) {
    NOW.set(now);
}
