//! Non-blocking log output: a full pipe on standard error must not stall the broker.

use std::io::{self, Write};
use std::panic::{self, AssertUnwindSafe, RefUnwindSafe, UnwindSafe};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder};

/// Lines queued before new ones are dropped.
const MAX_LINES: usize = 8192;

/// A log writer that never blocks or fails. Each write is one line.
#[derive(Debug, Default)]
pub struct LogLines(Mutex<Option<Queue>>);

impl UnwindSafe for LogLines {}
impl RefUnwindSafe for LogLines {}

#[derive(Debug)]
struct Queue {
    writer: NonBlocking,
    reported_drops: usize,
    on_flush: mpsc::Receiver<()>,
}

impl LogLines {
    /// Starts the thread that writes to `out`.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(out: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let (flushed, on_flush) = mpsc::sync_channel(1);
        let builder = NonBlockingBuilder::default()
            .buffered_lines_limit(MAX_LINES)
            .thread_name("sq-log");
        // tracing-appender panics if it cannot start its thread.
        let (writer, guard) =
            panic::catch_unwind(AssertUnwindSafe(|| builder.finish(Output(out, flushed))))
                .map_err(|_| io::Error::other("the log thread did not start"))?;
        // Dropping the guard of a full queue prints to standard output, which may block too.
        std::mem::forget(guard);
        let queue = Queue {
            writer,
            reported_drops: 0,
            on_flush,
        };
        Ok(Arc::new(Self(Mutex::new(Some(queue)))))
    }

    /// Queues a line, which ends with a line feed.
    pub fn push(&self, line: &[u8]) {
        let Some(queue) = &mut *self.0.lock() else {
            return;
        };
        let counter = queue.writer.error_counter();
        let dropped = counter.dropped_lines();
        let notice = match dropped - queue.reported_drops {
            0 => String::new(),
            lines => format!("sq: {lines} log lines dropped because the output was blocked\n"),
        };
        let _ = queue.writer.write_all(&[notice.as_bytes(), line].concat());
        if counter.dropped_lines() == dropped {
            queue.reported_drops = dropped;
        }
    }

    /// Waits up to a second for the queued lines to be written.
    pub fn finish(&self) {
        let Some(queue) = &mut *self.0.lock() else {
            return;
        };
        let _ = queue.on_flush.try_recv();
        let _ = queue.writer.write(&[]);
        let _ = queue.on_flush.recv_timeout(Duration::from_secs(1));
    }
}

impl Write for &LogLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Signals when it reaches the empty line that [`LogLines::finish`] queues.
struct Output<W>(W, mpsc::SyncSender<()>);

impl<W: Write> Write for Output<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write(line)
    }

    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        if line.is_empty() {
            let _ = self.1.try_send(());
        }
        self.0.write_all(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_blocked_output_drops_lines_and_reports_it() {
        let (reader, writer) = io::pipe().unwrap();
        let log = LogLines::start(writer).unwrap();
        for n in 0..3 * MAX_LINES {
            log.push(format!("{n:099}\n").as_bytes());
        }
        let lines = BufReader::new(reader).lines().take(3 * MAX_LINES);
        let mut lines = lines.inspect(|_| log.push(b"more\n"));
        assert!(lines.any(|line| line.unwrap().contains("log lines dropped")));
    }

    #[test]
    fn limits_match_the_manual() {
        crate::config::manual::assert_limit("Queued log lines", MAX_LINES);
    }
}
