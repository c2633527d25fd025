//! Collects one run's log lines, stamped with virtual time, and its panics.

use std::cell::{Cell, RefCell};
use std::io::{self, Write};
use std::time::Duration;

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static LINES: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

struct Lines;

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        LINES.with_borrow_mut(|lines| {
            write!(lines, "{:8.3} ", now().as_secs_f64())?;
            lines.write(line)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn install(filter: &str) {
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .without_time()
        .with_ansi(false)
        .with_writer(|| Lines)
        .init();
    std::panic::set_hook(Box::new(|info| {
        PANIC.with_borrow_mut(|first| {
            first.get_or_insert_with(|| info.to_string());
        });
    }));
}

pub(crate) fn now() -> Duration {
    NOW.get()
}

pub(crate) fn set_now(now: Duration) {
    NOW.set(now);
}

/// The log and the first panic since the last call.
pub(crate) fn take() -> (String, Option<String>) {
    set_now(Duration::ZERO);
    (
        String::from_utf8_lossy(&LINES.take()).into_owned(),
        PANIC.take(),
    )
}
