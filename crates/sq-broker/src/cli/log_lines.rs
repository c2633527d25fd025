//! Non-blocking log output: a full pipe on standard error must not stall the broker.

use std::io::{self, Write};
use std::panic::{self, AssertUnwindSafe};
use std::sync::{Arc, mpsc};
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use sq_sim::{Clock, SystemClock};
use sq_util::words::with_command_name;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder};

/// Lines queued before new ones are dropped.
const MAX_LINES: usize = 8192;

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl LogFormat {
    /// Formats a line that did not come from `tracing`.
    fn wrap(self, level: &str, line: &[u8]) -> Vec<u8> {
        if self == Self::Text {
            return line.to_vec();
        }
        let now = UNIX_EPOCH + Duration::from_millis(SystemClock.wall_ms());
        let object = serde_json::json!({
            "timestamp": humantime::format_rfc3339_micros(now).to_string(),
            "level": level,
            "fields": { "message": String::from_utf8_lossy(line).trim_end() },
            "target": "sq",
        });
        format!("{object}\n").into_bytes()
    }
}

/// A log writer that never blocks or fails. Each write is one line.
#[derive(Debug, Default)]
pub struct LogLines(Mutex<Option<Queue>>, LogFormat);

#[derive(Debug)]
struct Queue {
    writer: NonBlocking,
    reported_drops: usize,
    on_flush: mpsc::Receiver<()>,
}

impl LogLines {
    /// Starts the thread that writes to `out`. `format` is for [`push`](Self::push).
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(out: impl Write + Send + 'static, format: LogFormat) -> io::Result<Arc<Self>> {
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
        Ok(Arc::new(Self(Mutex::new(Some(queue)), format)))
    }

    pub(super) fn format(&self) -> LogFormat {
        self.1
    }

    /// Queues a line, which ends with a line feed. In JSON it becomes the message of an error.
    pub fn push(&self, line: &[u8]) {
        self.enqueue(&self.1.wrap("ERROR", line));
    }

    /// Queues a line from or about a child process, tagged with its name.
    pub(super) fn forward(&self, process: &str, line: &str) {
        let line = match (self.1, line.strip_prefix('{')) {
            (LogFormat::Json, Some(fields)) => {
                format!("{{\"process\":\"{process}\",{fields}\n").into_bytes()
            }
            (format, _) => format.wrap("WARN", format!("[{process}] {line}\n").as_bytes()),
        };
        self.enqueue(&line);
    }

    fn enqueue(&self, line: &[u8]) {
        let Some(queue) = &mut *self.0.lock() else {
            return;
        };
        let counter = queue.writer.error_counter();
        let dropped = counter.dropped_lines();
        let notice = match dropped - queue.reported_drops {
            0 => Vec::new(),
            lines => {
                let notice =
                    format!("sq: {lines} log lines dropped because the output was blocked\n");
                self.1.wrap("WARN", notice.as_bytes())
            }
        };
        let _ = queue
            .writer
            .write_all(&[&notice, &*with_command_name(line)].concat());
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
        self.enqueue(line);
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
        let log = LogLines::start(writer, LogFormat::Text).unwrap();
        for n in 0..3 * MAX_LINES {
            log.push(format!("{n:099}\n").as_bytes());
        }
        let lines = BufReader::new(reader).lines().take(3 * MAX_LINES);
        let mut lines = lines.inspect(|_| log.push(b"more\n"));
        assert!(lines.any(|line| line.unwrap().contains("log lines dropped")));
    }

    #[test]
    fn limits_match_the_manual() {
        sq_util::testing::assert_limit("Queued log lines", MAX_LINES);
    }
}
