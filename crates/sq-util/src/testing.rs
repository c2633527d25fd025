//! Fixtures for the unit tests of sq's crates.

#![expect(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    clippy::disallowed_methods,
    reason = "only tests use this module"
)]

use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use sq_sim::{FileSystem, InMemoryFileSystem, VirtualClock};
use tracing::subscriber::DefaultGuard;

/// The data directory of the tests.
pub const DIR: &str = "/data";

/// Runs a test on one thread. It fails if a background task panics.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let _panics = sq_sim::task::PanicCheck::begin();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

/// Captures this thread's log output until dropped.
pub struct Logged {
    text: Arc<Mutex<Vec<u8>>>,
    _until_dropped: DefaultGuard,
}

/// Appends to a shared buffer.
struct Writer(Arc<Mutex<Vec<u8>>>);

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Logged {
    /// Starts capturing.
    pub fn begin() -> Self {
        // With a single dispatcher, tracing lets a thread without one disable a callsite for all.
        static SECOND: OnceLock<tracing::Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| tracing::Dispatch::new(tracing::subscriber::NoSubscriber::default()));
        let text = Arc::<Mutex<Vec<u8>>>::default();
        let written = Arc::clone(&text);
        let log = tracing_subscriber::fmt()
            .with_writer(move || Writer(Arc::clone(&written)))
            .with_ansi(false);
        Self {
            text,
            _until_dropped: tracing::subscriber::set_default(log.finish()),
        }
    }

    /// The captured lines that contain `words`.
    pub fn lines_with(&self, words: &str) -> Vec<String> {
        let text = String::from_utf8(self.text.lock().unwrap().clone()).unwrap();
        let lines = text.lines().filter(|line| line.contains(words));
        lines.map(str::to_owned).collect()
    }
}

/// An empty disk with a data directory.
pub async fn disk(seed: u64) -> InMemoryFileSystem {
    let fs = InMemoryFileSystem::new(seed);
    fs.create_dir_all(Path::new(DIR)).await.unwrap();
    fs.sync_dir(Path::new("/")).await.unwrap();
    fs
}

/// Advances the clock by `time` while letting tasks run.
pub async fn pass(clock: &VirtualClock, mut time: Duration) {
    while !time.is_zero() {
        for _ in 0..200 {
            tokio::task::yield_now().await;
        }
        let step = time.min(Duration::from_secs(1));
        clock.advance(step);
        time -= step;
    }
}

/// Awaits `future` while advancing the clock, so that its timeouts fire.
pub async fn in_time<T>(clock: &VirtualClock, future: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        output = future => output,
        () = pass(clock, Duration::from_mins(1)) => panic!("no end within a minute"),
    }
}

/// The text of `sq/docs/configuration.md`.
pub fn manual() -> String {
    // Not `include_str!`, because the file is outside the package.
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../sq/docs/configuration.md"
    );
    std::fs::read_to_string(path).unwrap()
}

/// Checks a row of the manual's table of limits.
pub fn assert_limit(name: &str, value: impl Display) {
    let row = format!("| {name} | {value} |");
    assert!(manual().contains(&row), "configuration.md lacks {row}");
}
